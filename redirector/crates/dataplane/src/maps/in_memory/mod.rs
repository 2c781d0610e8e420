//! The data plane's tables in ordinary memory, so that the packet pipeline runs without a kernel. `redirector why`
//! simulates packets on them, and tests compare the results with those of the compiled program.

mod frame;
mod subprograms;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

pub use frame::MemoryFrame;
use redirector_ebpf::abi::SOURCE_CELLS;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::packet::{Address, Tuple};
use redirector_ebpf::pipeline::admission;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::client_sequence::{SEQUENCE_CELLS, SequenceCell};
use redirector_ebpf::tables::eviction::Victim;
use redirector_ebpf::tables::flow::{FlowEntry, FlowLayout, FlowRecord, Search, SharedRecord, WAYS};
use redirector_ebpf::tables::flow_event::FlowEvent;
use redirector_ebpf::tables::fragment::{FRAGMENT_SETS, FragmentSet};
use redirector_ebpf::tables::liveness::{HeartbeatConfig, LINKS, LinkRx, LinkTx, LocalStatus};
use redirector_ebpf::tables::load::{BackendLoad, PoolClocks};
use redirector_ebpf::tables::outage::{Outage, REFUSAL_CELLS};
use redirector_ebpf::tables::passive_check::{FlowSample, SAMPLE_CELLS};
use redirector_ebpf::tables::path::{RESOLVED, alive};
use redirector_ebpf::tables::path_monitor::{PathMonitorConfig, PathMonitorRx, PathMonitorTx};
use redirector_ebpf::tables::snat::{PortClaims, PortShare, SAVED_SYNS, SavedSyn};
use redirector_ebpf::tables::{
    Backend, Bucket, ClosedService, DeniedKey, ForwardedBy, FragmentKey, HeldVip, LocalNode, MaglevEntry, NatKey,
    NatSource, NeighbourKey, NodeSet, Path, Pool, PoolOverride, RATE_LIMITS, RateLimit, Route, SegmentId, Service,
    ServiceCacheSet, ServiceKey, Slot, Tables, Vip, XdpInterface,
};
use redirector_policy::backend::{BackendId, ServiceId};
use redirector_policy::maglev::{self, migration};
use redirector_tables::address::ip;
use redirector_tables::committed::{ClusterTables, MaglevChange};
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::service_cache::ServiceCache;
use redirector_tables::error::MapsError;
use redirector_types::node::NodeId;

use crate::bpf::mmap::Mapped;
use crate::flows::FlowTables;

/// Number of path monitors in memory tables.
const MONITORS: usize = 16;

/// All tables of one node, for running the packet pipeline without a kernel.
pub struct MemoryTables {
    /// The tables that the agent writes.
    pub desired: DesiredTables,
    /// Id of the interface that packets arrive on.
    pub ingress: u8,
    /// The [relief](Tables::shed_relief) of the CPU that they arrive on.
    pub shed_relief: u8,
    /// Pools by number.
    pub pools: HashMap<u16, Pool>,
    /// Maglev tables by number.
    pub tables: HashMap<u16, Vec<MaglevEntry>>,
    /// MAC addresses of neighbours by number.
    pub neighbours: RefCell<HashMap<u32, u64>>,
    /// The alive word of each path that is not alive, a value of [`alive`].
    pub paths_off: BTreeMap<u16, u64>,
    /// The nodes that are not fit.
    pub unfit: NodeSet,
    /// Sending node by source MAC address.
    pub peer_macs: HashMap<u64, ForwardedBy>,
    /// VIPs that this node holds, each with a [`HeldVip`].
    pub held: HashMap<IpAddr, u32>,
    /// Results of the kernel's route lookup for replies.
    pub routes: HashMap<Address, Route>,
    /// The simulated monotonic time, in ns. Only the caller advances it.
    pub now: Cell<u64>,
    /// The service cache, computed when these tables were created.
    pub service_cache: ServiceCache,
    pub flow_events: RefCell<Vec<FlowEvent>>,
    /// Counted reasons, in order.
    pub counted: RefCell<Vec<Reason>>,
    /// The backend of the last packet that was served.
    pub last_backend: Cell<u16>,
    /// Number of denied packets, by service, priority and reason.
    pub denied: RefCell<HashMap<DeniedKey, u64>>,
    /// New connections, by service and backend.
    pub connections: RefCell<HashMap<(u16, u16), u64>>,
    /// Configuration of peer heartbeats.
    pub heartbeat_config: HeartbeatConfig,
    /// The status that this node sends in its heartbeats.
    pub local_status: Arc<LocalStatus>,
    /// Heartbeat requests sent, by link.
    pub link_tx: Arc<[LinkTx]>,
    /// Heartbeats received, by link.
    pub link_rx: Arc<[LinkRx]>,
    pub flows: Arc<FlowTables>,
    /// Configuration of path monitors.
    pub monitor_rules: PathMonitorConfig,
    /// Heartbeat requests sent, by path monitor.
    pub monitor_sent: Vec<PathMonitorTx>,
    /// Heartbeats received, by path monitor.
    pub monitor_heard: Vec<PathMonitorRx>,
    /// Samples for the passive check. With fewer cells than in the kernel, more flows share one.
    pub flow_samples: Arc<[FlowSample]>,
    evicted: RefCell<HashSet<IpAddr>>,
    sequence_cells: Vec<SequenceCell>,
    fragments: Mapped<FragmentSet>,
    rate_limits: Mapped<[SharedU64; RATE_LIMITS]>,
    sources: Vec<SharedU64>,
    pool_clocks: Mapped<PoolClocks>,
    saved_syns: Mapped<SavedSyn>,
    refusals: Mapped<SharedU64>,
}

