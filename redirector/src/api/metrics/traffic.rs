//! Prometheus metrics of traffic: packet verdicts, VIPs, services, canaries, pools, backends and paths.

use std::collections::BTreeMap;
use std::fmt;

use redirector_dataplane::maps::is_loss;
use redirector_ebpf::reason::{Reason, XdpAction};

use super::encoder::{Encoder, from_ms, from_percent, from_us};
use crate::api::view::names::variant_name;
use crate::api::view::{Backend, Canary, Path, Service, Stats, Vip};

pub(super) fn packets(out: &mut Encoder, stats: Option<&Stats>) -> fmt::Result {
    let Some(stats) = stats else { return Ok(()) };
    let count = |reason: &Reason| stats.reasons.get(reason.name()).copied();
    let verdicts = Reason::ALL.iter().filter(|reason| !reason.is_note());
    let mut rows = out.table(verdicts, ["action", "reason"], |reason| [action(*reason).into(), reason.name().into()]);
    rows.counter("packets", "Packets that XDP has seen, by what it did and why.", count)?;
    let notes = Reason::ALL.iter().filter(|reason| reason.is_note());
    let mut rows = out.table(notes, ["event"], |reason| [reason.name().into()]);
    rows.counter("packet_events", "Events besides a packet's verdict, such as a new flow.", count)?;
    let mut rows = out.table(&stats.driver_drops, ["interface"], |(name, _)| [name.clone()]);
    rows.counter("driver_dropped_packets", "Packets that the driver dropped after XDP sent them.", |(_, count)| {
        *count
    })?;
    let mut rows = out.table(&stats.denied, ["service", "priority", "reason"], |row| {
        [row.service.clone(), row.priority.clone(), row.reason.clone()]
    });
    rows.counter("denied_packets", "Packets denied because of load or rate limits.", |row| row.packets)?;
    let tables = [("ipv4", &stats.flows.ipv4), ("ipv6", &stats.flows.ipv6)];
    let mut rows = out.table(tables, ["family"], |(family, _)| [family.into()]);
    rows.gauge("flows", "Tracked flows at the last scan, with copies from peers.", |(_, fill)| fill.used)?;
    rows.gauge("flows_capacity", "Size of the flow table.", |(_, fill)| fill.capacity)
}

/// Returns the label `action`. An `XDP_DROP` that loses no traffic is `consume`, so that `drop` counts only losses.
fn action(reason: Reason) -> &'static str {
    match reason.action() {
        _ if is_loss(reason) => "drop",
        XdpAction::Drop => "consume",
        XdpAction::Pass => "pass",
        XdpAction::Transmit | XdpAction::Redirect => "transmit",
    }
}

pub(super) fn services(out: &mut Encoder, services: &[Service]) -> fmt::Result {
    let mut rows = out.table(services, ["service", "vip", "protocol", "ports", "priority", "pool"], |row| {
        [&row.name, &row.vip, &row.protocol, &row.ports.join(","), &row.priority, &row.pool].map(String::clone)
    });
    rows.gauge("service_info", "Addresses and pool of a service.", |_| true)?;

    // The rows of a service on several VIPs or protocols have the same counters.
    let by_name: BTreeMap<&str, &Service> = services.iter().map(|row| (row.name.as_str(), row)).collect();
    let mut rows = out.table(by_name.into_values(), ["service"], |row| [row.name.clone()]);
    rows.gauge("service_up", "Whether a backend that gets its new flows passes its checks.", |row| row.is_up)?;
    rows.gauge("service_stateful", "Whether owners track all its flows.", |row| row.stateful)?;
    rows.gauge("service_panic_mode", "Whether its pool uses all backends, healthy or not.", |row| row.is_panic_mode)?;
    rows.gauge("service_pool_override", "Whether its flows are tracked for now.", |row| row.has_override)?;
    rows.counter("service_packets", "Packets of a service.", |row| row.packets)?;
    rows.counter("service_bytes", "Bytes of a service.", |row| row.bytes)?;
    let counted = services.iter().filter_map(|row| Some((row.name.as_str(), row.connections?)));
    let mut rows = out.table(counted.collect::<BTreeMap<_, _>>(), ["service"], |(name, _)| [name.to_owned()]);
    rows.counter("service_connections", "New connections: SYNs, and other flows if stateful.", |(_, count)| count)
}

