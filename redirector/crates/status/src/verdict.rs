//! Evaluates the problems. The headline, the exit status, the metrics and the console all show this verdict.
//!
//! A summary stores no verdict. It follows from the problems each time, so it cannot contradict them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::consensus::Tolerance;
use crate::problem::{ClusterProblem, Impact, ProblemKind};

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
    /// The kinds of its problems that make clients fail.
    pub affecting_clients: Vec<ProblemKind>,
}

impl Verdict {
    /// Evaluates the problems that `node` has found. `tolerance` is `None` without an agent, or without a cluster.
    pub fn of(node: &str, has_agent: bool, tolerance: Option<Tolerance>, problems: &[ClusterProblem]) -> Self {
        let (state, headline) = Self::health(node, has_agent, problems);
        let ends_redundancy =
            |problem: &ClusterProblem| problem.kind == ProblemKind::NotRedundant || problem.ends_redundancy;
        let (is_redundant, redundancy) = match tolerance {
            None => (false, None),
            Some(_) if problems.iter().any(ends_redundancy) => (false, Some("not redundant")),
            Some(Tolerance::AnyMember) => (true, Some("redundant")),
            Some(Tolerance::EitherNode) => (true, Some("redundant, but a change needs both nodes")),
            Some(Tolerance::Unreplicated) => (false, Some("flows are not replicated")),
            Some(Tolerance::SingleNode) => (false, Some("single node")),
        };
        let kinds = problems.iter().map(|problem| problem.kind);
        let mut affecting_clients: Vec<_> =
            kinds.filter(|kind| matches!(kind.impact(), Impact::Clients | Impact::Outage)).collect();
        affecting_clients.dedup();
        Self { state, headline, is_redundant, redundancy: redundancy.map(str::to_owned), affecting_clients }
    }

