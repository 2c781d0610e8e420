//! Settings that are valid, but probably not what the operator wants.

use std::net::IpAddr;

use crate::{Config, Mode, Prefix};

/// Returns a warning for each such setting. `addresses` are those of this host, with their prefix lengths.
pub fn warnings(config: &Config, addresses: &[(IpAddr, u8)]) -> Vec<String> {
    let mut warnings = Vec::new();
    for vip in config.vips.iter().map(|vip| vip.address).filter(Prefix::is_single) {
        if let Some((kind, network)) = addresses.iter().find_map(|(address, length)| reserved(vip, *address, *length)) {
            warnings.push(format!("VIP {vip} is the {kind} address of {network}: hosts in that network cannot use it"));
        }
    }
    if let Some(services) = listed(config.services_without_backends().map(|service| service.name.as_str()).collect()) {
        warnings.push(format!("these services are down until their pools get a backend: {services}"));
    }

    let tunnels = config.pools.iter().filter(|pool| pool.mode.is_tunnel());
    let unchecked = tunnels.filter(|pool| pool.health.l4_check.is_none() && pool.probes().next().is_none());
    let unchecked = unchecked.map(|pool| pool.name.as_str());
    if config.cluster.path_heartbeat_key.is_none()
        && let Some(pools) = listed(unchecked.collect())
    {
        warnings.push(format!(
            "nobody notices a broken tunnel to the backends of {pools}: remove `l4_check = \"off\"`, or set \
             `path_heartbeat_key` in [cluster] and in the [decap] of the backends"
        ));
    }
    warnings.extend(unreachable_sources(config, addresses));
    let nat_pools = config.pools.iter().filter(|pool| pool.mode == Mode::Nat).map(|pool| pool.name.as_str());
    if config.node.local_clients
        && let Some(pools) = listed(nat_pools.collect())
    {
        warnings.push(format!(
            "`local_clients` does not work with mode `nat`, so this node's programs cannot use {pools}: write mode = \"snat\""
        ));
    }
    warnings
}

/// Warns of source addresses outside this node's subnets, for which no neighbour would send ARP or ND requests.
fn unreachable_sources(config: &Config, addresses: &[(IpAddr, u8)]) -> Option<String> {
    // If this host is not a member, such as an operator's laptop, its subnets say nothing.
    config.members.iter().find(|member| addresses.iter().any(|(own, _)| *own == member.address))?;
    let subnets: Vec<Prefix> = addresses.iter().map(|(own, length)| Prefix::around(*own, *length)).collect();
    let held = config.vips.iter().filter(|vip| vip.has_holder() && config.member_with_source(vip.address).is_some());
    let outside = held.filter(|vip| !subnets.iter().any(|subnet| subnet.contains(vip.address.address())));
    let foreign: Vec<String> = outside.map(|vip| vip.address.to_string()).collect();
    Some(format!(
        "these source addresses are in no subnet of this node, so it cannot get their replies by ARP or ND: {}; if they are \
         routed, add a [[vip]] for each with advertise = \"route\" or \"none\"",
        listed(foreign.iter().map(String::as_str).collect())?
    ))
}

/// If `vip` is the network or broadcast address of the subnet `address/length`, returns which one, and the subnet.
fn reserved(vip: Prefix, address: IpAddr, length: u8) -> Option<(&'static str, Prefix)> {
    let network = Prefix::around(address, length);
    let (IpAddr::V4(vip), IpAddr::V4(first)) = (vip.address(), network.address()) else { return None };
    // Networks of one or two addresses have no such address (RFC 3021).
    let host_mask = u32::MAX.checked_shr(length.into()).filter(|mask| *mask > 1)?;
    match vip.to_bits().checked_sub(first.to_bits())? {
        0 => Some(("network", network)),
        offset if offset == host_mask => Some(("broadcast", network)),
        _ => None,
    }
}

