//! Declares all BPF maps, each with its writer. Sizes are defaults; the loader sets the real ones.

use core::mem::MaybeUninit;

use aya_ebpf::Global;
use aya_ebpf::bindings::{bpf_fib_lookup, bpf_timer};
use aya_ebpf::btf_maps::{
    Array, ArrayOfMaps, DevMap, HashMap, LpmTrie, LruHashMap, PerCpuArray, PerCpuHashMap, ProgramArray, RingBuf,
};
use aya_ebpf::helpers::generated::bpf_get_smp_processor_id;
use aya_ebpf::macros::btf_map;
use redirector_ebpf::abi::{
    CLIENT_PREFIXES, EVERY_INTERFACE, INTERFACES_MAX, NODES, SOURCE_CELLS, UNSENT_REPLY_BYTES, VLANS_MAX, program,
};
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::decap::DecapParams;
use redirector_ebpf::packet::Address;
use redirector_ebpf::pipeline::PacketContext;
use redirector_ebpf::tables::client_sequence::{SEQUENCE_CELLS, SequenceCell};
use redirector_ebpf::tables::cpu_block::{BackendCounters, CpuBlock, REASONS, TrafficCounter};
use redirector_ebpf::tables::eviction::Eviction;
use redirector_ebpf::tables::flow::WAYS;
use redirector_ebpf::tables::flow_event::FlowEvent;
use redirector_ebpf::tables::fragment::{FRAGMENT_SETS, FragmentSet};
use redirector_ebpf::tables::globals::Globals;
use redirector_ebpf::tables::liveness::{
    HeartbeatConfig, LINKS, LinkRx, LinkTx, LocalStatus, SuspectLatch, TrackedPeerCell,
};
use redirector_ebpf::tables::load::{BackendLoad, CountedBackends, PoolClocks};
use redirector_ebpf::tables::names::{Name, NameKey};
use redirector_ebpf::tables::nat::NAT_PORTS;
use redirector_ebpf::tables::outage::{Outage, REFUSAL_CELLS};
use redirector_ebpf::tables::path_monitor::{MONITORS, PathMonitorConfig, PathMonitorRx, PathMonitorTx};
use redirector_ebpf::tables::snat::{PORT_TABLE_SIZE, PortClaims, PortShare, SAVED_SYNS, SavedSyn};
use redirector_ebpf::tables::trace::{CapturedPacket, PackedTrace, TraceFilter};
use redirector_ebpf::tables::{
    Bucket, ClosedService, FlowRecord4, FlowRecord6, MaglevEntry, NatKey, NatSource, NeighbourKey, NextHopUse, Path,
    PoolOverride, SegmentId, Service, ServiceKey, Slot, Vip, XdpInterface,
};

/// Number of kinds of errors that the programs log.
pub(crate) const ERROR_KINDS: usize = 6;

/// The errors of one kind.
#[repr(C)]
pub(crate) struct Errors {
    /// Errors that no line has reported yet.
    pub(crate) count: SharedU64,
    /// The number that the line shows for the last error.
    pub(crate) detail: SharedU64,
    pub(crate) next_line_ns: SharedU64,
}

/// The timer, as the value of its map.
#[repr(C)]
pub(crate) struct TimerCell {
    pub(crate) timer: bpf_timer,
}

// The kernel's map flags, `BPF_F_*`.
const NO_PREALLOC: usize = 1;
const INNER_MAP: usize = 1 << 12;
const MMAPABLE: usize = 1 << 10;
/// Flags of tables that are replaced as a whole. `INNER_MAP` lets their lengths differ. With `MMAPABLE`, accessing
/// thousands of entries takes a fiftieth of the time of system calls.
const WHOLE: usize = INNER_MAP | MMAPABLE;

/// Number of the interface that this program instance is attached to. Set by the loader.
///
/// No constant may have its initial value: LLVM would merge both, and the loader would change that constant too.
#[unsafe(no_mangle)]
pub(crate) static INTERFACE: Global<u32> = Global::new(0x7e57_ab1e);

/// Main buckets of the flow tables for IPv4 and for IPv6. Set by the loader.
#[unsafe(no_mangle)]
pub(crate) static FLOW_BUCKETS: [Global<u32>; 2] = [Global::new(0x7e57_ab14), Global::new(0x7e57_ab16)];

