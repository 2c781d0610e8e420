//! A node with a faulty link sees healthy peers and backends fail. This names its link instead of them.

use std::collections::BTreeSet;

use redirector_node::diagnosis::problem::{ClusterProblem, ProblemKind};

use super::peers::Reports;

/// Removes the problems that faulty links explain, and adds one for each such node. `me` has asked the other nodes.
pub(super) fn blame_faulty_links(
    me: &str,
    reports: &mut Reports,
    unanswered: &mut Vec<ClusterProblem>,
    effects: &mut Vec<ClusterProblem>,
) {
    let faulty: BTreeSet<String> = reports.values().flat_map(|findings| &findings.faulty_links).cloned().collect();
    if faulty.is_empty() {
        return;
    }
    for (node, findings) in reports.iter_mut() {
        findings.peers.retain(|peer| !faulty.contains(node) && !faulty.contains(&peer.name));
        if faulty.contains(node) {
            findings.problems.retain(|problem| problem.subject == *node);
        }
    }
    unanswered.retain(|problem| !faulty.contains(me) && !faulty.contains(&problem.subject));
    if faulty.contains(me) {
        effects.clear();
    }

    // The node's own words have precedence, but its response may be lost.
    let cause = "its heartbeats say that its link is faulty: other nodes have its traffic";
    let problem = |node: &String| ClusterProblem::on_node(ProblemKind::LinkFaulty, node, cause, "redirector status");
    effects.extend(faulty.iter().map(problem));
}
