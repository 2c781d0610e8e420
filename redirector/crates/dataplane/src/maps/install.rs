//! Writes the desired tables to the maps. Entries are written before others refer to them, and deleted after, so every
//! packet sees consistent tables.

use std::collections::{BTreeMap, BTreeSet, HashMap as Table, HashSet};
use std::sync::Arc;

use aya::maps::{IterableMap as _, MapError};
use redirector_base::clock::now;
use redirector_ebpf::abi::{INTERFACES_MAX, VLANS_MAX};
use redirector_ebpf::pipeline::admission::class;
use redirector_ebpf::tables::liveness::link;
use redirector_ebpf::tables::names::{NameKey, kind};
use redirector_ebpf::tables::nat::NAT_PORTS;
use redirector_ebpf::tables::path::{PERMANENT, RESOLVED, alive};
use redirector_ebpf::tables::{Backend, DeniedKey, DenyReason, ForwardedBy, LocalNode, Path, Pool, SegmentId};
use redirector_tables::committed;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::ids::Registry;
use redirector_tables::error::MapsError;
use redirector_tables::scan_result::ScanResult;
use redirector_types::node::NodeId;

use super::services::{vips_and_services, widen_vip_filter};
use super::update::update;
use super::{Maps, name_of, overlay, read, written};

/// Writes the desired tables to the maps.
pub fn install(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    install_after(maps, desired, None)
}

/// As [`install`], for maps that hold the tables `before`: skips paths, backends, VIPs and services that are the same.
/// `None` means that the maps may hold anything. Then even an empty table is written, which deletes the old entries.
///
/// # Errors
/// Fails if the kernel rejects a read or a write. The maps may hold parts of both tables then.
pub fn install_after(
    maps: &mut Maps,
    desired: &DesiredTables,
    before: Option<&DesiredTables>,
) -> Result<(), MapsError> {
    maps.flows.create_port_tables(&desired.table_needs)?;
    write_names(maps, desired)?;
    write_neighbour_ids(maps, desired)?;
    write_interfaces(maps, desired)?;
    write_peer_paths(maps, desired)?;
    // Keep the flags that the timer owns. Packets would otherwise see wrong ones until its next round.
    let LocalNode { is_stale, is_in_drill, .. } = maps.node.get();
    maps.node.set(LocalNode { is_stale, is_in_drill, ..desired.node });
    write_alive(maps, desired);
    committed::slots(maps, desired)?;
    if before.is_none_or(|before| desired.nat_sources != before.nat_sources) {
        // Replies from outside the filter would reach the kernel untranslated.
        widen_vip_filter(maps, &desired.vip_filter());
        update(&mut maps.nat_sources, &desired.nat_sources, "NAT_SOURCES")?;
    }
    if before.is_none_or(|before| desired.paths != before.paths || desired.peers != before.peers) {
        write_paths(maps, desired, before);
    }
    if before.is_none_or(|before| !has_same_backends(desired, before)) {
        write_backends(maps, desired, before)?;
    }
    committed::pools(maps, desired)?;
    let changed_pools = match before {
        Some(before) => &desired.overlay.panic_pools ^ &before.overlay.panic_pools,
        None => desired.catalog.pools.keys().copied().collect(),
    };
    overlay::write_panic_modes(maps, desired, changed_pools)?;
    if before.is_none_or(|before| !has_same_services(desired, before)) {
        vips_and_services(maps, desired)?;
    }
    remove_old_names(maps, desired)
}

fn has_same_backends(desired: &DesiredTables, before: &DesiredTables) -> bool {
    desired.backends == before.backends
        && desired.overlay == before.overlay
        && Arc::ptr_eq(&desired.registry.backends, &before.registry.backends)
}

fn has_same_services(desired: &DesiredTables, before: &DesiredTables) -> bool {
    desired.vips == before.vips
        && desired.services == before.services
        && desired.ranges == before.ranges
        && desired.port_shares == before.port_shares
        && desired.clients == before.clients
        && desired.overlay.pool_overrides == before.overlay.pool_overrides
}

/// Writes the outages, the closed services, and the backends that differ from those of `before`.
fn write_backends(maps: &mut Maps, desired: &DesiredTables, before: Option<&DesiredTables>) -> Result<(), MapsError> {
    overlay::write_outages(maps, &desired.overlay.outages)?;
    overlay::write_closed(maps, &desired.overlay)?;
    for &id in desired.registry.backends.keys() {
        let Some(backend) = desired.effective_backend(id) else { continue };
        if before.and_then(|before| before.effective_backend(id)) != Some(backend) {
            maps.backends.set(id, backend);
        }
    }
    Ok(())
}

