//! Tests of the failure detector: a table of every event in every situation, and the timing.

use std::time::Duration;

use Event::*;
use PeerState::*;
use redirector_ebpf::tables::liveness::{NodeStatus, state};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::detector::{FailureDetector, Observation, Peer, PeerAction, PeerState};

/// What this node observes of a peer.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    /// It does not reply, and its timeout is not over.
    Quiet,
    /// The timer suspects it.
    Off,
    /// The timer suspects it, but it replies, maybe as another incarnation.
    OffAnswering,
    /// It replies without an incarnation.
    Nameless,
    /// It reports that it must not serve.
    Unready,
    /// It does not have all its flows.
    Owed,
    Ready,
    Draining,
    /// It serves, but its agent is inactive.
    NoAgent,
    /// It is ready, but the cluster has not committed that it serves.
    Unagreed,
}

const EVENTS: [Event; 10] = [Quiet, Off, OffAnswering, Nameless, Unready, Owed, Ready, Draining, NoAgent, Unagreed];

/// What happened to a peer before the event.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Past {
    New,
    Unready,
    LetIn,
    LostItsAgent,
    Fell,
    /// It replied again, during the hold-down.
    FellAndAnswered,
    /// It replied again, and the hold-down is over.
    FellLongAgo,
    /// It did not reply, and the hold-down is over.
    FellUnreachable,
}

const IN: Option<PeerAction> = Some(PeerAction::MarkAlive(7));
const OUT: Option<PeerAction> = Some(PeerAction::ClearAlive);

/// The state after the event, and the action.
type Outcome = (PeerState, Option<PeerAction>);

/// The outcome of each event, by past.
#[rustfmt::skip]
const TABLE: [(Past, [Outcome; 10]); 8] = [
    (Past::New, [(Unknown, None), (Unknown, None), (Alive, IN), (Unknown, None),
        (Syncing, None), (Syncing, None), (Alive, IN), (Alive, IN), (Alive, IN), (Syncing, None)]),
    (Past::Unready, [(Unknown, None), (Unknown, None), (Alive, IN), (Unknown, None),
        (Syncing, None), (Syncing, None), (Alive, IN), (Alive, IN), (Alive, IN), (Syncing, None)]),
    (Past::LetIn, [(Alive, None), (Suspect, None), (Syncing, None), (Alive, None),
        (Alive, None), (Alive, None), (Alive, None), (Alive, None), (AgentUnreachable, None), (Syncing, OUT)]),
    (Past::LostItsAgent, [(Alive, None), (Suspect, None), (Syncing, None), (Alive, None),
        (Alive, None), (Alive, None), (Alive, None), (Alive, None), (AgentUnreachable, None), (Syncing, OUT)]),
    (Past::Fell, [(Suspect, None), (Suspect, None), (Syncing, None), (Suspect, None),
        (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None)]),
    (Past::FellAndAnswered, [(Suspect, None), (Suspect, None), (Syncing, None), (Suspect, None),
        (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None)]),
    (Past::FellLongAgo, [(Suspect, None), (Suspect, None), (Alive, IN), (Suspect, None),
        (Syncing, None), (Syncing, None), (Alive, IN), (Alive, IN), (Alive, IN), (Syncing, None)]),
    (Past::FellUnreachable, [(Suspect, None), (Suspect, None), (Syncing, None), (Suspect, None),
        (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None), (Syncing, None)]),
];

const T0: Time = Time::from_secs(1_000);
const MS: Duration = Duration::from_millis(1);

/// The observation for an event. `admitted`: the peer is marked alive.
fn seen(event: Event, admitted: bool) -> Observation {
    let status = |state| NodeStatus { state, health: 100, ..NodeStatus::default() };
    let ready = Observation {
        responds: true,
        incarnation: 7,
        node_status: status(state::ACTIVE),
        on: admitted,
        delivered: true,
        is_committed: true,
    };
    match event {
        Quiet => Observation { responds: false, ..ready },
        Off => Observation { responds: false, on: false, ..ready },
        OffAnswering => Observation { on: false, ..ready },
        Nameless => Observation { incarnation: 0, ..ready },
        Unready => Observation { node_status: status(state::SYNCING), ..ready },
        Owed => Observation { delivered: false, ..ready },
        Ready => ready,
        Draining => Observation { node_status: status(state::DRAINING), ..ready },
        Unagreed => Observation { is_committed: false, ..ready },
        NoAgent => Observation { node_status: NodeStatus { agent_age: 1_000, ..ready.node_status }, ..ready },
    }
}

/// A detector with one peer, node 2.
fn detector() -> FailureDetector {
    let mut detector = FailureDetector::default();
    detector.set_peers(&[NodeId(2)], T0);
    detector
}

fn peer(detector: &mut FailureDetector) -> &mut Peer {
    detector.peer_mut(NodeId(2)).expect("it was set")
}

fn observe(detector: &mut FailureDetector, now: Time, event: Event) -> Option<PeerAction> {
    let peer = peer(detector);
    peer.observe(now, &seen(event, peer.admitted))
}