impl MemoryTables {
    /// Creates tables with this content, and flow tables with `buckets` buckets for each family, a power of two. Pools
    /// get new Maglev tables. All neighbours are unresolved.
    pub fn new(desired: DesiredTables, buckets: usize) -> Self {
        let mut tables = Self {
            service_cache: desired.service_cache(),
            ingress: 0,
            pools: HashMap::new(),
            tables: HashMap::new(),
            neighbours: RefCell::default(),
            paths_off: BTreeMap::new(),
            unfit: NodeSet::default(),
            peer_macs: HashMap::new(),
            held: HashMap::new(),
            evicted: RefCell::default(),
            routes: HashMap::new(),
            now: Cell::new(1_000_000_000_000),
            flow_events: RefCell::default(),
            counted: RefCell::default(),
            last_backend: Cell::default(),
            denied: RefCell::default(),
            connections: RefCell::default(),
            heartbeat_config: HeartbeatConfig::default(),
            local_status: Arc::default(),
            link_tx: (0..LINKS).map(|_| LinkTx::default()).collect(),
            link_rx: (0..LINKS).map(|_| LinkRx::default()).collect(),
            flows: Arc::new(FlowTables::in_memory(buckets)),
            monitor_rules: PathMonitorConfig::default(),
            monitor_sent: (0..MONITORS).map(|_| PathMonitorTx::default()).collect(),
            monitor_heard: (0..MONITORS).map(|_| PathMonitorRx::default()).collect(),
            flow_samples: (0..SAMPLE_CELLS).map(|_| FlowSample::default()).collect(),
            sequence_cells: (0..SEQUENCE_CELLS).map(|_| SequenceCell::default()).collect(),
            fragments: Mapped::in_memory(FRAGMENT_SETS),
            rate_limits: Mapped::in_memory(1 << u16::BITS),
            shed_relief: 0,
            pool_clocks: Mapped::in_memory(1 << u16::BITS),
            saved_syns: Mapped::in_memory(SAVED_SYNS),
            refusals: Mapped::in_memory(REFUSAL_CELLS),
            sources: (0..SOURCE_CELLS).map(|_| SharedU64::new(0)).collect(),
            desired,
        };
        tables.local_status.synced_at.store(LocalStatus::SYNCED_LONG_AGO);
        for (&id, pool) in tables.desired.pools.iter() {
            let table = id * 2;
            let entries = migration::fresh(&maglev::build(&pool.members, pool.maglev_entries));
            tables.pools.insert(id, Pool { table, maglev_entries: entries.len() as u32, ..Pool::default() });
            tables.tables.insert(table, entries);
        }
        tables
    }

    /// Writes a bucket of a flow table.
    pub fn set_bucket(&mut self, v6: bool, index: u32, entries: [u64; WAYS]) {
        if let Some(bucket) = self.flows.shared_bucket(v6, index) {
            for (word, entry) in bucket.entries.iter().zip(entries) {
                word.store(entry);
            }
        }
    }

