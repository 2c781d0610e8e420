//! Finds events for the event log. The agent reports its current state again and again; only changes are logged.
//! Without I/O.

use std::collections::BTreeMap;

use redirector_base::event_log::{EventLog, Kind};
use redirector_cluster::flow_sync::Received;
use redirector_cluster::raft::driver::ConsensusOverview;
use redirector_cluster::raft::node::Event as RaftEvent;
use redirector_node::heartbeats::controller::LivenessController;
use redirector_node::heartbeats::detector::PeerState;
use redirector_node::record::SelfState;
use redirector_policy::event::{Detection, Event};
use redirector_transport::quic;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::history::{FailoverTimes, log};
use super::member::heartbeats::{ContactLoss, Liveness};

/// Calls without a pause of detection until detection counts as resumed.
const RESUMED_AFTER: u32 = 50;

/// Calls between two lines about the same counter. Without this, a sender of bad packets could push all other events
/// out of the log.
const REPEAT_AFTER: u32 = 20;

/// The last reported state.
#[derive(Default)]
pub(crate) struct EventRecorder {
    pub(super) event_log: EventLog,
    /// Events that the event log has, and the hooks and the outage log do not have yet.
    pub(super) undelivered: Vec<Event>,
    pub(super) failover_times: FailoverTimes,
    peers: BTreeMap<NodeId, (PeerState, u64)>,
    own: Option<SelfState>,
    /// Whether this node has given its traffic up because of its links.
    pub(super) has_link_fault: bool,
    quorum: Option<bool>,
    paused_rounds_total: Option<u64>,
    /// A pause of detection: its timer rounds so far, and the calls since the last of them.
    current_pause: Option<(u64, u32)>,
    heartbeats: Option<u64>,
    counts: BTreeMap<(&'static str, Option<NodeId>), Count>,
    /// Peers that packets do not reach over the preferred interface, and the interface in use.
    reroutes: BTreeMap<NodeId, String>,
    /// The repairs of each standby group's files on this node.
    repairs: BTreeMap<String, u32>,
}

/// A counter as it was last logged.
#[derive(Default)]
struct Count {
    logged_count: u64,
    /// Calls until it may be logged again.
    pause: u32,
}

impl EventRecorder {
    pub(crate) fn new(event_log: EventLog) -> Self {
        Self { event_log, ..Self::default() }
    }

    /// Logs an event at once, so that it has the right time. The other subscribers get it at the end of the tick.
    pub(crate) fn publish(&mut self, event: Event) {
        log::record(&self.event_log, &event);
        self.undelivered.push(event);
    }

    /// Reports the states of the peers and of this node. `services_of` returns the services that depend on a peer,
    /// or `None` if it is drained.
    pub(super) fn observe_states(
        &mut self,
        controller: &LivenessController,
        liveness: &Liveness,
        services_of: impl Fn(NodeId) -> Option<Vec<String>>,
    ) {
        let detector = controller.detector();
        let own = controller.record().state();
        let removed: Vec<_> = self.peers.extract_if(.., |id, _| !detector.peers().contains_key(id)).collect();
        for (node, _) in removed {
            self.publish(Event::NodeRemoved(node));
        }
        for (&node, peer) in detector.peers() {
            let before = self.peers.insert(node, (peer.state, peer.false_suspicions));
            let Some((state, false_suspicions)) = before.filter(|(state, _)| *state != peer.state) else { continue };
            let has_served = matches!(state, PeerState::Alive | PeerState::AgentUnreachable);
            match peer.state {
                PeerState::Suspect if has_served => match services_of(node) {
                    Some(services) => self.publish_suspicion(node, liveness.contact_loss(controller, node), services),
                    None => self.publish(Event::NodeStopped(node)),
                },
                PeerState::Alive if !has_served => {
                    self.publish(Event::NodeServing { node, was_alive: peer.false_suspicions > false_suspicions });
                }
                state => self.event_log.note(Kind::Peer, Some(node), describe(state)),
            }
        }
        if self.own.replace(own).is_some_and(|before| before != own) {
            let what = match own {
                SelfState::Syncing => "this node is syncing: it serves after it has received its flows",
                SelfState::Active => "this node serves",
                SelfState::Isolated => "no peer replies: this node is isolated, or the last one",
            };
            self.event_log.note(Kind::Own, None, what);
        }
    }

    /// Publishes the suspicion of a peer, and measures how long it took.
    fn publish_suspicion(&mut self, node: NodeId, contact_loss: ContactLoss, services: Vec<String>) {
        self.failover_times.suspected.record(contact_loss.detect_ms());
        let last_seen = Time::from_millis(contact_loss.last_heartbeat_ms);
        let fault = Detection { last_seen, detected_at: Time::from_millis(contact_loss.suspected_at_ms), services };
        self.publish(Event::NodeSuspected { node, fault });
    }

    /// Returns whether this node had a quorum at the last report. `None` before the first one.
    pub(super) fn quorum(&self) -> Option<bool> {
        self.quorum
    }

