//! Views: what a node shows about itself. Each has one type, and one function that joins the maps with the agent's
//! responses. The API serves them, and commands print them. Most are available without the agent.

mod backends;
mod canaries;
mod drains;
mod events;
mod floating;
mod flows;
mod groups;
mod history;
pub(crate) mod names;
mod nodes;
mod past;
mod paths;
mod rates;
mod services;
mod shares;
mod slots;
mod stats;
mod summary;
mod vips;

use std::sync::Arc;
use std::thread;

use aya::maps::MapError;
pub use backends::Backend;
pub(super) use backends::backend_statuses;
pub(crate) use backends::backends;
pub(crate) use canaries::canaries;
pub use canaries::{Canary, CanarySide};
pub use drains::Drain;
pub(crate) use drains::drains;
pub use events::Event;
pub(crate) use events::{EventOptions, EventReader, FOLLOW_INTERVAL};
pub use floating::FloatingVip;
pub(crate) use floating::floating_vips;
pub use flows::{Flow, FlowPage};
pub(crate) use flows::{FlowFilter, FlowReader, PAGE_MAX, flow_page};
pub(crate) use groups::groups;
pub(crate) use history::History;
pub use history::Revision;
use names::Names;
pub(crate) use nodes::nodes;
pub use nodes::{Link, Measured, MeasuredLink, Node, Sender};
pub(crate) use past::{AvailabilityOptions, availability, incidents};
pub use paths::Path;
pub(super) use paths::path_statuses;
pub(crate) use paths::paths;
pub(crate) use rates::rates;
pub use rates::{NodeRates, Rates};
pub use redirector_agent::HealthStatus;
use redirector_agent::request::{PeerResponse, Rejection, Status, StatusPart, StatusResponse};
pub use redirector_base::breaker::BreakerStatus;
pub use redirector_cluster::flow_sync::Counters as Replication;
pub use redirector_cluster::groups::{GroupStatus, InstanceRole, InstanceStatus};
use redirector_config::Config;
use redirector_dataplane::maps::{Maps, read};
use redirector_ebpf::tables::{LocalNode, Traffic};
pub use redirector_node::path_health::path_state::PathState;
pub use redirector_policy::backend::check_result::CheckResult;
pub use redirector_status::history::availability::{Availability, Outage, Period, ServiceAvailability};
pub use redirector_status::history::incidents::{FaultKind, Incident, Incidents, Stage, TimelineEntry};
pub use redirector_status::history::{FailoverTimes, TimeHistogram};
pub use redirector_status::node_state::NodeState;
pub use redirector_status::problem::{ClusterProblem, ProblemKind};
pub use redirector_status::verdict::{ClusterHealth, Verdict};
use redirector_tables::error::MapsError;
use redirector_tables::flows::FlowCounts;
use redirector_types::node::NodeId;
pub use services::{CanaryRule, Service};
pub(crate) use services::{port_range, ranges, services, services_in_maps};
pub(crate) use shares::KnownShares;
pub use slots::Owner;
pub(crate) use slots::owners;
pub(super) use stats::denied;
pub(crate) use stats::stats;
pub use stats::{DeniedPackets, Fill, FlowTables, Stats};
pub use summary::{LastDrill, StateCount, StatusReport, Summary};
pub(crate) use summary::{Survey, summary, survey};
pub use vips::Vip;
pub(crate) use vips::{vip_lines, vips};

use super::Problem;

/// Where a view gets its data. The API is a source within the agent, and a command is one outside of it.
pub(crate) trait Source: Sync {
    /// Opens the node's pinned maps.
    fn maps(&self) -> Result<Maps, Problem>;

    /// Asks the agent for a part of its state. Views use the typed `status` instead.
    fn request_status(&self, status: Status) -> Result<StatusResponse, Problem>;

    /// As [`Source::request_status`], with a short time limit, for views that also work without the agent.
    fn request_status_soon(&self, status: Status) -> Option<StatusResponse>;

    /// Asks all other nodes and witnesses for a part of their state, within two seconds. It needs this node's agent.
    fn request_peers(&self, status: Status) -> Result<Vec<PeerResponse>, Problem>;

    /// Reads the node's configuration file, if there is one.
    fn config(&self) -> Result<Option<Config>, Problem>;

    /// Returns the node's id, if it is known without the maps.
    fn node_id(&self) -> Result<Option<NodeId>, Problem>;

