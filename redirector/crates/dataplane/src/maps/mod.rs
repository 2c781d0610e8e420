//! The pinned maps with their types. The only place that assigns types to map names.

mod cluster_tables;
mod counters;
mod globals;
mod hash_fallback;
pub mod held_vips;
pub mod in_memory;
pub mod install;
pub mod overlay;
pub mod paths;
pub mod peers;
pub mod route_ranges;
pub mod services;
pub mod update;

use std::path::Path as FilePath;
use std::sync::Arc;

use aya::maps::lpm_trie::LpmTrie;
use aya::maps::xdp::DevMap;
use aya::maps::{Array, ArrayOfMaps, HashMap, Map, MapData, MapError, PerCpuHashMap};
pub use counters::Counters;
pub use globals::{Globals, Table, Value};
use parking_lot::Mutex;
use paths::PathMaps;
use peers::LivenessMaps;
use redirector_ebpf::packet::Address;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::fragment::FragmentSet;
use redirector_ebpf::tables::liveness::link;
use redirector_ebpf::tables::names::{Name, NameKey, kind};
use redirector_ebpf::tables::service_cache::{SETS, ServiceCacheSet};
use redirector_ebpf::tables::snat::PortShare;
use redirector_ebpf::tables::trace::TraceFilter;
use redirector_ebpf::tables::{
    Backend, BackendState, ClosedService, DeniedKey, LocalNode, MaglevEntry, NatKey, NatSource, NeighbourKey, NodeSet,
    Outage, Path, Pool, PoolOverride, SegmentId, Service, ServiceKey, Slot, Vip, XdpInterface,
};
use redirector_policy::backend::BackendId;
use redirector_tables::desired::ids::Registry;
use redirector_tables::error::MapsError;
use redirector_types::node::NodeId;

use super::bpf::batch;
use super::bpf::pinned::open_data;
pub use super::bpf::pinned::{open, open_array, read, written};
use super::flows::FlowTables;

/// All maps of a node.
pub struct Maps {
    pub node: Value<LocalNode>,
    pub interfaces: Table<XdpInterface>,
    pub devices: DevMap<MapData>,
    pub ifindex_to_id: HashMap<MapData, u32, SegmentId>,
    pub vlans: HashMap<MapData, SegmentId, XdpInterface>,
    pub vips4: HashMap<MapData, u32, Vip>,
    pub vips6: HashMap<MapData, Address, Vip>,
    pub prefixes4: LpmTrie<MapData, u32, Vip>,
    pub prefixes6: LpmTrie<MapData, [u32; 4], Vip>,
    /// Both halves, and the first set of the one that packets use.
    service_cache: Table<ServiceCacheSet>,
    service_cache_start: Value<u64>,
    pub vip_filter: Table<u64>,
    pub services: HashMap<MapData, ServiceKey, Service>,
    pub ranges: LpmTrie<MapData, [u32; 2], Service>,
    pub clients: LpmTrie<MapData, [u32; 5], u8>,
    pub closed_services: HashMap<MapData, ClosedService, u8>,
    pub nat_sources: HashMap<MapData, NatKey, NatSource>,
    pub pool_overrides: Array<MapData, PoolOverride>,
    pub outages: HashMap<MapData, u16, Outage>,
    pub pools: Table<Pool>,
    pub pool_clocks: Array<MapData, [u64; 2]>,
    pub pool_tables: ArrayOfMaps<MapData>,
    /// The same map, for replacing many tables in one call.
    pub(super) all_pool_tables: MapData,
    pub slots: ArrayOfMaps<MapData>,
    /// The slot table as last read or written by this process.
    pub(super) known_slots: Mutex<Option<Vec<Slot>>>,
    pub alive: Value<NodeSet>,
    pub peers: Array<MapData, Path>,
    pub peer_egress: Array<MapData, u64>,
    pub peer_macs: HashMap<MapData, u64, u32>,
    pub backends: Table<Backend>,
    pub paths: Table<Path>,
    pub path_alive: Table<u64>,
    pub neighbours: Table<u64>,
    pub neighbour_ids: HashMap<MapData, NeighbourKey, u32>,
    pub held4: HashMap<MapData, u32, u32>,
    pub held6: HashMap<MapData, Address, u32>,
    pub port_shares: Array<MapData, PortShare>,
    pub counters: Counters,
    pub denied: PerCpuHashMap<MapData, u32, u64>,
    pub names: HashMap<MapData, NameKey, Name>,
    /// The same map, for reading it in a few calls.
    all_names: MapData,
    pub trace: Array<MapData, TraceFilter>,
    pub flows: FlowTables,
    pub liveness: LivenessMaps,
    pub path_health: PathMaps,
}

