//! The events that a node handles.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Result;
use redirector_config::{ConfigVersion, Prefix};
use redirector_policy::planner::TurnReport;
use redirector_policy::state::ClusterState;
use redirector_tables::scan_result::ScanResult;

use crate::eligibility::meter::LinkReading;
use crate::heartbeats::controller::SelfReport;

/// An event, or the result of an [`Output`](crate::Output).
pub enum Input {
    /// Time has passed. It does no harm before [`Node::poll_timeout`](crate::Node::poll_timeout).
    Timeout,
    /// The [holder of addresses](crate::addresses::holder) runs. Peers must not count on this node before.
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
    /// The maps have other tables, or the heartbeats other keys.
    TablesChanged,
    /// A scan of the flow tables has ended.
    FlowsScanned(Box<ScanResult>),
    /// Whether the members refuse this node's connections.
    Refused(bool),
    /// This node reverts this unconfirmed version by itself, or has done so before the agent started.
    Reverted(ConfigVersion),
    /// The Raft log or its end was lost, so the earlier versions mean nothing.
    LogLost,
    /// The result of `ReadState`, if there is a committed state.
    State(CommittedState),
    /// The result of `Install`.
    Installed(Result<Installed>),
    /// The result of `ConfigureChecks`.
    ChecksConfigured(Result<()>),
    /// The result of `Measure`.
    Measured(Box<Measurement>),
    /// The last `Report` could not be queued.
    ReportFailed,
}

/// The newest committed state, compared with the configuration on disk.
pub struct CommittedState {
    /// The state.
    pub state: Arc<ClusterState>,
    /// Whether the Raft log has lost the running version. The node keeps that version until it is committed again.
    pub lacks_running_version: bool,
    /// Whether it has the running version, but other backends from DNS or other managed objects.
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
    /// What heartbeats should say about the host.
    pub host: SelfReport,
    /// The state of its links, also if the configuration keeps it out of heartbeats.
    pub links: LinkReading,
    /// The VIPs with `advertise = "arp"` whose interface has no carrier.
    pub vips_without_carrier: BTreeSet<Prefix>,
    /// The total of the packets that XDP has sent to backends. It is needed only while the node is isolated.
    pub served_packets: u64,
    /// Whether XDP is attached to all interfaces.
    pub is_attached: bool,
    /// Whether the node is leaving, and has neither VIPs nor routes any more.
    pub has_withdrawn: bool,
    /// Its progress in a rolling upgrade.
    pub turn: Option<TurnReport>,
}