/// The loader replaces the section's map by a pinned one, which all programs share.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".bss.globals")]
static mut GLOBALS: MaybeUninit<Globals> = MaybeUninit::zeroed();

/// The shared programs that the configuration needs. Written by the loader.
#[btf_map]
pub(crate) static PROGRAMS: ProgramArray<{ program::COUNT }> = ProgramArray::new();

/// The attached interfaces, for redirects. Written by the agent.
#[btf_map]
pub(crate) static REDIRECT_DEVS: DevMap<INTERFACES_MAX> = DevMap::new();

/// The host's VLAN interfaces above those. Written by the agent.
#[btf_map]
pub(crate) static VLANS: HashMap<SegmentId, XdpInterface, { 2 * VLANS_MAX }, NO_PREALLOC> = HashMap::new();

/// Interface number and VLAN of each attached interface and of those in `VLANS`, by the kernel's ifindex. Written by the agent.
#[btf_map]
pub(crate) static IFINDEX_TO_ID: HashMap<u32, SegmentId, { 2 * (INTERFACES_MAX + VLANS_MAX) }, NO_PREALLOC> =
    HashMap::new();

/// IPv4 VIPs. Written by the agent.
#[btf_map]
pub(crate) static VIPS4: HashMap<u32, Vip, 4096, NO_PREALLOC> = HashMap::new();

/// IPv6 VIPs. Written by the agent.
#[btf_map]
pub(crate) static VIPS6: HashMap<Address, Vip, 4096, NO_PREALLOC> = HashMap::new();

/// IPv4 VIP prefixes. Written by the agent.
#[btf_map]
pub(crate) static VIP_PREFIXES4: LpmTrie<u32, Vip, 1024> = LpmTrie::new();

/// IPv6 VIP prefixes. Written by the agent.
#[btf_map]
pub(crate) static VIP_PREFIXES6: LpmTrie<[u32; 4], Vip, 1024> = LpmTrie::new();

/// Services on one port. Written by the agent.
#[btf_map]
pub(crate) static SERVICES: HashMap<ServiceKey, Service, 16384, NO_PREALLOC> = HashMap::new();

/// Services on port ranges, as prefixes of keys. Written by the agent.
#[btf_map]
pub(crate) static PORT_RANGES: LpmTrie<[u32; 2], Service, 65536> = LpmTrie::new();

/// Prefix lists: clients of services and canaries, and backends of source NAT. The key is the list's number and a
/// prefix. The value is 1 for IPv6. Written by the agent.
#[btf_map]
pub(crate) static CLIENTS: LpmTrie<[u32; 5], u8, CLIENT_PREFIXES> = LpmTrie::new();

/// Sources for the replies of backends in mode `nat`. Written by the agent.
#[btf_map]
pub(crate) static NAT_SOURCES: HashMap<NatKey, NatSource, NAT_PORTS, NO_PREALLOC> = HashMap::new();

/// The services that avoid a backend while its other services use it. The value is unused. Written by the agent.
#[btf_map]
pub(crate) static CLOSED_SERVICES: HashMap<ClosedService, u8, { 1 << 17 }, NO_PREALLOC> = HashMap::new();

/// The next hops to which translated replies went last. Written by XDP. The agent updates their MAC addresses.
#[btf_map]
pub(crate) static NEXT_HOP_USE: LruHashMap<NeighbourKey, NextHopUse, 8192> = LruHashMap::new();

/// Pool overrides, by service. Written by the agent.
#[btf_map]
pub(crate) static POOL_OVERRIDES: Array<PoolOverride, 1> = Array::new();

/// The TCP services that no backend serves. Written by the agent.
#[btf_map]
pub(crate) static OUTAGES: HashMap<u16, Outage, 1, NO_PREALLOC> = HashMap::new();

/// When connections were first refused. Written by XDP.
#[btf_map]
pub(crate) static REFUSALS: Array<SharedU64, REFUSAL_CELLS> = Array::new();

/// Maglev tables, replaced as a whole. Written by the agent.
#[btf_map]
pub(crate) static MAGLEV_TABLES: ArrayOfMaps<Array<MaglevEntry, 1, WHOLE>, 2048> = ArrayOfMaps::new();

