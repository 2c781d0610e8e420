//! Chooses the peers that need copies of flows, and reports to the [node](redirector_node::flow_sync) which are in sync.

use std::collections::BTreeMap;

use redirector_ebpf::tables::NodeSet;
use redirector_node::committed_view::CommittedView;
use redirector_node::flow_sync::{FlowSyncStatus, SyncInput};
use redirector_policy::state::ClusterState;
use redirector_types::node::NodeId;

use super::receiver::ReceiverStatus;
use super::{PeerCounters, SyncState, View};

/// A peer is in sync only if its oldest waiting flow is younger than this, in ms. Without the limit, a stalled peer
/// would look in sync until its first batch times out.
const MAX_WAITING_MS: u64 = 500;

/// Returns the peers that are in sync with this node, in both directions.
pub fn sync_status(peers: &BTreeMap<NodeId, PeerCounters>, received: ReceiverStatus) -> FlowSyncStatus {
    let is_current = |peer: &PeerCounters| peer.state == SyncState::InSync && peer.waiting_ms < MAX_WAITING_MS;
    let to = peers.iter().filter(|(_, peer)| is_current(peer)).map(|(&id, _)| id).collect();
    FlowSyncStatus { to, from: received.complete_from, lacks_extra_replicas: received.lacks_extra_replicas }
}

/// Decides which nodes need copies of flows, and remembers the last decision.
#[derive(Debug, Default)]
pub struct SyncTargets {
    /// The last view, with a digest in place of its slots, so that it is cheap to compare.
    seen: Option<(View, u64)>,
}

impl SyncTargets {
    /// Makes the next call of [`Self::poll_view`] return a view in any case.
    pub fn forget(&mut self) {
        self.seen = None;
    }

    /// Returns a new view for flow replication, or `None` if nothing has changed.
    ///
    /// With committed state, all ranks of a slot that are members need its flows, since slots may move. Without a
    /// cluster, the first two `alive` ranks need them. Until this node knows the committed state, it assumes all ranks.
    /// Otherwise it could report a peer as in sync too early.
    pub fn poll_view(&mut self, input: SyncInput<'_>) -> Option<View> {
        let (alive, to_all_ranks) = match input.committed {
            CommittedView::NoConsensus => (input.alive, false),
            CommittedView::Unknown => (input.alive, true),
            CommittedView::Applied(state) => (present(state), true),
        };
        let view = View {
            slots: Vec::new(),
            alive,
            to_all_ranks,
            extra_replica_services: input.extra_replica_services,
            is_returning: input.is_returning,
            resyncs: input.resyncs,
            caught_up: input.caught_up,
            snat_sources: input.snat_sources,
        };
        if self.seen.as_ref().is_some_and(|(seen, digest)| *seen == view && *digest == input.digest) {
            return None;
        }
        self.seen = Some((view.clone(), input.digest));
        Some(View { slots: input.slots.to_vec(), ..view })
    }
}

/// Returns the nodes that are present in the committed state.
fn present(state: &ClusterState) -> NodeSet {
    let mut present = NodeSet::default();
    state.members.iter().filter(|(_, member)| member.is_present()).for_each(|(&id, _)| present.set(id.0, true));
    present
}