    fn health(node: &str, has_agent: bool, problems: &[ClusterProblem]) -> (ClusterHealth, String) {
        if !has_agent {
            return (ClusterHealth::Unknown, format!("unknown: the agent of {node} does not respond"));
        }
        if problems.iter().any(|problem| problem.kind == ProblemKind::NodeRemoved && problem.subject == node) {
            return (ClusterHealth::Unknown, format!("unknown: {node} was removed from the cluster"));
        }
        if problems.iter().any(|problem| problem.kind == ProblemKind::NodeIsolated) {
            return (ClusterHealth::Unknown, format!("unknown: {node} is isolated"));
        }
        if let Some(router) = problems.iter().find(|problem| problem.kind == ProblemKind::RouterUnreachable) {
            return (ClusterHealth::Down, format!("down: no node reaches {}", router.subject));
        }
        // Name the last outage: effects sort last, and mean most to clients. A certain outage hides a possible one.
        let outages = problems.iter().filter(|problem| problem.kind.impact() == Impact::Outage);
        if let Some(last) = outages.clone().max_by_key(|problem| !problem.fails_open) {
            let mut same = outages.filter(|problem| problem.kind == last.kind && problem.fails_open == last.fails_open);
            let first = same.next().unwrap_or(last);
            let others = if same.next().is_some() { " and others are" } else { " is" };
            let headline = if last.fails_open {
                format!("failing open: {}{others} using backends that fail their checks", first.subject)
            } else {
                format!("down: {}{others} not served", first.subject)
            };
            return (ClusterHealth::Down, headline);
        }
        let do_clients_fail = problems.iter().any(|problem| problem.kind.impact() == Impact::Clients);
        let effect = if do_clients_fail { "and some clients fail" } else { "but no service is down" };
        match problems.len() {
            0 => (ClusterHealth::Well, "all is well".to_owned()),
            1 => (ClusterHealth::Degraded, format!("degraded: 1 problem, {effect}")),
            count => (ClusterHealth::Degraded, format!("degraded: {count} problems, {effect}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use redirector_config::ConfigVersion;
    use redirector_policy::state::MemberState::{self, Drained, Up, Witness};
    use serde_json::json;

    use super::*;
    use crate::consensus::{ConsensusStatus, MemberStatus};
    use crate::diagnosis::{Survey, diagnose};
    use crate::snapshot::NodeSnapshot;

    fn consensus(states: &[MemberState], redundant: bool, has_spare_voter: bool) -> ConsensusStatus {
        let member = |(id, state): (u8, &MemberState)| -> MemberStatus {
            let member = json!({
                "node": id, "name": format!("n{id}"), "state": state, "address": "", "is_connected": false,
                "rejected_certificates": 0, "damaged_frames": 0, "supported_versions": [],
            });
            serde_json::from_value(member).unwrap()
        };
        let members = (1..).zip(states).map(member).collect();
        let version = ConfigVersion(1);
        ConsensusStatus { members, version, quorum: true, redundant, has_spare_voter, ..ConsensusStatus::default() }
    }

    /// Returns the problems of a cluster whose node `web` reports these kinds.
    fn problems(consensus: &ConsensusStatus, kinds: &[ProblemKind]) -> Vec<ClusterProblem> {
        let problems = kinds.iter().map(|kind| ClusterProblem::new(*kind, "web", "", "")).collect();
        let own = Some(NodeSnapshot { problems, ..NodeSnapshot::default() });
        diagnose(Survey { own, consensus: Some(consensus), ..Survey::default() }).problems
    }

    fn verdict(consensus: &ConsensusStatus, kinds: &[ProblemKind]) -> Verdict {
        Verdict::of("web", true, Some(consensus.tolerance()), &problems(consensus, kinds))
    }

    #[test]
    fn verdict_agrees_with_the_problems_and_with_get_nodes() {
        let clusters: [&[MemberState]; 5] = [&[Up], &[Up, Witness], &[Up, Up], &[Up, Up, Witness], &[Up, Up, Up]];
        let flags = [(false, false), (false, true), (true, false), (true, true)];
        for (states, (redundant, has_spare_voter)) in clusters.iter().flat_map(|one| flags.map(|flags| (one, flags))) {
            let consensus = consensus(states, redundant, has_spare_voter);
            let others = ProblemKind::ALL
                .chunks(1)
                .filter(|kind| !matches!(kind, [ProblemKind::NotRedundant | ProblemKind::NodeRemoved]));
            for kinds in others.chain([&[][..]]) {
                let verdict = verdict(&consensus, kinds);
                let label = format!("{states:?} {redundant} {has_spare_voter} {kinds:?}: {verdict:?}");
                assert_eq!(verdict.state == ClusterHealth::Well, problems(&consensus, kinds).is_empty(), "{label}");
                assert_eq!(verdict.is_redundant, consensus.verdict().starts_with("redundant"), "{label}");
                let is_lost = verdict.redundancy.as_deref() == Some("not redundant");
                assert!(!(is_lost && verdict.state == ClusterHealth::Well), "{label}");
            }
        }
    }

    #[test]
    fn problem_that_only_a_peer_sees_ends_redundancy() {
        let verdict = verdict(&consensus(&[Up, Up, Up], true, true), &[ProblemKind::NotRedundant]);
        assert_eq!((verdict.state, verdict.is_redundant), (ClusterHealth::Degraded, false));
    }

    #[test]
    fn two_healthy_servers_are_redundant_until_one_is_drained() {
        let verdict = verdict(&consensus(&[Up, Up], true, false), &[]);
        assert_eq!((verdict.state, verdict.is_redundant), (ClusterHealth::Well, true));
        let drained = problems(&consensus(&[Up, Drained], false, false), &[]);
        assert_eq!(drained[0].next, "redirector undrain n2");
    }

    #[test]
    fn verdict_tells_degraded_from_down_and_unknown() {
        let healthy = consensus(&[Up, Up, Up], true, true);
        assert_eq!(verdict(&healthy, &[ProblemKind::BackendDown]).state, ClusterHealth::Degraded);
        let down = verdict(&healthy, &[ProblemKind::BackendDown, ProblemKind::ServiceDown]);
        assert_eq!(down.headline, "down: web is not served");
        assert_eq!(Verdict::of("web", false, None, &[]).state, ClusterHealth::Unknown);
    }

    #[test]
    fn removed_node_reports_only_its_removal() {
        let cluster = consensus(&[Up, Up, Up], false, false);
        let kinds = [ProblemKind::BackendDown, ProblemKind::NodeRemoved];
        assert_eq!(problems(&cluster, &kinds).len(), 1);
        assert_eq!(verdict(&cluster, &kinds).headline, "unknown: web was removed from the cluster");
    }
}