/// The current slot table, replaced as a whole. Written by the agent.
#[btf_map]
pub(crate) static SLOTS: ArrayOfMaps<Array<Slot, 1, WHOLE>, 1> = ArrayOfMaps::new();

/// Configuration of the heartbeats between nodes. Written by the agent.
#[btf_map]
pub(crate) static HEARTBEAT_CONF: Array<HeartbeatConfig, 1> = Array::new();

/// The status that this node reports in heartbeats. Written by the agent.
#[btf_map]
pub(crate) static LOCAL_STATUS: Array<LocalStatus, 1, MMAPABLE> = Array::new();

/// Requests sent, by link. Written by the agent.
#[btf_map]
pub(crate) static LINK_TX: Array<LinkTx, LINKS, MMAPABLE> = Array::new();

/// Heartbeats received, by link. Written by XDP.
#[btf_map]
pub(crate) static LINK_RX: Array<LinkRx, LINKS, MMAPABLE> = Array::new();

/// List of the tracked peers. Written by the agent.
#[btf_map]
pub(crate) static TRACKED_PEERS: Array<TrackedPeerCell, NODES, MMAPABLE> = Array::new();

/// Suspect latches of nodes, by id. Written by the timer.
#[btf_map]
pub(crate) static PEER_LATCHES: Array<SuspectLatch, NODES, MMAPABLE> = Array::new();

/// Wakes the agent when alive bits or the reports of peers change. Written by the timer.
#[btf_map]
pub(crate) static PEER_EVENTS: RingBuf<u64, 4096> = RingBuf::new();

/// The kernel timer itself. It stops when this map is removed.
#[btf_map]
pub(crate) static TIMER: Array<TimerCell, 1> = Array::new();

/// Paths to the other nodes, by link. Written by the agent.
#[btf_map]
pub(crate) static PEER_PATHS: Array<Path, LINKS> = Array::new();

/// The outgoing interface to each node, by id. Written by the timer, and by the agent if it names an interface without
/// a path.
#[btf_map]
pub(crate) static PEER_EGRESS: Array<SharedU64, NODES, MMAPABLE> = Array::new();

/// Nodes by source MAC address, as [`redirector_ebpf::tables::ForwardedBy`]. Written by the agent.
#[btf_map]
pub(crate) static PEER_MACS: HashMap<u64, u32, 4096, NO_PREALLOC> = HashMap::new();

/// Configuration of path monitoring. Written by the agent.
#[btf_map]
pub(crate) static MONITOR_CONF: Array<PathMonitorConfig, 1> = Array::new();

/// Requests sent, by path monitor. Written by the agent.
#[btf_map]
pub(crate) static MONITOR_TX: Array<PathMonitorTx, MONITORS, MMAPABLE> = Array::new();

/// Replies received, by path monitor. Written by XDP.
#[btf_map]
pub(crate) static MONITOR_RX: Array<PathMonitorRx, MONITORS, MMAPABLE> = Array::new();

/// List of the tracked paths. Written by the agent.
#[btf_map]
pub(crate) static TRACKED_PATHS: Array<SharedU64, 16384, MMAPABLE> = Array::new();

/// Suspect latches of paths, by id. Written by the timer.
#[btf_map]
pub(crate) static PATH_LATCHES: Array<SuspectLatch, 16384, MMAPABLE> = Array::new();

/// Sequence numbers of clients whose backend drains or has failed. Written by XDP.
#[btf_map]
pub(crate) static CLIENT_SEQS: Array<SequenceCell, SEQUENCE_CELLS, MMAPABLE> = Array::new();

/// Numbers of neighbours by address and interface. Written by the agent.
#[btf_map]
pub(crate) static NEIGHBOUR_IDS: HashMap<NeighbourKey, u32, 4096, NO_PREALLOC> = HashMap::new();

/// IPv4 VIPs for which this node answers ARP, each with a `HeldVip`. Written by the agent, and by XDP when a peer
/// [takes a VIP away](redirector_ebpf::tables::held_vip) from this node because its agent is inactive.
#[btf_map]
pub(crate) static HELD_VIPS4: HashMap<u32, u32, 4096, NO_PREALLOC> = HashMap::new();