    /// Reports the interface for packets to a peer, and whether it is the preferred one.
    pub(super) fn observe_peer_interface(&mut self, node: NodeId, interface: &str, is_preferred: bool) {
        let what = match is_preferred {
            true if self.reroutes.remove(&node).is_some() => format!("packets to it use {interface} again"),
            false if self.reroutes.get(&node).is_none_or(|before| before != interface) => {
                self.reroutes.insert(node, interface.to_owned());
                format!("packets to it use {interface}, since it does not reply on the preferred interface")
            }
            _ => return,
        };
        self.event_log.note(Kind::Peer, Some(node), what);
    }

    /// Reports the number of timer rounds in which detection was paused, since the maps were created.
    pub(super) fn observe_paused_rounds(&mut self, rounds: u64) {
        let new = self.paused_rounds_total.replace(rounds).map_or(0, |before| rounds.saturating_sub(before));
        self.current_pause = match (self.current_pause, new) {
            (None, 0) => None,
            (None, new) => {
                let what = "detection paused: this host stalled, or most peers became unreachable at once";
                self.event_log.note(Kind::DetectionPaused, None, what);
                Some((new, 0))
            }
            (Some((rounds, RESUMED_AFTER)), 0) => {
                self.event_log.note(Kind::DetectionPaused, None, format!("detection resumed after {rounds}ms"));
                None
            }
            (Some((rounds, calls)), 0) => Some((rounds, calls + 1)),
            (Some((rounds, _)), new) => Some((rounds + new, 0)),
        };
    }

    /// Reports the status and the counters of consensus.
    pub(crate) fn consensus(&mut self, overview: &ConsensusOverview) {
        self.quorum = Some(overview.status.has_quorum);
        let counters = &overview.counters;
        for (kind, what, count) in [
            (Kind::Damage, "consensus messages with a wrong checksum", counters.bad_checksums),
            (Kind::Damage, "invalid consensus messages", counters.implausible),
            (Kind::InvalidInput, "consensus messages of another cluster, or with invalid content", counters.foreign),
            (Kind::InvalidInput, "consensus messages without Raft membership", counters.wrong_membership),
            (Kind::InvalidInput, "unexpected consensus messages", counters.out_of_turn),
        ] {
            self.log_growth(kind, None, what, count);
        }
    }

    /// Reports the number of heartbeats of an unknown version that XDP has dropped since the maps were created.
    pub(crate) fn observe_unknown_heartbeats(&mut self, unknown: u64) {
        let what = "heartbeats of an unknown version were dropped: upgrade this node or their sender";
        // An earlier agent has logged those before.
        let before = *self.heartbeats.get_or_insert(unknown);
        let increase = self.log_growth(Kind::InvalidInput, None, what, unknown.saturating_sub(before));
        if increase > 0 {
            tracing::warn!("{increase} {what}");
        }
    }

    /// Reports the counters of the transport.
    pub(super) fn transport(&mut self, counters: &quic::Counters) {
        self.log_growth(
            Kind::InvalidInput,
            None,
            "connections from non-members were rejected",
            counters.unknown_senders,
        );
        self.log_growth(
            Kind::InvalidInput,
            None,
            "connections were closed, since too many handshakes were open",
            counters.over_limit,
        );
        for (&node, peer) in &counters.peers {
            let certificates = "connections failed the certificate check on either side";
            self.log_growth(Kind::InvalidInput, Some(node), certificates, peer.rejected_certificates);
            self.log_growth(Kind::Damage, Some(node), "damaged or unreadable frames", peer.damaged_frames);
        }
    }

    /// Reports the counters of flows from peers.
    pub(super) fn observe_received_flows(&mut self, received: &Received) {
        self.log_growth(Kind::Conflict, None, "flows had different backends on two nodes", received.conflicts);
        self.log_growth(Kind::Damage, None, "damaged batches of flows, which will be resent", received.damaged);
        self.log_growth(Kind::Damage, None, "rejected batches of flows", received.rejected);
    }

    /// Reports how often the supervisors on this node have repaired damaged files, by standby group.
    pub(super) fn observe_group_repairs(&mut self, repairs: BTreeMap<String, u32>) {
        for (group, count) in &repairs {
            if *count > self.repairs.get(group).copied().unwrap_or(0) {
                let what = format!("damaged files of {group} were repaired from another host: check this node's disk");
                self.event_log.note(Kind::Repair, None, what);
            }
        }
        self.repairs = repairs;
    }

    /// Logs an event of consensus.
    pub(super) fn consensus_event(&mut self, event: &RaftEvent) {
        let kind = match event {
            RaftEvent::Role { .. } => Kind::Role,
            RaftEvent::OtherCluster(_) | RaftEvent::Recovered(_) | RaftEvent::Removed(_) => Kind::Consensus,
            RaftEvent::Damaged { .. } | RaftEvent::Rejoining { .. } | RaftEvent::Stopped(_) => Kind::Damage,
            RaftEvent::Newer { .. } | RaftEvent::Refused(_) => Kind::InvalidInput,
            RaftEvent::Repaired { .. } | RaftEvent::Refetched { .. } => Kind::Repair,
            RaftEvent::DiskFails(_) | RaftEvent::DiskWorks => Kind::Disk,
        };
        let subject = match event {
            RaftEvent::OtherCluster(node)
            | RaftEvent::Removed(node)
            | RaftEvent::Refused(node)
            | RaftEvent::Newer { from: node, .. } => Some(*node),
            _ => None,
        };
        self.event_log.note(kind, subject, event.to_string());
    }

