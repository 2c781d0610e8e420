//! MAC addresses of next hops. The kernel resolves them, and the agent copies them to the maps.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::netlink;
use redirector_base::netlink::{Kept, Neighbour, NeighbourState};
use redirector_ebpf::tables::ForwardedBy;
use redirector_ebpf::tables::path::PERMANENT;
use redirector_tables::address::mac_word;
use redirector_tables::desired::{DesiredTables, NextHop};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::time::Time;
use tokio::sync::Mutex;

use crate::maps::{Maps, install};

/// Time limit for resolving next hops during a configuration change.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(500);

/// Held while a task adds entries to the kernel's neighbour table and waits for them. Otherwise [`unreachable()`] could delete an
/// entry that a new configuration needs.
static RESOLVING: Mutex<()> = Mutex::const_new(());

/// Returns the next hops of `next` that `known` lacks, or has under another id.
pub fn added(known: &BTreeMap<u32, NextHop>, next: &BTreeMap<u32, NextHop>) -> Vec<NextHop> {
    next.iter().filter(|(id, hop)| known.get(id) != Some(hop)).map(|(_, hop)| hop.clone()).collect()
}

/// Asks the kernel to keep next hops resolved, and waits for their responses. Returns those that the agent must refresh
/// itself.
pub async fn resolve(hops: &[NextHop]) -> Vec<NextHop> {
    if hops.is_empty() {
        return Vec::new();
    }
    let _resolving = RESOLVING.lock().await;
    let unmanaged = add_managed(hops.iter()).await;
    wait_for_responses(addresses(hops.iter())).await;
    unmanaged
}

fn addresses<'a>(hops: impl Iterator<Item = &'a NextHop>) -> BTreeSet<(u32, IpAddr)> {
    hops.map(|hop| (hop.interface, hop.address)).collect()
}

