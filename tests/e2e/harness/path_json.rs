//! JSON output of `get paths`.

use anyhow::Result;
use serde::Deserialize;

use super::Cluster;

/// An entry of `get paths -o json`.
#[derive(Debug, Deserialize)]
pub(crate) struct Path {
    pub(crate) pool: String,
    pub(crate) backend: String,
    pub(crate) rank: u8,
    pub(crate) alive: bool,
    pub(crate) health: Option<Health>,
    pub(crate) packets: u64,
}

/// Health of a path, from the agent.
#[derive(Debug, Deserialize)]
pub(crate) struct Health {
    pub(crate) state: String,
    pub(crate) reason: Option<String>,
    pub(crate) heartbeats: Option<Heartbeats>,
    pub(crate) probe: Option<Probe>,
    pub(crate) passive_check: Option<Flows>,
}

/// Result of the passive check.
#[derive(Debug, Deserialize)]
pub(crate) struct Flows {
    pub(crate) recent: Counts,
    pub(crate) fault: Option<String>,
}

/// Recent counters of its flows.
#[derive(Debug, Deserialize)]
pub(crate) struct Counts {
    pub(crate) syns: u64,
    pub(crate) retransmits: u64,
}

/// Statistics of its heartbeats.
#[derive(Debug, Deserialize)]
pub(crate) struct Heartbeats {
    pub(crate) answered: u64,
}

/// Result of its probe.
#[derive(Debug, Deserialize)]
pub(crate) struct Probe {
    pub(crate) kind: String,
    pub(crate) result: String,
    pub(crate) succeeded: u64,
}

/// Returns all paths of a node.
pub(crate) fn paths(cluster: &Cluster, node: &str) -> Result<Vec<Path>> {
    cluster.lab.ask(node, &["get", "paths"])
}
