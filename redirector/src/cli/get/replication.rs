//! `get replication`: how many flows each peer has received, and how many are waiting. It needs the agent.

use anyhow::Result;
use redirector_base::node::NodeId;
use redirector_cluster::flow_sync::{PeerCounters, SyncState};
use serde::Serialize;

use crate::api::view;
use crate::cli::output::{Format, Output, Row};
use crate::cli::target::Target;

#[derive(Serialize)]
struct Line {
    node: String,
    #[serde(flatten)]
    counters: PeerCounters,
}

impl Row for Line {
    const HEADER: &'static str = "NODE STATE SENT ACKNOWLEDGED BACKLOG BATCHES FAILED BYTES RESYNCS LAG-P50 LAG-P99";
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
        let lags = [counters.lag.p50, counters.lag.p99].map(|lag| format!("{:.1} ms", lag as f64 / 1000.0));
        let head = [node.clone(), state.to_owned()].into_iter();
        head.chain(counts.map(|count| count.to_string())).chain(lags).collect()
    }
}

/// Shows a table with one row for each peer. JSON and YAML have all counters.
pub(super) fn show(target: &Target, output: Output) -> Result<()> {
    let counters = target.view("/v1/replication", view::replication)?;
    if !matches!(output.format(), Format::Table) {
        return output.print(&counters);
    }
    let nodes = target.view("/v1/nodes", view::nodes)?;
    let name =
        |id: NodeId| nodes.iter().find(|node| node.id == id).map_or_else(|| format!("n{id}"), |node| node.name.clone());
    output.list(counters.peers.into_iter().map(|(id, counters)| Line { node: name(id), counters }))
}
