//! The parts of an agent's state that clients and peers can read.
//!
//! A caller names a part by its type, a [`StatusPart`]. [`Status`] and [`StatusResponse`] are the format of the request
//! and the response, on the control socket and between nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::breaker::BreakerStatus;
use redirector_base::clock::TimeExt as _;
use redirector_cluster::flow_sync::Counters;
use redirector_config::ConfigVersion;
use redirector_health::backend::checker::status::PathStatus;
use redirector_health::shedding::shedder::LoadStatus;
use redirector_node::shedding::metric::{AreaStatus, MetricStatus};
use redirector_policy::event::Moment;
use redirector_status::consensus::ConsensusStatus;
use redirector_status::history::{FailoverTimes, NodeHistory};
use redirector_status::rates::RateSample;
use redirector_status::snapshot::NodeSnapshot;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use utoipa::ToSchema;

use super::liveness_status::LivenessStatus;
use super::reply::{Changed, Rejection};
use crate::backends::BackendStatus;
use crate::rates::ServedRates;
use crate::request::floating::FloatingStatus;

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
    pub(crate) const ALL: [Self; 12] = [
        Self::Version,
        Self::Configuration,
        Self::Nodes,
        Self::Replication,
        Self::Breakers,
        Self::Paths,
        Self::Backends,
        Self::Health,
        Self::Services,
        Self::Failovers,
        Self::Floating,
        Self::Findings,
    ];
}

/// The response to a [`Status`] request, as it is sent. Read it with [`Self::into_part`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "response", rename_all = "lowercase")]
#[expect(missing_docs, reason = "`Status` describes the parts")]
pub enum StatusResponse {
    #[serde(rename = "done")]
    Version(Changed),
    Configuration(Configuration),
    Nodes(NodesStatus),
    // A separate JSON value, since serde cannot read maps with integer keys inside a tagged enum.
    Replication {
        counters: serde_json::Value,
    },
    Breakers {
        breakers: Vec<BreakerStatus>,
    },
    Paths {
        paths: Vec<PathStatus>,
    },
    Backends(BackendsStatus),
    Rates(RatesStatus),
    Health {
        health: HealthStatus,
    },
    Services(ServicesStatus),
    Failovers {
        times: FailoverTimes,
    },
    Floating {
        groups: Vec<FloatingStatus>,
    },
    Findings {
        findings: Box<NodeSnapshot>,
    },
    History {
        history: Box<NodeHistory>,
    },
    Clock {
        now: Moment,
    },
    Rejected(Rejection),
}

impl StatusResponse {
    /// Returns the part that was requested.
    ///
    /// # Errors
    /// Fails if the agent has rejected the request, or if an agent of another version has sent something else.
    pub fn into_part<T: StatusPart>(self) -> Result<T, Rejection> {
        const UNEXPECTED: &str = "unexpected response: the agent is of another version, so run `redirector upgrade`";
        match self {
            Self::Rejected(rejection) => Err(rejection),
            response => T::from_response(response).ok_or_else(|| Rejection::temporary(UNEXPECTED)),
        }
    }
}

/// The channel for the response to a status request.
pub type StatusReply = oneshot::Sender<StatusResponse>;

/// The type of one part of the agent's state.
pub trait StatusPart: Sized {
    /// The request for this part.
    const STATUS: Status;

    /// Returns `None` if the response is not this part.
    fn from_response(response: StatusResponse) -> Option<Self>;
}

/// Implements [`StatusPart`] for a type, from its variant of [`StatusResponse`].
macro_rules! status_part {
    ($part:ty, $variant:ident $fields:tt => $value:expr) => {
        impl StatusPart for $part {
            const STATUS: Status = Status::$variant;

            fn from_response(response: StatusResponse) -> Option<Self> {
                match response {
                    StatusResponse::$variant $fields => Some($value),
                    _ => None,
                }
            }
        }
    };
}

status_part!(Version, Version(changed) => Self { node: changed.node, version: changed.version });
status_part!(Configuration, Configuration(configuration) => configuration);
status_part!(NodesStatus, Nodes(nodes) => nodes);
status_part!(Counters, Replication { counters } => serde_json::from_value(counters).ok()?);
status_part!(Vec<BreakerStatus>, Breakers { breakers } => breakers);
status_part!(Vec<PathStatus>, Paths { paths } => paths);
status_part!(BackendsStatus, Backends(backends) => backends);
status_part!(RatesStatus, Rates(rates) => rates);
status_part!(HealthStatus, Health { health } => health);
status_part!(ServicesStatus, Services(services) => services);
status_part!(FailoverTimes, Failovers { times } => times);
status_part!(Vec<FloatingStatus>, Floating { groups } => groups);
status_part!(NodeSnapshot, Findings { findings } => *findings);
status_part!(NodeHistory, History { history } => *history);
status_part!(Moment, Clock { now } => now);

/// A node and its configuration version.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Version {
    /// Name of the node.
    pub node: String,
    /// The running version.
    pub version: ConfigVersion,
}

/// The running configuration.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Configuration {
    /// Its version.
    pub version: ConfigVersion,
    /// The tables that all nodes share, as TOML.
    pub text: String,
}

/// Output of `get health`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct HealthStatus {
    /// Health score, 0 to 100.
    pub score: u8,
    /// The four areas of the score, with up to 25 points each.
    pub areas: Vec<AreaStatus>,
    /// The measured metrics.
    pub metrics: Vec<MetricStatus>,
    /// This node's share of slots, in quarters.
    pub slot_share: u8,
    /// Whether the node moves all its slots and VIPs away.
    pub is_draining: bool,
    /// Why the data directory fails, if it does.
    pub storage_failure: Option<String>,
    /// Log lines that were dropped, since standard error was too slow.
    pub dropped_log_lines: usize,
    /// Load and shed level.
    pub load: LoadStatus,
}

/// A node's view of its peers and of the cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodesStatus {
    /// What the node knows about its peers. `None` on a witness.
    pub liveness: Option<LivenessStatus>,
    /// Status of consensus. `None` if it could not start.
    pub consensus: Option<Box<ConsensusStatus>>,
}

/// A node's view of the backends.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackendsStatus {
    /// All backends.
    pub backends: Vec<BackendStatus>,
    /// Address and weight of the configured ones, by id.
    pub configured: Vec<(u16, (IpAddr, u32))>,
}

/// A node's view of the services.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServicesStatus {
    /// Names of the services that are not up.
    pub down: BTreeSet<String>,
}

/// A node's packet rates.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RatesStatus {
    /// The last minutes, the oldest sample first.
    pub history: Vec<RateSample>,
    /// The same of peers, by name, up to the last time that they did not respond.
    pub lost: BTreeMap<String, Vec<RateSample>>,
    /// The present rates.
    pub served: ServedRates,
}

/// A response, and when it was true.
type Stored = (Time, Arc<StatusResponse>);

/// The last known responses to status requests.
#[derive(Clone, Default)]
pub struct Snapshot(Arc<Mutex<HashMap<Status, Stored>>>);

impl Snapshot {
    /// Stores the response to a status request.
    pub(crate) fn store(&self, status: Status, response: StatusResponse) {
        self.0.lock().insert(status, (Time::now(), Arc::new(response)));
    }

    /// Returns the last response, and its age.
    pub(super) fn last(&self, status: Status) -> Option<(Arc<StatusResponse>, Duration)> {
        self.0.lock().get(&status).map(|(at, response)| (response.clone(), at.elapsed()))
    }
}