/// Returns the owner of each used cell in the table of fragments that is pinned in `directory`.
pub fn fragment_owners(directory: &FilePath) -> Result<Vec<u16>, MapsError> {
    let sets = crate::bpf::mmap::Mapped::<FragmentSet>::open(directory, "FRAGMENTS")?;
    Ok((0..sets.count).flat_map(|set| sets.shared(set).owners()).collect())
}

impl Maps {
    /// Opens the maps that are pinned in `directory`.
    pub fn open(directory: &FilePath) -> Result<Self, MapsError> {
        let globals = Globals::open(directory)?;
        // The global data has room for all ids. Other maps with these ids have the configured sizes.
        let size_of = |name| Ok(open_data(directory, name)?.info().map_err(read(name))?.max_entries());
        let (paths, path_alive) = globals.paths();
        let path_ids = size_of("PATH_LATCHES")?;
        Ok(Self {
            node: globals.node(),
            interfaces: globals.interfaces(),
            devices: open(directory, "REDIRECT_DEVS", Map::DevMap)?,
            ifindex_to_id: open(directory, "IFINDEX_TO_ID", Map::HashMap)?,
            vlans: open(directory, "VLANS", Map::HashMap)?,
            vips4: open(directory, "VIPS4", Map::HashMap)?,
            vips6: open(directory, "VIPS6", Map::HashMap)?,
            prefixes4: open(directory, "VIP_PREFIXES4", Map::LpmTrie)?,
            prefixes6: open(directory, "VIP_PREFIXES6", Map::LpmTrie)?,
            service_cache: globals.service_cache(),
            service_cache_start: globals.service_cache_start(),
            vip_filter: globals.vip_filter(),
            services: open(directory, "SERVICES", Map::HashMap)?,
            ranges: open(directory, "PORT_RANGES", Map::LpmTrie)?,
            clients: open(directory, "CLIENTS", Map::LpmTrie)?,
            closed_services: open(directory, "CLOSED_SERVICES", Map::HashMap)?,
            nat_sources: open(directory, "NAT_SOURCES", Map::HashMap)?,
            pool_overrides: open(directory, "POOL_OVERRIDES", Map::Array)?,
            outages: open(directory, "OUTAGES", Map::HashMap)?,
            pools: globals.pools().truncated(size_of("POOL_CLOCKS")?),
            pool_clocks: open(directory, "POOL_CLOCKS", Map::Array)?,
            pool_tables: open(directory, "MAGLEV_TABLES", Map::ArrayOfMaps)?,
            all_pool_tables: open_data(directory, "MAGLEV_TABLES")?,
            slots: open(directory, "SLOTS", Map::ArrayOfMaps)?,
            known_slots: Mutex::default(),
            alive: globals.alive(),
            peers: open(directory, "PEER_PATHS", Map::Array)?,
            peer_egress: open(directory, "PEER_EGRESS", Map::Array)?,
            peer_macs: open(directory, "PEER_MACS", Map::HashMap)?,
            backends: globals.backends().truncated(size_of("BACKEND_LOADS")?),
            paths: paths.truncated(path_ids),
            path_alive: path_alive.truncated(path_ids),
            neighbours: globals.neighbours().truncated(size_of("NEIGHBOUR_IDS")?),
            neighbour_ids: open(directory, "NEIGHBOUR_IDS", Map::HashMap)?,
            held4: open(directory, "HELD_VIPS4", Map::HashMap)?,
            held6: open(directory, "HELD_VIPS6", Map::HashMap)?,
            port_shares: open(directory, "PORT_SHARES", Map::Array)?,
            counters: Counters::open(directory)?,
            denied: open(directory, "DENIED", Map::PerCpuHashMap)?,
            names: open(directory, "NAMES", Map::HashMap)?,
            all_names: open_data(directory, "NAMES")?,
            trace: open(directory, "TRACE_FILTER", Map::Array)?,
            flows: FlowTables::open(directory)?,
            liveness: LivenessMaps::open(directory)?,
            path_health: PathMaps::open(directory)?,
        })
    }

