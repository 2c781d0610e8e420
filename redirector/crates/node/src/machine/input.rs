//! The events that a node handles.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use redirector_config::{ConfigVersion, Prefix};
use redirector_policy::planner::TurnReport;
use redirector_policy::state::ClusterState;
use redirector_tables::scan_result::ScanResult;

use crate::eligibility::links::Ping;
use crate::eligibility::meter::Target;
use crate::shedding::load::Sample;
use crate::shedding::metric::MetricValue;

/// An event, or the result of an [`Output`](crate::Output).
pub enum Input {
    /// Time has passed. It may also be sent before [`Node::poll_timeout`](crate::Node::poll_timeout).
    Timeout,
    /// The [address holder](crate::addresses::holder) runs. Until then, peers must not rely on this node for failover.
    Started,
    /// Raft has committed a new state.
    Committed,
    /// A background job has ended.
    JobFinished,
    /// An alive bit has changed, or what a peer's heartbeats say.
    PeersChanged,
    /// An interface, an address or a route of this host may have changed.
    InterfacesChanged,
    /// The kernel may have dropped its entries of next hops.
    NextHopsStale,
    /// Something has changed that the holder of addresses depends on, such as a carrier.
    AddressesStale,
    /// The tables in the maps or the heartbeat keys have changed.
    TablesChanged,
    /// A scan of the flow tables has ended.
    FlowsScanned(Box<ScanResult>),
    /// Whether the members refuse this node's connections.
    Refused(bool),
    /// This node reverts this unconfirmed version by itself, or has done so before the agent started.
    Reverted(ConfigVersion),
    /// The running version and its age when the agent started, for the confirmation timer.
    Resumed(ConfigVersion, Duration),
    /// The Raft log or its end was lost, so the earlier versions mean nothing.
    LogLost,
    /// The cluster starts from a backup. The backends may still have connections that only the lost nodes knew.
    Restored,
    /// The result of `ReadState`, if there is a committed state.
    State(CommittedState),
    /// The result of `Install`.
    Installed(Result<Installed>),
    /// The result of `ConfigureChecks`.
    ChecksConfigured(Result<()>),
    /// The result of `Measure`.
    Measured(Box<Measurement>),
    /// The result of `SendPings`: the pings that have left this host.
    PingsSent(Vec<(Target, Ping)>),
    /// The last `Report` could not be queued.
    ReportFailed,
}

/// The newest committed state, compared with the configuration on disk.
pub struct CommittedState {
    /// The state as Raft has committed it.
    pub state: Arc<ClusterState>,
    /// Whether the Raft log has lost the running version. The node keeps that version until it is committed again.
    pub lacks_running_version: bool,
    /// Whether the state has the running version, but different backends from DNS or managed objects.
    pub has_new_additions: bool,
}

/// How far a committed configuration has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Installed {
    /// A background job has started. The node asks again after [`Input::JobFinished`].
    Later,
    /// The maps have the new configuration.
    Changed,
    /// The maps had its content already.
    Unchanged,
}

/// The condition of this host.
#[derive(Debug, Default)]
pub struct Measurement {
    /// The counters of packets and CPUs. `None` if they were not due, or cannot be read.
    pub load: Option<Sample>,
    /// Packets per second that this host can handle; 0 if unknown.
    pub capacity: u64,
    /// The metrics of the health score. `None` if they were not due.
    pub metrics: Option<Vec<MetricValue>>,
    /// The replies since the last round of pings, each with its sender. `None` if no round was due.
    pub ping_replies: Option<Vec<(IpAddr, Ping)>>,
    /// A number that rises whenever the result of any health check changes, or the cause for which it is unhealthy.
    pub result_changes: u64,
    /// Whether the interfaces lose received packets, or that is not known yet.
    pub may_have_receive_drops: bool,
    /// Whether the host lacks a carrier that clients need, or an address or a setting.
    pub lacks_carrier: bool,
    /// The VIPs with `advertise = "arp"` whose interface has no carrier.
    pub vips_without_carrier: BTreeSet<Prefix>,
    /// The total of the packets that XDP has sent to backends. It is needed only while the node is isolated.
    pub served_packets: u64,
    /// Whether XDP is attached to all interfaces.
    pub is_attached: bool,
    /// Whether the node still has VIPs or routes. `None` unless it is leaving.
    pub is_attracting_clients: Option<bool>,
    /// Its progress in a rolling upgrade.
    pub turn: Option<TurnReport>,
}