/// Returns up to three names, and the number of others.
pub(crate) fn listed(names: Vec<&str>) -> Option<String> {
    match names.len() {
        0 => None,
        1..=3 => Some(names.join(", ")),
        all => Some(format!("{} and {} more", names[..3].join(", "), all - 3)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings_of(text: &str) -> Vec<String> {
        let config = crate::parse("test", &format!("[[interface]]\nname = \"eth0\"\n{text}")).unwrap();
        warnings(&config, &[("192.0.2.17".parse().unwrap(), 28), ("198.51.100.0".parse().unwrap(), 31)])
    }

    #[test]
    fn network_and_broadcast_addresses_are_named() {
        let vip = |address| warnings_of(&format!("[[vip]]\naddress = \"{address}\"\n"));
        for address in ["192.0.2.20", "192.0.2.15", "192.0.2.32", "198.51.100.0", "198.51.100.1", "2001:db8::"] {
            assert_eq!(vip(address), Vec::<String>::new(), "{address}");
        }
        assert!(vip("192.0.2.16")[0].contains("the network address of 192.0.2.16/28"), "{:?}", vip("192.0.2.16"));
        assert!(vip("192.0.2.31")[0].contains("the broadcast address"), "{:?}", vip("192.0.2.31"));
    }

    #[test]
    fn service_with_an_empty_pool_is_valid_and_named() {
        let pool = "[[vip]]\naddress = '192.0.2.20'\n[[pool]]\nname = 'web'\n";
        let service = "[[service]]\nname = 'www'\nvip = '192.0.2.20'\nprotocol = 'tcp'\nports = 80\npool = 'web'\n";
        let backup = "backup = 'spare'\n[[pool]]\nname = 'spare'\n";
        let backend = "[[pool.backend]]\nname = 'b1'\naddress = '10.0.0.1'\n";
        for (parts, is_named) in [
            (&[pool][..], false),
            (&[pool, service], true),
            (&[pool, backend, service], false),
            (&[pool, "dns = 'web.example.org'\n", service], false),
            (&[pool, backup, service], true),
            (&[pool, backup, backend, service], false),
        ] {
            assert_eq!(warnings_of(&parts.concat()).concat().contains("www"), is_named, "{parts:?}");
        }
    }

    #[test]
    fn nat_pools_are_named_on_a_node_with_local_clients() {
        let pool = "[[pool]]\nname = 'web'\nmode = 'nat'\n";
        assert_eq!(warnings_of(pool), Vec::<String>::new());
        assert!(warnings_of(&format!("[node]\nlocal_clients = true\n{pool}"))[0].contains("cannot use web"));
    }

    #[test]
    fn tunnels_without_checks_are_named() {
        let pool = "[[pool]]\nname = \"web\"\nmode = \"ipip\"\n";
        let backend = "[[pool.backend]]\nname = \"b1\"\naddress = \"10.0.0.1\"\n";
        assert_eq!(warnings_of(&format!("{pool}{backend}")), Vec::<String>::new());
        let pool = &format!("{pool}[pool.health]\nl4_check = \"off\"\n{backend}");
        assert!(warnings_of(pool)[0].contains("the backends of web"), "{:?}", warnings_of(pool));
        let key = "[cluster]\npath_heartbeat_key = \"000102030405060708090a0b0c0d0e0f\"\n";
        assert_eq!(warnings_of(&format!("{key}{pool}")), Vec::<String>::new());
    }

    #[test]
    fn source_address_outside_of_the_subnets_is_named() {
        let member = "[node]\nname = 'n1'\n[[member]]\nname = 'n1'\naddress = '192.0.2.17'\ninterface = 'eth0'\n";
        for (source, count) in [
            ("source = '192.0.2.20'", 0),
            ("source = '10.0.0.1'", 1),
            ("source = '10.0.0.1'\n[[vip]]\naddress = '10.0.0.1'\nadvertise = 'route'", 0),
        ] {
            assert_eq!(warnings_of(&[member, source].concat()).len(), count, "{source}");
        }
    }
}
