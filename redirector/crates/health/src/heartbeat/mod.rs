//! Sends heartbeats to every peer over every link, and to the ends of paths, on a real-time thread.
//!
//! [`redirector_node::heartbeats`] decides which are due, and what follows from the replies.

mod path_monitors;
mod sender;
mod stats;
#[cfg(test)]
mod tests;

pub use sender::{HeartbeatSender, Watcher};
pub use stats::{LatencyBuckets, LatencySummary, PathMonitorStats};
