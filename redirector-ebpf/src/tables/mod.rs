//! The keys and values of a node's maps, and [`Tables`], the interface through which the stages read them.
//!
//! Who writes:
//! - The agent writes everything here that is not listed below.
//! - XDP and the agent both write flow entries, their counts, source port claims and rate limits, one word at a time.
//! - XDP writes fragment decisions and counters.
//!
//! Values that are read without a lock are one word, or immutable data that a word points to. So a reader never sees
//! half of a change.

pub mod client_sequence;
pub mod cpu_block;
pub mod deferred_flows;
pub mod eviction;
pub mod flow;
pub mod flow_event;
pub mod fragment;
pub mod globals;
pub mod held_vip;
pub mod liveness;
pub mod load;
pub mod names;
pub mod nat;
pub mod outage;
pub mod passive_check;
pub mod path;
pub mod path_monitor;
mod route;
pub mod service;
pub mod service_cache;
pub mod snat;
pub mod trace;

pub use flow::{Bucket, FlowRecord4, FlowRecord6};
pub use fragment::FragmentKey;
pub use held_vip::HeldVip;
pub use liveness::{HeartbeatConfig, LinkRx, LinkTx, LocalStatus};
pub use nat::{NatKey, NatSource};
pub use outage::Outage;
pub use passive_check::FlowSample;
pub use path::{Backend, BackendState, ClosedService, NeighbourKey, Path, SegmentId, XdpInterface};
pub use path_monitor::{PathMonitorConfig, PathMonitorRx, PathMonitorTx};
pub use route::{CachedRoute, NextHopUse, ROUTE_CACHE_BITS, Route, RouteRange, RouteRanges};
pub use service::{MaglevEntry, Pool, PoolOverride, Service, ServiceKey, Vip};
pub use service_cache::ServiceCacheSet;

use crate::abi::{NODES, RANKS};
use crate::atomic::SharedU64;
use crate::flow_hash::HashKey;
use crate::packet::Address;
use crate::pipeline::mark::Mark;
use crate::reason::Reason;
use crate::verifier::masked;