    /// Returns the number of denied packets, by service, kind and reason.
    pub fn denied(&self) -> Result<Vec<(DeniedKey, u64)>, MapsError> {
        let counts = self.denied.iter().map(|entry| entry.map(|(key, cpus)| (DeniedKey(key), cpus.iter().sum())));
        let mut counts: Vec<(DeniedKey, u64)> = counts.collect::<Result<_, _>>().map_err(read("DENIED"))?;
        counts.sort_by_key(|(key, _)| key.parts().0);
        Ok(counts)
    }

    /// Returns the state by which XDP treats a backend's flows now.
    pub fn backend_state(&self, backend: BackendId) -> BackendState {
        BackendState::from_number(self.backends.get(backend.0).state)
    }

    /// Returns the path that packets to another node use now. All zeros if the node is not a member.
    pub fn peer(&self, node: NodeId) -> Result<Path, MapsError> {
        let interface = self.peer_egress.get(&u32::from(node.0), 0).map_err(read("PEER_EGRESS"))?;
        self.peers.get(&link(node.0, interface as u8), 0).map_err(read("PEER_PATHS"))
    }

    /// Reads the registry: all names, and the map entries of backends and paths.
    pub fn registry(&self) -> Result<Registry, MapsError> {
        let mut registry = read_registry(&self.all_names, &self.backends, &self.paths)?;
        registry.loaded_sizes.extend([
            (kind::SERVICE, self.pool_overrides.len()),
            (kind::POOL, self.pools.size()),
            (kind::BACKEND, self.backends.size()),
            (kind::PATH, self.paths.size()),
            (kind::NEIGHBOUR, self.neighbours.size()),
        ]);
        Ok(registry)
    }

    /// Returns when all packets that are being processed now have left XDP.
    ///
    /// The kernel waits for that whenever an inner map is replaced, so this replaces the slot table by itself.
    pub(crate) fn wait_for_packets(&mut self) -> Result<(), MapsError> {
        match self.slots.get(&0, 0) {
            Ok::<MapData, _>(table) => self.slots.set(0, &table, 0).map_err(written("SLOTS")),
            // No program has been attached yet.
            Err(MapError::KeyNotFound) => Ok(()),
            Err(source) => Err(read("SLOTS")(source)),
        }
    }

    /// Returns the current Maglev table of a pool; empty if it has none yet.
    pub fn maglev_table(&self, pool: &Pool) -> Result<Vec<MaglevEntry>, MapsError> {
        if pool.maglev_entries == 0 {
            return Ok(Vec::new());
        }
        let table = current_table(|| self.pool_tables.get(&pool.table.into(), 0)).map_err(read("MAGLEV_TABLES"))?;
        batch::read_array(&table, pool.maglev_entries, "MAGLEV_TABLES")
    }

    /// Returns the kernel's id of a pool's current Maglev table. A table in use is never written, so the id stands for
    /// its entries. `None` if the pool has no table yet.
    pub fn maglev_table_id(&self, pool: &Pool) -> Result<Option<u32>, MapsError> {
        if pool.maglev_entries == 0 {
            return Ok(None);
        }
        let table = current_table(|| self.pool_tables.get(&pool.table.into(), 0)).map_err(read("MAGLEV_TABLES"))?;
        Ok(Some(table.info().map_err(read("MAGLEV_TABLES"))?.id()))
    }

