//! Evaluates a summary. The headline, the exit status, the metrics and the console all show this verdict.
//!
//! A summary stores no verdict. It follows from the problems each time, so it cannot contradict them.

use redirector_agent::Tolerance;
use redirector_status::problem::{ClusterProblem, ProblemKind};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Summary;

/// How the cluster serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ClusterHealth {
    /// There is no problem.
    Well,
    /// There are problems, but no service is down.
    Degraded,
    /// A service is down.
    Down,
    /// The agent does not respond, or its node is isolated or removed, so the state of the services is unknown.
    Unknown,
}

/// What the problems of a summary amount to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Verdict {
    /// How the cluster serves.
    pub state: ClusterHealth,
    /// The same in words.
    pub headline: String,
    /// Whether any one node may fail without an outage or broken connections.
    pub is_redundant: bool,
    /// The same in words. `None` without an agent, or without a cluster.
    pub redundancy: Option<String>,
}

/// A summary with its verdict, as `status` prints it.
#[derive(Debug, Serialize, ToSchema)]
pub struct StatusReport {
    #[serde(flatten)]
    verdict: Verdict,
    #[serde(flatten)]
    summary: Summary,
}

impl From<Summary> for StatusReport {
    fn from(summary: Summary) -> Self {
        Self { verdict: summary.verdict(), summary }
    }
}

impl Summary {
    /// Evaluates the problems.
    pub fn verdict(&self) -> Verdict {
        let (state, headline) = self.health();
        let ends_redundancy =
            |problem: &ClusterProblem| problem.kind == ProblemKind::NotRedundant || problem.ends_redundancy;
        let (is_redundant, redundancy) = match self.tolerance {
            None => (false, None),
            Some(_) if self.problems.iter().any(ends_redundancy) => (false, Some("not redundant")),
            Some(Tolerance::AnyMember) => (true, Some("redundant")),
            Some(Tolerance::EitherNode) => (true, Some("redundant, but a change needs both nodes")),
            Some(Tolerance::Unreplicated) => (false, Some("flows are not replicated")),
            Some(Tolerance::SingleNode) => (false, Some("single node")),
        };
        Verdict { state, headline, is_redundant, redundancy: redundancy.map(str::to_owned) }
    }

