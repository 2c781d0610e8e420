//! What a node asks the other nodes about their maps, so that `why`, `trace` and `get flows` cover the whole cluster.
//!
//! A node responds from its own maps and agent, and never asks a further node.

use std::collections::BTreeMap;

use redirector_agent::request::inspect::InspectRequest;
use redirector_types::node::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::trace::TraceRequest;
use super::view::names::Names;
use super::view::{FlowFilter, Source};
use super::why::WhyRequest;

/// A request to another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Inspection {
    /// For its part of a page of flows.
    Flows(FlowFilter),
    /// For what it would do with a packet of each of these flows.
    Why(Vec<WhyRequest>),
    /// For the VIPs that it holds.
    HeldVips,
    Trace(TraceRequest),
}

/// A request that the local agent passes on to these nodes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct InspectPeers {
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) request: InspectRequest,
}

/// Why nodes have not responded, by their names.
pub(crate) type MissingNodes = BTreeMap<String, String>;

/// The outcome of an [`Inspection`]. Each node that was asked is in one of the two fields.
pub(crate) struct Inspected<T> {
    pub(crate) responses: BTreeMap<String, T>,
    pub(crate) missing_nodes: MissingNodes,
}

impl<T> Default for Inspected<T> {
    fn default() -> Self {
        Self { responses: BTreeMap::new(), missing_nodes: MissingNodes::new() }
    }
}

impl Inspection {
    /// Asks these nodes at once, through this node's agent.
    pub(crate) fn ask<T: DeserializeOwned>(
        &self,
        source: &dyn Source,
        names: &Names,
        nodes: &[NodeId],
    ) -> Inspected<T> {
        let mut inspected = Inspected::default();
        if nodes.is_empty() {
            return inspected;
        }

        let results = self.send(source, nodes).unwrap_or_else(|error| vec![Err(error.to_string()); nodes.len()]);
        for (node, result) in nodes.iter().zip(results) {
            let name = names.node(*node);
            match result.and_then(|text| parse(&text)) {
                Ok(response) => drop(inspected.responses.insert(name, response)),
                Err(reason) => drop(inspected.missing_nodes.insert(name, reason)),
            }
        }
        inspected
    }

    fn send(&self, source: &dyn Source, nodes: &[NodeId]) -> anyhow::Result<Vec<Result<String, String>>> {
        let request = InspectRequest(serde_json::to_string(self)?);
        Ok(source.inspect_peers(&InspectPeers { nodes: nodes.to_vec(), request })?)
    }
}

fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| format!("cannot read its response: {error}"))
}
