//! Implements [`Tables`], through which the pipeline reads its state, and [`DecapTables`] with BPF maps.

use aya_ebpf::btf_maps::lpm_trie::Key;
use aya_ebpf::helpers::bpf_ktime_get_ns;
use aya_ebpf::programs::XdpContext;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::decap::{DecapParams, DecapTables};
use redirector_ebpf::packet::{Address, Tuple};
use redirector_ebpf::pipeline::admission;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::client_sequence::SequenceCell;
use redirector_ebpf::tables::cpu_block::CpuBlock;
use redirector_ebpf::tables::eviction::Victim;
use redirector_ebpf::tables::flow::{
    FlowEntry, FlowLayout, FlowRecord, FlowRecord4, FlowRecord6, Search, SharedRecord, Timestamp,
};
use redirector_ebpf::tables::liveness::link;
use redirector_ebpf::tables::load::{BackendLoad, PoolClocks};
use redirector_ebpf::tables::outage::Outage;
use redirector_ebpf::tables::snat::{Places, PortClaims, PortShare, SavedSyn};
use redirector_ebpf::tables::{
    Backend, Bucket, ClosedService, DeniedKey, FlowSample, ForwardedBy, FragmentKey, HeartbeatConfig, HeldVip, LinkRx,
    LinkTx, LocalNode, LocalStatus, MaglevEntry, NatKey, NatSource, NeighbourKey, NodeSet, Path, PathMonitorConfig,
    PathMonitorRx, PathMonitorTx, Pool, PoolOverride, RATE_LIMITS, RateLimit, Route, SegmentId, Service,
    ServiceCacheSet, ServiceKey, Slot, Tables, Vip, XdpInterface,
};
use redirector_ebpf::verifier::{barrier_index, in_register, masked};

use super::flow_table::{self, record4, record6};
use super::{clock, counters, flow_event, maps, route};

/// A node's maps.
pub(crate) struct MapTables<'a> {
    pub(super) ctx: &'a XdpContext,
}

impl<'a> MapTables<'a> {
    #[inline(always)]
    pub(crate) fn new(ctx: &'a XdpContext) -> Self {
        Self { ctx }
    }
}

/// Counts a denied packet. Not inlined, since its key and first count need stack.
#[inline(never)]
fn count_denied(key: u32) -> bool {
    match maps::DENIED.get_ptr_mut(key) {
        Some(count) => {
            // SAFETY: a per-CPU value; the program is not preempted by itself.
            unsafe { *count += 1 }
            true
        }
        // If the table is full, only the reason's own counter counts the packet.
        None => maps::DENIED.insert(key, 1, 0).is_ok(),
    }
}

/// Reads the fragment table. It is a global function, which the verifier checks once for all callers.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_fragment(key: u64) -> u64 {
    let key = FragmentKey(key);
    maps::FRAGMENTS.get(key.set()).map_or(0, |set| set.get(key))
}

/// Writes to the fragment table. It is a global function too, and so must return a number.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn store_fragment(key: u64, word: u64, owner: u32) -> u32 {
    let key = FragmentKey(key);
    maps::FRAGMENTS.get(key.set()).map(|set| set.insert(key, word, owner as u16)).is_some().into()
}

/// Counts an event against a rate limit, as a global function too.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_acquire(service: u32, limit: u32, rate: u32) -> u32 {
    let limits = maps::cpu_block().map(|block| rate_limits(block, service as u16));
    let word = limits.and_then(|limits| limits.get(barrier_index(limit as usize)));
    admission::try_acquire(word, rate, admission::clock_of(service as u16, clock::now())).into()
}

/// The same for the limit of a source prefix.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn try_acquire_for_source(service: u32, prefix: u64) -> u32 {
    let node = &maps::globals().node;
    let cell = |index| maps::SOURCE_LIMITS.get_ptr_mut(index).map(word);
    admission::try_acquire_for_source(node, service as u16, prefix, clock::now(), cell).into()
}

/// Returns an element of an array whose length is a power of two. The index wraps.
#[inline(always)]
pub(super) fn element<T, const N: usize>(array: &[T; N], index: impl Into<u32>) -> &T {
    in_register(&array[masked::<N>(index.into() as usize)])
}

