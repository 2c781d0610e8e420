//! Notices when node failures may have destroyed a connection's flow entry and all its replicas.
//!
//! Such a connection usually keeps working, since its hash leads to the same backend. But no node counts it while it is
//! idle, so a drain must not report its backend as empty.

use std::collections::BTreeSet;

use redirector_ebpf::abi::RANKS;
use redirector_policy::state::{ClusterState, MemberState};
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{CommittedView, LivenessController};

#[derive(Default)]
pub(super) struct LostFlows {
    /// Whether this host has lost its maps, and the cluster has not marked it up since.
    pub(super) has_rebooted: bool,
    /// The peers that were up before this node.
    peers_with_flows: BTreeSet<NodeId>,
    at: Option<Time>,
}

impl LivenessController {
    /// Returns when connections may last have lost all their entries with a node.
    pub(crate) fn lost_flows_at(&self) -> Option<Time> {
        self.lost_flows.at
    }

    pub(super) fn update_lost_flows(&mut self, maps: &impl LivenessTables, committed: CommittedView<'_>, time: Time) {
        let CommittedView::Applied(state) = committed else { return };
        let has_lost_peer = self.has_lost_unreplicated_peer(state);
        if self.serves_without_old_flows(maps, state, time) || has_lost_peer {
            self.lost_flows.at = Some(time);
        }
    }

    /// Returns whether a peer has just failed with flows that only it knew.
    fn has_lost_unreplicated_peer(&mut self, state: &ClusterState) -> bool {
        let mut has_lost_one = false;
        for id in &self.configured_peers {
            let has_failed =
                self.detector.peer_mut(*id).is_some_and(|peer| std::mem::take(&mut peer.has_failed_unreplicated));
            // A drained node opens no flows, and one that is down has failed before this agent stopped.
            has_lost_one |= has_failed && state.members.get(id).is_some_and(|member| member.state() == MemberState::Up);
        }
        has_lost_one
    }

    /// Returns whether this node has just been marked up after a reboot, although too few peers have kept their maps to
    /// have a copy of each flow. After a reboot of all nodes, that holds for the first one that is marked up.
    fn serves_without_old_flows(&mut self, maps: &impl LivenessTables, state: &ClusterState, time: Time) -> bool {
        if !self.lost_flows.has_rebooted {
            return false;
        }
        if !state.is_up_as(self.me, self.incarnation) {
            let up =
                self.live_links(maps, time).filter(|(node, rx)| state.is_up_as(*node, rx.incarnation.load() as u32));
            self.lost_flows.peers_with_flows = up.map(|(node, _)| node).collect();
            return false;
        }
        self.lost_flows.has_rebooted = false;
        let nodes = 1 + self.detector.peers().len();
        let replicas_per_flow = RANKS.min(nodes);
        let nodes_without_flows = nodes.saturating_sub(self.lost_flows.peers_with_flows.len());
        nodes_without_flows >= replicas_per_flow
    }
}
