//! Health of this host: metrics, the health score, and the share of slots that the node takes.
//!
//! ```text
//! /proc, PSI, netlink, a timed fsync ─► metrics ─► areas (25 points each) ─► score ─► SlotShare ─► share of the slots
//! ```
//!
//! [`Metrics`] and [`SlotShare`] work without clock and kernel. [`HostCollector`] reads the host. It checks the disk on
//! a separate thread, so that a stalled disk blocks nothing else.

mod collector;
pub mod interface_stats;
mod metric;
mod neighbours;
mod pinger;
mod receive_drops;
mod slot_share;
mod storage;
mod thresholds;

pub use collector::{Host, HostCollector};
pub use metric::{AreaStatus, MetricStatus, MetricValue, Metrics, Severity};
pub use neighbours::{Hop, Neighbours, Unresolved};
pub use pinger::Pinger;
pub use slot_share::SlotShare;
pub use thresholds::{Area, Metric};