/// Held IPv6 VIPs, likewise.
#[btf_map]
pub(crate) static HELD_VIPS6: HashMap<Address, u32, 4096, NO_PREALLOC> = HashMap::new();

/// The buckets of the IPv4 flow table. Written by XDP, and by the agent for replicated and expired flows.
#[btf_map]
pub(crate) static FLOWS4: Array<Bucket, 1, MMAPABLE> = Array::new();

/// The records of each of these buckets.
#[btf_map]
pub(crate) static RECORDS4: Array<[FlowRecord4; WAYS], 1, MMAPABLE> = Array::new();

/// For each entry of these buckets, the backend whose load counts it.
#[btf_map]
pub(crate) static COUNTED4: Array<CountedBackends, 1, MMAPABLE> = Array::new();

/// The buckets for IPv6.
#[btf_map]
pub(crate) static FLOWS6: Array<Bucket, 1, MMAPABLE> = Array::new();

/// Their records.
#[btf_map]
pub(crate) static RECORDS6: Array<[FlowRecord6; WAYS], 1, MMAPABLE> = Array::new();

/// Their counted backends.
#[btf_map]
pub(crate) static COUNTED6: Array<CountedBackends, 1, MMAPABLE> = Array::new();

/// What the schedulers know of each backend, by id: its open connections, and when it is next due for a new one.
/// Written by XDP, and by the agent for replicated and expired flows.
#[btf_map]
pub(crate) static BACKEND_LOADS: Array<BackendLoad, 1, MMAPABLE> = Array::new();

/// The virtual clocks of the schedulers, by pool. Written by XDP.
#[btf_map]
pub(crate) static POOL_CLOCKS: Array<PoolClocks, 1> = Array::new();

/// The latest SYNs with source NAT. Written by XDP.
#[btf_map]
pub(crate) static SNAT_SYNS: Array<SavedSyn, SAVED_SYNS> = Array::new();

/// The claims on source ports, for TCP and for UDP. Written by XDP, and by the agent for replicated and expired flows.
#[btf_map]
pub(crate) static SNAT_PORTS: ArrayOfMaps<Array<PortClaims, PORT_TABLE_SIZE, MMAPABLE>, 2> = ArrayOfMaps::new();

/// The source ports that only one service may use, by service. Written by the agent.
#[btf_map]
pub(crate) static PORT_SHARES: Array<PortShare, 1> = Array::new();

/// Scratch space for choosing the flow entry to evict. Invalid between packets. Written by XDP.
#[btf_map]
pub(crate) static EVICTION: PerCpuArray<Eviction, 1> = PerCpuArray::new();

/// Flow events for the agent, which replicates them. Written by XDP.
#[btf_map]
pub(crate) static FLOW_EVENTS: RingBuf<FlowEvent, { 1 << 20 }> = RingBuf::new();

/// Decisions for fragmented packets. Written by XDP.
#[btf_map]
pub(crate) static FRAGMENTS: Array<FragmentSet, FRAGMENT_SETS, MMAPABLE> = Array::new();

/// New-flow limits, by a hash of the source prefix. Written by XDP.
#[btf_map]
pub(crate) static SOURCE_LIMITS: Array<u64, SOURCE_CELLS> = Array::new();

/// The context of the current packet. Invalid between packets. Written by XDP.
#[btf_map]
pub(crate) static PACKET_CONTEXT: PerCpuArray<PacketContext, 1> = PerCpuArray::new();

/// Decisions for `trace`. Pinned, so that the programs on all interfaces and of later agents write to it. Written by
/// XDP.
#[btf_map]
pub(crate) static TRACE_RECORD: RingBuf<PackedTrace, { 1 << 17 }> = RingBuf::new();

/// Captured packets for `trace --pcap`. Written by XDP.
#[btf_map]
pub(crate) static CAPTURED: RingBuf<CapturedPacket, { 1 << 20 }> = RingBuf::new();

/// A record of `UNSENT_REPLIES`, at its greatest length.
#[repr(C)]
pub(crate) struct UnsentReply {
    pub(crate) time_ns: u64,
    pub(crate) frame: [u8; UNSENT_REPLY_BYTES],
}

/// Replies that the agent must send. It has room for 6,000 resets. Written by XDP.
#[btf_map]
pub(crate) static UNSENT_REPLIES: RingBuf<UnsentReply, { 1 << 19 }> = RingBuf::new();

