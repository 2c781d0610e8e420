//! Counters of flow replication, for `get stats` and metrics.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use redirector_ebpf::tables::flow::{FlowRecord4, FlowRecord6};
use redirector_health::heartbeat::LatencyBuckets;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::replicated_flows;

/// All counters of flow replication.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Counters {
    /// Flow events from XDP.
    pub events: u64,
    /// Events lost because a ring or queue was full. Each loss starts a full sync of every peer.
    pub events_lost: u64,
    /// Flows that need a copy on another node.
    pub flows: u64,
    /// Memory per replicated flow on each node, in bytes, in the worst case.
    pub flow_bytes: FlowBytes,
    /// Flows received from peers.
    pub received: Received,
    /// Flows sent to peers, by node id.
    #[schema(value_type = BTreeMap<String, PeerCounters>)]
    pub peers: BTreeMap<NodeId, PeerCounters>,
}

/// Memory for one replicated flow, in bytes: flow entry, flow record and its part of [`replicated_flows`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FlowBytes {
    pub ipv4: usize,
    pub ipv6: usize,
}

impl Default for FlowBytes {
    fn default() -> Self {
        // The flow table has one spare bucket for every two main buckets.
        let of = |record: usize| (size_of::<u64>() + record) * 3 / 2 + replicated_flows::FLOW_BYTES;
        Self { ipv4: of(size_of::<FlowRecord4>()), ipv6: of(size_of::<FlowRecord6>()) }
    }
}

/// Flows received from peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Received {
    /// Batches applied.
    pub batches: u64,
    /// Flows inserted or updated in the flow table.
    pub applied: u64,
    /// Flows ignored because this node has newer data.
    pub kept: u64,
    /// Flows for which two nodes had chosen different backends. One choice was dropped.
    pub conflicts: u64,
    /// Conflicts in which this node's choice was dropped.
    pub conflicts_lost: u64,
    /// Flows whose service or backend is unknown on this node. The sender sends them again.
    pub unknown_names: u64,
    /// Flows whose bucket was full of assured flows. The sender sends them again.
    pub full: u64,
    /// Damaged batches. The sender sends them again.
    pub damaged: u64,
    /// Batches that arrived after a later one.
    pub stale: u64,
    /// Invalid batches, or batches of another version or cluster.
    pub rejected: u64,
}

/// Sync state of a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SyncState {
    /// No connection.
    #[default]
    Disconnected,
    /// A full sync is running: the peer lacks older flows.
    Syncing,
    /// The peer has all flows that it needs, except the changes of the last moments.
    InSync,
}

/// Flows sent to one peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PeerCounters {
    /// Sync state.
    pub state: SyncState,
    /// Whether it was in sync before a change of the slot table, which the sender has not applied yet.
    #[serde(skip)]
    pub was_in_sync: bool,
    /// Flows sent.
    pub sent: u64,
    /// Flows that the peer has acknowledged.
    pub acknowledged: u64,
    /// Flows that the peer could not store.
    pub missed: u64,
    /// Batches sent.
    pub batches: u64,
    /// Batches that failed: lost, overtaken, damaged or rejected.
    pub failed: u64,
    /// Failed batches that arrived damaged.
    pub damaged: u64,
    /// Bytes of all batches.
    pub bytes: u64,
    /// Full syncs started.
    pub full_syncs: u64,
    /// Full syncs started because the peer's queue was full.
    pub overflows: u64,
    /// Flows that wait to be sent or acknowledged.
    pub backlog: u64,
    /// How long the oldest of them has waited, in ms.
    #[serde(default)]
    pub waiting_ms: u64,
    /// Time from a flow change to the peer's acknowledgement.
    pub lag: Lag,
}

/// Marks peers in sync as syncing. Call it when peers may need more flows: the counters are older than that change.
pub fn outdate(peers: &mut BTreeMap<NodeId, PeerCounters>) {
    for peer in peers.values_mut() {
        if peer.state == SyncState::InSync {
            peer.state = SyncState::Syncing;
            peer.was_in_sync = true;
        }
    }
}

/// Lag in µs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Lag {
    pub p50: u64,
    pub p99: u64,
    pub max: u64,
    pub buckets: LatencyBuckets,
}

impl Lag {
    /// Returns the quantiles of a histogram in µs.
    pub(super) fn of(histogram: &Histogram<u64>) -> Self {
        let at = |quantile| histogram.value_at_quantile(quantile);
        Self { p50: at(0.5), p99: at(0.99), max: histogram.max(), buckets: LatencyBuckets::of(histogram) }
    }
}