    fn health(&self) -> (ClusterHealth, String) {
        if !self.has_agent {
            return (ClusterHealth::Unknown, format!("unknown: the agent of {} does not respond", self.node));
        }
        if self.problems.iter().any(|problem| problem.kind == ProblemKind::NodeRemoved && problem.subject == self.node)
        {
            return (ClusterHealth::Unknown, format!("unknown: {} was removed from the cluster", self.node));
        }
        if self.problems.iter().any(|problem| problem.kind == ProblemKind::NodeIsolated) {
            return (ClusterHealth::Unknown, format!("unknown: {} is isolated", self.node));
        }
        if let Some(router) = self.problems.iter().find(|problem| problem.kind == ProblemKind::RouterUnreachable) {
            return (ClusterHealth::Down, format!("down: no node reaches {}", router.subject));
        }
        // Effects come last, and clients know the service better than its group.
        if let Some(last) = self.problems.iter().rfind(|problem| problem.kind.is_outage()) {
            let mut same = self.problems.iter().filter(|problem| problem.kind == last.kind);
            let first = same.next().unwrap_or(last);
            let others = if same.next().is_some() { " and others are" } else { " is" };
            return (ClusterHealth::Down, format!("down: {}{others} not served", first.subject));
        }
        let do_clients_fail = self.problems.iter().any(|problem| problem.kind.fails_clients());
        let effect = if do_clients_fail { "and some clients fail" } else { "but no service is down" };
        match self.problems.len() {
            0 => (ClusterHealth::Well, "all is well".to_owned()),
            1 => (ClusterHealth::Degraded, format!("degraded: 1 problem, {effect}")),
            count => (ClusterHealth::Degraded, format!("degraded: {count} problems, {effect}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use redirector_agent::diagnosis::{NodeSnapshot, lost_redundancy};
    use redirector_agent::{ConsensusStatus, MemberStatus};
    use redirector_config::ConfigVersion;
    use redirector_policy::state::MemberState::{self, Drained, Up, Witness};
    use serde_json::json;

    use super::super::{Reports, join, summary_if_removed};
    use super::*;

    fn consensus(states: &[MemberState], redundant: bool, has_spare_voter: bool) -> ConsensusStatus {
        let member = |(id, state): (u8, &MemberState)| -> MemberStatus {
            let member = json!({"node": id, "name": format!("n{id}"), "state": state, "supported_versions": []});
            serde_json::from_value(member).unwrap()
        };
        let members = (1..).zip(states).map(member).collect();
        let version = ConfigVersion(1);
        ConsensusStatus { members, version, quorum: true, redundant, has_spare_voter, ..ConsensusStatus::default() }
    }

    /// Returns the summary of a cluster that has problems of these kinds too.
    fn summary(consensus: &ConsensusStatus, kinds: &[ProblemKind]) -> Summary {
        let others = kinds.iter().map(|kind| ClusterProblem::new(*kind, "web", "", ""));
        let problems = join(&Reports::new(), Vec::new(), others.chain(lost_redundancy(consensus)).collect());
        Summary { has_agent: true, tolerance: Some(consensus.tolerance()), problems, ..Summary::default() }
    }

    #[test]
    fn verdict_agrees_with_the_problems_and_with_get_nodes() {
        let clusters: [&[MemberState]; 5] = [&[Up], &[Up, Witness], &[Up, Up], &[Up, Up, Witness], &[Up, Up, Up]];
        let flags = [(false, false), (false, true), (true, false), (true, true)];
        for (states, (redundant, has_spare_voter)) in clusters.iter().flat_map(|one| flags.map(|flags| (one, flags))) {
            let consensus = consensus(states, redundant, has_spare_voter);
            let others = ProblemKind::ALL.chunks(1).filter(|kind| kind != &[ProblemKind::NotRedundant]);
            for kinds in others.chain([&[][..]]) {
                let summary = summary(&consensus, kinds);
                let verdict = summary.verdict();
                let label = format!("{states:?} {redundant} {has_spare_voter} {kinds:?}: {verdict:?}");
                assert_eq!(verdict.state == ClusterHealth::Well, summary.problems.is_empty(), "{label}");
                assert_eq!(verdict.is_redundant, consensus.verdict().starts_with("redundant"), "{label}");
                let is_lost = verdict.redundancy.as_deref() == Some("not redundant");
                assert!(!(is_lost && verdict.state == ClusterHealth::Well), "{label}");
            }
        }
    }

    #[test]
    fn problem_that_only_a_peer_sees_ends_redundancy() {
        let verdict = summary(&consensus(&[Up, Up, Up], true, true), &[ProblemKind::NotRedundant]).verdict();
        assert_eq!((verdict.state, verdict.is_redundant), (ClusterHealth::Degraded, false));
    }

    #[test]
    fn two_healthy_servers_are_redundant_until_one_is_drained() {
        let verdict = summary(&consensus(&[Up, Up], true, false), &[]).verdict();
        assert_eq!((verdict.state, verdict.is_redundant), (ClusterHealth::Well, true));
        let drained = summary(&consensus(&[Up, Drained], false, false), &[]);
        assert_eq!(drained.problems[0].next, "redirector undrain n2");
    }

    #[test]
    fn verdict_tells_degraded_from_down_and_unknown() {
        let healthy = consensus(&[Up, Up, Up], true, true);
        assert_eq!(summary(&healthy, &[ProblemKind::BackendDown]).verdict().state, ClusterHealth::Degraded);
        let down = summary(&healthy, &[ProblemKind::BackendDown, ProblemKind::ServiceDown]);
        assert_eq!(down.verdict().headline, "down: web is not served");
        assert_eq!(Summary { has_agent: false, ..down }.verdict().state, ClusterHealth::Unknown);
    }

    #[test]
    fn removed_node_reports_only_its_removal() {
        let problems =
            [ProblemKind::BackendDown, ProblemKind::NodeRemoved].map(|kind| ClusterProblem::new(kind, "lb3", "", ""));
        let summary =
            summary_if_removed(&NodeSnapshot { problems: problems.into(), ..NodeSnapshot::default() }).unwrap();
        assert_eq!(summary.problems.len(), 1);
        assert_eq!(summary.verdict().headline, "unknown: lb3 was removed from the cluster");
        assert!(summary_if_removed(&NodeSnapshot::default()).is_none());
    }
}
