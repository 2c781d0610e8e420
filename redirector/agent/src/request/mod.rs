//! Requests of clients to an agent or a witness, and their responses.

mod handle;
pub mod peer;
mod survey;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub use handle::Handle;
use parking_lot::Mutex;
use redirector_base::breaker;
use redirector_base::clock::Time;
use redirector_base::error::with_causes;
use redirector_base::moment::Moment;
use redirector_base::node::NodeId;
use redirector_config::{ConfigVersion, ObjectEdit};
use redirector_health::bfd;
use redirector_policy::state::backup::Backup;
use redirector_policy::state::{DrillResult, RolloutRequest};
use serde::{Deserialize, Serialize};
pub use survey::PeerResponse;
pub(crate) use survey::StatusPeers;
use tokio::sync::oneshot;

use super::change::managed::{ManagedChange, ManagedRevision, ManagedView};
use super::diagnosis::Findings;
use super::history::{FailoverTimes, NodeHistory};
use super::member::raft_client::Durability;
use super::member::status::ConsensusStatus;
use super::rates::{RateSample, ServedRates};
use super::{BackendStatus, DrillOptions, HealthStatus, LaggingNode, LivenessStatus, PathStatus};
use crate::vip::floating::FloatingStatus;

/// A request to the agent.
#[derive(Clone, Debug)]
pub enum Request {
    /// Returns a part of the agent's state.
    Get {
        /// Which part.
        status: Status,
    },
    /// Reads the measured capacity of this host again.
    Learn,
    /// Returns what a configuration would change.
    Diff {
        /// File name, for error messages.
        name: String,
        /// The configuration.
        text: String,
    },
    /// Applies a configuration.
    Apply {
        /// File name, for error messages.
        name: String,
        /// The configuration.
        text: String,
        /// Running version that the client expects.
        expect: Option<ConfigVersion>,
        /// Return to the version before unless an operator confirms this one within this time.
        confirm: Option<Duration>,
        /// Allow it to remove all services, or some that have traffic.
        force: bool,
    },
    /// Changes objects of the running configuration.
    Edit {
        /// The changes, which become one version.
        edits: Vec<ObjectEdit>,
        /// Running version that the client expects.
        expect: Option<ConfigVersion>,
        /// Allow them to remove all services, or some that have traffic.
        force: bool,
    },
    /// Returns the objects that a controller manages.
    Managed,
    /// Returns only their revision.
    ManagedRevision,
    /// Changes them.
    Manage {
        /// The bundles to put and to delete.
        change: ManagedChange,
    },
    /// Reads the certificates again, and applies the edits of the operator's file.
    Reload,
    /// Applies an earlier version again.
    Rollback {
        /// Which one. `None`: the last one that differs from the running version.
        version: Option<ConfigVersion>,
        /// Running version that the client expects.
        expect: Option<ConfigVersion>,
        /// Allow it to remove all services, or some that have traffic.
        force: bool,
    },
    /// Keeps the running version, which awaits its confirmation.
    Confirm {
        /// Running version that the client expects.
        expect: Option<ConfigVersion>,
    },
    /// Starts the agent again in the same process, so that it reads all its files.
    Restart,
    /// Creates a cluster.
    Bootstrap,
    /// Creates a cluster from a backup.
    Restore {
        /// The backup.
        backup: Backup,
    },
    /// Returns a backup of the committed state.
    Backup,
    /// Removes lost voters without a quorum.
    Recover {
        /// The nodes to remove.
        lost: BTreeSet<NodeId>,
        /// Change nothing, and return whether it is possible.
        only_check: bool,
    },
    /// Moves all slots and VIPs off a node.
    Drain {
        /// The node.
        node: NodeId,
        /// Reject if this node sees no other node that serves.
        unless_last: bool,
    },
    /// Returns whether a node is draining or drained.
    Draining {
        /// The node.
        node: NodeId,
    },
    /// Ends the drain of a node.
    Undrain {
        /// The node.
        node: NodeId,
    },
    /// Starts, resumes or aborts a rolling upgrade.
    Upgrade {
        /// Which of them.
        request: RolloutRequest,
    },
    /// Raises the cluster version.
    FinishUpgrade,
    /// Moves a floating VIP with its VIP group.
    MoveVip {
        /// The VIP.
        vip: IpAddr,
        /// The node that should hold it.
        node: NodeId,
    },
    /// Makes another instance of a standby group active.
    Switchover {
        /// Name of the standby group.
        group: String,
        /// The node of that instance.
        node: NodeId,
        /// Accept that it has missed changes.
        force: bool,
        /// With `force`: also accept that its files are inconsistent or damaged.
        accept_damage: bool,
    },
    /// Makes a node unreachable for a while.
    Drill {
        /// The node.
        node: NodeId,
        /// For how long, and what is allowed.
        options: DrillOptions,
    },
    /// Commits the result of the last drill. Only the route that has watched it asks for that.
    ReportDrill {
        /// The node that was unreachable.
        node: NodeId,
        /// What the drill has shown.
        result: DrillResult,
    },
    /// Starts to replace the CA and the secrets of the cluster.
    RotateKeys,
}

