//! Completes the paths of a configuration by this host's subnets and routes: interface, next hop and source. Without I/O.
//!
//! | the path has | it gets |
//! |---|---|
//! | a `vlan` | nothing: the kernel's routes are those of untagged packets |
//! | a `next_hop` | the interface that has the next hop's subnet |
//! | a far end in a subnet of an `[[interface]]` | that interface, and its address in the subnet |
//! | another far end | the kernel's route; if that is lost or unusable, what the path had before |
//!
//! A path's source is the first of: its configured `source`, a tunnel's saved source, a tunnel's source in the maps,
//! the source of its subnet or route, and the interface's first address. Backends accept tunnels only from known
//! sources, so a tunnel keeps its source while the host has that address, and the path keeps its interface and far end.

mod sources;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use redirector_config::{BackendConfig, Config, Mode, PathConfig, PoolConfig, Prefix};
use redirector_ebpf::tables::Path;
use redirector_ebpf::tables::names::kind as name_kind;
use redirector_ebpf::tables::path::kind as path_kind;
use redirector_types::net::interface::Interface;
use redirector_types::net::route::{Destination, KernelRoute};
pub use sources::{TunnelSources, order_addresses, tunnel_sources};

use super::ids::Registry;
use super::probe_target::far_end;
use crate::address::ip;

/// The kernel's routes to the far ends that are in no subnet of this host.
pub type Routes = BTreeMap<Destination, Option<KernelRoute>>;

/// A path has no usable route, and never had one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("backend {pool}/{backend} at {address} {reason}")]
pub struct RouteError {
    /// The name of the pool.
    pub pool: String,
    /// The name of the backend.
    pub backend: String,
    /// The far end of the path.
    pub address: IpAddr,
    /// What is wrong with the route.
    pub reason: UnusableReason,
}

/// Why a route is not usable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnusableReason {
    /// The kernel has none. It may come later, such as by BGP.
    #[error("has no route: add one, or set `next_hop` on its path")]
    NoRoute,
    /// It uses this interface, which has no XDP program.
    #[error(
        "has its route over {0}, which is no [[interface]] of this node: add it there, or set `interface` and `next_hop` \
         on its path"
    )]
    OtherInterface(String),
    /// It crosses this router, which would send packets to a VIP back to the nodes.
    #[error(
        "is behind the router {0}, and mode \"l2\" does not cross routers: set the pool's `mode` to \"gue\" or \"ipip\", \
         and run `redirector run --decap` on the backend"
    )]
    Router(IpAddr),
}

/// What a path gets for the fields that it does not set.
struct Route<'a> {
    interface: &'a str,
    next_hop: IpAddr,
    /// `None`: the interface's first address. That is the default, so a path that needs nothing else is not copied.
    source: Option<IpAddr>,
}

/// A subnet of a configured interface.
struct Subnet<'a> {
    interface: &'a str,
    prefix: Prefix,
    /// This host's address in it. `None` if that is the interface's first address of its family.
    source: Option<IpAddr>,
}

/// A configuration on a host with these interfaces.
pub struct HostNetwork<'a> {
    config: &'a Config,
    interfaces: &'a [Interface],
    /// The longest prefix first.
    subnets: Vec<Subnet<'a>>,
    /// This host's addresses that are no VIPs.
    sources: BTreeSet<IpAddr>,
    saved: Option<&'a TunnelSources>,
}

impl<'a> HostNetwork<'a> {
    /// Finds the subnets of the configured interfaces.
    pub fn new(config: &'a Config, interfaces: &'a [Interface]) -> Self {
        let addresses = interfaces.iter().flat_map(|interface| &interface.addresses).map(|(address, _)| *address);
        let sources = addresses.filter(|own| !config.vips.iter().any(|vip| vip.address.contains(*own))).collect();
        let mut network = Self { config, interfaces, subnets: Vec::new(), sources, saved: None };
        for configured in &config.interfaces {
            let Some(interface) = network.interface(&configured.name) else { continue };
            for &(address, length) in &interface.addresses {
                if !is_link_local(address) && network.sources.contains(&address) {
                    let source = Some(address).filter(|_| first_address(interface, address) != Some(address));
                    let prefix = Prefix::around(address, length);
                    network.subnets.push(Subnet { interface: &interface.name, prefix, source });
                }
            }
        }
        network.subnets.sort_by_key(|subnet| std::cmp::Reverse(subnet.prefix.length()));
        network
    }

    /// Lets tunnels take the sources that they had before the last boot.
    pub fn with_saved_sources(self, saved: &'a TunnelSources) -> Self {
        Self { saved: Some(saved), ..self }
    }

