//! Chooses the hosts that this node pings to [measure its links](super::meter): peers, next hops, and its *upstreams*,
//! which are the tracked addresses or default routers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use redirector_ebpf::tables::path::kind;
use redirector_policy::backend::BackendId;
use redirector_tables::address::ip;
use redirector_tables::desired::DesiredTables;
use redirector_types::node::NodeId;

use super::meter::{Role, Target};

/// Most peers that get pings.
const PEERS_MAX: usize = 2;
/// Most targets per interface, besides upstreams. Two still reply if the peers filter pings and a backend is dead.
const NEIGHBOURS_MAX: usize = PEERS_MAX + 3;
/// Most backends in which to look for next hops, and most hosts that get large pings. There may be tens of thousands.
const BACKENDS_MAX: usize = 64;

/// Returns the targets of node `me`. `further` has the next hops to witnesses and tracked addresses, with ifindexes.
pub fn choose(me: NodeId, desired: &DesiredTables, further: &[(u32, IpAddr)], upstreams: &[Target]) -> Vec<Target> {
    let mut targets: Vec<Target> = Vec::new();
    for (index, address, role) in neighbours(me, desired, further) {
        let Some(interface) = interface_name(desired, index) else { continue };
        let is_known = targets.iter().chain(upstreams).any(|target| target.address == address);
        if !is_known && targets.iter().filter(|target| target.interface == interface).count() < NEIGHBOURS_MAX {
            targets.push(Target { interface: interface.to_owned(), address, role });
        }
    }
    // Upstreams come last, where they get the fewest pings: a router answers them on a slow CPU.
    targets.extend_from_slice(upstreams);
    targets
}

/// Returns interface index and address of hosts that can show loss, the best first. Spare links and paths are left out.
fn neighbours(me: NodeId, desired: &DesiredTables, further: &[(u32, IpAddr)]) -> Vec<(u32, IpAddr, Role)> {
    let mut hosts = Vec::new();
    // Each node begins with the next id, so that no node gets the pings of all.
    let peers = desired.peers.range(me..).chain(desired.peers.range(..me));
    for (&peer, path) in peers.take(PEERS_MAX) {
        let hop = desired.neighbours.get(&path.neighbour);
        hosts.extend(hop.map(|hop| (hop.interface, ip(&path.remote, path.outer_v6 != 0), Role::Peer(peer))));
    }
    hosts.extend(further.iter().map(|&(index, address)| (index, address, Role::Neighbour)));

    let paths = desired.backends.values().take(BACKENDS_MAX).filter_map(|backend| desired.paths.get(&backend.paths[0]));
    let hops = paths.filter(|path| !path.ends_on_node()).filter_map(|path| desired.neighbours.get(&path.neighbour));
    hosts.extend(hops.map(|hop| (hop.interface, hop.address, Role::Neighbour)));
    hosts
}

/// A host of backends. It gets the pings for [large frames](super::large_frames).
pub struct BackendHost {
    /// Its address, and the interface that leads to it.
    pub target: Target,
    /// Its backends in all pools.
    pub backends: Vec<BackendId>,
}

/// Returns up to [`BACKENDS_MAX`] hosts of backends that have a single path. A ping follows the kernel's routes, so it
/// could not choose among several paths.
pub fn backend_hosts(desired: &DesiredTables) -> BTreeMap<IpAddr, BackendHost> {
    let mut hosts = BTreeMap::new();
    for (&id, backend) in desired.backends.iter().filter(|(_, backend)| backend.paths[1] == 0) {
        let Some(path) = desired.paths.get(&backend.paths[0]).filter(|path| !path.ends_on_node()) else { continue };
        let Some(hop) = desired.neighbours.get(&path.neighbour) else { continue };
        let Some(interface) = interface_name(desired, hop.interface) else { continue };
        let address = if path.kind == kind::L2 { hop.address } else { ip(&path.remote, path.outer_v6 != 0) };
        if hosts.len() == BACKENDS_MAX && !hosts.contains_key(&address) {
            continue;
        }
        let host = hosts.entry(address).or_insert_with(|| BackendHost {
            target: Target { interface: interface.to_owned(), address, role: Role::Neighbour },
            backends: Vec::new(),
        });
        host.backends.push(BackendId(id));
    }
    hosts
}

/// Returns the name of the attached interface or VLAN with this index of the kernel.
pub fn interface_name(desired: &DesiredTables, index: u32) -> Option<&str> {
    desired.host_interfaces.iter().find(|(_, interface)| interface.index == index).map(|(name, _)| name.as_str())
}