/// A part of the agent's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The node's name and the running version.
    Version,
    /// The running version, and its text.
    Configuration,
    /// Peers, and the cluster.
    Nodes,
    /// Counters of flow replication.
    Replication,
    /// Circuit breakers.
    Breakers,
    /// Paths.
    Paths,
    /// Backends.
    Backends,
    /// BFD sessions.
    Bfd,
    /// Packet rates. There is no last known one.
    Rates,
    /// The health score and the load.
    Health,
    /// Which services are down.
    Services,
    /// How long failovers took.
    Failovers,
    /// Floating VIPs.
    Floating,
    /// What it finds wrong.
    Findings,
    /// What the node remembers about faults.
    History,
    /// The node's clocks.
    Clock,
}

impl Status {
    /// The parts of which a busy agent has a last known state.
    pub(crate) const ALL: [Self; 13] = [
        Self::Version,
        Self::Configuration,
        Self::Nodes,
        Self::Replication,
        Self::Breakers,
        Self::Paths,
        Self::Backends,
        Self::Bfd,
        Self::Health,
        Self::Services,
        Self::Failovers,
        Self::Floating,
        Self::Findings,
    ];
}

/// A response of the agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "response", rename_all = "lowercase")]
pub enum AgentResponse {
    /// The request was done.
    Done {
        /// Name of the node.
        node: String,
        /// Running version.
        version: ConfigVersion,
        /// Changes, applied or only compared.
        changes: Vec<String>,
        /// What an operator should know before applying the changes.
        #[serde(default)]
        warnings: Vec<String>,
        /// Number of voters that have the change on disk. `None` if nothing had to be committed.
        #[serde(default)]
        durable: Option<Durability>,
        /// Live nodes on which the change is not applied.
        #[serde(default)]
        lagging: Vec<LaggingNode>,
    },
    /// Response to [`Status::Configuration`].
    Configuration {
        /// The running version.
        version: ConfigVersion,
        /// Its tables that all nodes share.
        text: String,
    },
    /// Response to [`Status::Nodes`].
    Nodes {
        /// What the node knows about its peers. `None` on a witness.
        liveness: Option<LivenessStatus>,
        /// Status of consensus. `None` if it could not start.
        consensus: Option<Box<ConsensusStatus>>,
    },
    /// Response to [`Status::Paths`].
    Paths {
        /// All paths.
        paths: Vec<PathStatus>,
    },
    /// Response to [`Status::Backends`].
    Backends {
        /// All backends.
        backends: Vec<BackendStatus>,
        /// Address and weight of the configured ones, by id.
        configured: Vec<(u16, (IpAddr, u32))>,
    },
    /// Response to [`Status::Services`].
    Services {
        /// Names of the services that are not up.
        down: BTreeSet<String>,
    },
    /// Response to [`Status::Failovers`].
    Failovers {
        /// Their times.
        times: FailoverTimes,
    },
    /// Response to [`Status::Floating`].
    Floating {
        /// All VIP groups.
        groups: Vec<FloatingStatus>,
    },
    /// Response to [`Status::Rates`].
    Rates {
        /// The last minutes, the oldest sample first.
        history: Vec<RateSample>,
        /// The same of peers, by name, up to the last time that they did not respond.
        lost: BTreeMap<String, Vec<RateSample>>,
        /// The present rates.
        served: ServedRates,
    },
    /// Response to [`Status::Findings`].
    Findings {
        /// Its problems, and its faults with peers.
        findings: Box<Findings>,
    },
    /// Response to [`Status::History`].
    History {
        /// Events and downtime.
        history: Box<NodeHistory>,
    },
    /// Response to [`Status::Clock`].
    Clock {
        /// The present.
        now: Moment,
    },
    /// Response to [`Status::Bfd`].
    Bfd {
        /// All sessions.
        sessions: Vec<bfd::BfdStatus>,
    },
    /// Response to [`Request::Draining`].
    Draining {
        /// Whether the committed state drains the node.
        drains: bool,
    },
    /// Response to [`Status::Replication`].
    Replication {
        /// The counters as a separate JSON value, since serde cannot read maps with integer keys inside a tagged enum.
        counters: serde_json::Value,
    },
    /// Response to [`Status::Breakers`].
    Breakers {
        /// All circuit breakers, by name.
        breakers: Vec<breaker::BreakerStatus>,
    },
    /// Response to [`Status::Health`].
    Health {
        /// Score, metrics and load.
        health: HealthStatus,
    },
    /// Response to [`Request::Managed`].
    Managed {
        /// The objects.
        view: ManagedView,
    },
    /// Response to [`Request::ManagedRevision`].
    ManagedRevision {
        /// The revision.
        revision: ManagedRevision,
    },
    /// Response to [`Request::Backup`].
    Backup {
        /// The backup.
        backup: Backup,
    },
    /// The request was not done.
    Rejected {
        /// Why not.
        reason: String,
        /// Running version, if the client expected another one.
        #[serde(default)]
        present: Option<ConfigVersion>,
        /// Whether the change may still be applied.
        #[serde(default)]
        is_unsure: bool,
        /// Whether the node or the cluster is at fault, so that the same request may succeed later.
        is_temporary: bool,
    },
}

