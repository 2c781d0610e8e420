//! Reads `[[pool]]`, with its backends and their paths.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::probe;
use super::reader::Reader;
use super::values::{self, Host, PLACEHOLDER_ADDRESS, VLANS};
use crate::model::{checks, group};
use crate::*;

/// Weights of nodes and backends. IPVS and SRV records have the same limit.
const WEIGHTS: RangeInclusive<u32> = 1..=65_535;
/// Range of `min_migration_time`. It starts at a second, the time that all nodes need to apply a change.
const MIN_MIGRATION_TIMES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(24 * 3600);
/// Range of the time for which unknown UDP flows count as old. Zero: old flows of stateless services move at once.
const UDP_MIGRATION_TIMES: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(24 * 3600);

pub(super) fn pool(r: &mut Reader<'_>) -> PoolConfig {
    let name = r.required("name", values::name, "add a name, unique among the pools").unwrap_or_default();
    let mode = r.choice("mode").unwrap_or(Mode::L2);
    let min_migration_time = r.duration("min_migration_time", MIN_MIGRATION_TIMES);
    let udp_migration_time = r.duration("udp_migration_time", UDP_MIGRATION_TIMES).unwrap_or(Duration::from_secs(10));

    let group = r.table("group", group::group);
    let mut health = r.table("health", checks::health).unwrap_or_default();
    if group.is_some() {
        // The supervisor checks the application. A standby would fail these checks, and so be down just when it is
        // promoted.
        health.l4_check = None;
        health.passive_check = PassiveCheckMode::Off;
    }

    let mut probe = r.table("probe", probe::probe).flatten();
    let backup = r.parsed("backup", values::name);
    let one_active = r.flag("one_active").unwrap_or(false) || group.is_some();
    let dns = r.parsed("dns", values::dns_name);
    let resolver = r.parsed("resolver", values::name_server);
    let probe_table = r.peek("probe");
    let backends = r.tables("backend", |r| backend(r, mode, probe_table.as_ref(), probe.as_ref()));
    if let Some(probe) = probe.as_mut().filter(|probe| lacks_port(probe)) {
        // The pool's probe needs no port if every backend has its own. It then shows the first backend's port.
        let have_own_probes = dns.is_none() && backends.iter().all(|backend| backend.probe.is_some());
        match backends.iter().find_map(|backend| backend.probe.as_ref()?.request.port()).filter(|_| have_own_probes) {
            Some(port) => probe.request.set_port(port),
            None => require_probe_port(r),
        }
    }
    PoolConfig {
        name,
        mode,
        min_migration_time,
        udp_migration_time,
        health,
        probe,
        backup,
        one_active,
        group,
        dns,
        resolver,
        backends,
    }
}

/// Reads a backend. `probe_table` is its pool's `[pool.probe]`, and `pool_probe` what was read from it.
fn backend<'a>(
    r: &mut Reader<'a>,
    mode: Mode,
    probe_table: Option<&Reader<'a>>,
    pool_probe: Option<&ProbeConfig>,
) -> BackendConfig {
    let name = r.required("name", values::name, "add a name, unique in the pool").unwrap_or_default();
    let (host, port_of_address) = r
        .required("address", values::host_and_port, "add the backend's own address")
        .unwrap_or((Host::Address(PLACEHOLDER_ADDRESS), None));
    let (address, dns) = match host {
        Host::Address(address) => (address, None),
        Host::Name(name) => (PLACEHOLDER_ADDRESS, Some(name)),
    };
    let mut paths = r.tables("path", |r| path(r, mode, address));
    if paths.is_empty() {
        paths.push(PathConfig::direct(address));
    }
    let port = backend_port(r, mode, port_of_address);
    BackendConfig {
        name,
        address,
        dns,
        port,
        weight: weight(r, "write 1 to 65535, or use state = \"draining\""),
        state: r.choice("state").unwrap_or(BackendState::Active),
        max_connections: r.number("max_connections", 1..=u32::MAX),
        probe: backend_probe(r, probe_table, pool_probe, port),
        paths,
    }
}

fn backend_port(r: &mut Reader<'_>, mode: Mode, of_address: Option<u16>) -> Option<u16> {
    let own = r.number("port", 1..=u16::MAX);
    if own.is_some() && of_address.is_some() {
        r.report("port", "the address has a port already", "keep one of the two");
    } else if own.or(of_address).is_some() && !mode.is_translated() {
        let fix =
            "set mode = \"snat\" or \"nat\" in the pool, or remove the port: the backend then gets that of the service";
        let field = if own.is_some() { "port" } else { "address" };
        r.report(field, "only the modes \"snat\" and \"nat\" can change the port", fix);
    }
    own.or(of_address)
}

/// Returns the probe of a backend, if it differs from that of its pool. A probe that names no port goes to the backend's.
fn backend_probe<'a>(
    r: &mut Reader<'a>,
    probe_table: Option<&Reader<'a>>,
    pool_probe: Option<&ProbeConfig>,
    port: Option<u16>,
) -> Option<Box<ProbeConfig>> {
    let written = r.table("probe", |table| {
        // Without a `kind`, the table only overrides single fields of the pool's probe.
        if !table.has("kind") {
            table.inherit(probe_table);
        }
        (probe::probe(table), table.has("port"))
    });
    let (mut own, has_probe_port) = match written {
        Some((own, has_probe_port)) => (own?, has_probe_port),
        // With neither a probe nor a port of its own, the backend uses the pool's probe as it is.
        None if port.is_none() => return None,
        None => (pool_probe?.clone(), probe_table?.has("port")),
    };
    if !has_probe_port && let Some(port) = port {
        own.request.set_port(port);
    }
    if own.target == ProbeTarget::Vip && pool_probe.is_none_or(|probe| probe.target != ProbeTarget::Vip) {
        r.report("probe", "the probe of the pool does not go to the VIP", "move `target` to [pool.probe]");
    }
    if lacks_port(&own) {
        require_probe_port(r);
    }
    (Some(&own) != pool_probe).then(|| Box::new(own))
}

fn lacks_port(probe: &ProbeConfig) -> bool {
    probe.request.port() == Some(0)
}

/// Reports that the probe of a pool or a backend has no port.
fn require_probe_port(r: &Reader<'_>) {
    if let Some(probe) = r.peek("probe") {
        probe.require("port", "add the port to probe");
    }
}

/// Reads a weight. Zero has an error of its own: it is usually an attempt to take something out of service.
pub(super) fn weight(r: &mut Reader<'_>, fix: &str) -> u32 {
    if r.item("weight").is_some_and(|weight| weight.is_zero()) {
        r.report("weight", "the weight must not be 0", fix);
        return 1;
    }
    r.number("weight", WEIGHTS).unwrap_or(1)
}

fn path(r: &mut Reader<'_>, mode: Mode, backend: IpAddr) -> PathConfig {
    let remote = r.parsed("remote", values::address).unwrap_or(backend);
    let path = PathConfig {
        interface: r.parsed("interface", values::interface).map(Into::into),
        next_hop: r.parsed("next_hop", values::address),
        vlan: r.number("vlan", VLANS).unwrap_or(0),
        remote,
        source: r.parsed("source", values::vip),
        mtu: r.number("mtu", 576..=65_535),
    };
    for name in ["remote", "source"].into_iter().filter(|name| !mode.is_tunnel() && r.has(name)) {
        let message = format!("{name:?} has no effect in this mode: there is no tunnel");
        r.report(name, message, "remove it, or set the pool's mode to \"ipip\" or \"gue\"");
    }
    path
}
