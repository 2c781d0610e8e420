//! Turns the snapshots of all members into the problems of the cluster. Nodes that get the same snapshots name the same
//! problems.

mod backends;
mod causes;
mod connections;
pub mod groups;
mod links;
mod peers;
mod survey;

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use redirector_policy::dial_failure::DialFailure;
use redirector_policy::lease::status::GroupStatus;

pub use self::survey::{Survey, SurveyedBackend, SurveyedNode, SurveyedVip};
use crate::consensus::ConsensusStatus;
use crate::node_state::NodeState;
use crate::problem::{ClusterProblem, ProblemKind, keep_first};
use crate::snapshot::{Heard, NodeSnapshot};

/// The snapshots of the members that have responded, by name.
type Snapshots = BTreeMap<String, NodeSnapshot>;

/// What the snapshots of all members amount to.
#[derive(Debug, Default)]
pub struct Diagnosis {
    /// Causes come before their effects, and a problem that another one explains is left out.
    pub problems: Vec<ClusterProblem>,
    /// The holder of each VIP that has one.
    pub holders: HashMap<IpAddr, String>,
    /// The standby groups, each as the best informed member sees it.
    pub groups: Vec<GroupStatus>,
    /// Whether the asking node was removed from the cluster. It knows nothing else then.
    pub is_removed: bool,
}

/// Names the problems of the cluster.
pub fn diagnose(mut survey: Survey<'_>) -> Diagnosis {
    let has_agent = survey.own.is_some();
    let own = survey.own.take().unwrap_or_else(|| survey.snapshot_without_agent());
    // Its former peers ignore a removed node, so it would blame them for all else.
    if let Some(removal) = own.problems.iter().find(|problem| problem.kind == ProblemKind::NodeRemoved) {
        return Diagnosis { problems: vec![removal.clone()], is_removed: true, ..Diagnosis::default() };
    }
    let (mut snapshots, mut unanswered) = split_responses(std::mem::take(&mut survey.peers));
    snapshots.insert(survey.me.clone(), own);

    let holders = survey.holders(&snapshots);
    let groups = groups::join(snapshots.values());
    if has_agent && snapshots.len() == 1 && survey.nodes.iter().any(|node| node.state == NodeState::Isolated) {
        return Diagnosis { problems: vec![isolation(&survey.me)], holders, groups, is_removed: false };
    }

    let mut effects = unheld_vips(&survey.vips, &holders);
    effects.extend(groups.iter().filter_map(|group| groups::problem(group, &snapshots)));
    effects.extend(connections::problems(&snapshots));
    // This needs all snapshots: a node that does not respond may be the gateway that sees the replies.
    if unanswered.is_empty() {
        effects.extend(backends::bypassing_backends(&survey.backends, &snapshots));
    }
    effects.extend(links::join_shared_fault(&mut snapshots, |name| survey.is_witness(name)));
    links::blame_faulty_links(&survey.me, &mut snapshots, &mut unanswered, &mut effects);
    backends::outvote_outages(&mut snapshots, |name| survey.is_witness(name));
    // The snapshots may be older than this status, or their problems may have been left out for a faulty link.
    effects.extend(survey.consensus.and_then(ConsensusStatus::redundancy_problem));

    let problems = causes::keep_causes(join(&snapshots, unanswered, effects), &survey.backend_hosts());
    Diagnosis { problems: backends::join_hosts(problems, &survey.backends), holders, groups, is_removed: false }
}

/// Returns the snapshots of the peers that have responded, and a problem for each other one.
fn split_responses(responses: BTreeMap<String, Result<NodeSnapshot, String>>) -> (Snapshots, Vec<ClusterProblem>) {
    let mut snapshots = Snapshots::new();
    let mut unanswered = Vec::new();
    for (name, response) in responses {
        match response {
            Ok(snapshot) => drop(snapshots.insert(name, snapshot)),
            Err(reason) => {
                let cause = format!("it does not say what it sees: {reason}");
                unanswered.push(ClusterProblem::on_node(ProblemKind::AgentDown, &name, cause, "redirector status"));
            }
        }
    }
    (snapshots, unanswered)
}

/// Returns the only problem of a node that has lost its own link. It would blame all other hosts.
fn isolation(me: &str) -> ClusterProblem {
    let cause =
        "it reaches neither its peers nor its router or backends: check its link, and ask another node for the cluster";
    ClusterProblem {
        ends_redundancy: true,
        ..ClusterProblem::on_node(ProblemKind::NodeIsolated, me, cause, "ip -s link")
    }
}

fn unheld_vips(vips: &[SurveyedVip], holders: &HashMap<IpAddr, String>) -> Vec<ClusterProblem> {
    let cause = "no node answers ARP or neighbour discovery for it";
    vips.iter()
        .filter(|vip| !vip.planned_holders.is_empty() && !holders.contains_key(&vip.address))
        .map(|vip| {
            ClusterProblem::new(ProblemKind::VipNotHeld, vip.address.to_string(), cause, "redirector get vips -o wide")
        })
        .collect()
}

/// Returns each problem once, with the nodes that see it.
fn join(
    snapshots: &Snapshots,
    mut unanswered: Vec<ClusterProblem>,
    effects: Vec<ClusterProblem>,
) -> Vec<ClusterProblem> {
    let between_nodes = peers::problems(snapshots);
    unanswered.retain(|problem| !is_missing_response_explained(&problem.subject, &between_nodes, snapshots));
    let reported = snapshots.iter().flat_map(|(node, snapshot)| {
        snapshot.problems.iter().map(|problem| ClusterProblem { seen_by: vec![node.clone()], ..problem.clone() })
    });

    let mut joined: BTreeMap<(ProblemKind, String), ClusterProblem> = BTreeMap::new();
    for problem in reported.chain(between_nodes).chain(unanswered).chain(effects) {
        let seen_by = problem.seen_by.clone();
        let known = joined.entry((problem.kind, problem.subject.clone())).or_insert(problem);
        known.seen_by.extend(seen_by);
        known.seen_by.sort_unstable();
        known.seen_by.dedup();
    }
    let mut problems = joined.into_values().collect();
    keep_first(&mut problems);
    problems
}

/// Returns whether another problem already explains why a node does not respond. It may be a fault of the asking node.
fn is_missing_response_explained(node: &str, between_nodes: &[ClusterProblem], snapshots: &Snapshots) -> bool {
    let is_named = between_nodes.iter().any(|problem| problem.subject.split(" or ").any(|name| name == node));
    let mut faults = snapshots.values().flat_map(|snapshot| &snapshot.peers).filter(|peer| peer.name == node);
    is_named || faults.any(|peer| peer.dial_failure.map_or(peer.heard == Heard::Agent, |why| why != DialFailure::Other))
}
