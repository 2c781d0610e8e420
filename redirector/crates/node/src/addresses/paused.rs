//! The VIPs that a node without a quorum gives up. It pauses its pools with `one_active`, to avoid a split brain.
//!
//! Such a node may be the last one alive, so it keeps the VIPs of its other services. But it may also be isolated: with
//! the VIPs of paused pools, it would draw clients away from the nodes that have a quorum, and not serve them.

use std::collections::{BTreeSet, HashSet};

use redirector_config::{Config, Prefix};

/// Returns the addresses to give up:
///
/// - the VIPs whose services all have pools with `one_active`;
/// - the source addresses, if only such pools need them;
/// - all VIPs if there is no other service, since a VIP without a service may be the gateway of these pools.
pub fn unserved(config: &Config) -> BTreeSet<Prefix> {
    let pools: HashSet<&str> = config.pools.iter().filter(|pool| pool.one_active).map(|pool| &*pool.name).collect();
    let (paused, others): (Vec<_>, Vec<_>) = config.services.iter().partition(|service| pools.contains(&*service.pool));
    if others.is_empty() && !paused.is_empty() {
        return config.vips.iter().map(|vip| vip.address).collect();
    }
    let served: BTreeSet<Prefix> = others.iter().map(|service| service.vip).collect();
    let mut unserved: BTreeSet<Prefix> =
        paused.iter().map(|service| service.vip).filter(|vip| !served.contains(vip)).collect();
    if config.snat_services().all(|service| pools.contains(&*service.pool)) {
        unserved.extend(config.members.iter().flat_map(|member| &member.sources).copied().map(Prefix::from));
    }
    unserved
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the last bytes of the unserved ones among three VIPs. A service is the last byte of its VIP, and its pool.
    fn unserved_with(services: &[(u8, &str)]) -> Vec<u8> {
        let mut text = "[node]\nid = 1\n[[interface]]\nname = 'eth0'\n".to_owned();
        for (name, one_active) in [("db", true), ("web", false)] {
            text += &format!("[[pool]]\nname = '{name}'\none_active = {one_active}\n");
            text += "[[pool.backend]]\nname = 'b1'\naddress = '10.0.0.1'\n";
        }
        text.extend((1..=3).map(|last| format!("[[vip]]\naddress = '192.0.2.{last}'\n")));
        for ((last, pool), port) in services.iter().zip(80..) {
            text += &format!("[[service]]\nname = 's{port}'\nvip = '192.0.2.{last}'\n");
            text += &format!("protocol = 'tcp'\nports = {port}\npool = '{pool}'\n");
        }
        let unserved = unserved(&redirector_config::parse("file", &text).unwrap_or_else(|wrong| panic!("{wrong}")));
        (1..=3)
            .filter(|last| unserved.iter().any(|vip| vip.address() == std::net::Ipv4Addr::new(192, 0, 2, *last)))
            .collect()
    }

    #[test]
    fn node_keeps_only_the_vips_at_which_it_can_serve() {
        assert_eq!(unserved_with(&[(1, "db"), (2, "web")]), [1], "each pool has its own VIP");
        assert_eq!(unserved_with(&[(1, "db"), (2, "db"), (2, "web")]), [1], "a VIP has both pools");
        assert_eq!(unserved_with(&[(1, "db")]), [1, 2, 3], "nothing is left to serve");
        assert!(unserved_with(&[(1, "web")]).is_empty(), "no service has the paused pool");
        assert!(unserved_with(&[]).is_empty(), "there is no service");
    }

    #[test]
    fn node_keeps_source_addresses_while_it_serves_a_pool_with_them() {
        for (mode, is_released) in [("snat", false), ("l2", true)] {
            let text = format!(
                "node = {{ name = 'n1' }}
                 interface = [{{ name = 'eth0' }}]
                 member = [{{ name = 'n1', address = '192.0.2.1', interface = 'eth0', source = '192.0.2.101' }}]
                 vip = [{{ address = '192.0.2.10' }}]
                 service = [{{ name = 'db', vip = '192.0.2.10', protocol = 'tcp', ports = 5432, pool = 'db' }},
                            {{ name = 'web', vip = '192.0.2.10', protocol = 'tcp', ports = 80, pool = 'web' }}]
                 pool = [{{ name = 'db', mode = 'snat', one_active = true }}, {{ name = 'web', mode = '{mode}' }}]"
            );
            let unserved = unserved(&redirector_config::parse("file", &text).unwrap());
            assert_eq!(unserved.contains(&"192.0.2.101".parse().unwrap()), is_released, "{mode}");
        }
    }
}