    /// Logs by how much a counter has grown since its last line, unless that line is recent. Returns the logged growth.
    fn log_growth(&mut self, kind: Kind, node: Option<NodeId>, what: &'static str, count: u64) -> u64 {
        let counter = self.counts.entry((what, node)).or_default();
        counter.pause = counter.pause.saturating_sub(1);
        // The counter of a node starts again if the node leaves and rejoins.
        counter.logged_count = counter.logged_count.min(count);
        let increase = count - counter.logged_count;
        if increase == 0 || counter.pause > 0 {
            return 0;
        }
        *counter = Count { logged_count: count, pause: REPEAT_AFTER };
        self.event_log.note(kind, node, format!("{increase} {what}"));
        increase
    }
}

fn describe(state: PeerState) -> &'static str {
    match state {
        PeerState::Unknown => "no state known any more",
        PeerState::Syncing => "it replies, and receives flows before it serves",
        PeerState::Alive => "it serves",
        PeerState::AgentUnreachable => "it serves, but its agent is inactive",
        PeerState::Suspect => "suspected: the next owners serve its slots",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redirector_base::breaker::Breakers;

    use super::*;
    use crate::data_dir::DISK;

    /// Returns the event log after `record`.
    fn logged(record: impl FnOnce(&mut EventRecorder)) -> String {
        let directory = tempfile::tempdir().unwrap();
        let breaker = Breakers::default().breaker("event log", DISK);
        let mut events = EventRecorder::new(EventLog::start(directory.path(), breaker));
        record(&mut events);
        events.event_log.flush_within(Duration::from_secs(60));
        std::fs::read_to_string(directory.path().join("events.log")).unwrap()
    }

    fn lines(text: &str, what: &str) -> usize {
        text.lines().filter(|line| line.contains(what)).count()
    }

    #[test]
    fn damaged_batches_are_logged_once_and_again_after_a_pause() {
        let text = logged(|events| {
            let mut received = Received::default();
            for (damaged, conflicts) in [(0, 0), (2, 0), (2, 0), (3, 1)] {
                received.damaged = damaged;
                received.conflicts = conflicts;
                events.observe_received_flows(&received);
            }
            (0..2 * REPEAT_AFTER).for_each(|_| events.observe_received_flows(&received));
        });
        assert_eq!(lines(&text, "2 damaged batches of flows"), 1, "{text}");
        assert_eq!(lines(&text, "\"1 damaged batches of flows"), 1, "{text}");
        assert_eq!((lines(&text, "damaged batches of flows"), lines(&text, "different backends")), (2, 1), "{text}");
    }

    #[test]
    fn endless_events_are_logged_at_intervals() {
        let text = logged(|events| {
            for rejected in 1..=10 * u64::from(REPEAT_AFTER) {
                events.transport(&quic::Counters { unknown_senders: rejected, ..quic::Counters::default() });
            }
        });
        let message = "connections from non-members were rejected";
        assert_eq!(lines(&text, message), 10, "{text}");
        assert_eq!(lines(&text, &format!("\"{REPEAT_AFTER} {message}")), 9, "{text}");
    }

    #[test]
    fn newer_versions_are_logged_with_peer_and_remedy() {
        let text = logged(|events| {
            [7, 7, 9].into_iter().for_each(|unknown| events.observe_unknown_heartbeats(unknown));
            events.consensus_event(&RaftEvent::Newer { from: NodeId(2), found: 9, known: 2 });
        });
        assert_eq!(lines(&text, "\"2 heartbeats of an unknown version"), 1, "{text}");
        assert_eq!((lines(&text, "in format 9"), lines(&text, "\"node\":2")), (1, 1), "{text}");
        assert_eq!((lines(&text, "upgrade this node"), lines(&text, "")), (2, 2), "{text}");
    }

    #[test]
    fn invalid_input_is_logged_with_its_peer() {
        let text = logged(|events| {
            let peer = |damaged_frames, rejected_certificates| quic::PeerCounters {
                damaged_frames,
                rejected_certificates,
                ..quic::PeerCounters::default()
            };
            let peers = [(NodeId(2), peer(4, 0)), (NodeId(3), peer(0, 1))].into();
            events.transport(&quic::Counters { peers, ..quic::Counters::default() });
        });
        let lines_about = |node: NodeId, what: &str| {
            let node = format!("\"node\":{node}");
            text.lines().filter(|line| line.contains(&node) && line.contains(what)).count()
        };
        assert_eq!(
            (
                lines_about(NodeId(2), "4 damaged or unreadable frames"),
                lines_about(NodeId(3), "1 connections failed the certificate check")
            ),
            (1, 1),
            "{text}"
        );
        assert_eq!(text.lines().count(), 2, "{text}");
    }
}
