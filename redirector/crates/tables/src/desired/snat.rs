//! Desired source addresses for pools in mode `snat`.

use std::net::IpAddr;

use redirector_config::{Config, Prefix, Protocol};
use redirector_ebpf::tables::names;
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::service::{SNAT_BACKENDS, unmatched};
use redirector_ebpf::tables::snat::PortShare;

use super::DesiredTables;
use crate::address::{address, ip};

/// Returns the SNAT source addresses that are routed to the nodes. Responses to them do not depend on a VIP holder.
pub(super) fn routed_sources(config: &Config) -> Vec<IpAddr> {
    let routed = config.vips.iter().filter(|vip| !vip.has_holder() && config.member_with_source(vip.address).is_some());
    routed.map(|vip| vip.address.address()).collect()
}

impl DesiredTables {
    /// Lists the source addresses and the backends of source NAT, and marks the VIPs of these addresses. This runs even
    /// without a pool in mode `snat`, since a removed pool may still have flows.
    pub(super) fn add_snat_sources(&mut self, config: &Config) {
        for member in &config.members {
            for &source in &member.sources {
                self.node.snat_sources.add(member.id.0, address(source), source.is_ipv6());
                // Id 0 means that the address is also one of this host's own. Its packets must still reach the kernel.
                if let Some(vip) = self.vips.get_mut(&source.into()).filter(|vip| vip.id != 0) {
                    vip.unmatched = unmatched::SNAT;
                }
            }
        }
        self.node.own_sources = self.node.snat_sources.all_of(self.node.id);
        let paths = self.paths.values().filter(|path| path.kind == kind::SNAT);
        let backends: Vec<Prefix> = paths.map(|path| ip(&path.remote, path.outer_v6 != 0).into()).collect();
        self.list_clients(SNAT_BACKENDS, &backends);
    }

    /// Divides the source ports of each protocol among its services.
    pub(super) fn add_port_shares(&mut self, config: &Config) {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let services = config.snat_services().filter(|service| service.protocol == protocol);
            let ids: Vec<u32> =
                services.filter_map(|service| self.registry.id(names::kind::SERVICE, &service.name)).collect();
            for (rank, id) in ids.iter().enumerate() {
                self.port_shares.insert(*id as u16, PortShare::new(rank, ids.len()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::compile_text;

    const SITE: &str = "node = { name = 'n1' }
        interface = [{ name = 'eth0' }]
        member = [{ name = 'n1', address = '192.0.2.1', interface = 'eth0', source = '192.0.2.101' }]
        vip = [{ address = '192.0.2.10' }]
        service = [{ name = 'web', vip = '192.0.2.10', protocol = 'tcp', ports = 80, pool = 'web' }]
        [[pool]]
        name = 'web'
        mode = 'snat'
        backend = [{ name = 'b1', address = '10.0.0.21', port = 8080, path = [{ next_hop = '192.0.2.254' }] }]";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    #[should_panic(expected = "NoLocalClients")]
    fn backend_on_this_node_needs_local_clients() {
        compile_text(&SITE.replace("'10.0.0.21', port = 8080, path = [{ next_hop = '192.0.2.254' }]", "'192.0.2.1'"));
    }

    #[test]
    fn backend_behind_a_router_gets_packets_from_the_source_address() {
        let desired = compile_text(SITE);
        let path = desired.paths.values().next().unwrap();
        assert_eq!((path.kind, path.remote, path.remote_port), (kind::SNAT, address(ip("10.0.0.21")), 8080u16.to_be()));
        assert_eq!(desired.neighbours[&path.neighbour].address, ip("192.0.2.254"));
        assert_eq!(desired.node.snat_sources.addresses_of(1, false), [address(ip("192.0.2.101"))]);
        assert_eq!(desired.vips[&ip("192.0.2.101").into()].unmatched, unmatched::SNAT);
        assert!(desired.services.values().all(|service| service.is_stateful()));
        assert!(desired.nat_sources.is_empty() && desired.local_vips().is_empty());
    }

    #[test]
    fn checks_fall_back_to_the_own_address_only_if_the_source_needs_a_holder() {
        let routed = SITE.replace("vip = [", "vip = [{ address = '192.0.2.101', advertise = 'route' }, ");
        for (text, fallback) in [(SITE, "192.0.2.1"), (&routed, "192.0.2.101")] {
            let checks = compile_text(text).watched.values().next().unwrap().services.clone().unwrap();
            let (_, service) = checks.services[0];
            assert_eq!(checks.host.snat_source, Some(ip("192.0.2.101")));
            assert_eq!((service.vip, service.port, service.source), (ip("10.0.0.21"), 8080, ip(fallback)));
        }
    }
}
