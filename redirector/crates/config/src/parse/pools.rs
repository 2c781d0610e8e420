//! Reads `[[pool]]`, with its backends and their paths.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::reader::Reader;
use super::values::{self, InvalidValue, NOWHERE, VLANS};
use crate::model::{checks, group, probe};
use crate::*;

/// Weights of nodes and backends. IPVS and SRV records have the same limit.
const WEIGHTS: RangeInclusive<u32> = 1..=65_535;
/// Range of the shortest migration time. All nodes apply a change within a second. Nobody waits longer than a day.
const SETTLE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(24 * 3600);
/// Range of the time for which unknown UDP flows count as old. Zero: old flows of stateless services move at once.
const UDP_SETTLE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(24 * 3600);

pub(super) fn pool(mut r: Reader<'_>) -> PoolConfig {
    let name = r.parsed("name", values::name);
    let name = r.must("name", name, String::new(), "add a name, unique among the pools");
    let mode = r.choice("mode").unwrap_or(Mode::L2);
    let min_migration_time = r.duration("min_migration_time", SETTLE);
    let udp_migration_time = r.duration("udp_migration_time", UDP_SETTLE).unwrap_or(Duration::from_secs(10));
    let group = r.table("group").map(group::group);
    let mut health = r.table("health").map_or_else(PoolHealthConfig::default, checks::health);
    if group.is_some() {
        // The supervisor checks its application. A standby would fail these checks, and still do so when it is promoted.
        health.l4_check = None;
        health.passive_check = PassiveCheckMode::Off;
    }
    let probe = r.table("probe").and_then(probe::probe);
    let backup = r.parsed("backup", values::name);
    let one_active = r.flag("one_active").unwrap_or(false) || group.is_some();
    let dns = r.parsed("dns", values::dns_name);
    let backends = r.tables("backend").into_iter().map(|r| backend(r, mode)).collect();
    r.done();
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
        backends,
    }
}

fn backend(mut r: Reader<'_>, mode: Mode) -> BackendConfig {
    let name = r.parsed("name", values::name);
    let address = r.parsed("address", values::address);
    let address = r.must("address", address, NOWHERE, "add the backend's own address");
    let mut paths: Vec<PathConfig> = r.tables("path").into_iter().map(|r| path(r, mode, address)).collect();
    if paths.is_empty() {
        paths.push(PathConfig::direct(address));
    }
    let port = r.number("port", 1..=u16::MAX);
    if port.is_some() && !mode.is_translated() {
        let fix = "set mode = \"snat\" or \"nat\" in the pool, or let the backend listen at the service's port";
        r.wrong("port", InvalidValue::new("only the modes \"snat\" and \"nat\" can change the port", fix));
    }
    let backend = BackendConfig {
        name: r.must("name", name, String::new(), "add a name, unique in the pool"),
        address,
        port,
        weight: weight(&mut r, "write 1 to 65535, or use state = \"draining\""),
        state: r.choice("state").unwrap_or(BackendState::Active),
        paths,
    };
    r.done();
    backend
}

/// Reads a weight. Zero has an error of its own: it is usually an attempt to take something out of service.
pub(super) fn weight(r: &mut Reader<'_>, fix: &str) -> u32 {
    if r.item("weight").is_some_and(|weight| weight.is_zero()) {
        r.wrong("weight", InvalidValue::new("the weight must not be 0", fix));
        return 1;
    }
    r.number("weight", WEIGHTS).unwrap_or(1)
}

fn path(mut r: Reader<'_>, mode: Mode, backend: IpAddr) -> PathConfig {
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
        r.wrong(name, InvalidValue::new(message, "remove it, or set the pool's mode to \"ipip\" or \"gue\""));
    }
    r.done();
    path
}
