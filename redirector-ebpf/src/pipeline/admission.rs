//! Admission control. Checks a new flow against the shed level, by its priority, and against the rate limits.
//! At the highest shed level it also denies all packets of the lowest priority.
//!
//! | shed level | denied |
//! |---|---|
//! | 1 | new flows of priority low |
//! | 2 | new flows of priority low and normal |
//! | 3 | new flows of priority low, normal and high; every packet of priority low |
//!
//! The node's level is that of its busiest CPU. Each step of a CPU's [relief](Tables::shed_relief) exempts one more
//! priority there, from high to low.
//!
//! Priority critical is never denied. For UDP of a stateful service, only the flow table shows whether a flow is new,
//! so the flow stage checks it. UDP and ICMP of a stateless service have no new flows: they are denied at
//! level 3 only.

use super::context::PacketContext;
use crate::abi::SOURCE_CELLS;
use crate::atomic::SharedU64;
use crate::flow_hash::mix;
use crate::packet::Packet;
use crate::tables::cpu_block::SERVICES_PER_CPU;
use crate::tables::service::option;
use crate::tables::{DeniedKey, DenyReason, LocalNode, RateLimit, Service, Tables};

/// Priorities by number.
pub mod class {
    /// Never denied.
    pub const CRITICAL: u8 = 0;
    /// Denied last.
    pub const HIGH: u8 = 1;
    /// The default.
    pub const NORMAL: u8 = 2;
    /// Denied first.
    pub const LOW: u8 = 3;
}

/// The highest shed level.
pub const LEVEL_MAX: u8 = 3;

const SECOND_NS: u64 = 1_000_000_000;
/// The burst of a rate limit: the events of this much time may pass at once.
const BURST_NS: u64 = SECOND_NS / 10;

/// Whether new flows of this priority are denied at this shed level.
#[inline(always)]
pub fn is_shed(class: u8, level: u8) -> bool {
    class != class::CRITICAL && class + level > class::LOW
}

/// Returns the packet's priority: the service's, or with the DSCP option that of the class selector (RFC 2474). Class
/// selector 0 keeps the service's priority, except for DSCP 1, "lower effort" (RFC 8622).
#[inline(always)]
pub fn class(service: &Service, packet: &Packet) -> u8 {
    if !service.has(option::DSCP) {
        return service.class;
    }
    let dscp = packet.tos >> 2;
    match dscp >> 3 {
        0 if dscp == 1 => class::LOW,
        0 => service.class,
        1 => class::LOW,
        2 => class::NORMAL,
        3 | 4 => class::HIGH,
        _ => class::CRITICAL,
    }
}

/// Returns whether the packet's client may use its service.
#[inline(always)]
pub fn is_client_allowed<T: Tables>(tables: &T, context: &PacketContext) -> bool {
    match &context.service {
        Some(service) if service.has(option::RESTRICTED) => {
            tables.lists_client(service.id.into(), &context.packet.tuple.src)
        }
        _ => true,
    }
}

/// Checks whether a new flow is admitted, and counts it against the rate limits.
///
/// # Errors
/// - [`DenyReason::Level`] if the flow's priority is being shed.
/// - [`DenyReason::Source`] if its source exceeds the rate limit per source.
/// - [`DenyReason::NewFlows`] if all new flows of the service exceed the rate limit.
#[inline(always)]
pub fn new_flow<T: Tables>(tables: &T, node: &LocalNode, service: &Service, packet: &Packet) -> Result<(), DenyReason> {
    let class = class(service, packet);
    if is_shed(class, node.shed_level) && class > tables.shed_relief() {
        Err(DenyReason::Level)
    } else if node.new_flows_per_source != 0 && !tables.try_acquire_for_source(service.id, source_prefix(packet)) {
        // This check comes first, so that one source cannot use up the limit that all sources share.
        Err(DenyReason::Source)
    } else if !is_within_limit(tables, service.id, RateLimit::NewFlows, node.new_flows) {
        Err(DenyReason::NewFlows)
    } else {
        Ok(())
    }
}