    /// Writes the record of a flow entry.
    pub fn set_tuple(&self, v6: bool, index: u32, record: FlowRecord) {
        self.flows.set_record(v6, index, &record);
    }

    /// Returns all non-empty entries of a family's flow table, with their positions.
    pub fn entries(&self, v6: bool) -> Vec<(u32, u64)> {
        let buckets = (0..).map_while(|index| self.flows.shared_bucket(v6, index));
        let entries = buckets.flat_map(|bucket| &bucket.entries);
        entries.enumerate().map(|(at, word)| (at as u32, word.load())).filter(|(_, entry)| *entry != 0).collect()
    }
}

impl Tables for MemoryTables {
    fn node(&self) -> Option<&LocalNode> {
        Some(&self.desired.node)
    }

    fn ingress(&self) -> Option<(u8, &XdpInterface)> {
        Some((self.ingress, self.interface(self.ingress)?))
    }

    fn interface(&self, number: u8) -> Option<&XdpInterface> {
        self.desired.interfaces.get(usize::from(number))
    }

    fn vlan(&self, segment: SegmentId) -> Option<&XdpInterface> {
        self.desired.vlans.get(&segment)
    }

    fn service_cache_set(&self, set: u32) -> Option<&ServiceCacheSet> {
        self.service_cache.cells.get(set as usize)
    }

    fn vip_filter_word(&self, word: u32) -> Option<u64> {
        self.service_cache.vip_filter.get(word as usize).copied()
    }

    fn vip(&self, address: &Address, v6: bool) -> Option<Vip> {
        let ip = ip(address, v6);
        let matching = self.desired.vips.iter().filter(|(prefix, _)| prefix.contains(ip));
        matching.max_by_key(|(prefix, _)| prefix.length()).map(|(_, vip)| *vip)
    }

    fn service(&self, key: &ServiceKey) -> Option<Service> {
        self.desired.services.get(key).copied()
    }

    fn service_range(&self, key: &ServiceKey) -> Option<Service> {
        let port = u16::from_be(key.port);
        // Longest prefix match, as in the kernel's trie. The port is the last 16 of the key's 64 bits.
        let masked = |bits: u32| {
            let mask = if bits == 48 { 0 } else { u16::MAX << (64 - bits) };
            ServiceKey { port: (port & mask).to_be(), ..*key }
        };
        (48..=64).rev().find_map(|bits| self.desired.ranges.get(&(masked(bits), bits)).copied())
    }

    fn lists_client(&self, list: u32, client: &Address) -> bool {
        let bits = |words: &[u32]| words.iter().fold(0, |bits, word| bits << 32 | u128::from(u32::from_be(*word)));
        self.desired.clients.keys().any(|(length, [id, prefix @ ..])| {
            *id == list && (bits(prefix) ^ bits(&client.words)).leading_zeros() + u32::BITS >= *length
        })
    }

    fn nat_source(&self, key: &NatKey) -> Option<&NatSource> {
        self.desired.nat_sources.get(key)
    }

    fn lists_closed(&self, key: ClosedService) -> bool {
        let services = self.desired.overlay.closed.get(&BackendId(key.backend));
        services.is_some_and(|services| services.contains(&ServiceId(key.service)))
    }

    fn outage(&self, service: u16) -> Option<&Outage> {
        self.desired.overlay.outages.get(&ServiceId(service))
    }

    fn refusal_cell(&self, index: u32) -> Option<&SharedU64> {
        self.refusals.get(index as usize)
    }

    fn pool_override(&self, service: u16) -> Option<&PoolOverride> {
        self.desired.overlay.pool_overrides.get(&ServiceId(service))
    }

    fn pool(&self, id: u16) -> Option<&Pool> {
        self.pools.get(&id)
    }

    fn maglev_entry(&self, table: u32, index: u32) -> Option<MaglevEntry> {
        self.tables.get(&u16::try_from(table).ok()?)?.get(index as usize).copied()
    }

    fn slot(&self, slot: u32) -> Option<&Slot> {
        self.desired.slots.get(slot as usize)
    }

    fn alive(&self) -> Option<&NodeSet> {
        Some(&self.desired.alive)
    }

    fn unfit(&self) -> Option<&NodeSet> {
        Some(&self.unfit)
    }

