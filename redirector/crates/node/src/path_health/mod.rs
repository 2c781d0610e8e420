//! Path health: from the results of checks to the paths and backends that packets use.
//!
//! ```text
//! probes ─► rise_fall ─────┐
//! TCP counters ─► passive ─┼─► path_state ─► backends ─► overlay of the tables
//! heartbeats, BFD ─────────┘
//! ```
//!
//! The kernel timer suspects a path without the agent; see [`redirector_ebpf::path_liveness`]. Only the agent marks a
//! path alive, and [`path_state`] decides when. `redirector-health` runs the checks.

pub mod backends;
pub mod monitor_ids;
pub mod passive;
pub mod path_state;
pub mod rise_fall;
