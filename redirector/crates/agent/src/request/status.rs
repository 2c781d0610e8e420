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
use redirector_health::backend::status::BackendStatus;
use redirector_health::rates::ServedRates;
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
use super::reply::Rejection;
use crate::request::floating::FloatingStatus;

/// Declares each part once: its request, its response, and the type by which callers name it.
macro_rules! parts {
    ($($(#[$doc:meta])* $variant:ident($part:ty),)*) => {
        /// A part of the agent's state.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum Status {
            $($(#[$doc])* $variant,)*
        }

        /// The response to a [`Status`] request, as it is sent. Read it with [`Self::into_part`].
        #[derive(Clone, Debug, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum StatusResponse {
            $($(#[$doc])* $variant(Box<$part>),)*
            /// The agent lacks that part, or is busy.
            Rejected(Rejection),
        }

        $(impl From<$part> for StatusResponse {
            fn from(part: $part) -> Self {
                Self::$variant(Box::new(part))
            }
        }

        impl StatusPart for $part {
            const STATUS: Status = Status::$variant;

            fn from_response(response: StatusResponse) -> Option<Self> {
                if let StatusResponse::$variant(part) = response { Some(*part) } else { None }
            }
        })*
    };
}

parts! {
    /// The node's name and the running version.
    Version(Version),
    /// The running version, and its text.
    Configuration(Configuration),
    /// Peers, and the cluster.
    Nodes(NodesStatus),
    /// Counters of flow replication.
    Replication(Counters),
    Breakers(Vec<BreakerStatus>),
    /// The checks of each path.
    Paths(Vec<PathStatus>),
    /// The state of each backend.
    Backends(BackendsStatus),
    /// Packet rates. They are never cached.
    Rates(RatesStatus),
    /// The health score and the load.
    Health(HealthStatus),
    /// Which services are down.
    Services(ServicesStatus),
    /// How long failovers took.
    Failovers(FailoverTimes),
    Floating(Vec<FloatingStatus>),
    /// All that `status` needs from a peer.
    Snapshot(NodeSnapshot),
    /// What the node remembers about faults.
    History(NodeHistory),
    /// The node's clocks.
    Clock(Moment),
}

impl Status {
    /// The parts that are served from the cache while the agent is busy.
    pub(crate) const CACHED: [Self; 12] = [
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
        Self::Snapshot,
    ];
}

impl StatusResponse {
    /// Returns the part that was requested.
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
    pub backends: Vec<BackendStatus>,
    /// The configured ones, each with its id.
    pub configured: Vec<(u16, ConfiguredBackend)>,
}

/// The configured values of a backend.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ConfiguredBackend {
    /// Its address, from the configuration or from DNS.
    pub address: IpAddr,
    /// Its weight, before slow start or health checks change it.
    pub weight: u32,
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
    /// The history of each peer up to its last outage, by name. The peer itself may have lost it.
    pub lost: BTreeMap<String, Vec<RateSample>>,
    /// The present rates.
    pub served: ServedRates,
}

struct CachedResponse {
    response: Arc<StatusResponse>,
    stored_at: Time,
}

/// The last known responses to status requests.
#[derive(Clone, Default)]
pub struct StatusCache(Arc<Mutex<HashMap<Status, CachedResponse>>>);

impl StatusCache {
    /// Stores the response to a status request.
    pub(crate) fn store(&self, status: Status, response: StatusResponse) {
        self.0.lock().insert(status, CachedResponse { response: Arc::new(response), stored_at: Time::now() });
    }

    /// Returns the last response, and its age.
    pub(super) fn last(&self, status: Status) -> Option<(Arc<StatusResponse>, Duration)> {
        self.0.lock().get(&status).map(|cached| (cached.response.clone(), cached.stored_at.elapsed()))
    }
}
