//! A table of `get nodes`: how many flows each peer has received, and how many are waiting.

use anyhow::Result;
use redirector_cluster::flow_sync::{PeerCounters, SyncState};
use redirector_types::node::NodeId;
use serde::Serialize;

use crate::api::view::{Node, Replication};
use crate::cli::output::{Output, Row, duration_us};

#[derive(Serialize)]
struct Line {
    node: String,
    #[serde(flatten)]
    counters: PeerCounters,
}

impl Row for Line {
    const HEADER: &'static str =
        "FLOWS-TO STATE SENT ACKNOWLEDGED BACKLOG BATCHES FAILED BYTES RESYNCS LAG-P50 LAG-P99";
    const WIDE: &'static str = "BATCHES BYTES";

    fn cells(&self) -> Vec<String> {
        let Self { node, counters } = self;
        let state = match counters.state {
            SyncState::Disconnected => "disconnected",
            SyncState::Syncing => "syncing",
            SyncState::InSync => "in-sync",
        };
        let counts = [
            counters.sent,
            counters.acknowledged,
            counters.backlog,
            counters.batches,
            counters.failed,
            counters.bytes,
            counters.full_syncs,
        ];
        let lags = [counters.lag.p50, counters.lag.p99].map(duration_us);
        let head = [node.clone(), state.to_owned()].into_iter();
        head.chain(counts.map(|count| count.to_string())).chain(lags).collect()
    }
}

/// Prints a row for each peer.
pub(super) fn print(replication: Replication, nodes: &[Node], output: Output) -> Result<()> {
    let name =
        |id: NodeId| nodes.iter().find(|node| node.id == id).map_or_else(|| format!("n{id}"), |node| node.name.clone());
    output.section(replication.peers.into_iter().map(|(id, counters)| Line { node: name(id), counters }))
}
