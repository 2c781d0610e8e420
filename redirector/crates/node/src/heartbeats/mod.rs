//! Heartbeats between nodes: which are due, and which peers are alive.
//!
//! ```text
//! schedule ─ requests ─► peers' XDP ─ replies ─► own XDP ─► LINK_RX ─► kernel timer ─► ALIVE_NODES ─► packets
//!                                                              │            ▲
//!                                     detector ◄─► controller ◄┘            │
//!                                                      └─ alive epochs ─► TRACKED_PEERS
//! ```
//!
//! The kernel timer suspects a peer without the agent; see [`redirector_ebpf::peer_liveness`]. Only the agent marks a
//! peer alive. The [`detector`] decides when, and the [`controller`] connects it to the maps.

pub mod controller;
pub mod detector;
pub mod incarnation;
pub mod schedule;
#[cfg(test)]
mod tests;

use std::time::Duration;

/// Time limit for a heartbeat reply, as a fraction of the interval.
pub const REPLY_TIMEOUT_DIVISOR: u32 = 4;

/// Shortest time limit for a heartbeat reply.
pub const REPLY_TIMEOUT_MIN: Duration = Duration::from_micros(500);