    fn peer(&self, node: u8) -> Option<&Path> {
        // The map is an array: nodes that are not members have a zero path.
        static NONE: std::sync::LazyLock<Path> = std::sync::LazyLock::new(Path::default);
        Some(self.desired.peers.get(&NodeId(node)).unwrap_or(&NONE))
    }

    fn peer_of_mac(&self, mac: u64) -> Option<ForwardedBy> {
        self.peer_macs.get(&mac).copied()
    }

    fn backend(&self, id: u16) -> Option<Backend> {
        Some(self.desired.effective_backend(id).unwrap_or_default())
    }

    fn path(&self, id: u16) -> Option<&Path> {
        self.desired.paths.get(&id)
    }

    fn path_alive(&self, id: u16) -> u64 {
        self.paths_off.get(&id).copied().unwrap_or(alive::ON)
    }

    fn neighbour(&self, id: u32) -> u64 {
        self.neighbours.borrow().get(&id).copied().unwrap_or(0)
    }

    fn neighbour_id(&self, key: &NeighbourKey) -> Option<u32> {
        self.desired.neighbours.iter().find(|(_, hop)| hop.key() == *key).map(|(id, _)| *id)
    }

    fn set_neighbour_mac(&self, id: u32, mac: u64) {
        self.neighbours.borrow_mut().insert(id, mac | RESOLVED);
    }

    fn held_vip(&self, vip: &Address, v6: bool) -> Option<HeldVip> {
        let vip = ip(vip, v6);
        let held = HeldVip(*self.held.get(&vip)?);
        Some(if self.evicted.borrow().contains(&vip) { HeldVip::EVICTED } else { held })
    }

    fn evict(&self, vip: &Address, v6: bool) {
        self.evicted.borrow_mut().insert(ip(vip, v6));
    }

    fn route_back(&self, tuple: &Tuple, v6: bool) -> Route {
        self.client_route(&tuple.src, v6)
    }

    fn client_route(&self, address: &Address, v6: bool) -> Route {
        let is_own = self.desired.host_interfaces.values().any(|link| link.addresses.contains(&ip(address, v6)));
        self.routes.get(address).copied().unwrap_or(if is_own { Route::NONE } else { Route::BY_KERNEL })
    }

    fn bucket(&self, v6: bool, index: u32) -> Option<&Bucket> {
        self.flows.shared_bucket(v6, index)
    }

    fn flow_layout(&self, v6: bool) -> FlowLayout {
        self.flows.layout(v6)
    }

    fn search_flow_table(&self, v6: bool, flow_bits: u64) -> Search {
        self.flow_layout(v6).search(flow_bits, |index| self.bucket(v6, index)).unwrap_or(Search::FAILED)
    }

    fn choose_victim(&self, v6: bool, index: u32, service: u16) -> Victim {
        self.flows.choose_victim(v6, index, service, &self.desired.node.idle, self.now.get())
    }

    fn store_record(&self, v6: bool, index: u32, record: &FlowRecord) {
        self.set_tuple(v6, index, *record);
    }

    fn record(&self, v6: bool, index: u32) -> Option<FlowRecord> {
        self.flows.record(v6, index)
    }

    fn shared_record(&self, v6: bool, index: u32) -> Option<&SharedRecord> {
        self.flows.shared_record(v6, index)
    }

    fn counted_backends(&self, v6: bool, index: u32) -> Option<&SharedU64> {
        self.flows.counted_backends(v6, index)
    }

    fn backend_load(&self, id: u16) -> Option<&BackendLoad> {
        self.flows.backend_load(id)
    }

    fn pool_clocks(&self, id: u16) -> Option<&PoolClocks> {
        self.pool_clocks.get(id.into())
    }

    fn saved_syn(&self, cell: u32) -> Option<&SavedSyn> {
        self.saved_syns.get(cell as usize)
    }

    fn port_claims(&self, place: u32) -> Option<&PortClaims> {
        self.flows.port_claims(place)
    }

    fn port_share(&self, service: u16) -> PortShare {
        self.desired.port_shares.get(&service).copied().unwrap_or_default()
    }

    fn defer_flow(&self, v6: bool, index: u32) {
        if self.flows.deferred.shared(0).push(v6, index) {
            self.emit_flow_event(false, 0, FlowEvent::WAKE_UP);
        }
    }

