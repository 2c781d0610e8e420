//! `get services`: services, their ports and their traffic.

use anyhow::Result;
use redirector_status::service_state::ServiceState;
use serde::Serialize;

use super::rates::ConnectionRates;
use crate::api::view::{self, Canary, Service};
use crate::cli::output::{Output, cells, list_cell};
use crate::cli::target::Target;

/// A service in JSON and YAML.
#[derive(Serialize)]
struct ServiceDetails<'a> {
    #[serde(flatten)]
    service: &'a Service,
    /// Both sides of its canary, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    sides: Option<&'a Canary>,
}

pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let services = target.view("/v1/services", view::services)?;
    // The sides need the flows of all backends, which take long to count.
    let has_canary = services.iter().any(|service| service.canary.is_some());
    let canaries = if has_canary { target.view("/v1/canaries", view::canaries)? } else { Vec::new() };

    if !output.is_table() {
        let entries = services.iter().map(|service| ServiceDetails {
            service,
            sides: canaries.iter().find(|canary| canary.service == service.name),
        });
        return output.sequence(entries);
    }
    let rates = ConnectionRates::measure(target, &services);
    let header = "NAME STATE VIP PROTOCOL PORTS [PRIORITY] STATEFUL POOL CONN/S PACKETS [BYTES]";
    output.table(header, services.iter().map(|service| row(service, &rates.of_service(service))))?;
    rates.explain()?;
    output.section("SERVICE SIDE POOL SHARE CLIENTS HEALTHY FLOWS PACKETS", canaries.iter().flat_map(canary_rows))
}

fn row(service: &Service, rate: &str) -> Vec<String> {
    let Service { name, vip, protocol, ports, priority, pool, packets, bytes, .. } = service;
    let stateful = match (service.stateful, service.has_override) {
        (true, _) => "yes",
        (false, true) => "temporarily",
        (false, false) => "no",
    };
    let pool = if service.is_panic_mode { format!("{pool} (PANIC)") } else { pool.clone() };
    let state = ServiceState::on_node(service.is_up, service.is_panic_mode);
    cells![name, state.as_str(), vip, protocol, list_cell(ports, ","), priority, stateful, pool, rate, packets, bytes]
}

fn canary_rows(canary: &Canary) -> [Vec<String>; 2] {
    canary.sides().map(|(name, side)| {
        let clients = list_cell(if name == "canary" { &canary.clients } else { &[] }, ",");
        let healthy = format!("{}/{}", side.healthy_backends, side.backends);
        cells![canary.service, name, side.pool, format!("{}%", side.share), clients, healthy, side.flows, side.packets]
    })
}
