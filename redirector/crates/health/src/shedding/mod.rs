//! Load shedding: measures the load of this node, and denies some packets and pauses some work when it is overloaded.
//!
//! ```text
//! /proc/stat, counters, flow tables, queue ─► Meter ─► load ─► Levels ─► shed level ┬─► LOCAL_NODE (packets, XDP)
//!                                                                                   ├─► heartbeats
//!                                                                                   └─► work (the agent's own)
//! ```
//!
//! [`Meter`] and [`Levels`] work without clock and kernel. [`redirector_ebpf::pipeline::admission`] decides which
//! packets each level denies, and [`work`] which of the agent's work pauses.

pub mod capacity;
mod levels;
mod load;
pub mod shedder;
pub mod work;

pub use levels::LEVELS;
pub use levels::Levels;
pub use load::Load;
pub(crate) use load::{Meter, Sample};
