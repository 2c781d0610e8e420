//! Collects what all nodes remember about faults, and puts it on this node's wall clock.

use redirector_agent::history::NodeHistory;
use redirector_agent::request::Rejection;
use redirector_policy::event::Moment;

use super::Source;
use crate::api::Problem;

/// The histories of the nodes that have responded.
pub(super) struct ClusterHistory {
    /// The present, by this node's wall clock.
    pub(super) now_ms: u64,
    pub(super) nodes: Vec<PlacedHistory>,
    pub(super) unanswered: Vec<String>,
}

/// The history of one node, and how its clocks relate to this node's.
pub(super) struct PlacedHistory {
    pub(super) history: NodeHistory,
    /// A moment by that node's clocks.
    pub(super) there: Moment,
    /// The same moment by this node's wall clock.
    pub(super) here_ms: u64,
}

impl PlacedHistory {
    /// Returns a moment of that node by this node's wall clock. Within the node's present boot, only its monotonic clock
    /// counts. For an earlier one, its wall clock must have been as wrong as it is now.
    pub(super) fn place(&self, moment: Moment) -> u64 {
        (self.here_ms + moment.corrected(self.there).at_ms).saturating_sub(self.there.at_ms)
    }
}

/// Asks all nodes. The clocks have a request of their own, since a long response would hide when it was made.
pub(super) fn collect(source: &dyn Source) -> Result<ClusterHistory, Problem> {
    let clocks = source.ask_peers::<Moment>()?;
    let peers = source.ask_peers::<NodeHistory>()?;
    let own: NodeHistory = source.status()?;
    let now = own.now;
    let own = PlacedHistory { history: own, there: now, here_ms: now.at_ms };
    let mut all = ClusterHistory { now_ms: now.at_ms, nodes: vec![own], unanswered: Vec::new() };
    for peer in peers {
        let clock = clocks.iter().find(|clock| clock.node == peer.node).map(|clock| (&clock.response, clock.midway_ms));
        match (peer.response, clock) {
            (Ok(history), Some((Ok(there), midway_ms))) => {
                let here_ms = now.at_uptime(midway_ms).at_ms;
                all.nodes.push(PlacedHistory { history, there: *there, here_ms });
            }
            // A witness sees no faults.
            (Err(Rejection { is_temporary: false, .. }), _) => {}
            _ => all.unanswered.push(peer.name),
        }
    }
    Ok(all)
}

/// Histories for tests. All times are in ms after [`tests::START_MS`].
#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use redirector_agent::history::OutageLog;

    use super::*;

    /// 2027-01-15T08:00:00Z.
    pub(in crate::api::view) const START_MS: u64 = 1_800_000_000_000;

    pub(in crate::api::view) fn at(ms: u64) -> Moment {
        Moment { at_ms: START_MS + ms, uptime_ms: 1_000_000 + ms, boot: 1 }
    }

    /// Returns nodes `n1` and up that remember nothing.
    pub(in crate::api::view) fn cluster(nodes: usize, now_ms: u64) -> ClusterHistory {
        let now = at(now_ms);
        let node = |number| {
            let node = format!("n{number}");
            let failing = BTreeSet::new();
            let outage_log = OutageLog::default();
            let history = NodeHistory { node, now, events: Vec::new(), failing, has_quorum: true, outage_log };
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
