//! Flow sync as the agent sees it: which nodes need copies of flows, and which peers are in sync.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::abi::RANKS;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::snat::SnatSources;
use redirector_ebpf::tables::{NodeSet, Slot};
use redirector_policy::state::{ClusterState, MigrationPhase};
use redirector_tables::desired::DesiredTables;
use redirector_types::node::NodeId;

use super::{PeerCounters, SyncState, View};

/// The committed state, as far as this node knows it.
#[derive(Clone, Copy, Debug)]
pub enum CommittedView<'a> {
    /// Consensus does not run on this node.
    Nothing,
    /// This node does not know yet whether there is committed state.
    Unknown,
    /// The last committed state that this node has applied.
    On(&'a ClusterState),
}

/// A peer is in sync only if its oldest waiting flow is younger than this, in ms. Without the limit, a stalled peer
/// would look in sync until its first batch times out.
const MAX_WAITING_MS: u64 = 500;

/// Which peers are in sync, in both directions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowSyncStatus {
    /// Peers that have received all flows that this node must send them.
    pub to: BTreeSet<NodeId>,
    /// Peers from which this node has received all flows that it needs.
    pub from: BTreeSet<NodeId>,
}

impl FlowSyncStatus {
    /// Derives the status from the sync state of each peer. `complete_from` are the peers from which this node has all
    /// flows.
    pub fn of(peers: &BTreeMap<NodeId, PeerCounters>, complete_from: BTreeSet<NodeId>) -> Self {
        let is_current = |peer: &PeerCounters| peer.state == SyncState::InSync && peer.waiting_ms < MAX_WAITING_MS;
        let to = peers.iter().filter(|(_, peer)| is_current(peer)).map(|(&id, _)| id).collect();
        Self { to, from: complete_from }
    }
}

/// What decides which nodes need copies of flows.
pub struct SyncInput<'a> {
    /// The slot table.
    pub slots: &'a [Slot],
    /// Its digest.
    pub digest: u64,
    /// The nodes that this node considers alive.
    pub alive: NodeSet,
    /// The committed state.
    pub committed: CommittedView<'a>,
    /// See [`View::extra_replica_services`].
    pub extra_replica_services: BTreeSet<u16>,
    /// See [`View::snat_sources`].
    pub snat_sources: SnatSources,
}

/// Returns the services that have a pool override, or whose pool migrates. None in a cluster whose nodes all fit into
/// the ranks.
pub fn extra_replica_services(committed: CommittedView<'_>, desired: &DesiredTables) -> BTreeSet<u16> {
    let CommittedView::On(state) = committed else { return BTreeSet::new() };
    if desired.peers.len() < RANKS {
        return BTreeSet::new();
    }
    let migrating = state.pools.iter().filter(|(_, pool)| pool.phase() != MigrationPhase::Settled);
    let pools: BTreeSet<u32> = migrating.filter_map(|(name, _)| desired.registry.id(kind::POOL, name)).collect();
    let services = desired.service_pools.iter().filter(|(_, pool)| pools.contains(&u32::from(**pool)));
    services.map(|(service, _)| service).copied().chain(desired.overlay.pool_overrides.keys().map(|id| id.0)).collect()
}

/// The agent's interface to flow sync.
pub trait FlowSync {
    /// Updates which nodes need copies of flows.
    fn set_targets(&mut self, input: SyncInput<'_>);

    /// Returns which peers are in sync. `None` without flow replication.
    fn delivered(&self) -> Option<FlowSyncStatus>;
}

/// Decides which nodes need copies of flows, and remembers the last decision.
#[derive(Debug, Default)]
pub struct SyncTargets {
    seen: Option<(NodeSet, u64, bool, BTreeSet<u16>, SnatSources)>,
}

impl SyncTargets {
    /// Makes the next call of [`Self::view`] return a view in any case.
    pub fn forget(&mut self) {
        self.seen = None;
    }

    /// Returns a new view for flow replication, or `None` if nothing has changed.
    ///
    /// With committed state, all ranks of a slot that are members need its flows, since slots may move. Without a
    /// cluster, the first two `alive` ranks need them. Until this node knows the committed state, it assumes all ranks.
    /// Otherwise it could report a peer as in sync too early.
    pub fn view(&mut self, input: SyncInput<'_>) -> Option<View> {
        let SyncInput { slots, digest, alive, committed, extra_replica_services, snat_sources } = input;
        let (alive, to_all_ranks) = match committed {
            CommittedView::Nothing => (alive, false),
            CommittedView::Unknown => (alive, true),
            CommittedView::On(state) => (present(state), true),
        };
        let view = Some((alive, digest, to_all_ranks, extra_replica_services.clone(), snat_sources));
        if self.seen == view {
            return None;
        }
        self.seen = view;
        Some(View { slots: slots.to_vec(), alive, to_all_ranks, extra_replica_services, snat_sources })
    }
}

/// Returns the nodes that are present in the committed state.
fn present(state: &ClusterState) -> NodeSet {
    let mut present = NodeSet::default();
    state.members.iter().filter(|(_, member)| member.is_present()).for_each(|(&id, _)| present.set(id.0, true));
    present
}
