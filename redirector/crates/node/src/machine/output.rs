//! The I/O that a [`Node`](crate::Node) asks its caller to do.

use std::collections::BTreeSet;
use std::sync::Arc;

use redirector_config::Prefix;
use redirector_policy::backend::overlay::Overlay;
use redirector_policy::event::Event;
use redirector_policy::planner::NodeReport;
use redirector_policy::state::ClusterState;
use redirector_tables::scan_result::ScanResult;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::timers::Timer;
use crate::addresses::liveness::ClusterLiveness;
use crate::configuration::confirm::Revert;
use crate::eligibility::links::Ping;
use crate::eligibility::meter::Target;
use crate::flow_report::FlowReport;
use crate::shedding::shedder::ShedLevel;

/// An action for the caller. Some have a result, which is an [`Input`](crate::Input).
pub enum Output {
    /// Read the committed state. Result: `State`, if there is one.
    ReadState,
    /// Take over the members' names and addresses, and the heartbeat keys. Result: `TablesChanged`, if the keys are new.
    ApplyMembers(Arc<ClusterState>),
    /// Save the state's configuration, and write it to the maps. Result: `Installed`.
    Install(Arc<ClusterState>),
    /// Write the removed backends that may have flows, if the maps lack them. Result: `TablesChanged`, if they did.
    RestoreRemovedBackends(Arc<ClusterState>),
    /// Apply the running configuration to heartbeats, health checks and flow sync. Result: `ChecksConfigured`.
    ConfigureChecks,
    /// Write the overlay: the part of the desired tables that follows from backend health. The value is the overlay
    /// that it replaces. `None`: only retry a failed write.
    WriteOverlay(Option<Box<Overlay>>),
    /// The maps have the slots of a new state. The text says why they lack its configuration, if they do.
    StateApplied(Option<String>),
    /// Compute the tables again if this host's interfaces or routes have changed. Result: `TablesChanged`, if so.
    UpdateInterfaces,
    /// Copy the MAC addresses of next hops to the maps.
    ReadNextHops,
    /// Pass the running configuration to the planner.
    ConfigurePlanner,
    /// Pass the running configuration and the committed plan to the holder of addresses.
    ConfigureAddresses,
    /// Measure this host. Result: `Measured`.
    Measure(DueMeasurements),
    /// Write this shed level, if the maps have another. It is sent after each sample, since the kernel timer lowers the
    /// level while the agent stalls.
    ShedLevel(ShedLevel),
    /// Send these pings. Result: `PingsSent`.
    SendPings(Vec<(Target, Ping)>),
    /// Tell the L4 checks whether this node's own link seems to lose frames.
    LossyLink(bool),
    /// Revert the running version, which was not confirmed in time.
    Revert(Revert),
    /// Tell Raft when the peers' agents were last active.
    AgentActivity(Vec<(NodeId, Time)>),
    /// Send this report to the leader.
    Report(Box<NodeReport>),
    /// Publish the states of peers and backends, which may have changed.
    PublishStates,
    /// Neither hold nor announce these addresses.
    Unserved(BTreeSet<Prefix>),
    /// Pass this view to the holder of addresses, and update the routes.
    View(Box<ClusterLiveness>),
    /// Send this report to the peers.
    FlowReport(FlowReport),
    /// Delete what this scan found to be unused. Result: `TablesChanged`, if fewer paths need checks.
    CollectGarbage(Box<ScanResult>),
    /// Give up Raft leadership, if this node leads.
    Resign,
    /// Fetch the committed state from this node again.
    Refetch(NodeId),
    Event(Event),
    /// Run the caller's own periodic tasks. Sharing the node's timers saves wake-ups.
    Timer(Timer),
}

/// The optional parts that a [`Measurement`](crate::Measurement) shall have.
#[derive(Clone, Copy, Debug)]
pub struct DueMeasurements {
    /// The counters of packets and CPUs.
    pub load: bool,
    /// The metrics of the health score.
    pub metrics: bool,
    /// The replies to pings.
    pub pings: bool,
}
