//! Writes the VIPs, services and pool of a Service as TOML. Backends are workers, on which kube-proxy accepts the VIP.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::selection::{Backend, Selection};
use crate::agent::{Port, Vip};
use crate::controller::service::{has_affinity, ports, spec};

const PROTOCOLS: [&str; 2] = ["tcp", "udp"];

/// The form of `loadBalancerSourceRanges` that older manifests have.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Refuses a port whose protocol the data plane cannot balance.
pub(super) fn check_ports(service: &Service) -> Result<(), String> {
    match ports(service).iter().find(|port| !PROTOCOLS.contains(&port.protocol.as_str())) {
        Some(port) => {
            Err(format!("port {} is neither TCP nor UDP: move it to a Service of type NodePort", port.number))
        }
        None => Ok(()),
    }
}

/// Returns the bundle of a Service, or why it cannot have one.
///
/// Only the *open* addresses and ports get services. A new address opens once the Service's status shows it to
/// kube-proxy. A new port may have to wait for a late agent.
pub(super) fn of_service(
    service: &Service,
    vips: &[Vip],
    open: &[IpAddr],
    open_ports: &BTreeSet<Port>,
    selections: &[Selection<'_>],
) -> Result<String, String> {
    let sources = source_ranges(service)?;
    let mut services = Vec::new();
    for selection in selections {
        let ports = &ports(selection.service) & open_ports;
        services.extend(open.iter().flat_map(|address| services_at(*address, &ports, selection, &sources)));
    }
    let pools: Vec<Value> = selections.iter().map(pool).collect();
    let tables = json!({ "vip": vips, "service": services, "pool": pools });
    Ok(toml::to_string(&tables).expect("the tables have no null"))
}

/// Returns a service for each protocol at one address.
fn services_at(
    vip: IpAddr,
    ports: &BTreeSet<Port>,
    selection: &Selection<'_>,
    sources: &BTreeSet<IpNet>,
) -> Vec<Value> {
    let clients: Vec<&IpNet> = sources.iter().filter(|range| range.addr().is_ipv4() == vip.is_ipv4()).collect();
    // An empty list would admit all clients of this family.
    if clients.is_empty() && !sources.is_empty() {
        return Vec::new();
    }

    let name = selection.pool;
    let mut services = Vec::new();
    for protocol in PROTOCOLS {
        let ports: Vec<i32> = ports.iter().filter(|port| port.protocol == protocol).map(|port| port.number).collect();
        if ports.is_empty() {
            continue;
        }
        let mut table = json!({
            "name": format!("{name}.{protocol}{}", if vip.is_ipv6() { "6" } else { "" }),
            "vip": vip,
            "protocol": protocol,
            "ports": ports,
            "pool": name,
        });
        if has_affinity(selection.service) {
            table["hash"] = "client".into();
        }
        // A range of length 0 admits all clients, as a service without `clients` does.
        if !clients.is_empty() && clients.iter().all(|range| range.prefix_len() > 0) {
            table["clients"] = json!(clients);
        }
        services.push(table);
    }
    services
}

fn pool(selection: &Selection<'_>) -> Value {
    json!({
        "name": selection.pool,
        // L4 checks do not get through kube-proxy. Its rules keep working if its process dies, so the pool must fail
        // open, as it does by default.
        "health": { "l4_check": "off" },
        "probe": match selection.probe.port() {
            Some(port) => json!({ "kind": "http", "port": port, "path": "/healthz", "interval": "1s", "rise": 1 }),
            None => json!({ "kind": "neighbour", "interval": "1s", "rise": 1 }),
        },
        "backend": selection.backends().iter().map(backend).collect::<Vec<_>>(),
    })
}

fn backend(Backend { name, address, weight, is_draining }: &Backend) -> Value {
    let state = if *is_draining { "draining" } else { "active" };
    json!({ "name": name, "address": address, "weight": weight, "state": state })
}

fn source_ranges(service: &Service) -> Result<BTreeSet<IpNet>, String> {
    let list = match &spec(service).load_balancer_source_ranges {
        Some(ranges) if !ranges.is_empty() => ranges.join(","),
        _ => service.annotations().get(SOURCE_RANGES_ANNOTATION).cloned().unwrap_or_default(),
    };
    list.split(',').map(str::trim).filter(|text| !text.is_empty()).map(parse_source_range).collect()
}

fn parse_source_range(text: &str) -> Result<IpNet, String> {
    match text.parse::<IpNet>() {
        Ok(range) => Ok(range.trunc()),
        Err(_) => Err(format!("{text:?} in loadBalancerSourceRanges is not a prefix: write one such as 192.0.2.0/24")),
    }
}
