//! Asks all nodes about a flow, and picks the explanation of the node that decides.

use std::iter;

use redirector_ebpf::reason::Reason;

use super::{Explanation, WhyRequest, explain_here};
use crate::api::Problem;
use crate::api::inspect::{Inspected, Inspection};
use crate::api::view::{self, LocalMaps, Source, while_asking};

/// Explains a flow for the whole cluster.
pub(crate) fn explain(source: &dyn Source, request: WhyRequest) -> Result<Explanation, Problem> {
    request.query()?;
    Ok(explain_all(source, &[request])?.remove(0))
}

/// Returns one explanation for each request.
pub(super) fn explain_all(source: &dyn Source, requests: &[WhyRequest]) -> Result<Vec<Explanation>, Problem> {
    let local = source.local_maps()?;
    let peers = local.peers()?;
    let (inspected, own) = while_asking(
        || Inspection::Why(requests.to_vec()).ask::<Vec<Explanation>>(source, &local.names, &peers),
        || explain_here(source, requests),
    );

    let Inspected { responses, missing_nodes } = inspected;
    let mut of_peers: Vec<_> = responses.into_values().map(Vec::into_iter).collect();
    let mut explanations = Vec::new();
    for own in own? {
        let of_nodes = iter::once(own).chain(of_peers.iter_mut().filter_map(Iterator::next));
        let mut explanation = Explanation::of_cluster(of_nodes.collect());
        explanation.missing_nodes.clone_from(&missing_nodes);
        add_state_of_vip(&mut explanation, source, &local)?;
        explanations.push(explanation);
    }
    Ok(explanations)
}

/// Adds that the VIP is floating, or that the client's packets reach no node.
fn add_state_of_vip(explanation: &mut Explanation, source: &dyn Source, local: &LocalMaps) -> Result<(), Problem> {
    let vip = explanation.destination.ip();
    let is_passed =
        [Reason::NoServicePass, Reason::IcmpEchoPass].map(Reason::name).contains(&explanation.verdict.as_str());
    let is_floating = is_passed && view::floating_vips(source, local)?.contains_key(&vip);
    if is_floating {
        let holder = explanation.vip_holder.as_deref().unwrap_or("its holder");
        explanation.notes.push(format!("this is a floating VIP: the own stack of {holder} gets all its packets"));
    }

    // A node that has not responded may hold the VIP.
    if explanation.vip_holder.is_some() || !explanation.missing_nodes.is_empty() {
        return Ok(());
    }
    if is_floating || view::planned_holders(source)?.get(&vip).is_some_and(|holders| !holders.is_empty()) {
        explanation.failure.get_or_insert_with(|| format!("no node answers ARP or ND for {vip}"));
    }
    Ok(())
}

impl Explanation {
    /// Picks from the explanations of all nodes. The first is that of the node that was asked.
    pub(crate) fn of_cluster(mut of_nodes: Vec<Self>) -> Self {
        // Routers choose where a packet to a routed VIP arrives. The node that was asked stands for all of them.
        let arrival = of_nodes.iter().position(|node| node.vip_holder.is_some()).unwrap_or(0);
        let vip_holder = of_nodes[arrival].vip_holder.clone();
        let route = route_from(&of_nodes, arrival);
        let last = route[route.len() - 1];
        let deciding = node_that_tracks(&of_nodes, last).unwrap_or(last);

        let route = if deciding == last { route } else { vec![deciding] };
        let route = route.into_iter().map(|node| of_nodes[node].node.clone()).collect();
        let mut explanation = Self { route, vip_holder, ..of_nodes.remove(deciding) };
        if explanation.vip_holder.is_none() && explanation.failure.is_none() && explanation.packet_kind == "new" {
            let failures = of_nodes.iter().filter_map(|other| Some((&other.node, other.failure.as_ref()?)));
            explanation.notes.extend(failures.map(|(node, why)| format!("it fails if it arrives at {node}: {why}")));
        }
        explanation
    }
}

/// Follows a packet from node to node. It stops at a node that serves it, or whose successor has not responded.
fn route_from(of_nodes: &[Explanation], mut at: usize) -> Vec<usize> {
    let mut route = vec![at];
    // Each node has explained a packet from the client, and not a forwarded one. So they may point at each other.
    while let Some(next) = of_nodes.iter().position(|node| Some(&node.node) == of_nodes[at].forwarded_to.as_ref())
        && !route.contains(&next)
    {
        route.push(next);
        at = next;
    }
    route
}

/// Returns a node that tracks the flow, at best one that serves it. `last` is the end of the packet's route.
fn node_that_tracks(of_nodes: &[Explanation], last: usize) -> Option<usize> {
    // The entry of an earlier connection on the same port says nothing about a new one.
    if of_nodes[last].packet_kind == "new" {
        return None;
    }
    let tracking = (0..of_nodes.len()).filter(|node| of_nodes[*node].flow.is_some());
    tracking.min_by_key(|node| (of_nodes[*node].forwarded_to.is_some(), *node != last))
}
