//! Reads the nodes' maps with `redirector maps`, `get` and `why`, and compares them with the observed routes.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::Deserialize;
use xtask::step;

use super::flow_routes::{Check, FlowRoute, FlowRoutes};
use crate::testbed::{Flow, Json, Lab};

/// Flows per service that are checked with `why`. Each call starts a process.
const EXPLAINED_FLOWS: usize = 10;

/// More flows than the demo opens.
const LISTED_FLOWS: &str = "100000";

#[derive(Debug)]
pub(super) struct Maps {
    /// Per node, the flows in its flow table, with their backends.
    listed: BTreeMap<String, BTreeMap<Flow, String>>,
    /// Flows, and the result of `why` on the node where they entered.
    explanations: Vec<(FlowRoute, Why)>,
    /// Text output of `why` for one flow.
    pub(super) why: Option<String>,
    /// Text output of `maps services` on the first node.
    pub(super) services: String,
    /// Per node, packets by reason.
    pub(super) counters: BTreeMap<String, BTreeMap<String, u64>>,
}

/// Part of a flow in `redirector maps flows -o json`.
#[derive(Debug, Deserialize)]
struct ListedFlow {
    source: std::net::SocketAddr,
    destination: std::net::SocketAddr,
    backend: String,
}

/// Part of a node in `redirector maps slots -o json`.
#[derive(Debug, Deserialize)]
struct Owner {
    name: String,
    owns: u64,
}

/// Part of the output of `redirector why -o json`.
#[derive(Debug, Deserialize)]
struct Why {
    owner: Option<String>,
    backend: Option<String>,
}

impl Maps {
    pub(super) fn read(lab: &Lab, routes: &FlowRoutes) -> Result<Self> {
        let mut listed = BTreeMap::new();
        let mut by_reason = BTreeMap::new();
        for node in lab.nodes() {
            let table: Json = lab.ask(&node, &["maps", "flows", "--limit", LISTED_FLOWS])?;
            let flows: Vec<ListedFlow> = table["flows"].parse()?;
            listed.insert(
                node.clone(),
                flows.into_iter().map(|flow| ((flow.source, flow.destination), flow.backend)).collect(),
            );
            by_reason.insert(node.clone(), lab.packet_counters(&node)?);
        }
        let mut explanations = Vec::new();
        for index in 0..routes.services.len() {
            for route in routes.of(index).take(EXPLAINED_FLOWS) {
                explanations.push((route.clone(), lab.ask(route.entered(), &why_args(route))?));
            }
        }
        let why = match routes.forwarded().next() {
            Some(route) => Some(step::read(&mut lab.redirector(route.entered(), &why_args(route))?)?),
            None => None,
        };
        let services = step::read(&mut lab.redirector("n1", &["maps", "services"])?)?;
        Ok(Self { listed, explanations, why, services, counters: by_reason })
    }

    /// Compares the maps with the observed routes.
    pub(super) fn checks(&self, routes: &FlowRoutes) -> Vec<Check> {
        let listed = |route: &&FlowRoute| self.listed.get(route.served()).and_then(|flows| flows.get(&route.flow));
        vec![
            Check::of(
                "every flow of a stateful service is in its owner's table, with the backend that replied",
                routes
                    .stateful_flows()
                    .filter(|route| listed(route) != Some(&route.answered_by))
                    .map(FlowRoute::to_string),
            ),
            Check::of(
                "`why` on the node where a flow entered names its owner and backend",
                self.explanations
                    .iter()
                    .filter(|(route, why)| !agrees(routes, route, why))
                    .map(|(route, why)| format!("{route}, but `why` on {} shows {why:?}", route.entered())),
            ),
        ]
    }
}

/// Returns how many slots each node owns, as node `by` sees it, without zeros.
pub(super) fn slots(lab: &Lab, by: &str) -> Result<BTreeMap<String, u64>> {
    let nodes: Vec<Owner> = lab.ask::<Json>(by, &["maps", "slots"])?["nodes"].parse()?;
    Ok(nodes.into_iter().filter(|node| node.owns > 0).map(|node| (node.name, node.owns)).collect())
}

/// Returns whether `why` agrees with the observed route. Flows of stateless services have no owner. If a flow entered
/// at the previous owner of its slot, that node has a copy now and serves the flow itself.
fn agrees(routes: &FlowRoutes, route: &FlowRoute, why: &Why) -> bool {
    let owners = [Some(route.served()), Some(route.entered())];
    let owner_agrees = !routes.services[route.service].stateful || owners.contains(&why.owner.as_deref());
    owner_agrees && why.backend.as_ref() == Some(&route.answered_by)
}

fn why_args(route: &FlowRoute) -> [String; 4] {
    let (client, vip) = route.flow;
    ["why".into(), "tcp".into(), client.to_string(), vip.to_string()]
}
