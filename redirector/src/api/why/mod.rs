//! Explains where a flow goes, and why.
//!
//! Creates a packet of the flow and passes it through the same pipeline stages as XDP, on a copy of the tables. It
//! writes nothing to the maps and counts nothing. The agent, if it runs, adds why paths and backends are not used.

mod explanation;
pub(crate) mod query;
mod tables;
mod types;

use query::{FlowEnd, Query};
use redirector_config::Protocol;
use redirector_ebpf::reason::Reason;
use serde::{Deserialize, Serialize};
pub use types::{Explanation, KnownFlow, MaglevRow, NextHop, Rank};
use utoipa::IntoParams;

use super::Problem;
use super::types::text;
use super::view::{self, LocalMaps, Source};

// Arguments of the command, and parameters of the route.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams, clap::Args)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct WhyRequest {
    /// Protocol of the flow.
    #[arg(value_enum)]
    #[param(value_type = String, pattern = "tcp|udp|icmp")]
    protocol: Protocol,
    /// The client's address and port, such as 10.0.0.1:1234 or [2001:db8::1]:1234. For ICMP, the port is the identifier
    /// and may be missing.
    #[serde(deserialize_with = "text")]
    #[param(value_type = String)]
    client: FlowEnd,
    /// The VIP's address and port. For ICMP, only the address.
    #[serde(deserialize_with = "text")]
    #[param(value_type = String)]
    vip: FlowEnd,
    /// Ask about a new connection [default: an established one].
    #[arg(long)]
    #[serde(default)]
    syn: bool,
    /// DSCP of the packets. It may change their priority.
    #[arg(long, value_name = "0..63", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..64))]
    #[serde(default)]
    dscp: u8,
}

/// Responds to a query about a flow.
pub(crate) fn explain(source: &dyn Source, request: WhyRequest) -> Result<Explanation, Problem> {
    let WhyRequest { protocol, client, vip, syn, dscp } = request;
    if dscp > 63 {
        return Err(Problem::bad_request("`dscp` is from 0 to 63"));
    }
    let query = Query { dscp, ..Query::new(protocol, client, vip, syn)? };
    let local = source.local_maps()?;
    let LocalMaps { maps, names, .. } = &local;
    let tables = tables::read(&local, &query)?;
    let mut explanation = Explanation::new(&tables, names, &query);
    explanation.add_health_notes(names, &view::path_statuses(source), &view::backend_statuses(source));
    explanation.add_denied(view::denied(maps, names)?);
    if explanation.verdict == Reason::NoServicePass.name() || explanation.verdict == Reason::IcmpEchoPass.name() {
        let mut floating = view::floating_vips(source, &local)?;
        let vip = floating.remove(&query.destination.ip());
        explanation.notes.extend(vip.map(|(vip, _)| match vip.holder {
            Some(holder) => format!("this is a floating VIP: the own stack of {holder} gets all its packets"),
            None => "this is a floating VIP, and no node that answers holds it: see `redirector get vips`".to_owned(),
        }));
    }
    Ok(explanation)
}