/// The tables that the stages read. The XDP programs implement it with maps, tests and `why` with ordinary memory.
pub trait Tables {
    /// The configuration of this node.
    fn node(&self) -> Option<&LocalNode>;
    /// The interface on which the packet arrived, and its number.
    fn ingress(&self) -> Option<(u8, &XdpInterface)>;
    /// An interface by number.
    fn interface(&self, number: u8) -> Option<&XdpInterface>;
    /// The host's VLAN interface for a segment with a tag.
    fn vlan(&self, segment: SegmentId) -> Option<&XdpInterface>;
    /// The host's interface for a segment: a VLAN interface, or the one with the program.
    #[inline(always)]
    fn segment(&self, interface: u8, vlan: u16) -> Option<&XdpInterface> {
        if vlan == 0 { self.interface(interface) } else { self.vlan(SegmentId::new(interface, vlan)) }
    }
    /// A set of cached services; see [`service_cache::set_of`].
    fn service_cache_set(&self, set: u32) -> Option<&ServiceCacheSet>;
    /// A word of the VIP filter; see [`service_cache::vip_filter_bit`].
    fn vip_filter_word(&self, word: u32) -> Option<u64>;
    /// The VIP with this address, or whose prefix contains it.
    fn vip(&self, address: &Address, v6: bool) -> Option<Vip>;
    /// The service on exactly this port.
    fn service(&self, key: &ServiceKey) -> Option<Service>;
    /// The service with the narrowest port range that contains `key.port`.
    fn service_range(&self, key: &ServiceKey) -> Option<Service>;
    /// Whether a list has a prefix with this client's address. `list` is a service's id, perhaps with
    /// [`service::CANARY_CLIENTS`], or [`service::SNAT_BACKENDS`].
    fn lists_client(&self, list: u32, client: &Address) -> bool;
    /// The source for replies from this port of a backend.
    fn nat_source(&self, key: &NatKey) -> Option<&NatSource>;
    /// Whether a service is closed on a backend. [`Backend::is_closed_for`] spares most packets this lookup.
    fn lists_closed(&self, key: ClosedService) -> bool;
    /// The pool override of a service. It is valid if [`Service::has_override`].
    fn pool_override(&self, service: u16) -> Option<&PoolOverride>;
    /// The outage of a service, if it has one.
    fn outage(&self, service: u16) -> Option<&Outage>;
    /// The cell of a refused connection: its tag (upper half), and the time of its first refusal in milliseconds.
    fn refusal_cell(&self, index: u32) -> Option<&SharedU64>;
    /// The pool with this id.
    fn pool(&self, id: u16) -> Option<&Pool>;
    /// An entry of a Maglev table.
    fn maglev_entry(&self, table: u32, maglev_entry: u32) -> Option<MaglevEntry>;
    /// A slot of the current slot table.
    fn slot(&self, slot: u32) -> Option<&Slot>;
    /// The alive bits of all nodes.
    fn alive(&self) -> Option<&NodeSet>;
    /// The nodes that are not [fit](crate::pipeline::owner).
    fn unfit(&self) -> Option<&NodeSet>;
    /// The path to another node.
    fn peer(&self, node: u8) -> Option<&Path>;
    /// The node with this source MAC address, if it is a node's.
    fn peer_of_mac(&self, mac: u64) -> Option<ForwardedBy>;
    /// The backend with this id.
    fn backend(&self, id: u16) -> Option<Backend>;
    /// The path with this id, from [`Backend::paths`].
    fn path(&self, id: u16) -> Option<&Path>;
    /// A path's alive word, see [`path::alive`].
    fn path_alive(&self, id: u16) -> u64;
    /// A neighbour's MAC address, as [`crate::packet::headers::Mac::word`] with [`path::RESOLVED`] set; 0: unknown.
    fn neighbour(&self, id: u32) -> u64;
    /// The number of the neighbour with this address and interface.
    fn neighbour_id(&self, key: &NeighbourKey) -> Option<u32>;
    /// Stores a neighbour's MAC address.
    fn set_neighbour_mac(&self, id: u32, mac: u64);
    /// Where this node replies to ARP and ND for a VIP.
    fn held_vip(&self, vip: &Address, v6: bool) -> Option<HeldVip>;
    /// Sets the entry of a held VIP to [`HeldVip::EVICTED`].
    fn evict(&self, vip: &Address, v6: bool);
    /// The kernel's route for a reply to a packet with this tuple.
    fn route_back(&self, tuple: &crate::packet::Tuple, v6: bool) -> Route;
    /// The kernel's route for translated replies to a client. It may be some milliseconds old.
    fn client_route(&self, address: &Address, v6: bool) -> Route;
    /// The same for source NAT, whose replies the kernel may not forward. Without an agent, the kernel deletes unused
    /// neighbour entries after a minute, and nothing resolves them again. The next hop then keeps its last MAC address.
    fn lasting_client_route(&self, address: &Address, v6: bool) -> Route {
        self.client_route(address, v6)
    }
    /// A bucket of the flow table.
    fn bucket(&self, v6: bool, index: u32) -> Option<&Bucket>;
    /// The size of the flow table.
    fn flow_layout(&self, v6: bool) -> flow::FlowLayout;
    /// The result of [`FlowLayout::search`](flow::FlowLayout::search).
    fn search_flow_table(&self, v6: bool, flow_bits: u64) -> flow::Search;
    /// The result of [`Eviction::choose`](eviction::Eviction::choose).
    fn choose_victim(&self, v6: bool, index: u32, service: u16) -> eviction::Victim;
    /// Stores the record of a flow beside its entry.
    fn store_record(&self, v6: bool, index: u32, record: &flow::FlowRecord);
    /// The record at this index. It may belong to an older flow.
    fn record(&self, v6: bool, index: u32) -> Option<flow::FlowRecord>;
    /// The words of the record at this index that change during its flow.
    fn shared_record(&self, v6: bool, index: u32) -> Option<&flow::SharedRecord>;
    /// The word that has the backend for which the flow entry at this index is [counted](load::recount).
    fn counted_backends(&self, v6: bool, index: u32) -> Option<&SharedU64>;
    /// The load of a backend.
    fn backend_load(&self, id: u16) -> Option<&load::BackendLoad>;
    /// The virtual clocks of a pool.
    fn pool_clocks(&self, id: u16) -> Option<&load::PoolClocks>;
    /// The cell that keeps a SYN for a retry.
    fn saved_syn(&self, cell: u32) -> Option<&snat::SavedSyn>;
    /// The claims on a source port, by [`snat::Places::of`].
    fn port_claims(&self, place: u32) -> Option<&snat::PortClaims>;
    /// The source ports that only this service may use.
    fn port_share(&self, service: u16) -> snat::PortShare;
    /// Sends an event to the agent: a packet changed the entry at this index to `entry`.
    fn emit_flow_event(&self, v6: bool, index: u32, entry: flow::FlowEntry);
    /// Tells the agent that the connection at this index is open, and its copies are [deferred](deferred_flows).
    fn defer_flow(&self, v6: bool, index: u32);
    /// Loads the record at this index into the CPU cache, since it will be compared or written.
    fn prefetch_record(&self, _v6: bool, _index: u32) {}
    /// Whether the record at this index has this tuple.
    fn is_tuple(&self, v6: bool, index: u32, tuple: &crate::packet::Tuple) -> bool;
    /// The value that a packet's first fragment has stored under this key; 0: unknown.
    fn fragment(&self, key: FragmentKey) -> u64;
    /// [Stores](fragment::FragmentSet::insert) a value for the later fragments of a packet.
    fn store_fragment(&self, key: FragmentKey, word: u64, owner: u16);
    /// A rate limit of a service on this CPU. Packets without a service share those of id 0.
    fn rate_limit(&self, service: u16, limit: RateLimit) -> Option<&SharedU64>;
    /// How many of the highest shed levels do not apply on this CPU, since it is less loaded than the busiest one.
    fn shed_relief(&self) -> u8;
    /// The result of [`try_acquire`](crate::pipeline::admission::try_acquire) for a [rate limit](Self::rate_limit).
    fn try_acquire(&self, service: u16, limit: RateLimit, rate: u32) -> bool;
    /// The result of [`try_acquire_for_source`](crate::pipeline::admission::try_acquire_for_source).
    fn try_acquire_for_source(&self, service: u16, prefix: u64) -> bool;
    /// Monotonic time in nanoseconds, with the resolution of the kernel's tick.
    fn now(&self) -> u64;
    /// The time for stamping flow entries: that of the timer's last [round](crate::peer_liveness::IDLE_ROUND).
    fn timestamp(&self) -> flow::Timestamp {
        flow::Timestamp::at(self.now())
    }
    /// Configuration of the heartbeats between nodes.
    fn heartbeat_config(&self) -> Option<&HeartbeatConfig>;
    /// The status that this node reports in heartbeats.
    fn local_status(&self) -> Option<&LocalStatus>;
    /// Requests sent on a link; see [`liveness::link`].
    fn link_tx(&self, link: u32) -> Option<&LinkTx>;
    /// Heartbeats received on a link.
    fn link_rx(&self, link: u32) -> Option<&LinkRx>;
    /// Configuration of path monitoring.
    fn monitor_config(&self) -> Option<&PathMonitorConfig>;
    /// Requests sent over a path monitor.
    fn monitor_tx(&self, monitor: u32) -> Option<&PathMonitorTx>;
    /// Replies received over a path monitor.
    fn monitor_rx(&self, monitor: u32) -> Option<&PathMonitorRx>;
    /// A cell of the passive check.
    fn flow_sample(&self, cell: u32) -> Option<&FlowSample>;
    /// The cell that remembers a client's sequence numbers.
    fn sequence_cell(&self, index: u32) -> Option<&client_sequence::SequenceCell>;
    /// Monotonic time in nanoseconds, with full resolution. Slower; for heartbeats only.
    fn now_precise(&self) -> u64;
    /// Counts a verdict.
    fn count(&self, reason: Reason);
    /// Counts a denied packet, by [`DeniedKey`].
    fn count_denied(&self, key: DeniedKey);
    /// Counts a packet and its bytes for a service.
    fn count_service(&self, service: u16, bytes: u64);
    /// Counts a packet and its bytes for a backend, by the rank of its path.
    fn count_backend(&self, backend: u16, rank: u8, bytes: u64);
    /// Counts a new connection for its service and its backend, and for [`Traffic::ALL_SERVICES`].
    fn count_connection(&self, service: u16, backend: u16);
    /// Counts the verdict of a packet that is sent, and the packet for its service and its backend; 0: none.
    fn count_sent(&self, reason: Reason, service: Option<u16>, backend: u16, rank: u8, bytes: u64) {
        self.count(reason);
        service.into_iter().for_each(|service| self.count_service(service, bytes));
        if backend != 0 {
            self.count_backend(backend, rank, bytes);
        }
    }
}