/// Writes the paths to backends that `before` does not have.
fn write_paths(maps: &Maps, desired: &DesiredTables, before: Option<&DesiredTables>) {
    // A removed backend gets another path when its node leaves the cluster.
    let of_removed =
        desired.removed_backends().filter_map(|(_, backend)| desired.registry.paths.get_key_value(&backend.paths[0]));
    for (&id, path) in desired.paths.iter().chain(of_removed) {
        if before.is_some_and(|before| before.paths.get(&id) == Some(path)) {
            continue;
        }
        if maps.paths.get(id) != *path {
            maps.paths.set(id, *path);
            maps.path_alive.set(id, alive::ON);
        }
    }
}

/// Writes the paths to other nodes. The timer selects one per node; this only replaces a selected path that no longer
/// exists.
fn write_peer_paths(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    for (&(id, interface), path) in &desired.peer_paths {
        maps.peers.set(link(id.0, interface), path, 0).map_err(written("PEER_PATHS"))?;
    }
    for (&id, first) in &desired.peers {
        let selected = maps.peer_egress.get(&u32::from(id.0), 0).map_err(read("PEER_EGRESS"))?;
        if !desired.peer_paths.contains_key(&(id, selected as u8)) {
            maps.peer_egress.set(u32::from(id.0), u64::from(first.interface), 0).map_err(written("PEER_EGRESS"))?;
        }
    }
    Ok(())
}

/// Writes the configured alive bits if no timer is running that would write them.
fn write_alive(maps: &Maps, desired: &DesiredTables) {
    const STOPPED_NS: u64 = 1_000_000_000;
    if now().saturating_sub(maps.liveness.timer_state().last.load()) >= STOPPED_NS {
        maps.alive.set(desired.alive);
    }
}

/// Checks the limits that depend on the host, or on the backends from DNS. Validation knows neither.
pub fn check_limits(desired: &DesiredTables) -> Result<(), MapsError> {
    let limits = [
        ("VLAN interfaces", desired.vlans.len(), VLANS_MAX, "delete some of them from this host"),
        ("ports of backends in mode `nat`", desired.nat_sources.len(), NAT_PORTS, "list fewer, or use mode `snat`"),
    ];
    match limits.into_iter().find(|(_, needed, size, _)| needed > size) {
        Some((what, needed, size, remedy)) => Err(MapsError::Limit { what, needed, size, remedy }),
        None => Ok(()),
    }
}

/// Checks the maps whose entries have no ids; the [`Registry`] counts the others. They may have been loaded for a smaller
/// `[map_sizes]`, or by an earlier release.
pub fn check_map_sizes(maps: &Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    let vips = |is_single: bool, v6: bool| {
        desired.vips.keys().filter(|vip| vip.is_single() == is_single && vip.address().is_ipv6() == v6).count()
    };
    let all = [
        ("ports of services", desired.services.len(), maps.services.map()),
        ("prefixes for port ranges", desired.ranges.len(), maps.ranges.map()),
        ("prefixes of clients", desired.clients.len(), maps.clients.map()),
        ("IPv4 VIPs", vips(true, false), maps.vips4.map()),
        ("IPv6 VIPs", vips(true, true), maps.vips6.map()),
        ("IPv4 VIP prefixes", vips(false, false), maps.prefixes4.map()),
        ("IPv6 VIP prefixes", vips(false, true), maps.prefixes6.map()),
    ];
    for (what, needed, map) in all {
        let size = map.info().map_err(read(what))?.max_entries() as usize;
        if needed > size {
            return Err(MapsError::Full { what, needed, size });
        }
    }
    Ok(())
}

fn write_names(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    for (key, name) in desired.registry.new_names() {
        // A reused id must not inherit the counters of a removed object. A renamed object keeps its counters.
        if matches!(key.kind, kind::SERVICE | kind::BACKEND) && maps.names.get(&key, 0).is_err() {
            clear_counters(maps, key)?;
        }
        maps.names.insert(key, name_of(name), 0).map_err(written("NAMES"))?;
    }
    Ok(())
}

