//! Reduces the problems to their root causes, so that one fault is reported once. [`explains`] has the rules.

use std::collections::HashMap;

use crate::problem::{ClusterProblem, Impact, ProblemKind};

/// The name of each backend that runs on a node, and that node.
pub(super) type BackendHosts = HashMap<String, String>;

/// Returns the problems that no other one explains. They must be in the order of their kinds.
pub(super) fn keep_causes(mut problems: Vec<ClusterProblem>, hosts: &BackendHosts) -> Vec<ClusterProblem> {
    debug_assert!(problems.is_sorted_by_key(|problem| problem.kind), "the first cause gets the note on the quorum");
    let lacks_redundancy = problems.iter().any(|problem| problem.kind == ProblemKind::NotRedundant);
    if problems.iter().any(|problem| problem.kind == ProblemKind::NoQuorum)
        && let Some(cause) = problems.iter_mut().find(|problem| problem.kind.impact() == Impact::Partition)
    {
        cause.cause += ". A node that has no quorum meanwhile accepts no change";
    }
    for problem in &mut problems {
        problem.ends_redundancy = lacks_redundancy && problem.kind.explains_lost_redundancy();
    }
    problems.iter().filter(|effect| !problems.iter().any(|cause| explains(cause, effect, hosts))).cloned().collect()
}

fn explains(cause: &ClusterProblem, effect: &ClusterProblem, hosts: &BackendHosts) -> bool {
    use ProblemKind::*;

    let is_same = cause.subject == effect.subject;
    let is_host = || hosts.get(&effect.subject) == Some(&cause.subject);
    match (cause.kind, effect.kind) {
        // A node that replicates too late has a fault of its own, which lasts when the other one is repaired.
        (kind, NotRedundant) => effect.subject == "cluster" && kind.explains_lost_redundancy(),
        (kind, NoQuorum) => kind.impact() == Impact::Partition,
        (HeartbeatsLost, AgentPortBlocked) | (InterfaceDown | HostPolicy, LinkFaulty) => is_same,
        (InterfaceDown | LinkFaulty, NodeUnhealthy) | (ServiceDown, ServiceDegraded) => is_same,
        (NodeDown | LinkFaulty, BackendDown | BackendAddressUnused | BackendLacksVip) => is_host(),
        (BackendLacksVip, BackendLacksVip | BackendDown) if pool_of(effect) == Some(&cause.subject) => true,
        // Nodes notice a symptom at different times. Until then, they only see that the backend fails.
        (kind, BackendDown) => kind.impact() == Impact::Backend && is_same,
        (ConnectionsFail, ConnectionsFail) => pool_of(cause) == Some(&effect.subject),
        (RouterUnreachable | NetworkFaulty | HostPolicy | DriverDrops | ChecksumsUnfinished, ConnectionsFail) => true,
        (LinkFaulty, ConnectionsFail) => is_host() || pool_of(effect).is_none(),
        (BackendRepliesBypass | BackendLacksVip | BackendDown, ConnectionsFail) => is_same,
        // A node loses its paths and next hops with the links and hosts that they lead to.
        (DataPlaneMissing | ConfigNotApplied | SnatExhausted, NodeDrops) => is_same,
        (BackendDown | PathDown | ServiceDown | RouterUnreachable | NetworkFaulty, NodeDrops) => true,
        (kind, NodeDrops) => matches!(kind.impact(), Impact::Partition | Impact::Backend),
        _ => false,
    }
}

/// Returns the pool, if the subject is a backend.
fn pool_of(problem: &ClusterProblem) -> Option<&str> {
    problem.subject.split_once('/').map(|(pool, _)| pool)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds_after(problems: &[(ProblemKind, &str)]) -> Vec<ProblemKind> {
        let problems = problems.iter().map(|&(kind, subject)| ClusterProblem::new(kind, subject, "", "")).collect();
        let hosts = [("web/b2".to_owned(), "n2".to_owned())].into();
        keep_causes(problems, &hosts).iter().map(|problem| problem.kind).collect()
    }

    #[test]
    fn drops_of_a_node_are_named_unless_another_fault_causes_them() {
        use ProblemKind::*;

        for (cause, subject) in [(NodeDown, "n2"), (BackendAddressUnused, "web/b1"), (DataPlaneMissing, "n1")] {
            assert_eq!(kinds_after(&[(cause, subject), (NodeDrops, "n1")]), [cause]);
        }
        for (other, subject) in [(DataPlaneMissing, "n2"), (FileNotApplied, "n1")] {
            assert_eq!(kinds_after(&[(other, subject), (NodeDrops, "n1")]), [other, NodeDrops]);
        }
    }

    #[test]
    fn dead_server_is_one_problem_and_hides_no_other_fault() {
        use ProblemKind::*;

        let of_server = [(NodeDown, "n2"), (BackendDown, "web/b2"), (NoQuorum, "n1"), (NotRedundant, "cluster")];
        assert_eq!(kinds_after(&of_server), [NodeDown]);
        let with_others = [(NodeDown, "n2"), (BackendDown, "web/b1"), (ConnectionsFail, "web")];
        assert_eq!(kinds_after(&with_others), [NodeDown, BackendDown, ConnectionsFail]);
        assert_eq!(kinds_after(&[(NoQuorum, "n1"), (NotRedundant, "cluster")]), [NoQuorum]);
        assert_eq!(kinds_after(&[(DriverDrops, "n1"), (NotRedundant, "n1")]), [DriverDrops, NotRedundant]);
    }
}