    /// Opens the maps, and reads the names in them. A source may do that once for several views.
    fn local_maps(&self) -> Result<LocalMaps, Problem> {
        LocalMaps::read(Arc::new(self.maps()?))
    }

    /// Returns numbers of flows that are some seconds old, if those are good enough. Otherwise views count the flows.
    fn recent_flow_counts(&self) -> Option<Arc<FlowCounts>> {
        None
    }

    /// Returns the Maglev tables that earlier views have counted.
    fn known_shares(&self) -> KnownShares {
        KnownShares::default()
    }
}

/// The requests of [`Source`], for a part that is named by its type. Generic methods would make the trait
/// unusable as `dyn Source`.
impl dyn Source + '_ {
    pub(crate) fn status<T: StatusPart>(&self) -> Result<T, Problem> {
        Ok(self.request_status(T::STATUS)?.into_part::<T>()?)
    }

    fn status_soon<T: StatusPart>(&self) -> Option<T> {
        self.request_status_soon(T::STATUS)?.into_part().ok()
    }

    fn ask_peers<T: StatusPart>(&self) -> Result<Vec<PeerResponse<T, Rejection>>, Problem> {
        Ok(self.request_peers(T::STATUS)?.into_iter().map(|peer| peer.into_part()).collect())
    }
}

/// Returns this node's metrics with their thresholds, and its load. It needs the agent.
pub(crate) fn health(source: &dyn Source) -> Result<HealthStatus, Problem> {
    source.status()
}

/// Returns the circuit breakers. It needs the agent.
pub(crate) fn breakers(source: &dyn Source) -> Result<Vec<BreakerStatus>, Problem> {
    source.status()
}

/// Returns how long the failovers took that this agent has seen.
pub(crate) fn failovers(source: &dyn Source) -> Result<FailoverTimes, Problem> {
    source.status()
}

/// Returns the counters of flow replication. It needs the agent.
pub(crate) fn replication(source: &dyn Source) -> Result<Replication, Problem> {
    source.status()
}

/// A node's maps, and the names of the objects in them.
#[derive(Clone)]
pub(crate) struct LocalMaps {
    maps: Arc<Maps>,
    names: Arc<Names>,
    node: LocalNode,
}

impl LocalMaps {
    fn open(source: &dyn Source) -> Result<Self, Problem> {
        source.local_maps()
    }

    pub(super) fn read(maps: Arc<Maps>) -> Result<Self, Problem> {
        let names = Arc::new(Names::read(&maps)?);
        let node = maps.node.get(&0, 0).map_err(read("LOCAL_NODE"))?;
        Ok(Self { maps, names, node })
    }

    fn flow_counts(&self, source: &dyn Source) -> Arc<FlowCounts> {
        source.recent_flow_counts().unwrap_or_else(|| Arc::new(self.maps.flows.count(&self.node.hash_key)))
    }

    /// Returns the MAC address of a next hop, if it is resolved.
    fn mac(&self, neighbour: u32) -> Result<Option<String>, MapsError> {
        let word = self.maps.neighbours.get(&neighbour, 0).map_err(read("NEIGHBOURS"))?;
        Ok(names::mac(word))
    }

    /// Returns a path's state, one of [`redirector_ebpf::tables::path::alive`].
    fn path_word(&self, path: u16) -> Result<u64, MapsError> {
        self.maps.path_alive.get(&u32::from(path), 0).map_err(read("PATH_ALIVE"))
    }

    /// Returns the traffic to all backends, by id, and by the rank of the path.
    fn backend_traffic(&self) -> Result<Vec<[Traffic; 4]>, MapsError> {
        let by_rank =
            |cpus: &[[Traffic; 4]]| std::array::from_fn(|rank| Traffic::sum(cpus.iter().map(|cpu| cpu[rank])));
        self.maps.backend_traffic.sums(by_rank)
    }
}

/// Asks the agent, and reads the maps meanwhile. In large sites, both take a while.
fn while_asking<A: Default + Send, M>(ask: impl FnOnce() -> A + Send, read: impl FnOnce() -> M) -> (M, A) {
    thread::scope(|scope| {
        let response = scope.spawn(ask);
        (read(), response.join().unwrap_or_default())
    })
}

/// Collects all entries of a map.
fn all<T>(entries: impl Iterator<Item = Result<T, MapError>>, name: &'static str) -> Result<Vec<T>, MapsError> {
    entries.collect::<Result<_, _>>().map_err(read(name))
}