fn clear_counters(maps: &mut Maps, NameKey { kind, id }: NameKey) -> Result<(), MapsError> {
    if kind == kind::BACKEND {
        maps.counters.clear_backend(id as u16);
        return Ok(());
    }
    for class in class::CRITICAL..=class::LOW {
        for reason in DenyReason::ALL {
            let key = DeniedKey::new(id as u16, class, reason);
            maps.denied.remove(&key.0).or_else(ignore_missing).map_err(written("DENIED"))?;
        }
    }
    maps.counters.clear_service(id as u16);
    Ok(())
}

/// Writes the names of nodes, which are part of the cluster's state.
pub fn node_names(maps: &mut Maps, registry: &mut Registry, names: &BTreeMap<NodeId, String>) -> Result<(), MapsError> {
    let named = |id: u32| u8::try_from(id).ok().and_then(|id| names.get(&NodeId(id))).map(String::as_str);
    let old: Vec<u32> =
        registry.of(kind::NODE).into_iter().filter(|(id, name)| named(*id) != Some(name)).map(|(id, _)| id).collect();
    for id in old {
        release_id(maps, registry, kind::NODE, id)?;
    }
    for (id, name) in names.iter().map(|(id, name)| (u32::from(id.0), name)) {
        if registry.name(kind::NODE, id).is_none() {
            let key = NameKey { kind: kind::NODE, id };
            maps.names.insert(key, name_of(name), 0).map_err(written("NAMES"))?;
            registry.insert(key, name.clone());
        }
    }
    Ok(())
}

fn write_neighbour_ids(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    let target: Table<_, _> = desired.neighbours.iter().map(|(id, hop)| (hop.key(), *id)).collect();
    update(&mut maps.neighbour_ids, &target, "NEIGHBOUR_IDS")
}

fn write_interfaces(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    let mut segments: Table<_, _> = desired.vlans.iter().map(|(segment, vlan)| (vlan.ifindex, *segment)).collect();
    for (number, interface) in desired.interfaces.iter().enumerate() {
        let number = number as u32;
        maps.interfaces.set(number, *interface);
        if interface.ifindex != 0 {
            let result = maps.devices.set(number, interface.ifindex, None, 0);
            result.map_err(|_| written("REDIRECT_DEVS")(std::io::Error::last_os_error()))?;
            segments.insert(interface.ifindex, SegmentId::new(number as u8, 0));
        }
    }
    update(&mut maps.vlans, &desired.vlans, "VLANS")?;
    // An interface that was created again has another index, and the map may have no room for both.
    let old: Vec<u32> = maps.ifindex_to_id.keys().flatten().filter(|index| !segments.contains_key(index)).collect();
    old.iter().try_for_each(|index| maps.ifindex_to_id.remove(index)).map_err(written("IFINDEX_TO_ID"))?;
    update(&mut maps.ifindex_to_id, &segments, "IFINDEX_TO_ID")
}

/// Deletes the names of removed configuration. Backends, paths and next hops stay until no packet uses them: see
/// [`collect_garbage`].
fn remove_old_names(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    for key in desired.old_names() {
        if key.kind == kind::POOL {
            maps.pools.set(key.id, Pool::default());
        }
        maps.names.remove(&key).or_else(ignore_missing).map_err(written("NAMES"))?;
    }
    Ok(())
}

fn ignore_missing(error: MapError) -> Result<(), MapError> {
    match error {
        MapError::KeyNotFound => Ok(()),
        MapError::SyscallError(e) if e.io_error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
        other => Err(other),
    }
}

/// What one round of [`collect_garbage`] did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcStats {
    /// Flows that the scan has deleted.
    pub deleted: usize,
    /// Backends and paths whose ids were released.
    pub released: usize,
}

/// Releases the ids that nothing uses any more, after changes.
pub fn collect_garbage(maps: &mut Maps, desired: &mut DesiredTables, scan: &ScanResult) -> Result<GcStats, MapsError> {
    let released = release(maps, desired, &scan.unused)?;
    if desired.catalog.backends.len() != desired.registry.backends.len() {
        desired.update_catalog();
    }
    if released > 0 && !desired.nat_sources.is_empty() {
        desired.remove_unused_nat_sources();
        update(&mut maps.nat_sources, &desired.nat_sources, "NAT_SOURCES")?;
    }
    remove_former_members(maps, desired)?;
    remove_unused_next_hops(maps, desired)?;
    Ok(GcStats { deleted: scan.deleted, released })
}