/// Rate limits of each service on each CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum RateLimit {
    /// New flows.
    NewFlows = 0,
    /// Inserts into the flow table.
    Inserts = 1,
    /// ICMP errors and TCP resets.
    Replies = 2,
    /// Replies that wait for the agent, while their queue is crowded.
    UnsentReplies = 3,
    /// [Rounds](crate::pipeline::route) of packets whose flow is unknown.
    Rounds = 4,
}

/// Why admission control denied a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum DenyReason {
    /// A new flow, whose priority the shed level denies.
    Level = 0,
    /// Any packet, whose priority the shed level denies.
    Established = 1,
    /// Too many new flows on this CPU.
    NewFlows = 2,
    /// Too many new flows from this source prefix.
    Source = 3,
}

impl DenyReason {
    /// All reasons, by number.
    pub const ALL: [Self; 4] = [Self::Level, Self::Established, Self::NewFlows, Self::Source];

    /// The verdict's reason if the client gets no reply.
    #[inline(always)]
    pub const fn reason(self) -> Reason {
        match self {
            Self::Level => Reason::ShedNewFlow,
            Self::Established => Reason::ShedEstablished,
            Self::NewFlows => Reason::NewFlowLimit,
            Self::Source => Reason::SourceLimit,
        }
    }
}

