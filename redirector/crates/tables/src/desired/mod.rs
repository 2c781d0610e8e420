//! Computes the desired content of all maps from a configuration, before any map is changed.

mod catalog;
pub mod checks;
mod cluster;
mod error;
pub mod host_filter;
pub mod ids;
pub mod interfaces;
pub mod local_clients;
pub mod local_vips;
mod nat;
mod on_nodes;
mod path_checks;
mod pools;
mod probe_target;
pub mod routes;
pub mod service_cache;
mod services;
mod snat;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

pub use error::CompileError;
use host_filter::HostFilter;
use ids::Registry;
pub use interfaces::Vlan;
use local_clients::LocalClients;
pub use pools::PoolInputs;
use redirector_config::{Config, HeartbeatTiming, PassiveCheckMode, Prefix, Protocol};
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::names::{NameKey, kind as name_kind};
use redirector_ebpf::tables::snat::PortShare;
use redirector_ebpf::tables::{
    Backend, BackendState, LocalNode, MaglevEntry, NatKey, NatSource, NeighbourKey, NodeSet, Path, SegmentId, Service,
    ServiceKey, Slot, Vip, XdpInterface, path,
};
use redirector_policy::backend::catalog::{BackendId, Canary, Catalog, PoolRules};
use redirector_policy::backend::overlay::Overlay;
use redirector_policy::maglev::{Member, TableCache};
use redirector_types::node::NodeId;
pub use services::own_addresses;

use crate::address::mapped;
use crate::desired::checks::{L4Checks, Target};
use crate::flows::TableNeeds;

/// An interface of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostInterface {
    /// The kernel's interface index.
    pub index: u32,
    /// The source address of frames that XDP sends on it.
    pub mac: [u8; 6],
    /// Its MTU in bytes.
    pub mtu: u32,
    /// Its IP addresses. The first one of each family is the default source.
    pub addresses: Vec<IpAddr>,
    /// Whether the host must be reached at these addresses. Those of a loopback or dummy interface may only make the kernel
    /// accept a VIP's packets.
    pub is_reachable: bool,
    /// NIC and tag, if it is a VLAN.
    pub vlan: Option<Vlan>,
    /// Its tag, if it is a VLAN with a program of its own. The kernel then adds the tag to the frames that XDP sends.
    pub kernel_tag: Option<u16>,
}

/// This host's interfaces by name.
pub type Links = HashMap<String, HostInterface>;

/// A neighbour whose MAC address XDP needs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NextHop {
    /// Index of the interface that leads to it.
    pub interface: u32,
    /// The address that ARP or ND resolves.
    pub address: IpAddr,
    /// The node with this address, if packets are forwarded to it by MAC address.
    pub peer: Option<NodeId>,
}

impl NextHop {
    /// Returns the key of this next hop in `NEIGHBOUR_IDS`.
    pub fn key(&self) -> NeighbourKey {
        NeighbourKey { address: mapped(self.address), ifindex: self.interface, pad: 0 }
    }
}

/// A path monitor: heartbeats to the far end of paths that share interface, VLAN, next hop and tunnel.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PathMonitor {
    /// Interface, VLAN, next hop and tunnel.
    pub path: Path,
    /// Address for replies: one of this node's on the interface.
    pub source: IpAddr,
    /// The host that replies: the tunnel's far end, or the next hop without a tunnel.
    pub target: IpAddr,
}

/// The health checks of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathChecks {
    /// The path monitor; `None` if no heartbeats are sent.
    pub monitor: Option<PathMonitor>,
    /// Interval and timeout of the heartbeats.
    pub heartbeats: HeartbeatTiming,
    /// The checks of the services at its end; `None` if nothing there can be checked.
    pub services: Option<L4Checks>,
    /// A VIP without its L4 check, and the path's interface, which has no address of that IP version.
    pub unchecked: Option<(IpAddr, String)>,
    /// The active probe of the far end, if configured.
    pub probe: Option<Target>,
    /// What the passive check does when flows on the path fail.
    pub passive: PassiveCheckMode,
}

/// The desired state of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredPool {
    /// The configured active backends, with weight. Some may be down.
    pub members: Vec<Member>,
    /// Size of the Maglev table.
    pub maglev_entries: usize,
    /// Backends that are configured out. Their flows are reset at once.
    pub out: BTreeSet<u16>,
    /// The settings for its backends and their flows.
    pub rules: PoolRules,
}

