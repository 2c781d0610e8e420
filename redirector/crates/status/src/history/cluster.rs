//! The fault histories of all nodes. Their clocks differ, so each time is *placed*: converted to this node's clock.

use std::ops::Range;

use redirector_policy::event::Moment;

use super::NodeHistory;

/// The histories of the nodes that have responded.
pub struct ClusterHistory {
    /// The present, by this node's wall clock.
    pub now_ms: u64,
    /// This node comes first.
    pub nodes: Vec<PlacedHistory>,
    /// Names of the nodes that have not responded.
    pub unanswered: Vec<String>,
}

/// The history of one node, and how its clocks relate to this node's.
pub struct PlacedHistory {
    /// What the node has sent.
    pub history: NodeHistory,
    /// A moment by that node's clocks.
    pub there: Moment,
    /// The same moment by this node's wall clock.
    pub here_ms: u64,
}

impl PlacedHistory {
    /// Converts a moment of that node to this node's wall clock. Within that node's current boot, its monotonic clock
    /// is used. For an earlier boot, its wall clock is assumed to have had the same offset as now.
    pub fn place(&self, moment: Moment) -> u64 {
        (self.here_ms + moment.corrected(self.there).at_ms).saturating_sub(self.there.at_ms)
    }

    /// As [`Self::place`], for a time that begins at `start`.
    pub(super) fn place_range(&self, start: Moment, length_ms: u64) -> Range<u64> {
        self.place(start)..self.place(start) + length_ms
    }
}

/// Histories for tests. All times are in ms after [`tests::START_MS`].
#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::history::OutageLog;
    use crate::history::incidents::IncidentLog;

    /// 2027-01-15T08:00:00Z.
    pub(crate) const START_MS: u64 = 1_800_000_000_000;

    pub(crate) fn at(ms: u64) -> Moment {
        Moment { at_ms: START_MS + ms, uptime_ms: 1_000_000 + ms, boot: 1 }
    }

    /// Returns nodes `n1` and up that remember nothing.
    pub(crate) fn cluster(nodes: usize, now_ms: u64) -> ClusterHistory {
        let now = at(now_ms);
        let node = |number| {
            let node = format!("n{number}");
            let failing = BTreeSet::new();
            let outage_log = OutageLog::default();
            let incident_log = IncidentLog::default();
            let history =
                NodeHistory { node, now, events: Vec::new(), failing, has_quorum: true, outage_log, incident_log };
            PlacedHistory { history, there: now, here_ms: now.at_ms }
        };
        ClusterHistory { now_ms: now.at_ms, nodes: (1..=nodes).map(node).collect(), unanswered: Vec::new() }
    }

    #[test]
    fn wrong_clock_of_a_peer_does_not_move_its_moments() {
        let mut peer = cluster(1, 0).nodes.remove(0);
        peer.there = Moment { at_ms: 5_000_000, uptime_ms: 70_000, boot: 2 };
        let before_a_jump = Moment { at_ms: 123, uptime_ms: 69_000, boot: 2 };
        let before_a_reboot = Moment { at_ms: 4_000_000, uptime_ms: 69_000, boot: 1 };
        assert_eq!([before_a_jump, before_a_reboot].map(|moment| START_MS - peer.place(moment)), [1000, 1_000_000]);
    }
}