/// The next record of `UNSENT_REPLIES`. Invalid between packets. Written by XDP.
#[btf_map]
pub(crate) static UNSENT_SCRATCH: PerCpuArray<UnsentReply, 1> = PerCpuArray::new();

/// Parameters of a route lookup in the kernel. Invalid between packets. Written by XDP.
#[btf_map]
pub(crate) static FIB_LOOKUP: PerCpuArray<bpf_fib_lookup, 1> = PerCpuArray::new();

/// The counters and caches of each CPU. Written by XDP.
#[btf_map]
pub(crate) static CPU_BLOCKS: Array<CpuBlock, 1, MMAPABLE> = Array::new();

/// Errors that wait for a line in the log, by kind. Written by XDP and the timer.
#[btf_map]
pub(crate) static ERRORS: Array<Errors, ERROR_KINDS> = Array::new();

/// Denied packets, by [`redirector_ebpf::tables::DeniedKey`]. Written by XDP.
#[btf_map]
pub(crate) static DENIED: PerCpuHashMap<u32, u64, 16384, NO_PREALLOC> = PerCpuHashMap::new();

/// Traffic of the services that have no counter in `CPU_BLOCKS`, by id. Written by XDP.
#[btf_map]
pub(crate) static SERVICE_TRAFFIC: Array<TrafficCounter, 1, MMAPABLE> = Array::new();

/// The same for backends.
#[btf_map]
pub(crate) static BACKEND_TRAFFIC: Array<BackendCounters, 1, MMAPABLE> = Array::new();

/// Names of numbered objects, so that the maps can be read without the agent. Written by the agent.
#[btf_map]
pub(crate) static NAMES: HashMap<NameKey, Name, 65536, NO_PREALLOC> = HashMap::new();

/// The filter of `trace`. Written by `trace`.
#[btf_map]
pub(crate) static TRACE_FILTER: Array<TraceFilter, 1> = Array::new();

/// Decap program: sources of accepted tunnels, as IPv6 or IPv4-mapped prefixes. Written by `decap`.
#[btf_map]
pub(crate) static DECAP_SOURCES: LpmTrie<[u32; 4], u32, 4096> = LpmTrie::new();

/// Decap program: VIPs and VIP prefixes of this host, as IPv6 or IPv4-mapped prefixes. Written by `decap`.
#[btf_map]
pub(crate) static DECAP_VIPS: LpmTrie<[u32; 4], u32, 4096> = LpmTrie::new();

/// Decap program: the addresses of this host, as IPv6 or IPv4-mapped prefixes. Written by `decap`.
#[btf_map]
pub(crate) static DECAP_ADDRESSES: LpmTrie<[u32; 4], u32, { 1 << 20 }> = LpmTrie::new();

/// Decap program: its configuration. Written by `decap`.
#[btf_map]
pub(crate) static DECAP_CONFIG: Array<DecapParams, 1> = Array::new();

/// Decap program: packets by reason. Written by XDP.
#[btf_map]
pub(crate) static DECAP_REASONS: PerCpuArray<SharedU64, REASONS> = PerCpuArray::new();

/// Returns the global data.
#[inline(always)]
pub(crate) fn globals() -> &'static Globals {
    // SAFETY: any bytes are valid. As in other maps, a value that changes while packets read it is one word.
    unsafe { &*globals_mut() }
}

/// Returns the global data, for writes.
#[inline(always)]
pub(crate) fn globals_mut() -> *mut Globals {
    (&raw mut GLOBALS).cast()
}

/// Returns the block of this CPU.
#[inline(always)]
pub(crate) fn cpu_block() -> Option<&'static CpuBlock> {
    // SAFETY: the helper has no arguments.
    CPU_BLOCKS.get(unsafe { bpf_get_smp_processor_id() })
}

/// Returns the number of the interface on which the current packet arrived.
#[inline(always)]
pub(crate) fn ingress() -> u32 {
    match INTERFACE.load() {
        // SAFETY: a per-CPU value that no other program uses.
        EVERY_INTERFACE => PACKET_CONTEXT.get_ptr(0).map_or(0, |context| unsafe { (*context).ingress }),
        number => number,
    }
}
