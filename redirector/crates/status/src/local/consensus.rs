//! Problems of membership, of the quorum, and of changes.

use std::mem;

use redirector_config::ConfigVersion;

use super::NodeFacts;
use crate::consensus::ConsensusStatus;
use crate::problem::{ClusterProblem, ProblemKind};
use crate::redundancy::MemberReport;

impl NodeFacts<'_> {
    pub(super) fn consensus_problems(
        &self,
        mut status: ConsensusStatus,
        own: &MemberReport,
        was_member: bool,
    ) -> Vec<ClusterProblem> {
        // Peers also refuse a new node that is not added yet. The Raft log cannot tell the two apart, since a removed
        // node discards its log as soon as a peer reports the removal.
        if self.node.record().is_removed && was_member {
            let cause = "it was removed from the cluster: stop its agent and unload it, or let it join again";
            let next = "systemctl stop redirector; redirector unload";
            return vec![self.own_problem(ProblemKind::NodeRemoved, cause, next)];
        }
        // A node with a quorum knows all members, so an unlisted host that connects to it is the one at fault.
        let non_members = if status.quorum { mem::take(&mut status.unlisted) } else { Vec::new() };
        if let Some(cause) = status.exclusions().into_iter().next() {
            return vec![self.own_problem(ProblemKind::NotAMember, cause, "redirector get nodes")];
        }
        if status.version == ConfigVersion::NONE {
            let cause = "there is no cluster yet, so no change is possible".to_owned();
            return vec![of_cluster(ProblemKind::NoCluster, cause, "redirector init   # on one node")];
        }
        let mut problems: Vec<ClusterProblem> = non_members.iter().map(|node| non_member_problem(node)).collect();
        if let Some(problem) = &own.problem {
            let cause = format!("it stays at version {}: {problem}", own.version);
            problems.push(self.own_problem(ProblemKind::ConfigNotApplied, cause, "redirector get events"));
        }
        if let Some(seconds) = status.unconfirmed_s {
            let cause = format!("version {} is undone in {seconds}s", status.version);
            problems.push(of_cluster(ProblemKind::ChangeUnconfirmed, cause, "redirector apply --confirm"));
        }
        if let (Some(member), Some(failure)) = (&status.upgrade.stopped_at, &status.upgrade.failure) {
            let next = "redirector upgrade resume   # or: redirector upgrade abort";
            problems.push(ClusterProblem::new(ProblemKind::UpgradeStopped, member, failure, next));
        }
        if !status.quorum {
            let cause = "it has no quorum: forwarding continues, but no change is possible. If a host was reinstalled, run \
                         `redirector pki token` on a live node, and the printed command with `--replace` on that host";
            problems.push(if self.node.controller().faulty_peers().is_empty() {
                self.own_problem(ProblemKind::NoQuorum, cause, "redirector get nodes")
            } else {
                // A peer has a faulty link, so this node is not at fault.
                of_cluster(ProblemKind::NoQuorum, cause.to_owned(), "redirector get nodes")
            });
        } else {
            problems.extend(status.redundancy_problem());
        }
        problems
    }
}

fn non_member_problem(node: &str) -> ClusterProblem {
    let cause = "its agent tries to connect, but it is not a member: it was removed, or is not added yet";
    ClusterProblem::on_node(ProblemKind::NotAMember, node, cause, "redirector status")
}

fn of_cluster(kind: ProblemKind, cause: String, next: &str) -> ClusterProblem {
    ClusterProblem::new(kind, "cluster", cause, next)
}
