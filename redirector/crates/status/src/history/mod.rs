//! Fault history. Each node records events and outages; together these give [`incidents`] and [`availability`].

pub mod availability;
mod cluster;
mod failover_times;
pub mod incidents;
mod node_history;
mod outage_log;

pub use cluster::{ClusterHistory, PlacedHistory};
pub use failover_times::{FailoverTimes, TimeHistogram};
pub use node_history::NodeHistory;
pub use outage_log::{ObservedSpan, OffTime, OutageCause, OutageLog, RecordedOutage};