/// Key of the counters for denied packets: service, priority and [`DenyReason`], in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(transparent)]
pub struct DeniedKey(pub u32);

impl DeniedKey {
    /// Creates the key.
    #[inline(always)]
    pub const fn new(service: u16, class: u8, why: DenyReason) -> Self {
        Self(service as u32 | (class as u32) << 16 | (why as u32) << 24)
    }

    /// Returns service, priority and reason.
    pub const fn parts(self) -> (u16, u8, DenyReason) {
        (self.0 as u16, (self.0 >> 16) as u8, DenyReason::ALL[(self.0 >> 24) as usize & 3])
    }
}

/// Number of [`RateLimit`]s.
pub const RATE_LIMITS: usize = 5;

/// The rate of [`RateLimit::UnsentReplies`], per second.
pub const UNSENT_REPLIES_PER_S: u32 = 500;

/// Configuration of this node. The agent writes it when it loads the data plane, and when limits or `trace` change.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// Key of the flow hash.
    pub hash_key: HashKey,
    /// Key of the authentication tag in forward headers.
    pub forward_auth_key: [u64; 2],
    /// The IPv4 address for forwarded packets from other nodes; zero: none.
    pub hop4: Address,
    /// The same for IPv6.
    pub hop6: Address,
    /// The cluster id.
    pub cluster: u32,
    /// Number of slots, minus one.
    pub slot_mask: u32,
    /// New flows per second for each service and CPU; 0: no limit.
    pub new_flows: u32,
    /// New flows per second from each source prefix, for each service and node; 0: no limit.
    pub new_flows_per_source: u32,
    /// Inserts per second into the flow table for each service and CPU; 0: no limit.
    pub flow_inserts_per_s: u32,
    /// ICMP errors and TCP resets per second for each service and CPU.
    pub replies: u32,
    /// Idle timeout of flow entries in seconds, by [`flow::FlowState`].
    pub idle: [u32; 8],
    /// This node's id.
    pub id: u8,
    /// Shed level of the busiest CPU, 0..=3. The timer may lower it; see [`crate::peer_liveness::shed_level`].
    pub shed_level: u8,
    /// Mode of `trace`: a constant of [`trace::switch`].
    pub trace: u8,
    /// Whether any VIP is a prefix. If not, the prefix lookup is skipped.
    pub prefixes: u8,
    /// 1: XDP sends flow events to the agent, since flows are replicated.
    pub emit_flow_events: u8,
    /// 1: denied packets get a TCP reset or port unreachable.
    pub reply_to_denied: u8,
    /// Minimum shed level, independent of the load.
    pub min_shed_level: u8,
    /// 1: the node is [stale](crate::pipeline::route). The timer writes it in every round.
    pub is_stale: u8,
    /// 1: packets that are for no VIP may be replies to [translate](crate::pipeline::nat).
    pub has_nat: u8,
    /// 1: the node is unreachable for a [drill](crate::pipeline::drill). The timer writes it in every round.
    pub is_in_drill: u8,
    /// Zero.
    pub pad: [u8; 6],
    /// This node's source addresses for IPv4 and for IPv6; zero: none. Replies to the first skip the service lookup.
    pub own_sources: [[Address; snat::ADDRESSES]; 2],
    /// The members' addresses for [source NAT](crate::pipeline::snat).
    pub snat_sources: snat::SnatSources,
}

impl LocalNode {
    /// Returns this node's source address with this number; zero: it has none.
    #[inline(always)]
    pub fn own_source(&self, number: u8, v6: bool) -> Address {
        self.own_sources[usize::from(v6)][masked::<{ snat::ADDRESSES }>(number.into())].in_family(v6)
    }

