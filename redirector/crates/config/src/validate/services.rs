//! Checks of services: their VIPs and pools must exist, and no two may claim the same packets.

use std::collections::{HashMap, HashSet};

use super::check_unique;
use crate::parse::diagnostic::DiagnosticCollector;
use crate::{Config, PortRange, Protocol, ServiceConfig};

pub(super) fn check(config: &Config, errors: &DiagnosticCollector) {
    let services = &config.services;
    let names = services.iter().map(|service| &service.name);
    check_unique(errors, names, |i| format!("service[{i}].name"), "give it a name of its own");

    // If a VIP's address or a pool's name is invalid, references are not checked: they may refer to that very object.
    let vips: HashSet<_> = config.vips.iter().map(|vip| vip.address).collect();
    let has_invalid_vip =
        errors.has_any() && (0..config.vips.len()).any(|i| errors.has_error_at(&format!("vip[{i}].address")));
    let pools: HashSet<_> = config.pools.iter().map(|pool| pool.name.as_str()).collect();
    let has_invalid_pool =
        errors.has_any() && (0..config.pools.len()).any(|i| errors.has_error_at(&format!("pool[{i}].name")));
    for (index, service) in services.iter().enumerate() {
        if !has_invalid_vip && !vips.contains(&service.vip) {
            let fix =
                format!("add [[vip]] with address = \"{}\", correct the address, or remove the service", service.vip);
            errors.report(&format!("service[{index}].vip"), format!("there is no [[vip]] {}", service.vip), fix);
        }
        let is_v4 = service.vip.address().is_ipv4();
        if let Some(other) = service.clients.iter().find(|prefix| prefix.address().is_ipv4() != is_v4)
            && !errors.has_error_at(&format!("service[{index}].vip"))
        {
            let message = format!("{other} and the VIP {} are of different families", service.vip);
            errors.report(&format!("service[{index}].clients"), message, "list it in a service of the other family");
        }
        if !has_invalid_pool && !pools.contains(service.pool.as_str()) {
            let message = format!("there is no pool {:?}", service.pool);
            let fix = "add the [[pool]], correct the name, or remove the service";
            errors.report(&format!("service[{index}].pool"), message, fix);
        }
    }
    check_overlaps(services, errors);
}

/// Reports services that claim the same packets. Sorts the port ranges first: comparing all pairs would be too slow for
/// thousands of services at one VIP.
fn check_overlaps(services: &[ServiceConfig], errors: &DiagnosticCollector) {
    let mut groups: HashMap<_, Vec<(PortRange, usize)>> = HashMap::new();
    for (index, service) in services.iter().enumerate() {
        let has_placeholder = errors.has_any()
            && ["vip", "protocol", "ports"].iter().any(|name| errors.has_error_at(&format!("service[{index}].{name}")));
        if has_placeholder {
            continue;
        }
        let group = groups.entry((service.vip, service.protocol)).or_default();
        group.extend(service.ports.iter().map(|&ports| (ports, index)));
    }
    for mut group in groups.into_values() {
        group.sort();
        // A service has no ports if all elements of its list are wrong.
        let Some((mut highest_ports, mut highest_service)) = group.first().copied() else { continue };
        for &(ports, index) in &group[1..] {
            // In this order, a range overlaps an earlier one exactly if it overlaps the one that ends highest.
            if ports.first <= highest_ports.last && index != highest_service {
                let earlier = index.min(highest_service);
                let later = index.max(highest_service);
                // An ICMP service has no ports: the error then points to its header.
                let field = format!("service[{later}].ports");
                let protocol = services[later].protocol;
                let vip = services[later].vip;
                let message = match protocol {
                    Protocol::Icmp => format!("ICMP of {vip} is already served by {:?}", services[earlier].name),
                    _ => format!(
                        "ports {ports} and {} of {vip} are also served by {:?}",
                        highest_ports, services[earlier].name
                    ),
                };
                errors.report(&field, message, "assign each port of a VIP to one service");
            }
            if ports.last > highest_ports.last {
                highest_ports = ports;
                highest_service = index;
            }
        }
    }
}
