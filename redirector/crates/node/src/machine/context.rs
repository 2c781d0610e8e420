//! The maps, configuration and Raft status that the caller lends to a [`Node`](crate::Node). No access blocks.

use std::sync::Arc;

use redirector_config::Config;
use redirector_policy::state::ClusterState;
use redirector_tables::committed::ClusterTables;
use redirector_tables::desired::DesiredTables;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;

use crate::configuration::confirm::RunningVersion;
use crate::flow_report::PeerFlowReports;
use crate::flow_sync::FlowSync;
use crate::path_health::backends::PathChecks;

/// An implementation of the maps: the kernel's, or one in memory.
pub trait MapTypes {
    /// Slots and Maglev tables.
    type Cluster: ClusterTables;
    /// The maps of heartbeats.
    type Liveness: LivenessTables;
}

/// What the caller lends to a node for one call.
pub struct Context<'a, M: MapTypes> {
    pub config: &'a Config,
    /// The version of that configuration.
    pub running: RunningVersion,
    /// What the maps should hold.
    pub desired: &'a mut DesiredTables,
    /// Slots and Maglev tables.
    pub tables: &'a mut M::Cluster,
    /// The maps of heartbeats.
    pub liveness: &'a M::Liveness,
    /// The paths to backends, with their maps and the results of their checks.
    pub paths: &'a mut dyn PathChecks,
    /// `None` without connections to peers.
    pub flow_sync: Option<&'a mut dyn FlowSync>,
    /// `None` if Raft could not start.
    pub raft: Option<RaftView>,
    /// Whether a background job, such as a write to disk, is preparing a change. Only failover runs until it ends.
    pub is_busy: bool,
}

/// The latest status of Raft on this node.
pub struct RaftView {
    /// The committed state. `None` if this node knows of none.
    pub state: Option<Arc<ClusterState>>,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// Whether this node has a quorum at this moment.
    pub has_quorum: bool,
    /// Whether this node is part of a quorum that can commit. Unlike `has_quorum`, it stays true during an election.
    pub can_commit: bool,
}

impl<M: MapTypes> Context<'_, M> {
    pub(super) fn committed(&self) -> Option<Arc<ClusterState>> {
        self.raft.as_ref()?.state.clone()
    }

    pub(super) fn peer_reports(&self) -> PeerFlowReports {
        self.flow_sync.as_ref().map(|peers| peers.peer_reports()).unwrap_or_default()
    }
}
