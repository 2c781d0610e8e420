//! Computes the health checks of each path: heartbeats, L4 checks and the probe.

use std::net::IpAddr;

use redirector_config::{Config, L4CheckTiming, PoolConfig, ProbeConfig, Protocol, ServiceConfig};
use redirector_ebpf::tables::names::kind as name_kind;
use redirector_ebpf::tables::path::kind as path_kind;
use redirector_ebpf::tables::{Path, SegmentId, XdpInterface};

use super::local_clients::XDP_END;
use super::pools::PoolInput;
use super::probe_target::{far_end, vips};
use super::{DesiredTables, Links, PathChecks, PathMonitor, source};
use crate::address::{ip, mac_word};
use crate::desired::checks::{CheckedHost, CheckedService, DISCARD, Expected, L4Checks};
use crate::desired::ids::Registry;

/// What the checks of a pool's backends ask for.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PoolChecks {
    /// The ports of the services, each with its service's id. Their source addresses are filled in for each path.
    services: Vec<(u16, CheckedService)>,
    /// The VIPs that the probe goes to. `None` if it goes to the backends' own addresses.
    pub(super) vips: Option<Vec<IpAddr>>,
    /// The VIPs of the DNS services, if they give the pool its default probe.
    pub(super) dns_vips: Vec<IpAddr>,
}

impl PoolChecks {
    pub(super) fn of(pool: &PoolConfig, services: &[&ServiceConfig], registry: &Registry) -> Self {
        let dns = services.iter().filter(|service| service.is_dns() && pool.allows_default_probe());
        let dns_vips = dns.map(|service| service.vip.address()).collect();
        Self { services: checked_services(services, registry), vips: vips(pool, services), dns_vips }
    }
}

/// Returns one L4 check for each port or port range of these services, with the service's id.
pub(super) fn checked_services(services: &[&ServiceConfig], registry: &Registry) -> Vec<(u16, CheckedService)> {
    let mut checked = Vec::new();
    for service in services {
        let id = registry.id(name_kind::SERVICE, &service.name).unwrap_or(0) as u16;
        let vip = service.vip.address();
        for range in &service.ports {
            let (port, expected) = match service.protocol {
                Protocol::Icmp => (DISCARD, Expected::Response),
                _ if range.first != range.last => (range.first.max(DISCARD), Expected::Response),
                Protocol::Tcp => (range.first, Expected::Connection),
                Protocol::Udp => (range.first, Expected::OpenUdpPort),
            };
            checked.push((id, CheckedService { source: vip, vip, port, expected }));
        }
    }
    checked
}

/// Returns a service with the address and port that the backend sees, after any NAT on the path.
fn as_translated(service: &CheckedService, path: &Path) -> CheckedService {
    if !path.is_translated() {
        return *service;
    }
    let port = if path.remote_port == 0 { service.port } else { u16::from_be(path.remote_port) };
    CheckedService { vip: ip(&path.remote, path.outer_v6 != 0), port, ..*service }
}

impl DesiredTables {
    /// Returns the checks of a path with this interface and next hop.
    pub(super) fn path_checks(
        &self,
        config: &Config,
        input @ PoolInput { config: pool, checks, .. }: &PoolInput,
        probe: Option<&ProbeConfig>,
        path_entry: &Path,
        (interface, next_hop): (&str, IpAddr),
        links: &Links,
    ) -> PathChecks {
        let target = far_end(path_entry, next_hop);
        let monitor = |source| PathMonitor { path: Path { mtu: 0, ..*path_entry }, source, target };
        let sends_heartbeats =
            config.cluster.path_heartbeat_key.is_some() && !path_entry.ends_on_node() && interface != XDP_END;
        let services = self.l4_checks(config, pool, path_entry, (interface, next_hop), &checks.services, links);
        let checked = services.as_ref().map_or(0, |l4| l4.services.len());
        let mut unchecked = None;
        if pool.health.l4_check.is_some() && checked < checks.services.len() {
            let mut vips = checks.services.iter().map(|(_, service)| service.vip);
            unchecked = vips.find(|vip| source(links, interface, *vip).is_err()).map(|vip| (vip, interface.to_owned()));
        }
        PathChecks {
            monitor: source(links, interface, target).ok().filter(|_| sends_heartbeats).map(monitor),
            heartbeats: pool.health.heartbeat.unwrap_or(config.liveness.heartbeat),
            probe: self.probe_target(config, probe, path_entry, (interface, next_hop), input, links),
            services,
            unchecked,
            passive: pool.health.passive_check,
        }
    }