    /// Returns the far ends whose routes [`Self::complete`] needs.
    pub fn destinations(&self) -> BTreeSet<Destination> {
        let paths = self.config.pools.iter().flat_map(|pool| &pool.backends).flat_map(|backend| &backend.paths);
        let is_routed =
            |path: &&PathConfig| path.next_hop.is_none() && follows_host(path) && self.subnet(path).is_none();
        paths.filter(is_routed).map(|path| self.destination(path)).collect()
    }

    /// Returns the configuration with complete paths, and the paths without a usable route. Those stay as they are.
    /// `registry` has the paths that are in use.
    pub fn complete(&self, routes: &Routes, registry: &Registry) -> (Cow<'a, Config>, Vec<RouteError>) {
        let mut config = Cow::Borrowed(self.config);
        let mut errors = Vec::new();
        for (pool_index, pool) in self.config.pools.iter().enumerate() {
            for (index, backend) in pool.backends.iter().enumerate() {
                for (rank, path) in backend.paths.iter().enumerate() {
                    match self.complete_path(pool, path, routes, || entry_in(registry, pool, backend, rank), registry) {
                        Ok(None) => {}
                        Ok(Some(complete)) => {
                            let own_pool = Arc::make_mut(&mut config.to_mut().pools[pool_index]);
                            own_pool.backends[index].paths[rank] = complete;
                        }
                        Err(reason) => {
                            let pool = pool.name.clone();
                            let backend = backend.name.clone();
                            errors.push(RouteError { pool, backend, address: path.remote, reason });
                        }
                    }
                }
            }
        }
        (config, errors)
    }

