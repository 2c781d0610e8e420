//! Looks up ping targets in the kernel's routes. The *upstreams* are the hosts that a node must reach to serve clients:
//! the *tracked* addresses (`track` in `[health]`), or else its default routers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use redirector_base::netlink;
use redirector_config::Config;
use redirector_node::eligibility::meter::{Role, Target};
use redirector_node::eligibility::targets::interface_name;
use redirector_tables::desired::DesiredTables;
use redirector_types::net::route::{Destination, KernelRoute};

/// Documentation addresses (RFC 5737, RFC 9637). Only default routes match them, so a lookup finds the default router.
const FAR_AWAY: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 251)), IpAddr::V6(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1))];

/// The tracked addresses, or else the default routers on the interfaces with XDP.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Upstreams {
    pub(super) targets: Vec<Target>,
    /// The routers whose default route has vanished, as with its link, its lease or its BGP session.
    pub(super) without_route: Vec<IpAddr>,
    /// The last router of each address in [`FAR_AWAY`].
    routers: [Option<Target>; 2],
}

impl Upstreams {
    /// Returns the current upstreams. `self` is the previous result, which remembers routers whose route has vanished.
    pub(super) async fn look_up(&self, config: &Config, desired: &DesiredTables) -> Result<Self, netlink::Error> {
        let mut next = Self { targets: tracked(config, desired).await?, ..Self::default() };
        if !next.targets.is_empty() {
            return Ok(next);
        }
        for (family, route) in routes_to(&FAR_AWAY).await?.into_iter().enumerate() {
            // The router of an IP version without VIPs does not matter to clients.
            if config.vips.iter().all(|vip| vip.address.address().is_ipv4() != FAR_AWAY[family].is_ipv4()) {
                continue;
            }
            let router = match route {
                Some(route) => router_of(route, config, desired),
                None => self.routers[family].clone().inspect(|router| next.without_route.push(router.address)),
            };
            next.targets.extend(router.clone());
            next.routers[family] = router;
        }
        next.targets.dedup_by_key(|target| target.address);
        Ok(next)
    }
}

async fn tracked(config: &Config, desired: &DesiredTables) -> Result<Vec<Target>, netlink::Error> {
    let mut addresses = config.health.track.clone();
    addresses.sort_unstable();
    addresses.dedup();
    let mut targets = Vec::new();
    for (&address, route) in addresses.iter().zip(routes_to(&addresses).await?) {
        let interface = route.and_then(|route| interface_name(desired, route.interface));
        let interface = interface.unwrap_or("the way to the tracked addresses").to_owned();
        let role = if route.is_some_and(|route| route.gateway.is_some()) { Role::Remote } else { Role::Tracked };
        targets.push(Target { interface, address, role });
    }
    Ok(targets)
}

fn router_of(route: KernelRoute, config: &Config, desired: &DesiredTables) -> Option<Target> {
    // Pings from or to a VIP work only on its holder.
    let is_vip = |address: IpAddr| config.vips.iter().any(|vip| vip.has_holder() && vip.address.contains(address));
    let address = route.gateway.filter(|router| !is_vip(*router) && !route.source.is_some_and(is_vip))?;
    Some(Target { interface: interface_name(desired, route.interface)?.to_owned(), address, role: Role::Router })
}

/// Returns interface index and address of the next hops to the witnesses and the tracked addresses.
pub(super) async fn further_hosts(config: &Config) -> Result<Vec<(u32, IpAddr)>, netlink::Error> {
    let witnesses = config.witnesses.iter().map(|witness| witness.address);
    let addresses: Vec<IpAddr> = witnesses.chain(config.health.track.iter().copied()).collect();
    let routes = addresses.iter().zip(routes_to(&addresses).await?);
    Ok(routes.filter_map(|(address, route)| Some((route?.interface, route?.gateway.unwrap_or(*address)))).collect())
}

/// Returns the on-link targets, each with its ifindex and this host's source address.
pub(super) async fn on_link(
    targets: impl Iterator<Item = &Target>,
    config: &Config,
    desired: &DesiredTables,
) -> Result<BTreeMap<IpAddr, (u32, IpAddr)>, netlink::Error> {
    let mut hosts = BTreeMap::new();
    for target in targets {
        let Some(interface) = desired.host_interfaces.get(&target.interface) else { continue };
        let destination = Destination { address: target.address, interface: Some(interface.index) };
        // Never use a VIP as the source: after a failover, such an ARP request would point neighbours back here.
        if let [Some(KernelRoute { gateway: None, source: Some(source), .. })] =
            netlink::look_up_routes(&[destination]).await?[..]
            && config.vips.iter().all(|vip| !vip.address.contains(source))
        {
            hosts.insert(target.address, (interface.index, source));
        }
    }
    Ok(hosts)
}

async fn routes_to(addresses: &[IpAddr]) -> Result<Vec<Option<KernelRoute>>, netlink::Error> {
    let destinations: Vec<_> = addresses.iter().map(|&address| Destination { address, interface: None }).collect();
    netlink::look_up_routes(&destinations).await
}
