//! What a node reports about its peers and the links to them.

use redirector_health::heartbeat::{LatencyBuckets, LatencySummary};
use redirector_node::heartbeats::detector::PeerState;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

/// Liveness for `get nodes`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LivenessStatus {
    pub peers: Vec<PeerStatus>,
    pub links: Vec<LinkStatus>,
    /// How late the heartbeat thread woke up, in µs.
    pub lateness_us: LatencySummary,
    /// Heartbeat rounds that were skipped because the thread woke up too late.
    pub skipped: u64,
    /// Whether the heartbeat thread has real-time priority.
    pub real_time: bool,
    /// Hours since the agent started.
    pub hours: f64,
}

/// State of a peer, for `get nodes`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PeerStatus {
    /// Node id.
    pub node: NodeId,
    /// Its state by this node's heartbeats.
    pub state: PeerState,
    /// Time in this state, in ms.
    pub state_age_ms: u64,
    /// How often the peer was suspected since the agent started.
    pub suspicions: u64,
    /// How often it came back with the same incarnation, so that the suspicion was false.
    pub false_suspicions: u64,
}

/// Heartbeat statistics of one link.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LinkStatus {
    /// The peer.
    pub node: NodeId,
    /// The interface id.
    pub interface: u8,
    /// Heartbeats that measured the round trip since the agent started: one in eight.
    pub sent: u64,
    /// Replies to them.
    pub answered: u64,
    /// Round-trip times, in µs.
    pub round_trip_us: LatencySummary,
    /// The same times in buckets.
    pub round_trips: LatencyBuckets,
    /// Times between two responses, in µs.
    pub gap_us: LatencySummary,
}