/// Deletes the paths to former members, and the MAC addresses that identify their forwarded packets: another host may
/// get the address. This is not done at once, because a removed node may forward packets until it learns of its
/// removal.
fn remove_former_members(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    for node in NodeId::all().filter(|node| !desired.peers.contains_key(node)) {
        if maps.peer(node)? != Path::default() {
            for interface in 0..INTERFACES_MAX as u8 {
                maps.peers.set(link(node.0, interface), Path::default(), 0).map_err(written("PEER_PATHS"))?;
            }
        }
    }
    let peer_macs: Vec<(u64, u32)> = maps.peer_macs.iter().collect::<Result<_, _>>().map_err(read("PEER_MACS"))?;
    for (mac, forwarded_by) in peer_macs {
        if !desired.peers.contains_key(&NodeId(ForwardedBy(forwarded_by).sender())) {
            maps.peer_macs.remove(&mac).or_else(ignore_missing).map_err(written("PEER_MACS"))?;
        }
    }
    Ok(())
}

/// Releases next hops that no path uses any more. This is not done at once, because packets are sent to a node until
/// its alive bit is off.
fn remove_unused_next_hops(maps: &mut Maps, desired: &mut DesiredTables) -> Result<(), MapsError> {
    let named: Vec<u32> = desired.registry.of(kind::NEIGHBOUR).into_iter().map(|(id, _)| id).collect();
    for id in named.into_iter().filter(|id| !desired.neighbours.contains_key(id)) {
        maps.neighbours.set(id, 0);
        release_id(maps, &mut desired.registry, kind::NEIGHBOUR, id)?;
    }
    Ok(())
}

/// Releases removed backends that nothing uses, and paths that no backend has.
fn release(maps: &mut Maps, desired: &mut DesiredTables, unused: &BTreeSet<u16>) -> Result<usize, MapsError> {
    let registry = &mut desired.registry;
    let mut released = 0;
    // A backend may have been added again since the scan.
    for &id in unused.iter().filter(|id| !desired.backends.contains_key(id)) {
        maps.backends.set(id, Backend::default());
        Arc::make_mut(&mut registry.backends).remove(&id);
        release_id(maps, registry, kind::BACKEND, u32::from(id))?;
        released += 1;
    }
    // The registry includes the configured paths. So if the counts are equal, it has no unused path.
    if released == 0 && registry.paths.len() == desired.paths.len() {
        return Ok(0);
    }
    let in_use: HashSet<u16> = registry.backends.values().flat_map(|backend| backend.paths).collect();
    let paths: Vec<u16> = registry.of(kind::PATH).into_iter().map(|(id, _)| id as u16).collect();
    for id in paths.into_iter().filter(|id| !in_use.contains(id)) {
        maps.paths.set(id, Path::default());
        maps.path_alive.set(id, alive::OFF);
        Arc::make_mut(&mut registry.paths).remove(&id);
        Arc::make_mut(&mut desired.watched).remove(&id);
        release_id(maps, registry, kind::PATH, u32::from(id))?;
        released += 1;
    }
    Ok(released)
}

fn release_id(maps: &mut Maps, registry: &mut Registry, kind: u32, id: u32) -> Result<(), MapsError> {
    registry.release(kind, id);
    maps.names.remove(&NameKey { kind, id }).or_else(ignore_missing).map_err(written("NAMES"))
}

/// Writes a next hop's MAC address. If the next hop is another node, also writes the source address that identifies its
/// forwarded packets. `word` is the address, with [`PERMANENT`] if the operator has set it.
pub fn set_neighbour(maps: &mut Maps, id: u32, word: u64, peer: Option<NodeId>) -> Result<(), MapsError> {
    let before = maps.neighbours.get(id);
    if before != word | RESOLVED {
        maps.neighbours.set(id, word | RESOLVED);
    }
    let Some(node) = peer else { return Ok(()) };
    let old = before & !(RESOLVED | PERMANENT);
    let mac = word & !PERMANENT;
    if old != 0 && old != mac {
        maps.peer_macs.remove(&old).or_else(ignore_missing).map_err(written("PEER_MACS"))?;
    }
    maps.peer_macs.insert(mac, ForwardedBy::forwarded(node.0).0, 0).map_err(written("PEER_MACS"))
}