    /// Returns a complete path, or `None` if it needs nothing. `entry` returns what the maps have for it.
    fn complete_path<'r>(
        &self,
        pool: &PoolConfig,
        path: &PathConfig,
        routes: &Routes,
        entry: impl Fn() -> Option<&'r Path>,
        registry: &Registry,
    ) -> Result<Option<PathConfig>, UnusableReason> {
        let mut route = if follows_host(path) {
            self.route(pool.mode, path, routes)
                .or_else(|reason| self.last_route(pool.mode, path, entry(), registry).ok_or(reason))?
        } else {
            let Some(interface) = self.configured(path.interface_on(self.config)) else { return Ok(None) };
            Route { interface, next_hop: path.next_hop(), source: self.source_in_subnet(path) }
        };
        if matches!(pool.mode, Mode::Ipip | Mode::Gue)
            && path.source.is_none()
            && let Some(kept) = self
                .saved_source(path, route.interface)
                .or_else(|| self.kept_source(path, route.interface, entry()?, registry))
        {
            let first = self.interface(route.interface).and_then(|interface| first_address(interface, kept));
            // The first address is the default, and so is written as `None`.
            route.source = Some(kept).filter(|_| first != Some(kept));
        }
        Ok((!self.is_default(path, &route)).then(|| route.complete(path)))
    }

    /// Returns the saved source of a tunnel, if the host has that address.
    fn saved_source(&self, path: &PathConfig, interface: &str) -> Option<IpAddr> {
        self.saved?.get(interface)?.get(&path.remote).copied().filter(|source| self.sources.contains(source))
    }

    /// Returns the source that a tunnel has in the maps, if it can stay.
    fn kept_source(&self, path: &PathConfig, interface: &str, entry: &Path, registry: &Registry) -> Option<IpAddr> {
        let [source, remote] = [entry.local, entry.remote].map(|address| ip(&address, entry.outer_v6 != 0));
        let (_, before) = registry.next_hop(entry.neighbour)?;
        let is_same = entry.is_tunnel() && remote == path.remote && before == interface;
        // With `source_bits`, the source was a configured prefix and varied by flow: it has no address to keep.
        (is_same && entry.source_bits == 0 && self.sources.contains(&source)).then_some(source)
    }

    /// Returns this host's address in the subnet of a path's next hop, unless that is the default.
    fn source_in_subnet(&self, path: &PathConfig) -> Option<IpAddr> {
        let source = self.subnet(path).filter(|_| path.vlan == 0)?.source?;
        (source.is_ipv6() == path.remote.is_ipv6()).then_some(source)
    }

    /// Returns the member's address, if an interface has it and it can be the source of a path.
    fn member_source(&self, interface: &Interface, path: &PathConfig) -> Option<IpAddr> {
        let own = self.config.members.iter().find(|member| member.id == self.config.node.id)?.address;
        (own.is_ipv6() == path.remote.is_ipv6() && has_address(interface, own)).then_some(own)
    }

    fn route(&self, mode: Mode, path: &PathConfig, routes: &Routes) -> Result<Route<'a>, UnusableReason> {
        let subnet = self.subnet(path);
        if let Some(next_hop) = path.next_hop {
            let interface = subnet.map_or(self.config.first_interface(), |subnet| subnet.interface);
            return Ok(Route { interface, next_hop, source: self.source_in_subnet(path) });
        }
        if let Some(&Subnet { interface, source, .. }) = subnet {
            return Ok(Route { interface, next_hop: path.remote, source });
        }
        let route = routes.get(&self.destination(path)).copied().flatten().ok_or(UnusableReason::NoRoute)?;
        let interface = self.interfaces.iter().find(|interface| interface.index == route.interface);
        let interface = interface.ok_or(UnusableReason::NoRoute)?;
        let member = self.member_source(interface, path);
        let interface = interface.name.as_str();
        match route.gateway {
            _ if self.configured(interface).is_none() => Err(UnusableReason::OtherInterface(interface.to_owned())),
            Some(router) if mode == Mode::L2 => Err(UnusableReason::Router(router)),
            gateway => {
                let source =
                    member.or(route.source).filter(|source| !is_link_local(*source) && self.sources.contains(source));
                Ok(Route { interface, next_hop: gateway.unwrap_or(path.remote), source })
            }
        }
    }

    /// Returns the route that a path has in the maps, if it still has the same far end. The maps outlive the agent.
    fn last_route(
        &self,
        mode: Mode,
        path: &PathConfig,
        entry: Option<&Path>,
        registry: &Registry,
    ) -> Option<Route<'a>> {
        let entry = entry?;
        let (next_hop, interface) = registry.next_hop(entry.neighbour)?;
        let end = if mode == Mode::L2 { next_hop } else { far_end(entry, next_hop) };
        let is_same = end == path.remote && path.interface.as_deref().is_none_or(|name| name == interface);
        let is_tunnel = [path_kind::IPIP, path_kind::GUE].contains(&entry.kind);
        let source = is_tunnel.then(|| ip(&entry.local, entry.outer_v6 != 0));
        let vlan = self.interface(interface)?.vlan.unwrap_or(0);
        let is_same_vlan = entry.vlan == 0 || entry.vlan == vlan;
        let interface = self.configured(interface)?;
        (is_same && is_same_vlan).then_some(Route { interface, next_hop, source })
    }

    /// Returns whether a route only repeats the path's defaults. Such a path is kept, so most pools need no copy.
    fn is_default(&self, path: &PathConfig, route: &Route<'_>) -> bool {
        route.interface == path.interface_on(self.config) && route.next_hop == path.next_hop() && route.source.is_none()
    }

    /// Returns the subnet of a path's next hop, or of its far end if it names none.
    fn subnet(&self, path: &PathConfig) -> Option<&Subnet<'a>> {
        let is_allowed = |subnet: &Subnet<'_>| path.interface.as_deref().is_none_or(|name| name == subnet.interface);
        self.subnets.iter().find(|subnet| subnet.prefix.contains(path.next_hop()) && is_allowed(subnet))
    }

    fn destination(&self, path: &PathConfig) -> Destination {
        let interface = path.interface.as_ref().and_then(|name| self.interface(name));
        Destination { address: path.remote, interface: interface.map(|interface| interface.index) }
    }

    fn interface(&self, name: &str) -> Option<&'a Interface> {
        self.interfaces.iter().find(|interface| interface.name == name)
    }

    /// Returns the name of an interface if it has an XDP program.
    fn configured(&self, name: &str) -> Option<&'a str> {
        self.config.interfaces.iter().map(|interface| interface.name.as_str()).find(|known| *known == name)
    }
}

impl Route<'_> {
    fn complete(&self, path: &PathConfig) -> PathConfig {
        PathConfig {
            interface: Some(self.interface.into()),
            next_hop: Some(self.next_hop),
            source: path.source.or(self.source.map(Prefix::from)),
            ..path.clone()
        }
    }
}

/// Returns a backend's path of this rank, as the maps have it.
fn entry_in<'r>(registry: &'r Registry, pool: &PoolConfig, backend: &BackendConfig, rank: usize) -> Option<&'r Path> {
    let id = registry.id(name_kind::PATH, &format!("{}/{}/{}", pool.name, backend.name, rank + 1))?;
    registry.paths.get(&(id as u16))
}

fn has_address(interface: &Interface, address: IpAddr) -> bool {
    interface.addresses.iter().any(|(own, _)| *own == address)
}

/// Returns whether this host's subnets and routes apply to a path. A link-local next hop could be on any interface.
fn follows_host(path: &PathConfig) -> bool {
    path.vlan == 0 && (path.next_hop.is_none() || path.interface.is_none()) && !is_link_local(path.next_hop())
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Returns the first address of an interface in the family of `like`.
fn first_address(interface: &Interface, like: IpAddr) -> Option<IpAddr> {
    let mut addresses = interface.addresses.iter().map(|(address, _)| *address);
    addresses.find(|address| address.is_ipv4() == like.is_ipv4() && !is_link_local(*address))
}