/// The desired pools, by id. Successive [`DesiredTables`] share the `Arc` while no pool changes.
pub type DesiredPools = Arc<BTreeMap<u16, DesiredPool>>;

/// The desired content of the maps.
#[derive(Clone, Debug, Default)]
pub struct DesiredTables {
    pub node: LocalNode,
    pub table_needs: TableNeeds,
    /// The attached interfaces and their VLANs, as the host had them when the tables were computed.
    pub host_interfaces: Links,
    /// The kernel's routes when the tables were computed.
    pub routes: routes::Routes,
    pub interfaces: Vec<XdpInterface>,
    pub vlans: HashMap<SegmentId, XdpInterface>,
    /// The VIPs. Each address of this host that a VIP's prefix covers has an entry too, with id 0.
    pub vips: BTreeMap<Prefix, Vip>,
    /// The VIPs that the kernel accepts for the ports without a service.
    pub passed_vips: BTreeSet<Prefix>,
    /// The VIPs of a controller. Backends on nodes translate them, as kube-proxy does.
    pub managed_vips: BTreeSet<Prefix>,
    /// Whether the packets of `managed_vips` go to the kernel, as on a host without a data plane.
    pub passes_managed_vips: bool,
    /// The backup of each pool that has one, by id.
    pub backups: BTreeMap<u16, u16>,
    /// The pool of each service by the configuration, by id. A backup may serve instead.
    pub service_pools: HashMap<u16, u16>,
    /// Pool and share of each configured canary, by service id.
    pub canaries: BTreeMap<u16, Canary>,
    /// The ids of the [scheduled services](Config::scheduled_services).
    pub scheduled: BTreeSet<u16>,
    /// Those of them whose connections arrive at several nodes, so that one must count them.
    pub spread: BTreeSet<u16>,
    pub services: HashMap<ServiceKey, Service>,
    /// Services on port ranges, by key and prefix length. The port is the last 16 of the key's 64 bits.
    pub ranges: HashMap<(ServiceKey, u32), Service>,
    /// Prefix lists, such as a service's `clients`, by prefix length, list and address. The value is 1 for IPv6.
    pub clients: HashMap<(u32, [u32; 5]), u8>,
    /// The rules for the VIPs that the kernel accepts.
    pub host_filter: Arc<HostFilter>,
    /// The setup of the host for its own clients, if they are balanced.
    pub local_clients: Option<LocalClients>,
    /// The interfaces on which the kernel must not answer ARP for the VIPs on `lo`.
    pub arp_interfaces: Vec<String>,
    /// By the id of each service that may use source NAT.
    pub port_shares: BTreeMap<u16, PortShare>,
    pub nat_sources: HashMap<NatKey, NatSource>,
    pub pools: DesiredPools,
    /// The inputs from which the pools were computed, so that the next change can skip unchanged pools.
    pub pool_inputs: PoolInputs,
    pub backends: Arc<BTreeMap<u16, Backend>>,
    /// The services, pools and backends, as the backend policy needs them.
    pub catalog: Arc<Catalog>,
    /// What the backend policy has decided. [`Self::set_overlay`] also applies it to the services.
    pub overlay: Overlay,
    pub paths: Arc<BTreeMap<u16, Path>>,
    /// Health checks of the paths.
    pub watched: Arc<BTreeMap<u16, PathChecks>>,
    pub neighbours: BTreeMap<u32, NextHop>,
    /// The bound for the ids in `neighbours`.
    pub next_hop_ids: u32,
    /// The preferred path to each other node.
    pub peers: BTreeMap<NodeId, Path>,
    /// The members that were added while this node ran, and have not answered a heartbeat yet.
    pub starting_peers: BTreeSet<NodeId>,
    /// All paths for packets to other nodes, by node and interface.
    pub peer_paths: BTreeMap<(NodeId, u8), Path>,
    /// Paths of the heartbeats, by node and interface.
    pub links: BTreeMap<(NodeId, u8), Path>,
    pub slots: Vec<Slot>,
    /// Committed Maglev entries, by pool; other pools keep theirs. `None` if this node knows no committed state: then
    /// slots and Maglev entries follow from the configuration.
    pub committed_entries: Option<BTreeMap<u16, Vec<MaglevEntry>>>,
    /// Whether the committed state does not list this node as up yet.
    pub is_syncing: bool,
    pub alive: NodeSet,
    pub registry: Registry,
    /// Maglev tables that were built for these pools, or for earlier ones.
    pub maglev_tables: Arc<TableCache>,
}

