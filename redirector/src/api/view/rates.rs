//! Packet rates of the whole cluster.

use std::collections::BTreeMap;

use redirector_agent::request::{PeerResponse, RatesStatus, Rejection, Status};
use redirector_health::rates::{Rate, ServedRates};
use redirector_policy::state::MemberState;
use redirector_status::rates::RateSample;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Node, Source, while_asking};
use crate::api::Problem;

/// Samples whose ages differ by less than this are copies of one sample, from different peers.
const SAME_SAMPLE_MS: u64 = 1000;

/// Packet rates of the whole cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Rates {
    /// The last minutes of each node. Those of a dead node come from its peers.
    pub nodes: Vec<NodeRates>,
    /// The present rates of all nodes that have responded.
    #[serde(flatten)]
    pub served: ServedRates,
    /// Members that have not responded. Their traffic is missing. If they may have any, `is_complete` is false.
    pub unanswered: Vec<String>,
}

/// The last five minutes of a node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeRates {
    /// Its name.
    pub name: String,
    /// The oldest sample comes first.
    pub history: Vec<RateSample>,
}

/// Asks all agents for their rates.
pub(crate) fn rates(source: &dyn Source) -> Result<Rates, Problem> {
    let local = source.local_maps()?;

    let (peers, own) =
        while_asking(|| source.ask_peers::<RatesStatus>().unwrap_or_default(), || source.request_status(Status::Rates));
    // A busy agent does not fail the view: it counts as unanswered.
    let own = (local.names.node(NodeId(local.node.id)), own?.into_part::<RatesStatus>());
    let mut all = Rates::default();
    all.served.is_complete = true;
    let mut copies = Vec::new();
    let peers = peers.into_iter().map(|PeerResponse { name, response, .. }| (name, response));
    for (name, response) in [own].into_iter().chain(peers) {
        match response {
            Ok(RatesStatus { history, lost, served }) => {
                copies.extend(lost);
                all.nodes.push(NodeRates { name, history });
                all.served.is_complete &= served.is_complete;
                add(&mut all.served.services, served.services);
                add(&mut all.served.backends, served.backends);
            }
            // A witness rejects the request. It has no traffic, so it does not count as unanswered.
            Err(Rejection { is_temporary: false, .. }) => {}
            Err(_) => all.unanswered.push(name),
        }
    }
    if !all.unanswered.is_empty() {
        let nodes = super::nodes(source)?;
        all.served.is_complete &= !nodes.iter().any(|node| all.unanswered.contains(&node.name) && may_serve(node));
    }
    // Peers keep the last samples of a node that has died or restarted.
    for (name, samples) in copies {
        add_past(&mut all.nodes, name, &samples);
    }
    Ok(all)
}

/// Returns whether a node may have traffic. It forwards without its agent, and behind a partition until the cluster has
/// taken it out.
fn may_serve(node: &Node) -> bool {
    match node.cluster_state.as_ref().map(|member| member.state) {
        Some(MemberState::Witness) => false,
        Some(MemberState::Down | MemberState::Drained) => node.alive,
        _ => true,
    }
}

/// Prepends to a node's history the samples that are older than its oldest one.
fn add_past(nodes: &mut Vec<NodeRates>, name: String, samples: &[RateSample]) {
    let Some(NodeRates { history, .. }) = nodes.iter_mut().find(|node| node.name == name) else {
        return nodes.push(NodeRates { name, history: samples.to_vec() });
    };
    let oldest_ms = history.first().map_or(0, |first| first.age_ms + SAME_SAMPLE_MS);
    history.splice(..0, samples.iter().filter(|sample| sample.age_ms > oldest_ms).copied());
}

fn add(sums: &mut BTreeMap<String, Rate>, rates: BTreeMap<String, Rate>) {
    for (name, rate) in rates {
        let sum = sums.entry(name).or_default();
        sum.packets += rate.packets;
        sum.bytes += rate.bytes;
        sum.connections += rate.connections;
    }
}
