//! Peer liveness, the agent's part: sends heartbeats to every peer over every link, and decides when a peer becomes
//! alive.
//!
//! ```text
//! Sender (real-time thread) ─ requests ─► peers' XDP ─ replies ─► own XDP ─► HEARD ─► kernel timer ─► ALIVE ─► packets
//!     └─ statistics, changes ─► Detector (in the agent) ─ alive epochs ─► WATCHED ──────────┘
//! ```
//!
//! The kernel timer suspects a peer without the agent; see [`redirector_ebpf::liveness`]. Only the agent marks a peer
//! alive, and the [`FailureDetector`] decides when. All times are monotonic.

mod detector;
mod path_monitors;
mod schedule;
mod sender;
mod stats;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use detector::{AGENT_TIMEOUT, FailureDetector, Observation, Peer, PeerAction, PeerState, SelfState};
pub use path_monitors::{MonitorTarget, PathMonitorPlan};
pub use schedule::{Changes, HeartbeatPlan, HeartbeatScheduler, LinkPlan};
pub use sender::{HeartbeatSender, StartError, Watcher};
pub use stats::{LatencyBuckets, LatencySummary, PathMonitorStats};

/// Time limit for a heartbeat reply, as a fraction of the interval.
pub const REPLY_TIMEOUT_DIVISOR: u32 = 4;

/// Shortest time limit for a heartbeat reply.
pub const REPLY_TIMEOUT_MIN: Duration = Duration::from_micros(500);
