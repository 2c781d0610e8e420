//! The interface to flow sync, which replicates tracked flows: which peers need replicas, and which are in sync.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::abi::RANKS;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::snat::SnatSources;
use redirector_ebpf::tables::{NodeSet, Slot};
use redirector_policy::state::MigrationPhase;
use redirector_tables::desired::DesiredTables;
use redirector_types::node::NodeId;

use crate::committed_view::CommittedView;
use crate::flow_report::PeerFlowReports;

/// Which peers are in sync, in both directions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowSyncStatus {
    /// Peers that have received all flows that this node must send them.
    pub to: BTreeSet<NodeId>,
    /// Peers from which this node has received all flows that it needs.
    pub from: BTreeSet<NodeId>,
    /// Whether this node has no room for the flows of [`extra_replica_services`]. It would break them if it were isolated.
    pub lacks_extra_replicas: bool,
}

/// What decides which nodes need copies of flows.
pub struct SyncInput<'a> {
    pub slots: &'a [Slot],
    /// The digest of `slots`, by which peers check that they use the same table.
    pub digest: u64,
    /// The nodes that this node considers alive.
    pub alive: NodeSet,
    /// The committed state that `slots` is from.
    pub committed: CommittedView<'a>,
    /// See [`extra_replica_services`].
    pub extra_replica_services: BTreeSet<u16>,
    /// Whether this node returns from isolation. It is then in no rank of `slots`, although it still serves.
    pub is_returning: bool,
    /// See [`pool_changes`].
    pub pool_changes: u64,
    /// For each peer, a number that changes when it needs a full sync before it is marked alive again.
    pub resyncs: BTreeMap<NodeId, u64>,
    /// The peers that have applied this node's committed state.
    pub caught_up: BTreeSet<NodeId>,
    /// The source addresses of source NAT.
    pub snat_sources: SnatSources,
}

/// Returns the services whose flows must be replicated beyond the *ranks* of their slots, which are the owner and its
/// successors. These services have a scheduler, a pool override or a migrating pool. In a cluster so small that every
/// node has a rank, only those count whose flows use the slot of their VIP: they have a scheduler, or have just lost it.
pub fn extra_replica_services(committed: CommittedView<'_>, desired: &DesiredTables) -> BTreeSet<u16> {
    let CommittedView::Applied(state) = committed else { return BTreeSet::new() };
    let mut services = desired.scheduled.clone();
    services.extend(desired.overlay.scheduled.iter().map(|id| id.0));
    if desired.peers.len() < RANKS {
        // A node that returns may own the slot of a VIP before it has a rank in the slots of that VIP's flows.
        return services;
    }
    let migrating = state.pools.iter().filter(|(_, pool)| pool.phase() != MigrationPhase::Settled);
    let pools: BTreeSet<u32> = migrating.filter_map(|(name, _)| desired.registry.id(kind::POOL, name)).collect();
    let on_migrating_pools = desired.service_pools.iter().filter(|(_, pool)| pools.contains(&u32::from(**pool)));

    services.extend(on_migrating_pools.map(|(service, _)| *service));
    services.extend(desired.overlay.pool_overrides.keys().map(|id| id.0));
    services
}

/// Returns a number that changes whenever a stable Maglev entry may have begun to migrate; 0 while none migrates.
pub fn pool_changes(committed: CommittedView<'_>, desired: &DesiredTables) -> u64 {
    let CommittedView::Applied(state) = committed else { return 0 };
    let migrating = state.pools.values().filter(|pool| pool.phase() != MigrationPhase::Settled);
    let overridden = desired.overlay.pool_overrides.keys().map(|id| u64::from(id.0) << 32);
    migrating.map(|pool| pool.since.0).chain(overridden).fold(0, u64::wrapping_add)
}

/// The agent's interface to flow sync.
pub trait FlowSync {
    /// Updates which nodes need copies of flows.
    fn set_targets(&mut self, input: SyncInput<'_>);

    /// Returns which peers are in sync. `None` without flow replication.
    fn delivered(&self) -> Option<FlowSyncStatus>;

    /// Returns the last flow report of each peer.
    fn peer_reports(&self) -> PeerFlowReports;
}