/// Checks a packet of an existing flow. Denies only the lowest priority at the highest shed level.
///
/// # Errors
/// [`DenyReason::Established`] if the packet is shed.
#[inline(always)]
pub fn any<T: Tables>(tables: &T, node: &LocalNode, service: &Service, packet: &Packet) -> Result<(), DenyReason> {
    if node.shed_level >= LEVEL_MAX && class(service, packet) >= class::LOW && tables.shed_relief() == 0 {
        Err(DenyReason::Established)
    } else {
        Ok(())
    }
}

/// Counts one event against a service's limit of `rate` per second; 0: no limit. Returns whether it is allowed.
#[inline(always)]
pub fn is_within_limit<T: Tables>(tables: &T, service: u16, limit: RateLimit, rate: u32) -> bool {
    rate == 0 || tables.try_acquire(service, limit, rate)
}

/// Returns the time for the rate limits of a service. Services that share their words have clocks that are far apart, so a
/// time stored by another one looks expired. They restart each other's counts, but cannot use up each other's limits.
#[inline(always)]
pub fn clock_of(service: u16, now: u64) -> u64 {
    now.wrapping_add((u64::from(service) / SERVICES_PER_CPU as u64) << 56)
}

/// Returns the /24 or the /56 of the packet's source.
#[inline(always)]
fn source_prefix(packet: &Packet) -> u64 {
    let src = &packet.tuple.src;
    if packet.v6 { u64::from_be(src.pair(0)) & !0xff } else { u64::from(u32::from_be(src.words[0]) & !0xff) }
}

/// Counts a new flow against the limit of its source prefix at its service. Returns whether it is within the limit.
///
/// Prefixes share cells. Each prefix offsets the clock by its hash, so a time stored by another prefix looks expired. A
/// flood from forged sources thus only restarts the counts, and cannot use up the limit of another prefix.
#[inline(always)]
pub fn try_acquire_for_source<'a>(
    node: &LocalNode,
    service: u16,
    prefix: u64,
    now: u64,
    cell: impl Fn(u32) -> Option<&'a SharedU64>,
) -> bool {
    let sum = prefix.wrapping_mul(node.hash_key[0] | 1).wrapping_add(service.into());
    let hash = mix(sum, node.hash_key[1] | 1, node.hash_key[2] | 1);
    let now = now.wrapping_add(hash);
    try_acquire(cell(hash as u32 & (SOURCE_CELLS as u32 - 1)), node.new_flows_per_source, now)
}

/// Counts one event against a limit of `rate` per second. Returns whether it is within the limit. The burst is a tenth
/// of a second, but at least one event.
///
/// The word holds the monotonic time in nanoseconds at which the full burst is available again (generic cell rate
/// algorithm, ITU-T I.371). So one word is enough, and nothing has to refill it.
///
/// All CPUs share the word of a source, and write it without a compare-and-swap. Events that several CPUs check at the
/// same time count as one, so *n* CPUs admit at most *n* times the rate. Measured with two CPUs, ten million events per
/// second in total and rates from 100 to 1,000,000: up to 12 % more than the rate and one burst. A compare-and-swap
/// would need 32 more bytes of stack.
#[inline(always)]
pub fn try_acquire(limit: Option<&SharedU64>, rate: u32, now: u64) -> bool {
    let Some(word) = limit else { return true };
    if rate == 0 {
        return true;
    }
    let Some(after) = after_event(word, rate, now) else { return false };
    word.store(after);
    true
}

/// Returns the word of a limit after one more event, or `None` if that exceeds the limit. `rate` must not be 0.
#[inline(always)]
pub(super) fn after_event(word: &SharedU64, rate: u32, now: u64) -> Option<u64> {
    let cost = SECOND_NS / u64::from(rate);
    let burst = if cost > BURST_NS { cost } else { BURST_NS };
    // A time in the past wraps around. No burst lasts 2^32 ns.
    let ahead = word.load().wrapping_sub(now);
    let used = if ahead >> 32 == 0 { ahead + cost } else { cost };
    (used <= burst).then_some(now.wrapping_add(used))
}

/// Returns the key of the counter for a denied packet.
#[inline(always)]
pub fn denied_key(context: &PacketContext) -> DeniedKey {
    let (service, class) = match &context.service {
        Some(service) => (service.id, class(service, &context.packet)),
        None => (0, 0),
    };
    DeniedKey(service as u32 | (class as u32) << 16 | (context.deny_reason as u32).wrapping_sub(1) << 24)
}