    /// Returns the entries of all services.
    pub fn services(&self) -> Result<Vec<Service>, MapsError> {
        let single = self.services.iter().map(|entry| entry.map(|(_, service)| service));
        let mut services: Vec<Service> = single.collect::<Result<_, _>>().map_err(read("SERVICES"))?;
        for entry in self.ranges.iter() {
            services.push(entry.map_err(read("PORT_RANGES"))?.1);
        }
        Ok(services)
    }

    /// Returns the current service cache.
    pub fn service_cache(&self) -> Vec<ServiceCacheSet> {
        (0..SETS as u32).map(|set| self.service_cache_set(set)).collect()
    }

    fn service_cache_set(&self, set: u32) -> ServiceCacheSet {
        self.service_cache.get(self.service_cache_start.get() as u32 + set)
    }

    /// Returns the current slot table; empty if there is none yet.
    pub fn slots(&self) -> Result<Vec<Slot>, MapsError> {
        match current_table(|| self.slots.get(&0, 0)) {
            Ok::<MapData, _>(table) => {
                batch::read_array(&table, table.info().map_err(read("SLOTS"))?.max_entries(), "SLOTS")
            }
            Err(MapError::KeyNotFound) => Ok(Vec::new()),
            Err(source) => Err(read("SLOTS")(source)),
        }
    }
}

fn read_registry(names: &MapData, backends: &Table<Backend>, paths: &Table<Path>) -> Result<Registry, MapsError> {
    let names = batch::read_hash::<NameKey, Name>(names, "NAMES")?;
    let mut registry = Registry::new(names.iter().map(|(key, name)| (*key, name_text(name))));
    let ids = |kind: u32| names.iter().filter(move |(key, _)| key.kind == kind).map(|(key, _)| key.id as u16);
    registry.paths = Arc::new(ids(kind::PATH).map(|id| (id, paths.get(id))).collect());
    registry.backends = Arc::new(ids(kind::BACKEND).map(|id| (id, backends.get(id))).collect());
    if registry.has_repeated_names(kind::PATH) {
        registry.prefer_used_paths();
    }
    Ok(registry)
}

/// Opens an inner map that the agent replaces as a whole. The lookup returns the map's id, and the map may be replaced
/// before that id is opened. So this retries.
fn current_table<T>(open: impl Fn() -> Result<T, MapError>) -> Result<T, MapError> {
    const ATTEMPTS: usize = 8;
    for _ in 1..ATTEMPTS {
        match open() {
            Err(MapError::SyscallError(error)) if error.io_error.raw_os_error() == Some(libc::ENOENT) => {}
            opened => return opened,
        }
    }
    open()
}

/// Converts a name from the map into text.
pub(crate) fn name_text(name: &Name) -> String {
    let end = name.bytes.iter().position(|byte| *byte == 0).unwrap_or(name.bytes.len());
    String::from_utf8_lossy(&name.bytes[..end]).into_owned()
}

/// Converts text into a name for the map, truncated to fit.
pub(crate) fn name_of(text: &str) -> Name {
    let mut name = Name { bytes: [0; 136] };
    let len = text.floor_char_boundary(name.bytes.len() - 1);
    name.bytes[..len].copy_from_slice(&text.as_bytes()[..len]);
    name
}

/// The packets of each [`Reason`] since the maps were created, on all CPUs.
pub struct ReasonCounts(Vec<u64>);

impl ReasonCounts {
    /// Reads all counters at once.
    pub fn read(maps: &Maps) -> Self {
        Self(Reason::ALL.iter().map(|reason| maps.counters.reason(*reason)).collect())
    }

    /// Returns the packets with any of these reasons.
    pub fn sum(&self, reasons: impl IntoIterator<Item = Reason>) -> u64 {
        reasons.into_iter().filter_map(|reason| self.0.get(reason as usize)).sum()
    }
}

/// Returns whether a reason counts lost packets. XDP also drops a valid heartbeat, after it has noted it.
pub fn is_loss(reason: Reason) -> bool {
    reason.action() == XdpAction::Drop && reason != Reason::HeartbeatAccepted
}
