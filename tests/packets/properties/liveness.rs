//! How the kernel timer suspects peers, with its maps in ordinary memory and a simulated clock.

use fixtures::timer_state::Maps;
use proptest::prelude::*;
use redirector_ebpf::peer_liveness::{LATE, ROUND, check_own_fitness, round, shed_level};
use redirector_ebpf::tables::liveness::{
    AGENT_TIMEOUT, HeartbeatConfig, LinkRx, LinkTx, LocalStatus, MULTIPLIER_MAX, NodeStatus, REMEMBERED, TrackedPeer,
    link, slot, state,
};
use redirector_ebpf::tables::{LocalNode, NodeSet};

const MS: u64 = 1_000_000;
const INTERVAL: u64 = 10 * MS;
const REPLY_TIMEOUT: u64 = INTERVAL / 4;

/// A node with peers 2, 3 and so on. It sends heartbeats to each over two interfaces.
struct MonitoringNode {
    maps: Maps,
    now: u64,
    alive: NodeSet,
    /// Whether the node sends requests.
    sends: bool,
    /// Time between two rounds of the timer, in nanoseconds.
    round_interval: u64,
    /// Time of the next requests.
    next: u64,
    peers: Vec<u8>,
    /// Links (peer, interface) that reply.
    replying: Vec<(u8, u8)>,
}

const INCARNATION: u64 = 7;
/// The preferred interface to all peers.
const FIRST: u8 = 1;

impl MonitoringNode {
    /// A node whose peers all reply and are marked alive.
    fn new(peers: u8, multiplier: u32) -> Self {
        let maps = Maps::new(HeartbeatConfig {
            interval: INTERVAL,
            reply_timeout_ns: REPLY_TIMEOUT,
            multiplier,
            peers: u32::from(peers),
            ..HeartbeatConfig::default()
        });
        let peers: Vec<u8> = (2..2 + peers).collect();
        let replying = peers.iter().flat_map(|peer| [(*peer, 0), (*peer, 1)]).collect();
        let now = 1_000 * MS;
        let alive = NodeSet::default();
        let sends = true;
        let round_interval = ROUND;
        let mut node = Self { maps, now, alive, sends, round_interval, next: now, peers, replying };
        for link in node.links() {
            node.rx(link).node_status.store(NodeStatus { state: state::ACTIVE, ..NodeStatus::default() }.word());
        }
        node.advance(2 * INTERVAL);
        for peer in node.peers.clone() {
            node.mark_alive(peer, 1);
        }
        node.advance(3 * INTERVAL);
        node
    }

    fn tx(&self, (peer, interface): (u8, u8)) -> &LinkTx {
        &self.maps.link_tx[link(peer, interface) as usize]
    }

    fn rx(&self, (peer, interface): (u8, u8)) -> &LinkRx {
        &self.maps.link_rx[link(peer, interface) as usize]
    }

    fn links(&self) -> Vec<(u8, u8)> {
        self.peers.iter().flat_map(|peer| [(*peer, 0), (*peer, 1)]).collect()
    }

    fn mark_alive(&mut self, peer: u8, alive_epoch: u32) {
        let peer_cell = &self.maps.peers[usize::from(peer) - 2];
        peer_cell.incarnation.store(INCARNATION);
        peer_cell.word.store(TrackedPeer { node: peer, ports: 0b11, preferred_interface: FIRST, alive_epoch }.word());
    }

    fn send_request(&mut self, link: (u8, u8)) -> u64 {
        let tx = self.tx(link);
        let number = tx.sequence.load() + 1;
        slot(&tx.times, number).store(self.now);
        tx.sequence.store(number);
        self.maps.status.sender.store(self.now);
        number
    }

    fn reply(&self, link: (u8, u8), number: u64) {
        let rx = self.rx(link);
        if rx.last_reply.fetch_max(number) {
            slot(&rx.times, number).store(self.now);
        }
        rx.incarnation.store(INCARNATION);
    }

    /// When the peer last responded on its first link.
    fn answered_at(&self, peer: u8) -> u64 {
        let rx = self.rx((peer, 0));
        slot(&rx.times, rx.last_reply.load()).load()
    }

    /// Runs one round of the timer.
    fn round(&mut self) {
        self.alive = NodeSet { words: round(&self.maps, self.now).expect("all maps are there") };
    }