pub(super) fn canaries(out: &mut Encoder, canaries: &[Canary]) -> fmt::Result {
    let sides = canaries.iter().flat_map(|row| row.sides().map(|(name, side)| (&row.service, name, side)));
    let mut rows = out.table(sides, ["service", "side", "pool"], |(service, name, side)| {
        [service.clone(), name.to_owned(), side.pool.clone()]
    });
    rows.gauge("canary_share_ratio", "A side's configured share of new flows.", |(.., side)| from_percent(side.share))?;
    rows.gauge("canary_healthy_backends", "Its backends that pass their checks.", |(.., side)| side.healthy_backends)?;
    rows.gauge("canary_flows", "Tracked flows of its pool at the last scan.", |(.., side)| side.flows)?;
    rows.counter("canary_packets", "Packets sent to its pool.", |(.., side)| side.packets)?;
    rows.counter("canary_bytes", "Bytes sent to its pool.", |(.., side)| side.bytes)
}

pub(super) fn vips(out: &mut Encoder, vips: &[Vip]) -> fmt::Result {
    // A VIP without planned holders is routed to the nodes.
    let held = vips.iter().filter(|vip| !vip.holders.is_empty());
    let mut rows =
        out.table(held.clone().filter(|vip| vip.source_of.is_some()), ["address"], |source| [source.address.clone()]);
    rows.gauge("source_address_held", "Whether this node answers ARP or neighbour discovery for it.", |source| {
        source.is_held
    })?;

    let mut rows = out.table(held.filter(|vip| vip.source_of.is_none()), ["vip"], |vip| [vip.address.clone()]);
    rows.gauge("vip_held", "Whether this node answers ARP or neighbour discovery for it.", |vip| vip.is_held)?;
    rows.gauges("vip_planned_holder", "The node that should hold it.", "node", |vip| {
        vip.holders.first().map(|node| (node, true))
    })
}

/// Writes the sums of each pool. They remain with `omit=backends`.
pub(super) fn pools(out: &mut Encoder, backends: &[Backend]) -> fmt::Result {
    let pools = backends.chunk_by(|one, next| one.pool == next.pool);
    let mut rows = out.table(pools, ["pool"], |members| [members[0].pool.clone()]);
    rows.gauges("pool_backends", "Backends of a pool, by state.", "state", |members| {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for backend in members {
            *counts.entry(backend.state.as_str()).or_default() += 1;
        }
        counts
    })?;
    rows.gauge("pool_migrating_entries", "Maglev entries that move to another backend.", |members| {
        members.iter().map(|backend| backend.entries_migrating).sum::<usize>()
    })
}

pub(super) fn backends(out: &mut Encoder, backends: &[Backend]) -> fmt::Result {
    let mut rows = out.table(backends, ["pool", "backend"], backend_labels);
    rows.state("backend_state", "State of a backend.", |row| Some(row.state.as_str()))?;
    rows.gauge("backend_weight", "Its configured weight.", |row| row.weight)?;
    rows.gauge("backend_share_ratio", "Its share of the pool's new flows.", |row| from_percent(row.share))?;
    rows.gauge("backend_paths_alive", "Its paths that are alive.", |row| row.paths_alive)?;
    rows.gauge("backend_flows", "Its tracked flows at the last scan.", |row| row.flows)?;
    rows.gauge("backend_open_connections", "Its open connections, with replicas from peers.", |row| {
        row.open_connections
    })?;
    rows.gauge("backend_max_connections", "Their configured limit.", |row| row.max_connections)?;
    rows.counter("backend_packets", "Packets sent to a backend.", |row| row.packets)?;
    rows.counter("backend_bytes", "Bytes sent to a backend.", |row| row.bytes)?;
    rows.counter("backend_connections", "New connections sent to a backend.", |row| row.connections)?;
    rows.gauges(
        "backend_snat_port_usage_ratio",
        "Share of this node's source ports for it in use.",
        "protocol",
        |row| row.health.iter().flat_map(|health| &health.snat_port_usage).map(|(protocol, ratio)| (protocol, *ratio)),
    )?;
    // Only backends behind NAT send their replies through a node.
    let mut rows = out.table(backends.iter().filter(|row| row.reply_packets > 0), ["pool", "backend"], backend_labels);
    rows.counter("backend_reply_packets", "Replies of a backend that were translated.", |row| row.reply_packets)?;
    rows.counter("backend_reply_bytes", "Bytes of these replies.", |row| row.reply_bytes)?;
    let drains = backends.iter().filter_map(|row| Some((row, row.health.as_ref()?.drain.as_ref()?)));
    let mut rows = out.table(drains, ["pool", "backend"], |(row, _)| backend_labels(row));
    rows.gauge("drain_flows", "Flows left on a draining backend, on all nodes.", |(_, drain)| drain.flows)?;
    rows.gauge("drain_timeout_seconds", "Time until its drain timeout.", |(_, drain)| from_ms(drain.timeout_in_ms))
}

