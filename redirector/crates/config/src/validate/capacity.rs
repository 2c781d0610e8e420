//! Checks that a configuration fits into the maps. Only maps with a limit are listed: the others follow their sizes.

use std::collections::HashMap;

use redirector_ebpf::tables::nat::NAT_PORTS;

use crate::parse::diagnostic::DiagnosticCollector;
use crate::{Config, MapSizesConfig, Mode, Protocol, ServiceConfig};

pub(super) fn check(config: &Config, errors: &DiagnosticCollector) {
    let Config { map_sizes: sizes, pools, vips, services, .. } = config;
    let backends = || pools.iter().flat_map(|pool| &pool.backends);
    let largest = MapSizesConfig::LARGEST;
    // Id 0 means none, so a map has room for one object less than it has entries.
    let all = [
        ("backends", "backends", backends().count(), sizes.backend_ids() - 1, largest.backend_ids() - 1),
        ("pools", "pools", pools.len(), sizes.pools - 1, largest.pools - 1),
        ("vips", "VIPs", vips.len(), sizes.vips - 1, largest.vips - 1),
        ("services", "services", services.len(), sizes.service_ids() - 1, largest.service_ids() - 1),
        ("services", "ports of services", services.iter().map(single_ports).sum(), sizes.services, largest.services),
        ("backends", "paths", backends().map(|it| it.paths.len()).sum(), sizes.path_ids() - 1, largest.path_ids() - 1),
    ];
    for (key, what, count, room, most) in all {
        let field = format!("map_sizes.{key}");
        if count > most as usize {
            let message = format!("there are {count} {what}, but at most {most} are possible");
            errors.report(&field, message, "remove some, or move some services to another cluster");
        } else if count > room as usize {
            let size = (count + 1).min(most as usize);
            let fix = format!(
                "set {key} = {size} or more in [map_sizes] of each node. Where Redirector is loaded, stop the agent and \
                 run `redirector unload`"
            );
            errors.report(&field, format!("there are {count} {what}, but the maps have room for {room}"), fix);
        }
    }
    check_nat_ports(config, errors);
}

/// Returns how many entries a service has in the map of single ports. Ranges are in another one.
fn single_ports(service: &ServiceConfig) -> usize {
    match service.protocol {
        Protocol::Icmp => 1,
        Protocol::Tcp | Protocol::Udp => service.ports.iter().filter(|range| range.first == range.last).count(),
    }
}

/// Mode `nat` needs an entry for each port of each backend.
fn check_nat_ports(config: &Config, errors: &DiagnosticCollector) {
    let nat_pools = config.pools.iter().filter(|pool| pool.mode == Mode::Nat);
    let backends: HashMap<&str, usize> = nat_pools.map(|pool| (pool.name.as_str(), pool.backends.len())).collect();
    if backends.is_empty() {
        return;
    }
    let backups: HashMap<&String, &String> =
        config.pools.iter().filter_map(|pool| Some((&pool.name, pool.backup.as_ref()?))).collect();

    let mut count = 0;
    for (index, service) in config.services.iter().enumerate() {
        let canary = service.canary.as_ref().map(|canary| &canary.pool);
        let pools = [&service.pool].into_iter().chain(backups.get(&service.pool).copied()).chain(canary);
        let ports: usize = service.ports.iter().map(|range| (range.first..=range.last).len()).sum();
        count += ports * pools.filter_map(|pool| backends.get(pool.as_str())).sum::<usize>();
        if count > NAT_PORTS {
            let message =
                format!("the backends in mode \"nat\" have {count} ports, but at most {NAT_PORTS} are possible");
            let fix = "list fewer ports, or use another mode, such as \"snat\"";
            return errors.report(&format!("service[{index}].ports"), message, fix);
        }
    }
}

#[cfg(test)]
mod tests {
    fn error(tables: &str) -> Option<String> {
        let errors = crate::parse("test", &format!("[[interface]]\nname = 'eth0'\n{tables}")).err()?;
        Some(errors.list().iter().map(|error| format!("{}; {}", error.message, error.fix)).collect())
    }

    fn site(ports: &str, mode: &str, backends: u32) -> String {
        let backend = |n| format!("[[pool.backend]]\nname = 'b{n}'\naddress = '10.0.0.{n}'\n");
        format!(
            "[[vip]]\naddress = '192.0.2.1'\n\
             [[service]]\nname = 's'\nvip = '192.0.2.1'\nprotocol = 'tcp'\nports = {ports}\npool = 'p'\n\
             [[pool]]\nname = 'p'\nmode = '{mode}'\n{}",
            (1..=backends).map(backend).collect::<String>()
        )
    }

    #[test]
    fn advised_size_has_room() {
        let ports = format!("{:?}", (1..=17).collect::<Vec<_>>());
        let vips = (1..=16).map(|n| format!("[[vip]]\naddress = '192.0.2.{n}'\n")).collect();
        let pools = (1..=16).map(|n| format!("[[pool]]\nname = 'p{n}'\n")).collect();
        for (key, tables, size) in [
            ("backends", site("80", "l2", 16), 17),
            ("services", site(&ports, "l2", 1), 18),
            ("vips", vips, 17),
            ("pools", pools, 17),
        ] {
            let found = error(&format!("[map_sizes]\n{key} = 16\n{tables}")).unwrap_or_default();
            assert!(found.contains(&format!("set {key} = {size} or more")), "{key}: {found}");
            assert_eq!(error(&format!("[map_sizes]\n{key} = {size}\n{tables}")), None);
        }
    }

    #[test]
    fn ports_of_nat_backends_are_limited() {
        assert_eq!(error(&site("'any'", "nat", 2)), None);
        assert!(error(&site("'any'", "nat", 3)).unwrap().contains("196608 ports, but at most 131072"));
    }
}