fn detector_after(past: Past) -> (FailureDetector, Time) {
    let mut detector = detector();
    let events: &[Event] = match past {
        Past::New => &[],
        Past::Unready => &[Unready],
        Past::LetIn => &[Ready],
        Past::LostItsAgent => &[Ready, NoAgent],
        Past::Fell | Past::FellUnreachable => &[Ready, Off],
        Past::FellAndAnswered | Past::FellLongAgo => &[Ready, Off, Ready],
    };
    for event in events {
        observe(&mut detector, T0, *event);
    }
    (detector, if matches!(past, Past::FellLongAgo | Past::FellUnreachable) { T0 + 250 * MS } else { T0 + MS })
}

#[test]
fn every_event_in_every_situation() {
    for (past, row) in TABLE {
        for (event, (state, action)) in EVENTS.into_iter().zip(row) {
            let (mut detector, now) = detector_after(past);
            let before = peer(&mut detector).state;
            let since = peer(&mut detector).since;
            assert_eq!(observe(&mut detector, now, event), action, "{past:?} on {event:?}");
            let peer = peer(&mut detector);
            assert_eq!(peer.state, state, "{past:?} on {event:?}");
            assert_eq!(peer.admitted, matches!(state, Alive | AgentUnreachable), "{past:?} on {event:?}");
            let passed_by = before == AgentUnreachable && event == OffAnswering;
            assert_eq!(peer.since, if state == before && !passed_by { since } else { now }, "{past:?} on {event:?}");
        }
    }
}

/// Suspects the peer at `now` and lets it reply from then on. Returns how long it stays out.
fn kept_out(detector: &mut FailureDetector, now: Time) -> Duration {
    assert_eq!(observe(detector, now, Off), None);
    let mut waited = Duration::ZERO;
    while observe(detector, now + waited, Ready).is_none() {
        assert_eq!(peer(detector).state, Syncing);
        waited += MS;
    }
    waited
}

#[test]
fn hold_down_grows_with_each_suspicion_and_shrinks_in_time() {
    let mut detector = detector();
    observe(&mut detector, T0, Ready);
    let mut now = T0;
    for times in [250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000] {
        assert_eq!(kept_out(&mut detector, now), times * MS);
        now += times * MS + MS;
    }
    assert_eq!((peer(&mut detector).suspicions, peer(&mut detector).false_suspicions), (9, 9));
    // One suspicion is forgotten per minute. The ninth was half a minute ago.
    for minute in 1..=9 {
        now += Duration::from_secs(60);
        observe(&mut detector, now, Ready);
        assert_eq!(peer(&mut detector).suspicions, 9, "after {minute} minutes");
    }
    assert_eq!(kept_out(&mut detector, now), 250 * MS);
}

#[test]
fn suspicion_is_false_if_the_same_incarnation_returns() {
    let (mut detector, _) = detector_after(Past::FellAndAnswered);
    let now = T0 + 250 * MS;
    let rejoined = Observation { incarnation: 8, ..seen(Ready, false) };
    assert_eq!(peer(&mut detector).observe(now, &rejoined), Some(PeerAction::MarkAlive(8)));
    assert_eq!((peer(&mut detector).suspicions, peer(&mut detector).false_suspicions), (1, 0));
}

#[test]
fn restarted_agent_keeps_the_state_of_peers() {
    let mut detector = detector();
    peer(&mut detector).adopt(7, false);
    assert_eq!(observe(&mut detector, T0, Quiet), None);
    assert_eq!((peer(&mut detector).state, detector.is_isolated()), (Alive, false));
    let mut detector = self::detector();
    peer(&mut detector).adopt(7, true);
    assert_eq!(observe(&mut detector, T0, Quiet), None);
    assert_eq!((peer(&mut detector).state, detector.is_isolated()), (Suspect, true));
    assert_eq!(observe(&mut detector, T0, Ready), None);
    assert_eq!(observe(&mut detector, T0 + 99 * MS, Ready), None, "others may still have flows for it");
    assert_eq!(observe(&mut detector, T0 + 100 * MS, Ready), IN);
    assert_eq!(peer(&mut detector).false_suspicions, 1, "also if the cluster suspected it");
}

#[test]
fn node_is_isolated_when_all_alive_peers_are_suspect() {
    let mut detector = FailureDetector::default();
    assert!(!detector.is_isolated(), "alone");
    detector.set_peers(&[2, 3, 4].map(NodeId), T0);
    assert!(!detector.is_isolated(), "no peer was alive yet");
    let mut is_isolated_after = |node: NodeId, event| {
        let peer = detector.peer_mut(node).expect("it was set");
        peer.observe(T0, &seen(event, peer.admitted));
        detector.is_isolated()
    };
    assert!(!is_isolated_after(NodeId(2), Ready));
    assert!(!is_isolated_after(NodeId(3), Ready));
    assert!(!is_isolated_after(NodeId(2), Off), "one is left");
    assert!(is_isolated_after(NodeId(3), Off), "the third was never there");
    assert!(!is_isolated_after(NodeId(2), Ready), "one answers, and may not serve yet");
    assert!(!is_isolated_after(NodeId(4), Ready));
}

#[test]
fn removed_peer_is_forgotten() {
    let (mut detector, _) = detector_after(Past::LetIn);
    detector.set_peers(&[2, 3].map(NodeId), T0 + MS);
    assert_eq!(peer(&mut detector).since, T0, "who stays keeps what is known of it");
    detector.set_peers(&[NodeId(3)], T0);
    assert_eq!(detector.peers().keys().collect::<Vec<_>>(), [&NodeId(3)]);
    assert!(detector.peer_mut(NodeId(2)).is_none());
}
