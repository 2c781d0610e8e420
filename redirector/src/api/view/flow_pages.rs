//! The flows of the whole cluster, in pages that have each flow once.
//!
//! Several nodes may track a flow, each at another place in its table. So pages are ordered by the flow's hash, which is
//! the same on all nodes. Each node sends its first flows after the cursor, and the node that was asked merges them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Flow, FlowFilter, FlowReader, Source, while_asking};
use crate::api::Problem;
use crate::api::inspect::{Inspected, Inspection};

/// Flows in a page unless the client asks for another number.
const PAGE_DEFAULT: usize = 1000;

/// Most flows in a page. The agent holds a page in memory.
pub(crate) const PAGE_MAX: usize = 10_000;

/// A part of the list of flows.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct FlowPage {
    /// The flows.
    pub flows: Vec<Flow>,
    /// The value of `after` for the next page. `None`: this is the last one.
    pub next: Option<u64>,
    /// Stateless services that the filter includes. Their flows are tracked only while a Maglev entry is migrating.
    pub untracked: Vec<String>,
    /// Why nodes have not responded, by their names. Flows that only they track are missing.
    #[serde(default)]
    pub missing_nodes: BTreeMap<String, String>,
}

/// One node's entry for a flow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeFlow {
    /// The flow's place in the list of all flows.
    pub(super) position: u64,
    pub(super) flow: Flow,
    /// Whether the flow uses this node's source address, so that the node sees both directions.
    pub(super) has_source_port: bool,
    /// Whether this node holds the flow's VIP, so that the client's packets arrive there.
    pub(super) holds_vip: bool,
}

impl NodeFlow {
    /// Returns a key that is greatest for the node that serves the flow. No entry says that it is a copy, but a copy is
    /// made later, and the flow's packets do not refresh it.
    fn precedence(&self) -> impl Ord + use<> {
        let Flow { idle_s, since_s, owner, nodes, .. } = &self.flow;
        (self.has_source_port, self.holds_vip, Reverse(*idle_s), *since_s, nodes.contains(owner))
    }
}

/// Returns one page of the flows of all nodes.
pub(crate) fn flow_page(source: &dyn Source, filter: &FlowFilter) -> Result<FlowPage, Problem> {
    let limit = page_size(filter)?;
    let local = source.local_maps()?;
    let peers = local.peers()?;
    let reader = FlowReader::open(local.clone())?;
    let (inspected, own) = while_asking(
        || Inspection::Flows(filter.clone()).ask::<Vec<NodeFlow>>(source, &local.names, &peers),
        || own_part(&reader, filter),
    );

    let Inspected { responses, missing_nodes } = inspected;
    let (flows, next) = merge(own?.into_iter().chain(responses.into_values().flatten()).collect(), limit);
    Ok(FlowPage { flows, next, untracked: reader.untracked(filter)?, missing_nodes })
}

/// Returns this node's part of a page, for another node.
pub(crate) fn own_flows(source: &dyn Source, filter: &FlowFilter) -> Result<Vec<NodeFlow>, Problem> {
    own_part(&FlowReader::open(source.local_maps()?)?, filter)
}

fn own_part(reader: &FlowReader, filter: &FlowFilter) -> Result<Vec<NodeFlow>, Problem> {
    // One more flow shows whether there is a next page.
    reader.first_flows(filter, page_size(filter)? + 1)
}

fn page_size(filter: &FlowFilter) -> Result<usize, Problem> {
    let limit = filter.limit.unwrap_or(PAGE_DEFAULT);
    if !(1..=PAGE_MAX).contains(&limit) {
        return Err(Problem::bad_request(format!("`limit` is from 1 to {PAGE_MAX}: continue with `after`")));
    }
    Ok(limit)
}

/// Returns the first flows among the entries of all nodes, sorted by client, and the cursor if there are more.
fn merge(mut entries: Vec<NodeFlow>, limit: usize) -> (Vec<Flow>, Option<u64>) {
    entries.sort_by_key(|entry| (entry.position, entry.flow.source, Reverse(entry.precedence())));
    entries.dedup_by(|copy, shown| {
        let is_same = copy.position == shown.position && copy.flow.source == shown.flow.source;
        if is_same {
            shown.flow.nodes.append(&mut copy.flow.nodes);
        }
        is_same
    });

    let has_more = entries.len() > limit;
    entries.truncate(limit);
    let next = entries.last().filter(|_| has_more).map(|last| last.position);
    let mut flows: Vec<Flow> = entries.into_iter().map(|entry| entry.flow).collect();
    flows.sort_by_key(|flow| (flow.source, flow.destination));
    (flows, next)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::view::flows::tests::listed;

    /// Returns a node's entry for the flow whose position is its client's port.
    fn entry(node: &str, port: u16, idle_s: u64) -> NodeFlow {
        let source = ([10, 0, 0, 7], port).into();
        let flow = Flow { source, idle_s, nodes: vec![node.to_owned()], ..listed() };
        NodeFlow { position: port.into(), flow, has_source_port: false, holds_vip: false }
    }

    #[test]
    fn flow_is_shown_once_by_the_node_that_serves_it() {
        let nodes = |entries: Vec<NodeFlow>| {
            let (flows, _) = merge(entries, 10);
            flows.iter().map(|flow| flow.nodes.join(",")).collect::<Vec<_>>()
        };
        assert_eq!(nodes(vec![entry("n2", 1, 0), entry("n1", 1, 0), entry("n3", 2, 0)]), ["n1,n2", "n3"]);
        assert_eq!(nodes(vec![entry("n1", 1, 9), entry("n2", 1, 0)]), ["n2,n1"]);
        let at_holder = NodeFlow { holds_vip: true, ..entry("n2", 1, 1) };
        assert_eq!(nodes(vec![entry("n1", 1, 0), at_holder.clone()]), ["n2,n1"]);
        assert_eq!(nodes(vec![at_holder, NodeFlow { has_source_port: true, ..entry("n3", 1, 1) }]), ["n3,n2"]);
    }

    #[test]
    fn copies_do_not_count_towards_the_page_size() {
        let entries = || vec![entry("n1", 1, 0), entry("n1", 3, 0), entry("n2", 1, 0), entry("n2", 2, 0)];
        let (flows, next) = merge(entries(), 2);
        assert_eq!((flows.iter().map(|flow| flow.source.port()).collect(), next), (vec![1, 2], Some(2)));
        assert_eq!(merge(entries(), 3).1, None);
    }
}
