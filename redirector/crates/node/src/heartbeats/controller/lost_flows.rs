//! Notices when failures of nodes may have destroyed all entries of a connection.
//!
//! Such a connection usually keeps working by its hash. But no node counts it while it is idle, so a drain must not take
//! its backend for empty.

use redirector_ebpf::abi::RANKS;
use redirector_policy::state::MemberState;
use redirector_types::time::Time;

use super::{CommittedView, LivenessController};

#[derive(Default)]
pub(super) struct LostFlows {
    /// Whether this host has lost its maps, and the cluster has not marked it up since.
    pub(super) has_rebooted: bool,
    at: Option<Time>,
}

impl LivenessController {
    /// Returns when connections may last have lost all their entries with a node.
    pub(crate) fn lost_flows_at(&self) -> Option<Time> {
        self.lost_flows.at
    }

    /// Must run before the peers follow the same state. If all nodes have rebooted, the first one that is marked up then sees
    /// no live peer.
    pub(super) fn update_lost_flows(&mut self, committed: CommittedView<'_>, time: Time) {
        let CommittedView::Applied(state) = committed else { return };
        for id in &self.allowed {
            let has_failed =
                self.detector.peer_mut(*id).is_some_and(|peer| std::mem::take(&mut peer.has_failed_unreplicated));
            // A drained node opens no flows, and one that is down has failed before this agent stopped.
            if has_failed && state.members.get(id).is_some_and(|member| member.state() == MemberState::Up) {
                self.lost_flows.at = Some(time);
            }
        }

        if state.is_up_as(self.me, self.incarnation) && std::mem::take(&mut self.lost_flows.has_rebooted) {
            let peers = self.detector.peers();
            let copies = RANKS.min(1 + peers.len());
            let nodes_without_flows = 1 + peers.values().filter(|peer| !peer.admitted).count();
            if nodes_without_flows >= copies {
                self.lost_flows.at = Some(time);
            }
        }
    }
}