/// Waits until the kernel has resolved these hosts. Returns those that it has not resolved in time.
async fn wait_for_responses(mut hosts: BTreeSet<(u32, IpAddr)>) -> BTreeSet<(u32, IpAddr)> {
    let deadline = Time::now() + RESOLVE_TIMEOUT;
    loop {
        for neighbour in kernel_table().await.iter().filter(|neighbour| neighbour.is_usable()) {
            hosts.remove(&(neighbour.index, neighbour.address));
        }
        if hosts.is_empty() || Time::now() > deadline {
            return hosts;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Copies the MAC addresses of the next hops that are not in `known` to the maps, before XDP uses them.
pub async fn write_new_macs(maps: &mut Maps, desired: &DesiredTables, known: &BTreeMap<u32, NextHop>) {
    let new: BTreeMap<u32, &NextHop> =
        desired.neighbours.iter().filter(|(id, hop)| known.get(id) != Some(hop)).map(|(id, hop)| (*id, hop)).collect();
    if !new.is_empty() {
        write_macs(maps, &new, &kernel_table().await);
    }
}

/// Asks the kernel to keep next hops resolved. Returns those that it does not keep.
pub async fn add_managed(hops: impl Iterator<Item = &NextHop>) -> Vec<NextHop> {
    let mut unmanaged = Vec::new();
    for hop in hops {
        match netlink::maintain_neighbour(hop.interface, hop.address).await {
            Ok(Kept::NotKept) => unmanaged.push(hop.clone()),
            Ok(_) => {}
            // The agent asks again when the interface is back.
            Err(netlink::Error::Rejected { source, .. }) if source.raw_os_error() == Some(libc::ENODEV) => {}
            Err(error) => {
                tracing::warn!(next_hop = %hop.address, %error, "cannot add a managed neighbour, polling it instead");
                unmanaged.push(hop.clone());
            }
        }
    }
    unmanaged
}

/// Returns those of these hosts, with the indices of their interfaces, that do not answer ARP or neighbour discovery.
pub async fn unreachable(hosts: BTreeSet<(u32, IpAddr)>) -> BTreeSet<(u32, IpAddr)> {
    if hosts.is_empty() {
        return hosts;
    }
    let _resolving = RESOLVING.lock().await;
    let managed = kernel_table().await.into_iter().filter(|entry| entry.managed);
    let already_managed: BTreeSet<_> = managed.map(|entry| (entry.index, entry.address)).collect();
    let mut temporary = Vec::new();
    for &(interface, address) in &hosts {
        match netlink::maintain_neighbour(interface, address).await {
            Ok(Kept::ByOperator) => {}
            Ok(_) if already_managed.contains(&(interface, address)) => {}
            Ok(_) => temporary.push((interface, address)),
            Err(error) => tracing::debug!(%address, %error, "cannot start to resolve the next hop"),
        }
    }
    let hosts = wait_for_responses(hosts).await;
    // The configuration may never be applied, and the kernel would resolve these hosts forever.
    for (interface, address) in temporary {
        if let Err(error) = netlink::delete_neighbour(interface, address).await {
            tracing::debug!(%address, %error, "cannot delete this neighbour entry");
        }
    }
    hosts
}

/// Deletes the kernel's entries of next hops that are no longer used. Otherwise it would resolve them forever.
pub async fn release(before: &BTreeMap<u32, NextHop>, now: &BTreeMap<u32, NextHop>) {
    let unused = &addresses(before.values()) - &addresses(now.values());
    if unused.is_empty() {
        return;
    }
    // An operator's permanent entry is not managed, and stays.
    for Neighbour { index, address, managed, .. } in kernel_table().await {
        if managed
            && unused.contains(&(index, address))
            && let Err(error) = netlink::delete_neighbour(index, address).await
        {
            tracing::warn!(next_hop = %address, %error, "cannot delete an unused managed neighbour");
        }
    }
}

/// Copies the MAC addresses of all next hops from the kernel's neighbour table.
pub async fn read(maps: &mut Maps, desired: &DesiredTables) {
    let all = kernel_table().await;
    write_macs(maps, &desired.neighbours.iter().map(|(id, hop)| (*id, hop)).collect(), &all);
}

/// Returns the kernel's neighbour table.
async fn kernel_table() -> Vec<Neighbour> {
    netlink::neighbours().await.unwrap_or_else(|error| {
        tracing::error!(%error, "cannot read the kernel's neighbour table");
        Vec::new()
    })
}

/// Returns whether the maps have the operator's MAC address for a next hop.
pub fn is_permanent(maps: &Maps, desired: &DesiredTables, index: u32, address: IpAddr) -> bool {
    let mut hops = desired.neighbours.iter().filter(|(_, hop)| hop.interface == index && hop.address == address);
    hops.any(|(id, _)| maps.neighbours.get(*id) & PERMANENT != 0)
}

/// Learns a peer's MAC address from its heartbeats, if the operator's permanent neighbour entry is wrong. XDP would
/// otherwise not recognise the packets that this peer forwards. This host still sends to the operator's address.
pub fn check_permanent_peers(maps: &mut Maps, desired: &DesiredTables) {
    for (&(node, interface), path) in &desired.peer_paths {
        let Some(hop) = desired.neighbours.get(&path.neighbour).filter(|hop| hop.peer.is_some()) else { continue };
        let source_mac = &maps.liveness.link_rx(node, interface).source_mac;
        let mac = source_mac.load();
        source_mac.store(0);

        let is_unknown = mac != 0 && maps.peer_macs.get(&mac, 0).is_err();
        if is_unknown && is_permanent(maps, desired, hop.interface, hop.address) {
            tracing::warn!(peer = %hop.address, "the permanent neighbour entry of a peer is wrong: see `ip neighbour`");
            if let Err(error) = maps.peer_macs.insert(mac, ForwardedBy::forwarded(node.0).0, 0) {
                tracing::error!("cannot write the MAC address of {}: {}", hop.address, with_causes(&error));
            }
        }
    }
}

/// Copies the MAC address of one neighbour entry to the maps.
pub fn write_mac(maps: &mut Maps, desired: &DesiredTables, neighbour: &Neighbour) {
    let is_match = |hop: &NextHop| hop.interface == neighbour.index && hop.address == neighbour.address;
    let hops = desired.neighbours.iter().filter(|(_, hop)| is_match(hop)).map(|(id, hop)| (*id, hop)).collect();
    write_macs(maps, &hops, std::slice::from_ref(neighbour));
}

/// Copies the MAC addresses of next hops from neighbour entries to the maps. An unresolved next hop
/// keeps its last address, since path monitors decide whether a path is alive.
fn write_macs(maps: &mut Maps, hops: &BTreeMap<u32, &NextHop>, neighbours: &[Neighbour]) {
    let mut words = HashMap::new();
    for entry in neighbours.iter().filter(|entry| entry.is_usable()) {
        let flag = if entry.state == NeighbourState::Permanent { PERMANENT } else { 0 };
        words.extend(entry.mac.map(|mac| ((entry.index, entry.address), mac_word(mac) | flag)));
    }
    for (&id, hop) in hops {
        let Some(word) = words.get(&(hop.interface, hop.address)) else { continue };
        if let Err(error) = install::set_neighbour(maps, id, *word, hop.peer) {
            tracing::error!("cannot write the MAC address of {}: {}", hop.address, with_causes(&error));
        }
    }
}