    /// Returns the checks of these services through a path.
    fn l4_checks(
        &self,
        config: &Config,
        pool: &PoolConfig,
        path_entry: &Path,
        (interface, next_hop): (&str, IpAddr),
        services: &[(u16, CheckedService)],
        links: &Links,
    ) -> Option<L4Checks> {
        let timing = match pool.health.l4_check? {
            L4CheckTiming::DEFAULT if path_entry.ends_on_node() => L4CheckTiming::ON_NODES,
            timing => timing,
        };
        let snat_source =
            config.own_source(far_end(path_entry, next_hop)).filter(|_| path_entry.kind == path_kind::SNAT);
        // Prefer the SNAT address if responses to it need no VIP holder: it is routed, or the backend is on this node.
        let routed_source = snat_source.filter(|source| interface == XDP_END || self.pool_inputs.is_routed(*source));
        let with_source = |(id, service): &(u16, CheckedService)| {
            let service = &as_translated(service, path_entry);
            // Without an address of the VIP's family, there is nowhere to respond to.
            let source = routed_source.or(source(links, interface, service.vip).ok()).or(snat_source)?;
            Some((*id, CheckedService { source, ..*service }))
        };
        let services: Vec<_> = services.iter().filter_map(with_source).collect();
        let in_kernel = self.vlans.get(&SegmentId::new(path_entry.interface, path_entry.vlan));
        let (XdpInterface { ifindex, mac, .. }, vlan) = match (path_entry.kind, in_kernel) {
            // The path has no VLAN, but clients' packets may arrive at a VLAN interface.
            (path_kind::LOCAL, _) => {
                let link = links.get(interface)?;
                (XdpInterface { ifindex: link.index, mac: mac_word(link.mac), mtu: 0 }, 0)
            }
            // The VLAN interface adds the tag, and receives the responses to ARP and ND.
            (_, Some(vlan_interface)) => (*vlan_interface, 0),
            (_, None) => (self.interfaces[usize::from(path_entry.interface)], path_entry.vlan),
        };
        let host = CheckedHost {
            path: Path { mtu: 0, vlan, ..*path_entry },
            next_hop,
            interface: interface.to_owned(),
            ifindex,
            mac,
            snat_source,
            timing,
        };
        (!services.is_empty()).then_some(L4Checks { host, services })
    }
}

#[cfg(test)]
mod tests {
    use crate::desired::compile_text;

    #[test]
    fn vip_of_an_ip_version_that_the_node_lacks_is_recorded() {
        for (vip, l4_check, is_recorded) in
            [("2001:db8::1", "", true), ("2001:db8::1", "health.l4_check = 'off'", false), ("192.0.2.100", "", false)]
        {
            let desired = compile_text(&format!(
                "[node]\nlocal_clients = true\n[[interface]]\nname = 'eth0'\n[[vip]]\naddress = '{vip}'\n\
                 [[service]]\nname = 's'\nvip = '{vip}'\nprotocol = 'tcp'\nports = 80\npool = 'p'\n\
                 [[pool]]\nname = 'p'\n{l4_check}\nbackend = [{{ name = 'b', address = '192.0.2.2' }}]\n"
            ));
            let unchecked = desired.watched.values().find_map(|checks| checks.unchecked.clone());
            assert_eq!(unchecked, is_recorded.then(|| (vip.parse().unwrap(), "eth0".to_owned())), "{vip} {l4_check}");
            assert_eq!(desired.local_clients.unwrap().unreachable_vip.is_some(), vip.contains(':'));
        }
    }
}