/// Computes the desired tables of a configuration. `registry` holds the ids that the maps use now; `key` is the
/// cluster's secret.
///
/// # Errors
/// Fails if the configuration cannot run on this host: an interface, a source address or a route is missing or
/// unusable, a check's command is not allowed, or a map is too small. Nothing has changed then.
pub fn compile(
    config: &Config,
    key: [u8; 16],
    links: &Links,
    registry: Registry,
) -> Result<DesiredTables, CompileError> {
    compile_after(config, key, links, &DesiredTables { registry, ..DesiredTables::default() })
}

/// As [`compile`], for a configuration that replaces the one of `before`. Reuses the entries of unchanged pools.
pub fn compile_after(
    config: &Config,
    key: [u8; 16],
    links: &Links,
    before: &DesiredTables,
) -> Result<DesiredTables, CompileError> {
    let registry = before.registry.clone();
    let maglev_tables = before.maglev_tables.clone();
    let next_hop_ids = config.map_sizes.next_hop_ids();
    let mut desired = DesiredTables { registry, maglev_tables, next_hop_ids, ..DesiredTables::default() };
    desired.registry.rename(&before.pool_inputs.renames_in(config));
    local_vips::check_local_commands(config)?;
    desired.add_interfaces(config, links)?;
    desired.set_local_node(config, key);
    desired.add_members(config, links)?;
    desired.set_starting_peers(before);
    desired.managed_vips = config.vips.iter().filter(|vip| vip.is_managed).map(|vip| vip.address).collect();
    desired.add_pools(config, links, before)?;
    desired.add_vips(config, links)?;
    desired.add_services(config)?;
    desired.passed_vips = local_vips::passed_to_holder(config);
    let local_services = desired.mark_local_vips(config, before);
    desired.set_arp_interfaces(config);
    desired.local_clients = LocalClients::of(config, links, &desired);
    desired.host_filter = Arc::new(HostFilter::of(config, links, &desired, &local_services));
    desired.add_nat_sources(config, before);
    desired.add_snat_sources(config);
    desired.set_table_needs(config);
    desired.add_next_hops();
    desired.update_catalog();
    if before.passes_managed_vips {
        desired.pass_managed_vips();
    }
    desired.maglev_tables.set_entries_in_use(desired.pools.values().map(|pool| pool.maglev_entries).sum());
    Ok(desired)
}

/// Returns prefixes as netlink takes them: address and length.
fn pairs(prefixes: impl IntoIterator<Item = Prefix>) -> Vec<(IpAddr, u8)> {
    prefixes.into_iter().map(|prefix| (prefix.address(), prefix.length())).collect()
}

/// Returns the IP protocol number of a service's protocol.
pub(crate) fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => protocol::TCP,
        Protocol::Udp => protocol::UDP,
        Protocol::Icmp => protocol::ICMP,
    }
}

impl DesiredTables {
    /// Returns a backend as written to the map, with its state. Also one that the configuration no longer has.
    pub fn effective_backend(&self, id: u16) -> Option<Backend> {
        let backend = self.backends.get(&id).or_else(|| self.registry.backends.get(&id))?;
        let state = self.overlay.states.get(&BackendId(id)).map_or(backend.state, |state| *state as u32);
        // A connection with source NAT cannot be rehashed. Reset it instead, so that its backend learns of the end.
        let is_snat = || self.registry.paths.get(&backend.paths[0]).is_some_and(|path| path.kind == path::kind::SNAT);
        let is_lost = state == BackendState::Rehashed as u32 && is_snat();
        let state = if is_lost { BackendState::Unreachable as u32 } else { state };
        let closed_services = match self.overlay.closed.get(&BackendId(id)) {
            Some(services) => services.iter().fold(0, |bits, service| bits | Backend::service_bit(service.0)),
            None => backend.closed_services,
        };
        let withheld_steps =
            self.overlay.withheld_steps.get(&BackendId(id)).map_or(backend.withheld_steps, |steps| (*steps).into());
        Some(Backend { state, closed_services, withheld_steps, ..*backend })
    }

