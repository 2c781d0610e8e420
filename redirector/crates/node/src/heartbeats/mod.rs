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

/// Returns the time limit for the reply to a heartbeat that is sent once per `interval`.
pub(crate) fn reply_timeout(interval: Duration) -> Duration {
    (interval / 4).max(Duration::from_micros(500))
}
