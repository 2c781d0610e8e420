//! The small tables that most packets read. They are the programs' global data: its address is a constant of the code, so
//! a read needs no call and no check for null. An array has room for all ids, which spares the bounds check too.

use super::liveness::TimerState;
use super::passive_check::{FlowSample, SAMPLE_CELLS};
use super::service_cache::{SETS, ServiceCacheSet, VIP_FILTER_WORDS};
use super::{Backend, LocalNode, NodeSet, Path, Pool, RouteRanges, XdpInterface};
use crate::abi::INTERFACES_MAX;
use crate::atomic::SharedU64;

/// Backends, paths and pools have ids of 16 bits.
pub const IDS: usize = 1 << u16::BITS;

/// Room for the ids of next hops: one for each path, and for each link to a node.
pub const NEIGHBOURS: usize = 2 * IDS;

/// All global data. The agent writes it, unless a field says otherwise.
///
/// The smallest fields come first, since an instruction has only 16 bits for an offset.
#[repr(C)]
pub struct Globals {
    /// This node.
    pub node: LocalNode,
    /// The attached interfaces, by number.
    pub interfaces: [XdpInterface; INTERFACES_MAX],
    /// The nodes that are alive. Written by the timer, and by the agent until the timer starts.
    pub alive: NodeSet,
    /// The nodes that are not [fit](crate::pipeline::owner). Written by the timer.
    pub unfit: NodeSet,
    /// The first set of the half of [`Self::service_cache`] that packets use.
    pub service_cache_start: SharedU64,
    /// Clients that share a route: IPv4, then IPv6.
    pub route_ranges: [RouteRanges; 2],
    /// One bit for each hash of a VIP, or of a backend in mode `nat`.
    pub vip_filter: [u64; VIP_FILTER_WORDS],
    /// The timer's state, with the clock of the packets. Written by the timer.
    pub timer: TimerState,
    /// The service cache is replaced as a whole: the agent fills one half while packets use the other.
    pub service_cache: [ServiceCacheSet; 2 * SETS],
    /// Paths, by id.
    pub paths: [PathLine; IDS],
    /// Backends, by id.
    pub backends: [Backend; IDS],
    /// Pools, by id.
    pub pools: [Pool; IDS],
    /// The MAC address of each next hop, by id. XDP also writes one when it sees a reply; the last write wins.
    pub neighbours: [SharedU64; NEIGHBOURS],
    /// Samples of new flows, for the passive check. Written by XDP.
    pub flow_samples: [FlowSample; SAMPLE_CELLS],
}

/// All that a packet needs of a path, in one cache line.
#[repr(C, align(64))]
pub struct PathLine {
    /// It never changes while it is in use.
    pub path: Path,
    /// A constant of [`alive`](super::path::alive). Written by the timer for tracked paths, and by the agent for new ones.
    pub alive: SharedU64,
}

const _: () = assert!(size_of::<PathLine>() == 64);
