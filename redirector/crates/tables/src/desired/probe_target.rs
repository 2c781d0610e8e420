//! Chooses the destination of a pool's health probes: each backend's own address, or the VIPs through its path.

use std::collections::HashMap;
use std::net::IpAddr;

use redirector_config::{Config, PoolConfig, ProbeConfig, ProbeKind, ProbeTarget, Protocol, ServiceConfig};
use redirector_ebpf::tables::path::kind as path_kind;
use redirector_ebpf::tables::{Path, XdpInterface};

use super::interfaces::in_vlan;
use super::local_clients::{XDP_END, client_address};
use super::pools::PoolInput;
use super::{CompileError, DesiredTables, Links, source};
use crate::address::ip;
use crate::desired::checks::{ProbedVip, Target, VipPath};

/// The services that the backends of each pool must serve, also as a backup or a canary, by the pool's name.
pub(super) type PoolServices<'a> = HashMap<&'a str, Vec<&'a ServiceConfig>>;

/// Returns the services of all pools.
pub(super) fn services_by_pool(config: &Config) -> PoolServices<'_> {
    let backups: HashMap<&str, &str> =
        config.pools.iter().filter_map(|pool| Some((pool.name.as_str(), pool.backup.as_deref()?))).collect();
    let mut services = PoolServices::new();
    for service in &config.services {
        services.entry(&service.pool).or_default().push(service);
        if let Some(backup) = backups.get(service.pool.as_str()) {
            services.entry(backup).or_default().push(service);
        }
        if let Some(canary) = &service.canary {
            services.entry(&canary.pool).or_default().push(service);
        }
    }
    services
}

/// Returns the VIPs that a pool's probe goes to: those with a service at its port. If there is none, for example since it
/// asks for a port of its own, it goes to all VIPs of the pool. `None` if it goes to the backends' own addresses.
pub(super) fn vips(pool: &PoolConfig, services: &[&ServiceConfig]) -> Option<Vec<IpAddr>> {
    let probe = pool.probe.as_ref().filter(|probe| probe.target == ProbeTarget::Vip)?;
    let protocol = if probe.request.is_tcp() { Protocol::Tcp } else { Protocol::Udp };
    let has_port = |service: &ServiceConfig| {
        let port = probe.request.port();
        service.protocol == protocol
            && service.ports.iter().any(|range| port.is_some_and(|port| (range.first..=range.last).contains(&port)))
    };
    let any_has_port = services.iter().any(|service| has_port(service));
    let probed = services.iter().filter(|service| !any_has_port || has_port(service));
    let mut vips: Vec<IpAddr> = probed.map(|service| service.vip.address()).collect();
    vips.sort_unstable();
    vips.dedup();
    Some(vips)
}

/// Returns those VIPs that can respond to an address of this interface.
fn probed_vips(vips: &[IpAddr], interface: &str, links: &Links) -> Vec<ProbedVip> {
    let with_source = |vip: &IpAddr| Some(ProbedVip { address: *vip, source: source(links, interface, *vip).ok()? });
    vips.iter().filter_map(with_source).collect()
}

/// Rejects a probe whose VIPs cannot respond. A pool without services has none to probe.
pub(super) fn check_vip_sources(
    config: &Config,
    pool: &PoolConfig,
    vips: &[IpAddr],
    links: &Links,
) -> Result<(), CompileError> {
    let Some(&vip) = vips.first() else { return Ok(()) };
    let paths = pool.backends.iter().flat_map(|backend| &backend.paths);
    let mut interfaces = paths.map(|path| in_vlan(links, path.interface_on(config), path.vlan));
    match interfaces.find(|interface| probed_vips(vips, interface, links).is_empty()) {
        None => Ok(()),
        Some(interface) => {
            Err(CompileError::NoProbeSource { pool: pool.name.clone(), interface: interface.to_owned(), vip })
        }
    }
}

/// Returns the address where a path ends.
pub(super) fn far_end(path_entry: &Path, next_hop: IpAddr) -> IpAddr {
    match path_entry.kind {
        path_kind::L2 | path_kind::NODE | path_kind::LOCAL => next_hop,
        _ => ip(&path_entry.remote, path_entry.outer_v6 != 0),
    }
}

impl DesiredTables {
    /// Returns the target of a probe at the end of a path. `None` if there is no probe, or no VIP that can answer it.
    pub(super) fn probe_target(
        &self,
        config: &Config,
        probe: Option<&ProbeConfig>,
        path_entry: &Path,
        (interface, next_hop): (&str, IpAddr),
        PoolInput { config: pool, checks, .. }: &PoolInput,
        links: &Links,
    ) -> Option<Target> {
        let probe = probe?;
        let is_local = path_entry.kind == path_kind::LOCAL;
        let mut address = far_end(path_entry, next_hop);
        let mut local_source = None;
        // One VIP shows whether a DNS server is frozen. The L4 checks cover the others, each for its own service.
        let dns_vip = checks.dns_vips.iter().find(|vip| source(links, interface, **vip).is_ok());
        let vips = checks.vips.as_deref().or(dns_vip.map(std::slice::from_ref));
        let vips = match vips.filter(|_| probe.target == ProbeTarget::Vip) {
            None => None,
            // This host has the VIP itself.
            Some(vips) if is_local => {
                address = *vips.first()?;
                if config.node.local_clients {
                    local_source = client_address(config, links, address);
                }
                None
            }
            Some(vips) => {
                let vips = Some(probed_vips(vips, interface, links)).filter(|vips| !vips.is_empty())?;
                let XdpInterface { ifindex, mac, .. } = self.interfaces[usize::from(path_entry.interface)];
                Some(VipPath { path: Path { mtu: 0, ..*path_entry }, ifindex, mac, vips })
            }
        };
        let mut probe = probe.clone();
        // A host does not answer its own ARP requests.
        if is_local && probe.request == ProbeKind::Neighbour {
            probe.request = ProbeKind::Icmp;
        }
        let is_neighbour = address == next_hop && !path_entry.is_tunnel();
        let lacks_vlan_interface = path_entry.vlan != 0 && links.get(interface).is_none_or(|link| link.vlan.is_none());
        Some(Target {
            checks_host: pool.health.l4_check.is_none() && probe.request.is_tcp() && is_neighbour && vips.is_none(),
            probe,
            address,
            next_hop,
            interface: interface.to_owned(),
            follows_routes: is_local || interface == XDP_END || lacks_vlan_interface,
            local_source,
            mac: links.get(interface).map_or([0; 6], |link| link.mac),
            check_user: config.node.check_user.clone(),
            vips,
            may_select_role: pool.one_active || pool.health.probe_selects_role,
        })
    }
}