    /// Whether new flows need admission control.
    #[inline(always)]
    pub fn limits_new_flows(&self) -> bool {
        self.shed_level != 0 || self.new_flows != 0 || self.new_flows_per_source != 0
    }
}

/// A slot: the owner candidates for its flows.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slot {
    /// Nodes by rank: primary, secondary, two more; 0: none.
    pub ranks: [u8; RANKS],
    /// The owner before the last change, while the new owner may not know all flows yet; 0: none.
    pub previous: u8,
    /// Zero.
    pub pad: [u8; 3],
    /// Log index of the last change: the slot's version.
    pub version: u64,
}

/// A set of nodes, such as those that are alive: one bit for each id.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeSet {
    /// 64 nodes per word.
    pub words: [u64; NODES / 64],
}

impl NodeSet {
    /// Returns whether a node is alive.
    #[inline(always)]
    pub fn is_alive(&self, node: u8) -> bool {
        self.bit(node) == 1
    }

    /// Returns the bit of a node.
    #[inline(always)]
    pub fn bit(&self, node: u8) -> u64 {
        self.words[masked::<{ NODES / 64 }>((node >> 6).into())] >> (node & 63) & 1
    }

    /// Sets or clears a node's bit.
    pub fn set(&mut self, node: u8, alive: bool) {
        let word = usize::from(node) / 64;
        let bit = 1u64 << (node % 64);
        if alive { self.words[word] |= bit } else { self.words[word] &= !bit }
    }

    /// Returns whether the bit of a node is set, for sets that do not mean "alive".
    #[inline(always)]
    pub fn contains(&self, node: u8) -> bool {
        self.is_alive(node)
    }
}

/// The node that forwarded a packet, and from bit 8 on its [`Mark`]; 0: not forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(transparent)]
pub struct ForwardedBy(pub u32);

impl ForwardedBy {
    /// Not forwarded.
    pub const NONE: Self = Self(0);

    /// Forwarded by this node, with this mark.
    #[inline(always)]
    pub const fn new(node: u8, mark: Mark) -> Self {
        Self(node as u32 | (mark.0 as u32) << 8)
    }

    /// Forwarded by this node, as the packet's first hop.
    #[inline(always)]
    pub const fn forwarded(node: u8) -> Self {
        Self::new(node, Mark::FIRST)
    }

    /// What the sender expects of the receiver.
    #[inline(always)]
    pub const fn mark(self) -> Mark {
        Mark((self.0 >> 8) as u8)
    }

    /// Whether the sender has chosen a backend on the receiver.
    #[inline(always)]
    pub const fn is_delivered(self) -> bool {
        self.mark().0 == Mark::DELIVER.0
    }

    /// The node that forwarded it; 0: none.
    #[inline(always)]
    pub const fn sender(self) -> u8 {
        self.0 as u8
    }

    /// Whether no node forwarded it.
    #[inline(always)]
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }
}

/// Packets, bytes and connections.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Packets.
    pub packets: u64,
    /// Bytes of the IP packets, without link-layer headers.
    pub bytes: u64,
    /// New connections, see [`opens_connection`](crate::pipeline::path::opens_connection). A backend has all of them at
    /// its first path.
    pub connections: u64,
}

impl Traffic {
    /// No service has this id. Its entry has the connections of all services, so that their sum costs one lookup.
    pub const ALL_SERVICES: u32 = 0;

    /// Adds up counters, such as those of all CPUs.
    pub fn sum(counts: impl IntoIterator<Item = Self>) -> Self {
        counts.into_iter().fold(Self::default(), |sum, count| Self {
            packets: sum.packets.wrapping_add(count.packets),
            bytes: sum.bytes.wrapping_add(count.bytes),
            connections: sum.connections.wrapping_add(count.connections),
        })
    }
}

macro_rules! no_padding {
    ($($name:ty = $size:expr),* $(,)?) => {$(
        const _: () = assert!(core::mem::size_of::<$name>() == $size, "implicit padding would leak into map keys");
        // SAFETY: `repr(C)` integers without padding: their sizes add up to the total, as asserted above.
        #[cfg(feature = "user")]
        unsafe impl aya::Pod for $name {}
    )*};
}
pub(crate) use no_padding;

no_padding! {
    LocalNode = 96 + 16 + 32 + 4 * 6 + 32 + 8 + 8 + 2 * 16 * snat::ADDRESSES + size_of::<snat::SnatSources>(),
    Slot = 16,
    NodeSet = 32,
    Traffic = 24,
    Address = 16,
}