#[inline(always)]
fn rate_limits(block: &CpuBlock, service: u16) -> &[SharedU64; RATE_LIMITS] {
    element(&block.rate_limits, service)
}

/// Converts a map's word into a shared one.
#[inline(always)]
fn word<'a>(value: *mut u64) -> &'a SharedU64 {
    // SAFETY: `SharedU64` is a transparent `u64`, and array values live as long as the program runs.
    unsafe { &*value.cast::<SharedU64>() }
}

impl Tables for MapTables<'_> {
    #[inline(always)]
    fn node(&self) -> Option<&LocalNode> {
        Some(&maps::globals().node)
    }

    #[inline(always)]
    fn ingress(&self) -> Option<(u8, &XdpInterface)> {
        let number = maps::ingress() as u8;
        Some((number, self.interface(number)?))
    }

    #[inline(always)]
    fn interface(&self, number: u8) -> Option<&XdpInterface> {
        Some(element(&maps::globals().interfaces, number))
    }

    #[inline(always)]
    fn vlan(&self, segment: SegmentId) -> Option<&XdpInterface> {
        // SAFETY: the kernel keeps the memory of a replaced value valid while a program runs.
        unsafe { maps::VLANS.get(segment) }
    }

    #[inline(always)]
    fn service_cache_set(&self, set: u32) -> Option<&ServiceCacheSet> {
        let globals = maps::globals();
        Some(element(&globals.service_cache, globals.service_cache_start.load() as u32 + set))
    }

    #[inline(always)]
    fn vip_filter_word(&self, word: u32) -> Option<u64> {
        Some(*element(&maps::globals().vip_filter, word))
    }

    #[inline(always)]
    fn vip(&self, address: &Address, v6: bool) -> Option<Vip> {
        // SAFETY: copied at once. If the entry is replaced at the same time, the copy is the old or the new value.
        let exact =
            unsafe { if v6 { maps::VIPS6.get(address).copied() } else { maps::VIPS4.get(&address.words[0]).copied() } };
        if exact.is_some() || self.node()?.prefixes == 0 {
            return exact;
        }
        if v6 {
            maps::VIP_PREFIXES6.get(&Key::new(128, address.words)).copied()
        } else {
            maps::VIP_PREFIXES4.get(&Key::new(32, address.words[0])).copied()
        }
    }

    #[inline(always)]
    fn service(&self, key: &ServiceKey) -> Option<Service> {
        // SAFETY: as in `vip`.
        unsafe { maps::SERVICES.get(key).copied() }
    }

    #[inline(always)]
    fn service_range(&self, key: &ServiceKey) -> Option<Service> {
        maps::PORT_RANGES.get(&Key::new(64, key.words())).copied()
    }

    #[inline(always)]
    fn lists_client(&self, list: u32, client: &Address) -> bool {
        let [a, b, c, d] = client.words;
        maps::CLIENTS.get(&Key::new(160, [list, a, b, c, d])).is_some()
    }

    #[inline(always)]
    fn nat_source(&self, key: &NatKey) -> Option<&NatSource> {
        // SAFETY: the kernel keeps the memory of a replaced value valid while a program runs.
        unsafe { maps::NAT_SOURCES.get(key) }
    }

    #[inline(always)]
    fn lists_closed(&self, key: ClosedService) -> bool {
        maps::CLOSED_SERVICES.get_ptr(key).is_some()
    }

    #[inline(always)]
    fn outage(&self, service: u16) -> Option<&Outage> {
        // SAFETY: the kernel keeps the memory of a replaced value valid while a program runs.
        unsafe { maps::OUTAGES.get(service) }
    }

    #[inline(always)]
    fn refusal_cell(&self, index: u32) -> Option<&SharedU64> {
        maps::REFUSALS.get(index)
    }

    #[inline(always)]
    fn pool_override(&self, service: u16) -> Option<&PoolOverride> {
        maps::POOL_OVERRIDES.get(u32::from(service))
    }

    #[inline(always)]
    fn pool(&self, id: u16) -> Option<&Pool> {
        Some(element(&maps::globals().pools, id))
    }

    #[inline(always)]
    fn maglev_entry(&self, table: u32, maglev_entry: u32) -> Option<MaglevEntry> {
        maps::MAGLEV_TABLES.get_value(table, &maglev_entry).copied()
    }

    #[inline(always)]
    fn slot(&self, slot: u32) -> Option<&Slot> {
        maps::SLOTS.get_value(0, &slot)
    }

    #[inline(always)]
    fn alive(&self) -> Option<&NodeSet> {
        Some(&maps::globals().alive)
    }

    #[inline(always)]
    fn unfit(&self) -> Option<&NodeSet> {
        Some(&maps::globals().unfit)
    }

    #[inline(always)]
    fn peer(&self, node: u8) -> Option<&Path> {
        let interface = maps::PEER_EGRESS.get(u32::from(node))?.load();
        maps::PEER_PATHS.get(link(node, interface as u8))
    }

    #[inline(always)]
    fn peer_of_mac(&self, mac: u64) -> Option<ForwardedBy> {
        // SAFETY: as in `vip`.
        unsafe { maps::PEER_MACS.get(mac) }.map(|mark| ForwardedBy(*mark))
    }

    #[inline(always)]
    fn backend(&self, id: u16) -> Option<Backend> {
        Some(*element(&maps::globals().backends, id))
    }

    #[inline(always)]
    fn path(&self, id: u16) -> Option<&Path> {
        Some(&element(&maps::globals().paths, id).path)
    }

    #[inline(always)]
    fn path_alive(&self, id: u16) -> u64 {
        element(&maps::globals().paths, id).alive.load()
    }

    #[inline(always)]
    fn neighbour(&self, id: u32) -> u64 {
        element(&maps::globals().neighbours, id).load()
    }

    #[inline(always)]
    fn neighbour_id(&self, key: &NeighbourKey) -> Option<u32> {
        // SAFETY: as in `vip`.
        unsafe { maps::NEIGHBOUR_IDS.get(key).copied() }
    }

    #[inline(always)]
    fn set_neighbour_mac(&self, id: u32, mac: u64) {
        element(&maps::globals().neighbours, id).store(mac);
    }

    #[inline(always)]
    fn held_vip(&self, vip: &Address, v6: bool) -> Option<HeldVip> {
        // SAFETY: as in `vip`.
        let held = unsafe {
            if v6 { maps::HELD_VIPS6.get(vip).copied() } else { maps::HELD_VIPS4.get(&vip.words[0]).copied() }
        };
        held.map(HeldVip)
    }

    #[inline(always)]
    fn evict(&self, vip: &Address, v6: bool) {
        let held = if v6 { maps::HELD_VIPS6.get_ptr_mut(vip) } else { maps::HELD_VIPS4.get_ptr_mut(&vip.words[0]) };
        if let Some(held) = held {
            // SAFETY: the kernel keeps a map's value until the program ends.
            unsafe { held.write_volatile(HeldVip::EVICTED.0) };
        }
    }

    #[inline(always)]
    fn route_back(&self, tuple: &Tuple, v6: bool) -> Route {
        let Some((_, interface)) = self.ingress() else { return Route::NONE };
        route::look_up(self.ctx, Some(&tuple.dst), &tuple.src, v6, interface.ifindex)
    }

    #[inline(always)]
    fn client_route(&self, address: &Address, v6: bool) -> Route {
        let (Some(block), Some((_, interface))) = (maps::cpu_block(), self.ingress()) else { return Route::NONE };
        route::look_up_cached(self.ctx, block, address, v6, interface.ifindex, self.now())
    }

    #[inline(always)]
    fn lasting_client_route(&self, address: &Address, v6: bool) -> Route {
        let route = self.client_route(address, v6);
        let is_unresolved = route.has_interface() && !route.is_direct();
        if is_unresolved { route.with_mac(route::recorded_mac(self.now())) } else { route }
    }

    #[inline(always)]
    fn bucket(&self, v6: bool, index: u32) -> Option<&Bucket> {
        flow_table::bucket(v6, index)
    }

    #[inline(always)]
    fn flow_layout(&self, v6: bool) -> FlowLayout {
        flow_table::layout(v6)
    }

    #[inline(always)]
    fn search_flow_table(&self, v6: bool, flow_bits: u64) -> Search {
        Search(if v6 { flow_table::search_flows6(flow_bits) } else { flow_table::search_flows4(flow_bits) })
    }

    #[inline(always)]
    fn choose_victim(&self, v6: bool, index: u32, service: u16) -> Victim {
        let service = service.into();
        Victim(if v6 { flow_table::choose_victim6(index, service) } else { flow_table::choose_victim4(index, service) })
    }

    #[inline(always)]
    fn store_record(&self, v6: bool, index: u32, record: &FlowRecord) {
        if v6 {
            if let Some(target) = record6(index) {
                *target = FlowRecord6::of(record);
            }
        } else if let Some(target) = record4(index) {
            *target = FlowRecord4::of(record);
        }
    }

    #[inline(always)]
    fn record(&self, v6: bool, index: u32) -> Option<FlowRecord> {
        Some(if v6 { record6(index)?.record() } else { record4(index)?.record() })
    }

    #[inline(always)]
    fn shared_record(&self, v6: bool, index: u32) -> Option<&SharedRecord> {
        let since = if v6 { &raw const record6(index)?.since } else { &raw const record4(index)?.since };
        // SAFETY: the last two aligned words of an array value, which lives as long as the program runs.
        Some(unsafe { &*since.cast() })
    }

    #[inline(always)]
    fn counted_backends(&self, v6: bool, index: u32) -> Option<&SharedU64> {
        flow_table::counted_backends(v6, index)
    }

    #[inline(always)]
    fn backend_load(&self, id: u16) -> Option<&BackendLoad> {
        maps::BACKEND_LOADS.get(id.into())
    }

    #[inline(always)]
    fn pool_clocks(&self, id: u16) -> Option<&PoolClocks> {
        maps::POOL_CLOCKS.get(id.into())
    }

    #[inline(always)]
    fn saved_syn(&self, cell: u32) -> Option<&SavedSyn> {
        maps::SNAT_SYNS.get(cell)
    }

    #[inline(always)]
    fn port_claims(&self, place: u32) -> Option<&PortClaims> {
        let (table, index) = Places::split(place);
        maps::SNAT_PORTS.get_value(table, &index)
    }

    #[inline(always)]
    fn port_share(&self, service: u16) -> PortShare {
        maps::PORT_SHARES.get(service.into()).copied().unwrap_or_default()
    }

    #[inline(always)]
    fn emit_flow_event(&self, v6: bool, index: u32, entry: FlowEntry) {
        flow_event::emit(v6, index, entry, self.timestamp().now);
    }

    #[inline(always)]
    fn defer_flow(&self, v6: bool, index: u32) {
        flow_event::defer_flow(v6.into(), index);
    }

    #[inline(always)]
    fn prefetch_record(&self, v6: bool, index: u32) {
        let target = if v6 {
            record6(index).map(|record| &raw const record.dst.words[0])
        } else {
            record4(index).map(|record| &raw const record.dst)
        };
        // SAFETY: a word of an array's value, which exists as long as the map.
        target.map(|word| unsafe { word.read_volatile() });
    }

    #[inline(always)]
    fn is_tuple(&self, v6: bool, index: u32, tuple: &Tuple) -> bool {
        if v6 {
            record6(index).is_some_and(|record| record.is_of(tuple))
        } else {
            record4(index).is_some_and(|record| record.is_of(tuple))
        }
    }

    #[inline(always)]
    fn fragment(&self, key: FragmentKey) -> u64 {
        find_fragment(key.0)
    }

    #[inline(always)]
    fn store_fragment(&self, key: FragmentKey, word: u64, owner: u16) {
        store_fragment(key.0, word, owner.into());
    }

    #[inline(always)]
    fn rate_limit(&self, service: u16, limit: RateLimit) -> Option<&SharedU64> {
        Some(&rate_limits(maps::cpu_block()?, service)[limit as usize])
    }

    #[inline(always)]
    fn shed_relief(&self) -> u8 {
        maps::cpu_block().map_or(0, |block| block.shed_relief.load() as u8)
    }

    #[inline(always)]
    fn try_acquire(&self, service: u16, limit: RateLimit, rate: u32) -> bool {
        try_acquire(service.into(), limit as u32, rate) != 0
    }

    #[inline(always)]
    fn try_acquire_for_source(&self, service: u16, prefix: u64) -> bool {
        try_acquire_for_source(service.into(), prefix) != 0
    }

    #[inline(always)]
    fn now(&self) -> u64 {
        clock::now()
    }

    #[inline(always)]
    fn timestamp(&self) -> Timestamp {
        clock::timestamp()
    }

    #[inline(always)]
    fn heartbeat_config(&self) -> Option<&HeartbeatConfig> {
        maps::HEARTBEAT_CONF.get(0)
    }

    #[inline(always)]
    fn local_status(&self) -> Option<&LocalStatus> {
        maps::LOCAL_STATUS.get(0)
    }

    #[inline(always)]
    fn link_tx(&self, link: u32) -> Option<&LinkTx> {
        maps::LINK_TX.get(link)
    }

    #[inline(always)]
    fn link_rx(&self, link: u32) -> Option<&LinkRx> {
        maps::LINK_RX.get(link)
    }

    #[inline(always)]
    fn monitor_config(&self) -> Option<&PathMonitorConfig> {
        maps::MONITOR_CONF.get(0)
    }

    #[inline(always)]
    fn monitor_tx(&self, monitor: u32) -> Option<&PathMonitorTx> {
        maps::MONITOR_TX.get(monitor)
    }

    #[inline(always)]
    fn monitor_rx(&self, monitor: u32) -> Option<&PathMonitorRx> {
        maps::MONITOR_RX.get(monitor)
    }

    #[inline(always)]
    fn flow_sample(&self, cell: u32) -> Option<&FlowSample> {
        Some(element(&maps::globals().flow_samples, cell))
    }

    #[inline(always)]
    fn sequence_cell(&self, index: u32) -> Option<&SequenceCell> {
        maps::CLIENT_SEQS.get(index)
    }

    #[inline(always)]
    fn now_precise(&self) -> u64 {
        // SAFETY: the helper has no arguments.
        unsafe { bpf_ktime_get_ns() }
    }

    #[inline(always)]
    fn count(&self, reason: Reason) {
        counters::count(reason);
    }

    #[inline(always)]
    fn count_denied(&self, key: DeniedKey) {
        count_denied(key.0);
    }

    #[inline(always)]
    fn count_service(&self, service: u16, bytes: u64) {
        if let Some(block) = maps::cpu_block() {
            counters::count_service(block, service.into(), bytes);
        }
    }

    #[inline(always)]
    fn count_backend(&self, backend: u16, rank: u8, bytes: u64) {
        if let Some(block) = maps::cpu_block() {
            counters::count_backend(block, backend.into(), rank.into(), bytes);
        }
    }

    #[inline(always)]
    fn count_connection(&self, service: u16, backend: u16) {
        counters::count_connection(service.into(), backend.into());
    }

    #[inline(always)]
    fn count_sent(&self, reason: Reason, service: Option<u16>, backend: u16, rank: u8, bytes: u64) {
        let Some(block) = maps::cpu_block() else { return };
        counters::count_reason(block, reason);
        if let Some(service) = service {
            counters::count_service(block, service.into(), bytes);
        }
        if backend != 0 {
            counters::count_backend(block, backend.into(), rank.into(), bytes);
        }
    }
}

/// The maps of the decap program.
pub(crate) struct BackendTables;

/// Converts an address into the key of the decap program's tries.
#[inline(always)]
fn mapped(address: &Address, v6: bool) -> Key<[u32; 4]> {
    Key::new(128, if v6 { address.words } else { Address::mapped(address.words[0]).words })
}

impl DecapTables for BackendTables {
    #[inline(always)]
    fn is_source(&self, address: &Address, v6: bool) -> bool {
        maps::DECAP_SOURCES.get(&mapped(address, v6)).is_some()
    }

    #[inline(always)]
    fn is_vip(&self, address: &Address, v6: bool) -> bool {
        maps::DECAP_VIPS.get(&mapped(address, v6)).is_some()
    }

    #[inline(always)]
    fn is_own(&self, address: &Address, v6: bool) -> bool {
        maps::DECAP_ADDRESSES.get(&mapped(address, v6)).is_some()
    }

    #[inline(always)]
    fn config(&self) -> Option<&DecapParams> {
        maps::DECAP_CONFIG.get(0)
    }

    #[inline(always)]
    fn now(&self) -> u64 {
        // SAFETY: the helper has no arguments.
        unsafe { bpf_ktime_get_ns() }
    }
}
