//! Load shedding: measures the load of this node, and denies some packets and pauses some work when it is overloaded.
//!
//! ```text
//! /proc/stat, counters, flow tables, queue ─► Meter ─► load ─► Levels ─► shed level ┬─► LOCAL_NODE (packets, XDP)
//!                                                                                   ├─► heartbeats
//!                                                                                   └─► work (the agent's own)
//! ```
//!
//! [`redirector_node::shedding`] has `Meter` and `Levels`. [`redirector_ebpf::pipeline::admission`] decides which
//! packets each level denies, and [`work`] which of the agent's work pauses.

pub mod capacity;
pub mod shedder;
pub mod work;
