//! Reads `[[service]]`.

use super::reader::{Item, Reader};
use super::values::{self, PLACEHOLDER_ADDRESS};
use crate::model::canary;
use crate::{HashBy, PortRange, Prefix, Priority, Protocol, Scheduler, ServiceConfig};

pub(super) fn service(r: &mut Reader<'_>) -> ServiceConfig {
    let name = r.required("name", values::name, "add a name, unique among the services");
    let vip = r.required("vip", values::vip, "add the address of a [[vip]]");
    r.require("protocol", "add protocol = \"tcp\", \"udp\" or \"icmp\"");
    let protocol = r.choice("protocol");
    let mut service = ServiceConfig {
        name: name.unwrap_or_default(),
        vip: vip.unwrap_or(PLACEHOLDER_ADDRESS.into()),
        protocol: protocol.unwrap_or(Protocol::Tcp),
        pool: r.required("pool", values::name, "add the name of a [[pool]]").unwrap_or_default(),
        ports: ports_of(r, protocol),
        priority: r.choice("priority").unwrap_or(Priority::Normal),
        priority_from_dscp: r.flag("priority_from_dscp").unwrap_or(false),
        // A drain must see idle connections. Most UDP flows are a single request, and would only fill the flow table.
        stateful: r.flag("stateful").unwrap_or(protocol == Some(Protocol::Tcp)),
        hash: r.choice("hash").unwrap_or(HashBy::Flow),
        scheduler: r.choice("scheduler").unwrap_or_default(),
        one_reply: false,
        clients: clients(r),
        canary: r.table("canary", canary::canary),
    };
    service.one_reply = one_reply(r, protocol, &service.ports);
    if let Some((message, fix)) = scheduler_conflict(&service).filter(|_| protocol.is_some()) {
        r.report("scheduler", message, fix);
    }
    service
}

/// Returns why a service cannot have its scheduler, and the fix.
fn scheduler_conflict(service: &ServiceConfig) -> Option<(&'static str, &'static str)> {
    match service.scheduler {
        Scheduler::Hash => None,
        _ if service.hash != HashBy::Flow => {
            Some(("only the scheduler \"hash\" keeps flows together", "remove `scheduler` or `hash`"))
        }
        _ if service.protocol == Protocol::Icmp => Some(("ICMP has no connections to schedule", "remove `scheduler`")),
        Scheduler::PerDatagram if service.protocol == Protocol::Tcp => {
            Some(("\"per-datagram\" is for UDP services only", "write \"round-robin\""))
        }
        Scheduler::PerDatagram if service.stateful => Some(("\"per-datagram\" tracks no flows", "remove `stateful`")),
        _ => None,
    }
}

/// Reads `one_reply`. Only DNS has it by default: with a wrong guess, a second reply could reach the port's next client.
fn one_reply(r: &mut Reader<'_>, protocol: Option<Protocol>, ports: &[PortRange]) -> bool {
    const DNS: PortRange = PortRange { first: 53, last: 53 };

    let written = r.flag("one_reply");
    if protocol == Some(Protocol::Udp) {
        return written.unwrap_or(ports == [DNS]);
    }
    if written.is_some() && protocol.is_some() {
        r.report("one_reply", "\"one_reply\" is for UDP services only", "remove it");
    }
    false
}

fn clients(r: &mut Reader<'_>) -> Vec<Prefix> {
    let fix =
        "write a list of prefixes, as in clients = [\"192.0.2.0/24\"], or remove it: then all clients are allowed";
    r.parsed_list("clients", values::prefix, fix)
}

fn ports_of(r: &mut Reader<'_>, protocol: Option<Protocol>) -> Vec<PortRange> {
    let item = r.item("ports");
    if protocol == Some(Protocol::Icmp) {
        if item.is_some() {
            r.report("ports", "ICMP has no ports", "remove \"ports\"");
        }
        return vec![PortRange::ANY];
    }

    let fix = "add ports = 80, \"5060-5080\", \"any\" or a list of these";
    // If the protocol has an error, it is unknown whether the service needs ports.
    if protocol.is_some() {
        r.require("ports", fix);
    }
    let mut ports = item.and_then(|item| item.list(fix, port_range)).unwrap_or_default();
    ports.sort();
    if let Some(pair) = ports.windows(2).find(|pair| pair[0].overlaps(&pair[1])) {
        let message = format!("ports {} and {} of this service overlap", pair[0], pair[1]);
        r.report("ports", message, "list each port once");
    }
    ports
}

fn port_range(item: &Item<'_>) -> Option<PortRange> {
    if item.is_text() {
        item.parsed(values::ports)
    } else {
        item.number(1..=u16::MAX).map(|port| PortRange { first: port, last: port })
    }
}
