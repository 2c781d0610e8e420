//! Path and backend health: decides which paths and backends are used, from heartbeats, probes, BFD and passive checks.
//!
//! ```text
//! sender ─ heartbeats ─► ends of paths ─ replies ─► own XDP ─► MONITOR_RX ─► kernel timer ─► PATH_ALIVE ─► packets
//!                                                    └─► path_state ─ alive epochs ─► TRACKED_PATHS ─┘
//! ```
//!
//! The kernel timer suspects a path without the agent; see [`redirector_ebpf::path_liveness`]. Only the agent marks a
//! path alive, and the state machine in [`path_state`] decides when.

mod answers;
pub(crate) mod checker;
pub(crate) mod down_cause;
mod monitor_ids;
pub mod passive;
pub(crate) mod path_state;
pub(crate) mod pool_verdict;
pub(crate) mod probe;
mod results;
mod rise_fall;
pub(crate) mod service_check;
pub(crate) mod test_packets;
