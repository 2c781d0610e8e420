//! Measures the health of this host: /proc, PSI, netlink and a timed fsync.
//!
//! [`HostCollector`] reads the host. It checks the disk on a separate thread, so that a stalled disk blocks nothing
//! else. [`redirector_node::shedding`] turns the metrics into a score and a share of the slots.

mod collector;
pub mod interface_stats;
pub mod interfaces;
mod receive_drops;
mod storage;

pub use collector::{HostCollector, HostFacts};
pub use receive_drops::XdpPackets;