pub(super) fn rejected(reason: String) -> AgentResponse {
    AgentResponse::Rejected { reason, present: None, is_unsure: false, is_temporary: false }
}

pub(super) fn unavailable(reason: &str) -> AgentResponse {
    AgentResponse::Rejected { reason: reason.to_owned(), present: None, is_unsure: false, is_temporary: true }
}

pub(super) fn wrong(error: impl std::error::Error + Send + Sync + 'static) -> AgentResponse {
    rejected(with_causes(&error))
}

/// Takes the response to a request.
pub type Reply = oneshot::Sender<AgentResponse>;

/// A request of a client.
pub struct Query {
    /// The request.
    pub request: Request,
    /// Name of the user.
    pub(super) user: String,
    /// The channel for the response.
    pub response: Reply,
}

/// A response, and when it was true.
type Stored = (Time, Arc<AgentResponse>);

/// The last known responses to status requests.
#[derive(Clone, Default)]
pub struct Snapshot(Arc<Mutex<HashMap<Status, Stored>>>);

impl Snapshot {
    /// Stores the response to a status request.
    pub(super) fn store(&self, status: Status, response: AgentResponse) {
        let mut responses = self.0.lock();
        responses.insert(status, (Time::now(), Arc::new(response)));
    }

    /// Returns the last response, and its age.
    fn last(&self, status: Status) -> Option<(Arc<AgentResponse>, Duration)> {
        let responses = self.0.lock();
        responses.get(&status).map(|(at, response)| (response.clone(), at.elapsed()))
    }
}
