//! Shedding: an overloaded node denies its least important packets, and an unhealthy node gives slots away.
//!
//! ```text
//! CPU time, counters ─► load ─► levels ─► shedder ─► shed level of each CPU
//! /proc, PSI, netlink, disk ─► metric (graded by thresholds) ─► health score ─► slot_share ─► share of the slots
//! ```
//!
//! [`redirector_ebpf::pipeline::admission`] decides which packets each level denies. `redirector-health` measures.

pub mod levels;
pub mod load;
pub mod metric;
pub mod shedder;
pub mod slot_share;
pub mod thresholds;
