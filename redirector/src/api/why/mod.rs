//! Explains where a flow goes, and why.
//!
//! Creates a packet of the flow and passes it through the same pipeline stages as XDP, on a copy of the tables. It
//! writes nothing to the maps and counts nothing. The agent, if it runs, adds why paths and backends are not used.
//! Each node does that for itself, and `cluster` picks the node that decides.

mod client;
mod cluster;
mod explanation;
pub(crate) mod query;
mod tables;
mod types;

pub use client::ClientReport;
pub(crate) use client::{ClientRequest, explain_client};
pub(crate) use cluster::explain;
use query::{FlowEnd, Query};
use redirector_agent::request::ServicesStatus;
use redirector_config::Protocol;
use redirector_dataplane::maps::held_vips;
use serde::{Deserialize, Serialize};
pub use types::{Explanation, KnownFlow, MaglevRow, NextHop, Rank};
use utoipa::IntoParams;

use super::Problem;
use super::types::text;
use super::view::{self, LocalMaps, PoolFilter, Source};

/// One flow.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct WhyRequest {
    /// Protocol of the flow.
    #[param(value_type = String, pattern = "tcp|udp|icmp")]
    pub(crate) protocol: Protocol,
    /// The client's address and port, such as 10.0.0.1:1234 or [2001:db8::1]:1234. For ICMP, the port is the identifier
    /// and may be missing.
    #[serde(deserialize_with = "text")]
    #[param(value_type = String)]
    pub(crate) client: FlowEnd,
    /// The VIP's address and port. For ICMP, only the address.
    #[serde(deserialize_with = "text")]
    #[param(value_type = String)]
    pub(crate) vip: FlowEnd,
    /// Ask about a new connection [default: an established one].
    #[serde(default)]
    pub(crate) syn: bool,
    /// DSCP of the packets. It may change their priority.
    #[serde(default)]
    pub(crate) dscp: u8,
}

impl WhyRequest {
    fn query(&self) -> Result<Query, Problem> {
        let Self { protocol, client, vip, syn, dscp } = *self;
        if dscp > 63 {
            return Err(Problem::bad_request("`dscp` is from 0 to 63"));
        }
        Ok(Query { dscp, ..Query::new(protocol, client, vip, syn)? })
    }
}

/// Explains what this node does if a packet of each flow arrives from its client.
pub(super) fn explain_here(source: &dyn Source, requests: &[WhyRequest]) -> Result<Vec<Explanation>, Problem> {
    let local = source.local_maps()?;
    let LocalMaps { maps, names, node, .. } = &local;
    let desired = tables::desired(maps, names, *node)?;
    let held = held_vips::held(maps)?;
    let denied = view::denied(maps, names)?;

    let mut explanations = Vec::new();
    for request in requests {
        let query = request.query()?;
        let tables = tables::read(&local, desired.clone(), &query)?;
        let mut explanation = Explanation::new(&tables, names, &query);
        explanation.vip_holder = held.contains(&query.destination.ip()).then(|| explanation.node.clone());
        explanations.push(explanation);
    }

    let filter = PoolFilter::around(explanations.iter().flat_map(Explanation::named_backends));
    // If the agent does not respond, each further request would wait for it again.
    let (down_services, paths, (backends, _)) = match source.status_soon() {
        Some(ServicesStatus { down }) => {
            (down, view::path_statuses(source, &filter), view::backend_statuses(source, &filter))
        }
        None => Default::default(),
    };
    for explanation in &mut explanations {
        explanation.add_health_notes(names, &paths, &backends);
        explanation.add_denied(denied.clone());
        let is_down = explanation.service.as_ref().is_some_and(|service| down_services.contains(service));
        if is_down && explanation.flow.is_none() && explanation.denied_for.is_none() {
            explanation.failure = Some("the service has no healthy backend".to_owned());
        }
    }
    Ok(explanations)
}
