//! What each CPU writes for itself, without a lock. It is one block, so that a packet needs one lookup for all of it.
//!
//! The kernel gives it memory for each possible CPU, so it has room only for the lower ids of services and backends, which
//! are given out first. All CPUs share the counters of greater ids.

use core::cell::Cell;

use super::deferred_flows::DeferredFlows;
use super::route::{CachedRoute, ROUTE_CACHE_BITS};
use super::{RATE_LIMITS, Traffic};
use crate::atomic::SharedU64;

/// The services below this id have counters and rate limits on each CPU.
pub const SERVICES_PER_CPU: usize = 1 << 10;

/// The backends below this id have counters on each CPU.
pub const BACKENDS_PER_CPU: usize = 1 << 12;

/// Room for the [reasons](crate::reason::Reason).
pub const REASONS: usize = 128;

/// Counters of a backend: one for the rank of each path, and [one](super::nat::REPLY_COUNTER) for translated replies.
pub type BackendCounters = [TrafficCounter; 4];

/// The block of one CPU. Written by XDP.
#[repr(C, align(64))]
pub struct CpuBlock {
    /// Packets by reason.
    pub reasons: [SharedU64; REASONS],
    /// How many priorities, from high to low, are exempt from load shedding. The node's shed level is that of its busiest
    /// CPU, and the others need not deny as much. Written by the agent.
    pub shed_relief: SharedU64,
    /// Traffic by service.
    pub services: [TrafficCounter; SERVICES_PER_CPU],
    /// Traffic by backend.
    pub backends: [BackendCounters; BACKENDS_PER_CPU],
    /// Rate limits by service. Greater ids [share](crate::pipeline::admission::clock_of) these words.
    pub rate_limits: [[SharedU64; RATE_LIMITS]; SERVICES_PER_CPU],
    /// Recent routes of translated replies. Nothing else reads them.
    pub routes: [Cell<CachedRoute>; 1 << ROUTE_CACHE_BITS],
    /// The connections whose copies are deferred.
    pub deferred: DeferredFlows,
}

/// Counts [`Traffic`].
#[repr(C)]
pub struct TrafficCounter {
    /// As [`Traffic::packets`].
    pub packets: SharedU64,
    /// As [`Traffic::bytes`].
    pub bytes: SharedU64,
    /// As [`Traffic::connections`].
    pub connections: SharedU64,
}

impl TrafficCounter {
    /// Returns what it has counted.
    pub fn read(&self) -> Traffic {
        Traffic { packets: self.packets.load(), bytes: self.bytes.load(), connections: self.connections.load() }
    }

    /// Starts again at zero. No packet may use it meanwhile.
    pub fn clear(&self) {
        [&self.packets, &self.bytes, &self.connections].into_iter().for_each(|word| word.store(0));
    }
}
