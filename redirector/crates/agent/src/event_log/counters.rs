//! Polls the error counters of XDP, Raft and the transport, and logs their increases as rate-limited events.

use std::collections::BTreeMap;

use redirector_cluster::flow_sync::Received;
use redirector_cluster::raft::driver::ConsensusOverview;
use redirector_policy::event::{ErrorCounter, Event};
use redirector_transport::quic;
use redirector_types::node::NodeId;

use super::EventLog;

/// Polls without a paused timer round after which failure detection counts as resumed.
const RESUMED_AFTER_POLLS: u32 = 50;

/// Polls between two events about the same counter. Without this limit, a sender of bad packets could push all other
/// events out of the log.
const REPEAT_AFTER_POLLS: u32 = 20;

/// The counters as they were last read.
#[derive(Default)]
pub(crate) struct CounterWatch {
    event_log: EventLog,
    paused_rounds_total: Option<u64>,
    /// A pause of detection: its timer rounds so far, and the calls since the last of them.
    current_pause: Option<(u64, u32)>,
    /// The heartbeats of an unknown version that XDP had counted at the first call.
    unknown_heartbeats_at_start: Option<u64>,
    counts: BTreeMap<ErrorCounter, Count>,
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

impl CounterWatch {
    pub(crate) fn new(event_log: EventLog) -> Self {
        Self { event_log, ..Self::default() }
    }

    /// Reports the interface for packets to a peer, and whether it is the preferred one.
    pub(crate) fn observe_peer_interface(&mut self, node: NodeId, interface: &str, is_preferred: bool) {
        if is_preferred {
            if self.reroutes.remove(&node).is_some() {
                self.event_log.record(Event::PeerRerouteEnded { node, interface: interface.to_owned() });
            }
        } else if self.reroutes.get(&node).is_none_or(|before| before != interface) {
            self.reroutes.insert(node, interface.to_owned());
            self.event_log.record(Event::PeerRerouted { node, interface: interface.to_owned() });
        }
    }

    /// Reports the number of timer rounds in which detection was paused, since the maps were created.
    pub(crate) fn observe_paused_rounds(&mut self, rounds: u64) {
        let new = self.paused_rounds_total.replace(rounds).map_or(0, |before| rounds.saturating_sub(before));
        self.current_pause = match (self.current_pause, new) {
            (None, 0) => None,
            (None, new) => {
                self.event_log.record(Event::DetectionPaused);
                Some((new, 0))
            }
            (Some((rounds, RESUMED_AFTER_POLLS)), 0) => {
                self.event_log.record(Event::DetectionResumed { paused_ms: rounds });
                None
            }
            (Some((rounds, calls)), 0) => Some((rounds, calls + 1)),
            (Some((rounds, _)), new) => Some((rounds + new, 0)),
        };
    }

    /// Reports the counters of consensus.
    pub(crate) fn observe_consensus(&mut self, overview: &ConsensusOverview) {
        let counters = &overview.counters;
        self.log_growth(ErrorCounter::RaftChecksums, counters.bad_checksums);
        self.log_growth(ErrorCounter::RaftImplausible, counters.implausible);
        self.log_growth(ErrorCounter::RaftForeign, counters.foreign);
        self.log_growth(ErrorCounter::RaftWithoutMembership, counters.wrong_membership);
        self.log_growth(ErrorCounter::RaftUnexpected, counters.out_of_turn);
    }

    /// Reports the number of heartbeats of an unknown version that XDP has dropped since the maps were created.
    pub(crate) fn observe_unknown_heartbeats(&mut self, unknown: u64) {
        // An earlier agent has logged those before.
        let before = *self.unknown_heartbeats_at_start.get_or_insert(unknown);
        self.log_growth(ErrorCounter::HeartbeatVersions, unknown.saturating_sub(before));
    }

    /// Reports the counters of the transport.
    pub(crate) fn observe_transport(&mut self, counters: &quic::Counters) {
        self.log_growth(ErrorCounter::NonMembers, counters.unknown_senders);
        self.log_growth(ErrorCounter::HandshakeLimit, counters.over_limit);
        for (&node, peer) in &counters.peers {
            let certificates = ErrorCounter::Certificates(node);
            if peer.refuses_this_node {
                // The certificate is valid, but this node is no member there. That is reported as a removal instead.
                self.counts.entry(certificates).or_default().logged_count = peer.rejected_certificates;
            }
            self.log_growth(certificates, peer.rejected_certificates);
            self.log_growth(ErrorCounter::DamagedFrames(node), peer.damaged_frames);
        }
    }