pub(super) fn paths(out: &mut Encoder, paths: &[Path]) -> fmt::Result {
    let names = ["pool", "backend", "rank"];
    let mut rows = out.table(paths, names, path_labels);
    rows.gauge("path_alive", "Whether packets use a path.", |row| row.alive)?;
    rows.state("path_state", "State of a path.", |row| row.health.as_ref().map(|health| variant_name(health.state)))?;
    rows.counter("path_failures", "Failures of a path.", |row| row.health.as_ref().map(|health| health.failures))?;
    rows.counter("path_packets", "Packets sent over a path.", |row| row.packets)?;
    rows.counter("path_bytes", "Bytes sent over a path.", |row| row.bytes)?;

    let monitored = paths.iter().filter_map(|row| Some((row, row.health.as_ref()?.heartbeats.as_ref()?)));
    let mut rows = out.table(monitored, names, |(row, _)| path_labels(row));
    rows.counter("path_heartbeats_sent", "Heartbeats to the end of a path.", |(_, stats)| stats.sent)?;
    rows.counter("path_heartbeats_answered", "Replies to them.", |(_, stats)| stats.answered)?;
    rows.gauge("path_round_trip_seconds", "Their smoothed round trip.", |(_, stats)| from_us(stats.round_trip_us))?;

    let sampled = paths.iter().filter_map(|row| Some((row, row.health.as_ref()?.passive_check.as_ref()?)));
    let mut rows = out.table(sampled, names, |(row, _)| path_labels(row));
    rows.gauge("path_passive_fault", "Whether the passive check has found a fault.", |(_, check)| {
        check.fault.is_some()
    })?;
    // Most paths of a large site have no recent samples.
    rows.gauges("path_passive_flows", "Sampled flows of the last minute.", "kind", |(_, check)| {
        let counts = [("new", check.flows), ("repeated-syn", check.retransmitted), ("unanswered", check.unanswered)];
        counts.into_iter().filter(|(_, count)| *count > 0)
    })?;

    let checks = paths.iter().filter_map(|row| Some((row, row.health.as_ref()?))).flat_map(|(row, health)| {
        let checks = [("service", &health.services), ("probe", &health.probe)];
        checks.into_iter().filter_map(move |(check, status)| Some((row, check, status.as_ref()?)))
    });
    let mut rows = out.table(checks, ["pool", "backend", "rank", "check"], |(row, check, _)| {
        let [pool, backend, rank] = path_labels(row);
        [pool, backend, rank, check.to_owned()]
    });
    rows.counters("path_checks", "L4 checks and probes, by result.", "result", |(.., status)| {
        [("succeeded", status.succeeded), ("failed", status.failed)]
    })?;
    rows.gauge("path_check_seconds", "Duration of the last good check.", |(.., status)| from_us(status.took_us))
}

fn backend_labels(backend: &Backend) -> [String; 2] {
    [backend.pool.clone(), backend.name.clone()]
}

fn path_labels(path: &Path) -> [String; 3] {
    [path.pool.clone(), path.backend.clone(), path.rank.to_string()]
}
