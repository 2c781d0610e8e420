//! Decides whether XDP may [serve flows from their replicas](redirector_ebpf::pipeline::established).
//!
//! That needs replication in both directions: this node must learn when a flow ends or moves, and the owner must learn
//! that the flow is alive. The permission is a lease, so that it also ends when the agent dies or hangs.

use std::time::Duration;

use redirector_ebpf::tables::LocalStatus;
use redirector_policy::state::ClusterState;
use redirector_types::time::Time;

use super::LivenessController;
use crate::committed_view::CommittedView;
use crate::flow_sync::FlowSyncStatus;
use crate::heartbeats::detector::PeerState;
use crate::record::Readiness;

/// The lease lasts for five checks of the peers, so a busy agent does not lose it.
const REPLICA_LEASE: Duration = Duration::from_secs(1);

impl LivenessController {
    /// Renews or revokes the lease. `delivered` is `None` unless flow sync runs with the slot table that XDP uses.
    pub(crate) fn update_replica_lease(
        &self,
        status: &LocalStatus,
        delivered: Option<&FlowSyncStatus>,
        committed: CommittedView<'_>,
        now: Time,
    ) {
        let is_granted = match (committed, delivered) {
            _ if self.configured_peers.is_empty() => true,
            (CommittedView::Applied(state), Some(delivered)) => self.has_current_replicas(state, delivered),
            // Without a cluster, only two ranks of a slot get copies.
            _ => false,
        };
        status.replica_lease_until.store(if is_granted { (now + REPLICA_LEASE).as_nanos() } else { 0 });
    }

    fn has_current_replicas(&self, state: &ClusterState, delivered: &FlowSyncStatus) -> bool {
        let is_ready = self.record.readiness == Readiness::Ready && !self.record.is_outdated;
        let has_all_changes = self.detector.peers().iter().all(|(id, peer)| {
            let is_in_sync = delivered.to.contains(id) && delivered.from.contains(id);
            allows_lease(peer.state, state.is_up(*id), is_in_sync)
        });
        is_ready && state.is_up_as(self.me, self.incarnation) && has_all_changes
    }
}

/// Returns whether this node would learn of every flow change on a peer. `is_up` is the peer's committed state.
fn allows_lease(peer: PeerState, is_up: bool, is_in_sync: bool) -> bool {
    match peer {
        PeerState::Alive | PeerState::Syncing => is_in_sync,
        // Its data plane opens and closes flows, and its connection looks in sync until it times out.
        PeerState::AgentUnreachable => false,
        // Only the link to this node may have failed, so that the peer still serves its slots for the others.
        PeerState::Suspect | PeerState::Unknown => !is_up,
    }
}