    /// Reports the counters of flows from peers.
    pub(crate) fn observe_received_flows(&mut self, received: &Received) {
        self.log_growth(ErrorCounter::FlowConflicts, received.conflicts);
        self.log_growth(ErrorCounter::DamagedFlowBatches, received.damaged);
        self.log_growth(ErrorCounter::RejectedFlowBatches, received.rejected);
    }

    /// Reports how often the supervisors on this node have repaired damaged files, by standby group.
    pub(crate) fn observe_group_repairs(&mut self, repairs: BTreeMap<String, u32>) {
        for (group, count) in &repairs {
            if *count > self.repairs.get(group).copied().unwrap_or(0) {
                self.event_log.record(Event::GroupFilesRepaired { group: group.clone() });
            }
        }
        self.repairs = repairs;
    }

    /// Logs by how much a counter has grown since its last line, unless that line is recent.
    fn log_growth(&mut self, counter: ErrorCounter, count: u64) {
        let last = self.counts.entry(counter).or_default();
        last.pause = last.pause.saturating_sub(1);
        // The counter of a node starts again if the node leaves and rejoins.
        last.logged_count = last.logged_count.min(count);
        let increase = count - last.logged_count;
        if increase > 0 && last.pause == 0 {
            *last = Count { logged_count: count, pause: REPEAT_AFTER_POLLS };
            self.event_log.record(Event::ErrorsCounted { counter, increase });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use redirector_base::breaker::Breakers;
    use redirector_policy::event::RaftEvent;

    use super::*;
    use crate::data_dir::DISK;

    /// Returns the event log after `record`.
    fn logged(record: impl FnOnce(&mut CounterWatch)) -> String {
        let directory = tempfile::tempdir().unwrap();
        let breaker = Breakers::default().breaker("event log", DISK);
        let mut events = CounterWatch::new(EventLog::start(directory.path(), breaker));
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
            (0..2 * REPEAT_AFTER_POLLS).for_each(|_| events.observe_received_flows(&received));
        });
        assert_eq!(lines(&text, "2 damaged batches of flows"), 1, "{text}");
        assert_eq!(lines(&text, "\"1 damaged batches of flows"), 1, "{text}");
        assert_eq!((lines(&text, "damaged batches of flows"), lines(&text, "different backends")), (2, 1), "{text}");
    }

    #[test]
    fn endless_events_are_logged_at_intervals() {
        let text = logged(|events| {
            for rejected in 1..=10 * u64::from(REPEAT_AFTER_POLLS) {
                events.observe_transport(&quic::Counters { unknown_senders: rejected, ..quic::Counters::default() });
            }
        });
        let message = "connections from non-members were rejected";
        assert_eq!(lines(&text, message), 10, "{text}");
        assert_eq!(lines(&text, &format!("\"{REPEAT_AFTER_POLLS} {message}")), 9, "{text}");
    }

    #[test]
    fn newer_versions_are_logged_with_peer_and_remedy() {
        let text = logged(|events| {
            [7, 7, 9].into_iter().for_each(|unknown| events.observe_unknown_heartbeats(unknown));
            events.event_log.record(Event::Raft(RaftEvent::Newer { from: NodeId(2), found: 9, known: 2 }));
        });
        assert_eq!(lines(&text, "\"2 heartbeats of an unknown version"), 1, "{text}");
        assert_eq!((lines(&text, "in format 9"), lines(&text, "\"node\":2")), (1, 1), "{text}");
        assert_eq!((lines(&text, "upgrade this node"), lines(&text, "")), (2, 2), "{text}");
    }

    #[test]
    fn removed_node_blames_no_certificate() {
        let text = logged(|events| {
            events.event_log.record(Event::Removed);
            for refuses_this_node in [true, false] {
                let peer = quic::PeerCounters { refuses_this_node, rejected_certificates: 3, ..Default::default() };
                events.observe_transport(&quic::Counters { peers: [(NodeId(2), peer)].into(), ..Default::default() });
            }
        });
        assert_eq!(lines(&text, "certificate"), 0, "{text}");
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
            events.observe_transport(&quic::Counters { peers, ..quic::Counters::default() });
        });
        let lines_about = |node: NodeId, what: &str| {
            let node = format!("\"node\":{node}");
            text.lines().filter(|line| line.contains(&node) && line.contains(what)).count()
        };
        assert_eq!(lines_about(NodeId(2), "4 damaged or unreadable frames"), 1, "{text}");
        assert_eq!(lines_about(NodeId(3), "1 connections failed the certificate check"), 1, "{text}");
        assert_eq!(text.lines().count(), 2, "{text}");
    }
}