    /// Advances the clock. Sends requests and runs the timer when they are due.
    fn advance(&mut self, time: u64) {
        let until = self.now + time;
        while self.now < until {
            self.now += self.round_interval;
            if self.sends && self.now >= self.next {
                self.next = self.now + self.maps.config.interval;
                for link in self.links() {
                    let number = self.send_request(link);
                    if self.replying.contains(&link) {
                        self.reply(link, number);
                    }
                }
            }
            self.round();
        }
    }

    fn is_alive(&self, peer: u8) -> bool {
        self.alive.is_alive(peer)
    }

    fn stop_replies(&mut self, peer: u8) {
        self.replying.retain(|(unreachable, _)| *unreachable != peer);
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Before {
    NotMarked,
    Alive,
    Suspect,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Nothing,
    NoRepliesOnOneLink,
    NoReplies,
    OneCarrierLost,
    CarriersLost,
    NewIncarnation,
    NewEpoch,
    SameEpoch,
    Cleared,
}

const STATES: [Before; 3] = [Before::NotMarked, Before::Alive, Before::Suspect];

/// For each event: whether the peer is alive afterwards, by its state before, in the order of [`STATES`].
/// The last value: whether an alive peer stays alive if detection is paused.
const TABLE: [(Event, [bool; 3], bool); 9] = [
    (Event::Nothing, [false, true, false], true),
    (Event::NoRepliesOnOneLink, [false, true, false], true),
    (Event::NoReplies, [false, false, false], true),
    (Event::OneCarrierLost, [false, true, false], true),
    (Event::CarriersLost, [false, false, false], true),
    (Event::NewIncarnation, [false, false, false], true),
    (Event::NewEpoch, [true, true, true], true),
    (Event::SameEpoch, [false, true, false], true),
    (Event::Cleared, [false, false, false], false),
];

fn peer_in_state(before: Before) -> MonitoringNode {
    let mut node = MonitoringNode::new(1, 3);
    match before {
        Before::NotMarked => node.mark_alive(2, 0),
        Before::Alive => {}
        Before::Suspect => {
            let replying = std::mem::take(&mut node.replying);
            node.advance(5 * INTERVAL);
            node.replying = replying;
        }
    }
    node.advance(2 * INTERVAL);
    assert_eq!(node.is_alive(2), before == Before::Alive);
    assert_eq!(node.maps.latches[2].alive_epoch.load(), u64::from(before == Before::Suspect));
    node
}

fn apply(node: &mut MonitoringNode, before: Before, event: Event) {
    let alive_epoch = if before == Before::NotMarked { 0 } else { 1 };
    match event {
        Event::Nothing => {}
        Event::NoRepliesOnOneLink => node.replying.retain(|link| *link != (2, 1)),
        Event::NoReplies => node.stop_replies(2),
        Event::OneCarrierLost => node.tx((2, 0)).down.store(1),
        Event::CarriersLost => [0, 1].into_iter().for_each(|interface| node.tx((2, interface)).down.store(1)),
        Event::NewIncarnation => {
            node.replying.retain(|link| *link != (2, 1));
            node.rx((2, 1)).incarnation.store(INCARNATION + 1);
        }
        Event::NewEpoch => node.mark_alive(2, 2),
        Event::SameEpoch => node.mark_alive(2, alive_epoch),
        Event::Cleared => node.mark_alive(2, 0),
    }
}

#[test]
fn peer_state_after_each_event() {
    for (event, expected, stays_while_paused) in TABLE {
        for (before, on) in STATES.into_iter().zip(expected) {
            let mut node = peer_in_state(before);
            apply(&mut node, before, event);
            node.advance(5 * INTERVAL);
            assert_eq!(node.is_alive(2), on, "{before:?} on {event:?}");
            let latched = node.maps.latches[2].alive_epoch.load();
            assert_eq!(
                latched != 0,
                before == Before::Suspect || before == Before::Alive && !on && stays_while_paused,
                "{event:?}"
            );
        }
        // Detection pauses if the timer's rounds come late.
        let mut late = peer_in_state(Before::Alive);
        late.round_interval = LATE + 1;
        late.advance(2 * late.round_interval);
        apply(&mut late, Before::Alive, event);
        late.advance(5 * INTERVAL);
        assert_eq!(late.is_alive(2), stays_while_paused, "late timer rounds, {event:?}");
        // Detection pauses if the node's own sender stalls, even with unanswered requests.
        let mut stalled = peer_in_state(Before::Alive);
        stalled.sends = false;
        stalled.advance(4 * INTERVAL);
        apply(&mut stalled, Before::Alive, event);
        if event == Event::NoReplies {
            stalled.rx((2, 0)).last_reply.store(0);
            stalled.rx((2, 1)).last_reply.store(0);
        }
        let frozen = stalled.maps.timer.frozen.load();
        stalled.advance(5 * INTERVAL);
        assert_eq!(stalled.is_alive(2), stays_while_paused, "stalled heartbeat sender, {event:?}");
        assert!(stalled.maps.timer.frozen.load() > frozen);
    }
}

#[test]
fn suspect_peer_stays_suspect_until_new_alive_epoch() {
    let mut node = peer_in_state(Before::Suspect);
    node.advance(100 * INTERVAL);
    assert!(!node.is_alive(2), "alive again without a new alive epoch");
    node.mark_alive(2, 1);
    node.advance(INTERVAL);
    assert!(!node.is_alive(2), "alive again with the epoch in which it was suspected");
    node.mark_alive(2, 2);
    node.advance(ROUND);
    assert!(node.is_alive(2));
    let times = [node.maps.latches[2].at.load(), node.now];
    node.stop_replies(2);
    node.advance(5 * INTERVAL);
    assert!(!node.is_alive(2) && node.maps.latches[2].alive_epoch.load() == 2);
    assert!(node.maps.latches[2].at.load() > times[1], "wrong time of the suspicion: {times:?}");
}

#[test]
fn peer_without_carrier_is_suspected_at_once() {
    for (peers, gone) in (1..=6u8).flat_map(|peers| (1..=peers).map(move |gone| (peers, gone))) {
        let mut node = MonitoringNode::new(peers, 3);
        let unplugged: Vec<u8> = node.peers[..usize::from(gone)].to_vec();
        for link in unplugged.iter().flat_map(|peer| [(*peer, 0), (*peer, 1)]) {
            node.tx(link).down.store(1);
        }
        node.advance(ROUND);
        for peer in node.peers.clone() {
            assert_eq!(node.is_alive(peer), !unplugged.contains(&peer), "peer {peer} of {peers}, {gone} unplugged");
        }
    }
}

/// Packets use the preferred interface while it replies or no interface does, and otherwise the other one.
#[test]
fn packets_use_interface_that_gets_replies() {
    let all = MonitoringNode::new(2, 3).replying;
    let all_but = |gone: &[(u8, u8)]| all.iter().copied().filter(|link| !gone.contains(link)).collect();
    let other = 1 - FIRST;
    let mut node = MonitoringNode::new(2, 3);
    for (gone, expected) in [
        (vec![], FIRST),
        (vec![(2, other)], FIRST),
        (vec![(2, FIRST)], other),
        (vec![], FIRST),
        (vec![(2, FIRST)], other),
        // No interface replies: the last choice stays.
        (vec![(2, FIRST), (2, other)], other),
    ] {
        node.replying = all_but(&gone);
        node.advance(5 * INTERVAL);
        assert_eq!(node.maps.egress_interfaces[2].load(), u64::from(expected), "no replies on {gone:?}");
        assert_eq!(node.maps.egress_interfaces[3].load(), u64::from(FIRST), "another peer's interface changed");
        assert_eq!(node.is_alive(2), gone.len() < 2, "no replies on {gone:?}");
    }
    let mut carrier = MonitoringNode::new(1, 3);
    carrier.tx((2, FIRST)).down.store(1);
    carrier.advance(ROUND);
    assert_eq!(carrier.maps.egress_interfaces[2].load(), u64::from(other), "a lost carrier must count at once");
}

#[test]
fn unreachable_majority_is_suspected_one_timeout_later() {
    for peers in 1..=6u8 {
        for unreachable in 1..=peers {
            let mut node = MonitoringNode::new(peers, 3);
            (2..2 + unreachable).for_each(|peer| node.stop_replies(peer));
            let timeout = 3 * INTERVAL;
            let is_quorum = peers >= 2 && unreachable * 2 > peers;
            let suspected_after = timeout + REPLY_TIMEOUT + if is_quorum { timeout } else { 0 };
            node.advance(node.answered_at(2) + suspected_after - MS - node.now);
            assert!(
                (2..2 + peers).all(|peer| node.is_alive(peer)),
                "{unreachable} of {peers} silent: suspected too early"
            );
            node.advance(3 * MS);
            for peer in 2..2 + peers {
                assert_eq!(
                    node.is_alive(peer),
                    peer >= 2 + unreachable,
                    "{unreachable} of {peers} silent: node {peer}"
                );
            }
        }
    }
}

#[test]
fn majority_that_replies_again_in_time_stays_alive() {
    let mut node = MonitoringNode::new(4, 3);
    let replying = std::mem::take(&mut node.replying);
    node.advance(5 * INTERVAL);
    assert!(node.maps.timer.frozen.load() > 0);
    node.replying = replying;
    node.advance(20 * INTERVAL);
    assert!((2..6).all(|peer| node.is_alive(peer)));
    assert_eq!(node.maps.timer.most_unreachable_since.load(), 0, "the extra timeout must start again next time");
}

#[test]
fn node_without_agent_suspects_an_unreachable_peer_that_another_suspects() {
    let all = 0b1110;
    let without_2 = 0b1010;
    for (label, senders, view_of_3, incarnation_of_3, is_alive) in [
        ("node 2 has died", &[3][..], without_2, INCARNATION, false),
        ("only its agent has stopped", &[3], all, INCARNATION, true),
        ("only node 3 misses it", &[2, 3], without_2, INCARNATION, true),
        ("the view of node 3 is old", &[], without_2, INCARNATION, true),
        ("node 3 has new maps", &[3], without_2, INCARNATION + 1, true),
    ] {
        let mut node = MonitoringNode::new(2, 3);
        node.sends = false;
        node.advance(5 * INTERVAL);
        node.rx((2, FIRST)).view[0].store(all);
        node.rx((3, FIRST)).view[0].store(view_of_3);
        node.rx((3, FIRST)).incarnation.store(incarnation_of_3);
        senders.iter().for_each(|peer| node.rx((*peer, FIRST)).at.store(node.now));
        node.advance(INTERVAL);
        assert_eq!((node.is_alive(2), node.is_alive(3)), (is_alive, true), "{label}");
    }
}

/// An event on the only link to the only peer.
#[derive(Clone, Copy, Debug)]
enum Action {
    Request,
    /// The reply to an earlier request: 0 is the last one, 1 the one before it.
    Reply(u64),
    /// A number of timer rounds, and the time between them in nanoseconds.
    Rounds(u8, u64),
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        3 => Just(Action::Request),
        1 => (0..4u64).prop_map(Action::Reply),
        4 => (1..12u8).prop_map(|rounds| Action::Rounds(rounds, ROUND)),
        1 => (1..3u8, ROUND..3 * INTERVAL).prop_map(|(rounds, gap)| Action::Rounds(rounds, gap)),
    ];
    prop::collection::vec(action, 1..120)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// Compares the timer with a model that remembers all requests and their times. The maps keep only the last ones.
    #[test]
    fn peer_is_suspected_exactly_after_timeout(actions in actions(), multiplier in 2..=MULTIPLIER_MAX) {
        let mut node = MonitoringNode::new(1, multiplier);
        node.sends = false;
        // The second link has no carrier, so only the first one counts.
        node.tx((2, 1)).down.store(1);
        let first = node.tx((2, 0)).sequence.load();
        let mut times = Vec::new();
        let mut answered = 0;
        let mut last = node.now;
        let mut paused_until = 0;
        let mut answered_at = node.answered_at(2);
        for action in actions {
            let unanswered = times.len() - answered;
            match action {
                // The sender has no more than this many unanswered requests to a peer. The last answered one is
                // remembered too.
                Action::Request if unanswered < REMEMBERED - 1 => {
                    node.send_request((2, 0));
                    times.push(node.now);
                }
                Action::Request => {}
                Action::Reply(before) => {
                    let number = (times.len() as u64).saturating_sub(before) as usize;
                    if number > answered {
                        answered = number;
                        answered_at = node.now;
                        node.reply((2, 0), first + number as u64);
                    }
                }
                Action::Rounds(rounds, gap) => for _ in 0..rounds {
                    node.now += gap;
                    // The node's sender is running, although perhaps not to this peer.
                    node.maps.status.sender.store(node.now);
                    node.round();
                    if node.now - last > LATE {
                        paused_until = paused_until.max(node.now + INTERVAL.min(2 * gap));
                    }
                    last = node.now;
                    let multiplier = multiplier as usize;
                    let waiting = &times[answered..];
                    // A late response counts from when the next request was due.
                    let sent_at = if answered == 0 { answered_at } else { times[answered - 1] };
                    let answered_at = answered_at.min(sent_at + INTERVAL);
                    let is_over = waiting.len() >= multiplier
                        && node.now - answered_at >= multiplier as u64 * INTERVAL + REPLY_TIMEOUT
                        && node.now - waiting[0] >= (multiplier as u64 - 1) * INTERVAL + REPLY_TIMEOUT
                        && node.now - waiting[multiplier - 1] >= REPLY_TIMEOUT;
                    prop_assert_eq!(node.is_alive(2), !is_over || node.now < paused_until, "{} ms", node.now / MS);
                    if !node.is_alive(2) {
                        return Ok(());
                    }
                },
            }
        }
    }
}

proptest! {
    /// A busy host or a hypervisor delays the timer by a few rounds again and again.
    #[test]
    fn short_stalls_in_each_interval_do_not_hide_a_dead_peer(stall in LATE + 1..25 * MS, offset in 0..100 * MS) {
        const STANDARD: u64 = 100 * MS;
        let mut node = MonitoringNode::new(1, 3);
        node.maps.config.interval = STANDARD;
        node.advance(STANDARD + offset);
        let run_with_stalls = |node: &mut MonitoringNode| {
            for _ in 0..5 {
                node.now += stall;
                node.advance(STANDARD - stall - ROUND);
            }
        };
        run_with_stalls(&mut node);
        prop_assert!(node.is_alive(2), "a peer that replies is suspect");
        node.stop_replies(2);
        run_with_stalls(&mut node);
        prop_assert!(!node.is_alive(2), "a dead peer is not suspect after five intervals");
    }

    /// The shed level of a running agent stays.
    /// Without the agent, the level falls to the configured minimum, and it never rises.
    #[test]
    fn shed_level_falls_to_minimum_without_agent(level in 0..=3u8, min_level in 0..=3u8, age in 0..4 * AGENT_TIMEOUT) {
        let node = LocalNode { shed_level: level, min_shed_level: min_level, ..LocalNode::default() };
        let status = LocalStatus::default();
        let now = 100 * AGENT_TIMEOUT;
        status.agent.store(now - age);
        let expected = if age > AGENT_TIMEOUT { level.min(min_level) } else { level };
        prop_assert_eq!(shed_level(&node, &status, now), expected);
        status.agent.store(now + 1);
        let result = shed_level(&node, &status, now);
        prop_assert_eq!(result, level, "the agent reported after the timer had read the clock");
    }
}

#[test]
fn node_with_outdated_tables_is_stale_while_it_hears_a_fit_peer() {
    let fit = NodeStatus { state: state::ACTIVE, ..NodeStatus::default() };
    let silent = NodeStatus { agent_age: 2_000, ..fit };
    let behind = NodeStatus { is_behind: true, ..fit };
    let draining = NodeStatus { state: state::DRAINING, ..fit };
    let mut node = MonitoringNode::new(2, 3);
    node.now += 10_000 * MS;
    for (label, [own, second, third], unfit, is_stale) in [
        ("all agents run", [fit, fit, fit], &[][..], false),
        ("the agent is a little late", [NodeStatus { agent_age: 400, ..fit }, fit, fit], &[], false),
        ("the agent is gone", [silent, fit, fit], &[1], true),
        ("one peer is left", [silent, silent, fit], &[1, 2], true),
        ("no peer is fit", [silent, silent, draining], &[1, 2, 3], false),
        ("the agent catches up", [behind, behind, fit], &[1, 2], true),
        ("the node drains", [draining, fit, fit], &[1], false),
    ] {
        node.maps.status.agent.store(node.now - u64::from(own.agent_age) * MS);
        node.maps.status.node_status.store(own.word());
        for (peer, status) in [(2, second), (3, third)] {
            let rx = node.rx((peer, FIRST));
            rx.at.store(node.now);
            rx.node_status.store(status.word());
        }
        node.advance(ROUND);
        assert_eq!(check_own_fitness(&node.maps, 1), Some(is_stale), "{label}");
        let found = NodeSet { words: node.maps.timer.next_unfit.each_ref().map(|word| word.load()) };
        assert_eq!(Vec::from_iter((1..=3).filter(|id| found.contains(*id))), unfit, "{label}");
    }
}
