//! A node with a faulty link sees healthy peers and backends fail. This names its link instead of them.

use std::collections::BTreeSet;

use super::Snapshots;
use crate::problem::{ClusterProblem, ProblemKind};

/// If all nodes report the same link fault, replaces their reports by one problem: the cause is then in the network.
pub(super) fn join_shared_fault(
    snapshots: &mut Snapshots,
    is_witness: impl Fn(&str) -> bool,
) -> Option<ClusterProblem> {
    let of_nodes: Vec<_> =
        snapshots.iter().filter(|(name, _)| !is_witness(name)).map(|(_, snapshot)| snapshot).collect();
    let shared = of_nodes.first()?.shared_fault.clone()?;
    if !of_nodes.iter().all(|snapshot| snapshot.shared_fault.as_ref().is_some_and(|own| own.kind == shared.kind)) {
        return None;
    }
    // If no peer has responded, nothing shows that the fault is shared. This node's own link is the likely cause.
    if let [only] = of_nodes[..]
        && (shared.kind == ProblemKind::NetworkFaulty || !only.faulty_links.is_empty())
    {
        return None;
    }
    for snapshot in snapshots.values_mut() {
        snapshot.problems.retain(|problem| problem.kind != ProblemKind::LinkFaulty);
        snapshot.faulty_links.clear();
    }
    // A filter explains only a silent upstream. Lost frames hurt the clients in any case.
    let is_harmless =
        shared.kind == ProblemKind::RouterUnreachable && snapshots.values().any(|snapshot| snapshot.has_filtered_pings);
    (!is_harmless).then_some(shared)
}

/// Removes the problems that faulty links explain, and adds one for each such node. `me` has asked the other nodes.
pub(super) fn blame_faulty_links(
    me: &str,
    snapshots: &mut Snapshots,
    unanswered: &mut Vec<ClusterProblem>,
    effects: &mut Vec<ClusterProblem>,
) {
    let faulty: BTreeSet<String> = snapshots.values().flat_map(|snapshot| &snapshot.faulty_links).cloned().collect();
    if faulty.is_empty() {
        return;
    }
    for (node, snapshot) in snapshots.iter_mut() {
        snapshot.peers.retain(|peer| !faulty.contains(node) && !faulty.contains(&peer.name));
        if faulty.contains(node) {
            snapshot.problems.retain(|problem| problem.subject == *node);
        }
    }
    unanswered.retain(|problem| !faulty.contains(me) && !faulty.contains(&problem.subject));
    if faulty.contains(me) {
        effects.clear();
    }

    // A fallback for when the node's snapshot is lost. Its own description of the fault has precedence.
    let cause = "its heartbeats say that its link is faulty: other nodes have its traffic";
    let problem = |node: &String| ClusterProblem::on_node(ProblemKind::LinkFaulty, node, cause, "redirector status");
    effects.extend(faulty.iter().map(problem));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::NodeSnapshot;

    #[test]
    fn filtered_pings_excuse_a_silent_router_but_no_loss() {
        for (kind, is_reported) in [(ProblemKind::RouterUnreachable, false), (ProblemKind::NetworkFaulty, true)] {
            let shared_fault = Some(ClusterProblem::new(kind, "cluster".to_owned(), "cause", "ping"));
            let snapshot = NodeSnapshot { shared_fault, has_filtered_pings: true, ..NodeSnapshot::default() };
            let mut snapshots = ["n1", "n2"].map(|name| (name.to_owned(), snapshot.clone())).into();
            assert_eq!(join_shared_fault(&mut snapshots, |_| false).is_some(), is_reported, "{kind:?}");
        }
    }
}