    fn emit_flow_event(&self, v6: bool, index: u32, entry: FlowEntry) {
        self.flow_events.borrow_mut().push(FlowEvent::new(v6, index, entry, self.now.get()));
    }

    fn is_tuple(&self, v6: bool, index: u32, tuple: &Tuple) -> bool {
        self.flows.record(v6, index).is_some_and(|record| record.tuple == *tuple)
    }

    fn fragment(&self, key: FragmentKey) -> u64 {
        self.fragments.shared(key.set() as usize).get(key)
    }

    fn store_fragment(&self, key: FragmentKey, word: u64, owner: u16) {
        self.fragments.shared(key.set() as usize).insert(key, word, owner);
    }

    fn rate_limit(&self, service: u16, limit: RateLimit) -> Option<&SharedU64> {
        Some(&self.rate_limits.get(service.into())?[limit as usize])
    }

    fn shed_relief(&self) -> u8 {
        self.shed_relief
    }

    fn try_acquire(&self, service: u16, limit: RateLimit, rate: u32) -> bool {
        admission::try_acquire(self.rate_limit(service, limit), rate, admission::clock_of(service, self.now.get()))
    }

    fn try_acquire_for_source(&self, service: u16, prefix: u64) -> bool {
        let cell = |index| self.sources.get(index as usize);
        admission::try_acquire_for_source(&self.desired.node, service, prefix, self.now.get(), cell)
    }

    fn now(&self) -> u64 {
        self.now.get()
    }

    fn heartbeat_config(&self) -> Option<&HeartbeatConfig> {
        Some(&self.heartbeat_config)
    }

    fn local_status(&self) -> Option<&LocalStatus> {
        Some(&self.local_status)
    }

    fn link_tx(&self, link: u32) -> Option<&LinkTx> {
        self.link_tx.get(link as usize)
    }

    fn link_rx(&self, link: u32) -> Option<&LinkRx> {
        self.link_rx.get(link as usize)
    }

    fn monitor_config(&self) -> Option<&PathMonitorConfig> {
        Some(&self.monitor_rules)
    }

    fn monitor_tx(&self, monitor: u32) -> Option<&PathMonitorTx> {
        self.monitor_sent.get(monitor as usize)
    }

    fn monitor_rx(&self, monitor: u32) -> Option<&PathMonitorRx> {
        self.monitor_heard.get(monitor as usize)
    }

    fn flow_sample(&self, cell: u32) -> Option<&FlowSample> {
        self.flow_samples.get(cell as usize % self.flow_samples.len())
    }

    fn sequence_cell(&self, index: u32) -> Option<&SequenceCell> {
        self.sequence_cells.get(index as usize)
    }

    fn now_precise(&self) -> u64 {
        self.now.get()
    }

    fn count(&self, reason: Reason) {
        self.counted.borrow_mut().push(reason);
    }

    fn count_denied(&self, key: DeniedKey) {
        *self.denied.borrow_mut().entry(key).or_default() += 1;
    }

    fn count_service(&self, _service: u16, _bytes: u64) {}

    fn count_backend(&self, backend: u16, _rank: u8, _bytes: u64) {
        self.last_backend.set(backend);
    }

    fn count_connection(&self, service: u16, backend: u16) {
        *self.connections.borrow_mut().entry((service, backend)).or_default() += 1;
    }
}

impl ClusterTables for MemoryTables {
    fn slots(&self) -> Result<Vec<Slot>, MapsError> {
        Ok(self.desired.slots.clone())
    }

    fn set_slots(&mut self, slots: &[Slot]) -> Result<(), MapsError> {
        self.desired.slots = slots.to_vec();
        Ok(())
    }

    fn pool(&self, id: u16) -> Result<Pool, MapsError> {
        Ok(self.pools.get(&id).copied().unwrap_or_default())
    }

    fn maglev_table(&self, pool: &Pool) -> Result<Vec<MaglevEntry>, MapsError> {
        let table = self.tables.get(&pool.table).filter(|_| pool.maglev_entries != 0);
        Ok(table.cloned().unwrap_or_default())
    }

    fn set_maglev_entries(&mut self, changes: &[MaglevChange]) -> Result<(), MapsError> {
        for MaglevChange { id, pool, entries } in changes {
            self.tables.insert(pool.table, entries.clone());
            self.pools.insert(*id, *pool);
        }
        Ok(())
    }

    fn now(&self) -> u64 {
        self.now.get()
    }
}
