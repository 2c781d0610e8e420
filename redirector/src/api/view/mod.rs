//! Views: the read-only reports of a node, such as its backends or flows. Each has one type, and one function that
//! joins the BPF maps with the agent's state. The API serves them and commands print them. Most work without the agent.

mod backends;
mod canaries;
mod drains;
mod events;
mod floating;
mod flow_pages;
mod flows;
mod groups;
mod history;
mod incidents;
mod local_maps;
pub(crate) mod names;
mod nodes;
mod paths;
mod rates;
mod services;
mod shares;
mod slots;
mod source;
mod stats;
mod summary;
mod vips;

pub use backends::Backend;
pub(super) use backends::backend_statuses;
pub(crate) use backends::{PoolFilter, backends, backends_in_maps};
pub(crate) use canaries::canaries;
pub use canaries::{Canary, CanarySide};
pub use drains::Drain;
pub(crate) use drains::drains;
pub(crate) use events::{EventOptions, EventReader, FOLLOW_INTERVAL};
pub use floating::FloatingVip;
pub(crate) use floating::floating_vips;
pub use flow_pages::FlowPage;
pub(crate) use flow_pages::{PAGE_MAX, flow_page, own_flows};
pub use flows::Flow;
pub(crate) use flows::{FlowFilter, FlowReader, age_s, idle_s};
pub(crate) use groups::groups;
pub(crate) use history::History;
pub use history::Revision;
pub(crate) use incidents::{AvailabilityOptions, availability, incidents};
pub(crate) use local_maps::{LocalMaps, entries_of};
use names::Names;
pub(crate) use nodes::nodes;
pub use nodes::{Link, Measured, MeasuredLink, Node, Sender};
pub use paths::Path;
pub(super) use paths::path_statuses;
pub(crate) use paths::{paths, paths_in_maps};
pub(crate) use rates::rates;
pub use rates::{NodeRates, Rates};
pub use redirector_agent::HealthStatus;
pub use redirector_agent::event_log::Entry as Event;
pub use redirector_base::breaker::BreakerStatus;
pub use redirector_cluster::flow_sync::Counters as Replication;
pub use redirector_cluster::groups::{GroupStatus, InstanceRole, InstanceStatus};
pub use redirector_node::path_health::path_state::PathState;
pub use redirector_policy::backend::check_result::CheckResult;
pub use redirector_status::history::availability::{Availability, Outage, Period, ServiceAvailability};
pub use redirector_status::history::incidents::{FaultKind, Incident, Incidents, Stage, TimelineEntry};
pub use redirector_status::history::{FailoverTimes, TimeHistogram};
pub use redirector_status::node_state::NodeState;
pub use redirector_status::problem::{ClusterProblem, ProblemKind};
pub use redirector_status::verdict::{ClusterHealth, Verdict};
pub use services::{CanaryRule, Service};
pub(crate) use services::{Ports, client_prefixes, join_ports, port_range, ranges, services, services_in_maps};
pub(crate) use shares::{KnownShares, percent};
pub use slots::Owner;
pub(crate) use slots::owners;
pub(crate) use source::Source;
pub(super) use source::while_asking;
pub(super) use stats::denied;
pub(crate) use stats::stats;
pub use stats::{DeniedPackets, Fill, FlowTables, Stats};
pub use summary::{LastDrill, StateCount, StatusReport, Summary, VipState};
pub(crate) use summary::{Survey, summary, survey};
pub use vips::Vip;
pub(crate) use vips::{planned_holders, vips, vips_in_maps};

use super::Problem;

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
