//! What a node remembers about faults.

mod failover_times;

pub use failover_times::{FailoverTimes, TimeHistogram};