    /// Returns the backends that the configuration no longer has, but flows may still use.
    pub fn removed_backends(&self) -> impl Iterator<Item = (u16, &Backend)> {
        // The registry has the configured backends too.
        let has_removed = self.registry.backends.len() > self.backends.len();
        let backends = self.registry.backends.iter().map(|(&id, backend)| (id, backend));
        backends.filter(move |(id, _)| has_removed && !self.backends.contains_key(id))
    }

    /// Returns a backend's id.
    pub fn backend_id(&self, pool: &str, backend: &str) -> Option<u16> {
        self.registry.id(name_kind::BACKEND, &format!("{pool}/{backend}")).map(|id| id as u16)
    }

    /// Returns the VIPs, services, pools and interfaces that the configuration uses.
    fn used(&self) -> HashSet<NameKey> {
        let vips = self.vips.values().filter(|vip| vip.id != 0).map(|vip| (name_kind::VIP, vip.id));
        let services = self.service_entries().map(|service| (name_kind::SERVICE, u32::from(service.id)));
        let pools = self.pools.keys().map(|id| (name_kind::POOL, u32::from(*id)));
        let interfaces = (1..).zip(&self.interfaces).filter(|(_, interface)| interface.ifindex != 0);
        let interfaces = interfaces.map(|(id, _)| (name_kind::INTERFACE, id));
        vips.chain(services).chain(pools).chain(interfaces).map(|(kind, id)| NameKey { kind, id }).collect()
    }

    /// Returns the names that nothing uses any more. Those of backends, paths, next hops and nodes stay for now, since old
    /// flows may use them.
    pub fn old_names(&self) -> Vec<NameKey> {
        let used = self.used();
        let kinds = [name_kind::VIP, name_kind::SERVICE, name_kind::POOL, name_kind::INTERFACE];
        let ids = |kind| self.registry.of(kind).into_iter().map(move |(id, _)| NameKey { kind, id });
        kinds.into_iter().flat_map(ids).filter(|key| !used.contains(key)).collect()
    }

    /// Removes the [old names](Self::old_names) from the registry, after the maps were written.
    pub fn forget_old_names(&mut self) {
        for key in self.old_names() {
            self.registry.release(key.kind, key.id);
        }
        self.registry.mark_written();
    }

    /// Adds the next hops of all backends' paths, also of removed ones: old flows still use them.
    fn add_next_hops(&mut self) {
        let hops: HashMap<u32, u8> =
            self.registry.paths.values().map(|path| (path.neighbour, path.interface)).collect();
        for (id, interface) in hops {
            if let Some((address, name)) = self.registry.next_hop(id) {
                let nic = self.interfaces.get(usize::from(interface)).map_or(0, |interface| interface.ifindex);
                let interface = self.host_interfaces.get(name).map_or(nic, |link| link.index);
                self.neighbours.entry(id).or_insert(NextHop { interface, address, peer: None });
            }
        }
    }
}

/// Returns the source address for tunnels over an interface.
fn source(links: &Links, interface: &str, remote: IpAddr) -> Result<IpAddr, CompileError> {
    let link = links.get(interface).ok_or_else(|| CompileError::NoInterface(interface.to_owned()))?;
    let fits = |candidate: &&IpAddr| match candidate {
        IpAddr::V4(_) => remote.is_ipv4(),
        IpAddr::V6(v6) => remote.is_ipv6() && !v6.is_unicast_link_local(),
    };
    link.addresses.iter().find(fits).copied().ok_or_else(|| CompileError::NoSource {
        interface: interface.to_owned(),
        family: if remote.is_ipv6() { "IPv6" } else { "IPv4" },
        remote,
    })
}

/// Compiles the configuration of a test for a host that has 192.0.2.1 on eth0.
#[cfg(test)]
fn compile_text(text: &str) -> DesiredTables {
    let config = redirector_config::parse("test", text).unwrap();
    let addresses = vec![[192, 0, 2, 1].into()];
    let link =
        HostInterface { index: 2, mac: [2; 6], mtu: 1500, addresses, is_reachable: true, vlan: None, kernel_tag: None };
    compile(&config, [0; 16], &[("eth0".to_owned(), link)].into(), Registry::default()).unwrap()
}
