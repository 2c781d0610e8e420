//! Finds failing clients in the sampled flows of all nodes. With little traffic, no single path sees enough of them for
//! its [passive check](redirector_node::path_health::passive_check).
//!
//! One rule applies to the flows of a service, to those on one node, and to those of one backend: they fail if the last
//! three have failed. A backend is named only if the others have done well meanwhile. Otherwise its pool is.

use std::collections::{BTreeMap, BTreeSet};

use redirector_node::path_health::passive_check::{
    FINDING_LIFETIME, FlowOutcome, Milestone, RecentFlow, STREAK_TIME_MIN,
};

use super::Snapshots;
use crate::problem::ClusterProblem;

/// Fewest failures in a row. Networks lose single SYNs. At a request a second, the third failure is known after 4 s.
const FAILURES_MIN: usize = 3;

/// A flow, and where it has passed.
#[derive(Clone, Copy)]
struct Flow<'a> {
    node: &'a str,
    backend: &'a str,
    sample: RecentFlow,
}

/// The failures in a row with which some flows end.
struct Streak {
    /// What the last client has waited for.
    milestone: Milestone,
    began_ms_ago: u64,
}

/// Names the backends and pools whose clients fail.
pub(super) fn problems(snapshots: &Snapshots) -> Vec<ClusterProblem> {
    let mut services: BTreeMap<&str, Vec<Flow<'_>>> = BTreeMap::new();
    for (node, snapshot) in snapshots {
        for sampled in &snapshot.flows {
            let flows = sampled.flows.iter().map(|&sample| Flow { node, backend: &sampled.backend, sample });
            services.entry(&sampled.service).or_default().extend(flows);
        }
    }
    services.into_values().flat_map(of_service).collect()
}

fn of_service(mut flows: Vec<Flow<'_>>) -> Vec<ClusterProblem> {
    flows.sort_by_key(|flow| flow.sample.began_ms_ago);

    let of_backends = streaks(&flows, |flow| flow.backend);
    let others: Vec<RecentFlow> =
        flows.iter().filter(|flow| !of_backends.contains_key(flow.backend)).map(|flow| flow.sample).collect();
    let outliers = of_backends.iter().filter(|(_, streak)| have_done_well(&others, streak));
    let problems: Vec<_> =
        outliers.map(|(backend, streak)| ClusterProblem::of_failing_backend(backend, streak.milestone)).collect();
    if !problems.is_empty() {
        return problems;
    }

    // A service has flows in several pools if it has a canary or a backup, or has just moved.
    let of_pools = streaks(&flows, Flow::pool);
    let on_nodes = streaks(&flows, |flow| (flow.pool(), flow.node));
    let mut named = BTreeSet::new();
    let failing = of_pools.into_iter().chain(on_nodes.into_iter().map(|((pool, _), streak)| (pool, streak)));
    failing
        .filter(|(pool, _)| named.insert(*pool))
        .map(|(pool, streak)| ClusterProblem::of_failing_pool(pool, "this pool", streak.milestone))
        .collect()
}

impl<'a> Flow<'a> {
    fn pool(&self) -> &'a str {
        self.backend.split_once('/').map_or(self.backend, |(pool, _)| pool)
    }
}

/// Groups the flows by a key, and returns the groups that fail. The newest flow comes first.
fn streaks<'a, K: Ord>(flows: &[Flow<'a>], key: impl Fn(&Flow<'a>) -> K) -> BTreeMap<K, Streak> {
    let mut groups: BTreeMap<K, Vec<RecentFlow>> = BTreeMap::new();
    for flow in flows {
        groups.entry(key(flow)).or_default().push(flow.sample);
    }
    groups.into_iter().filter_map(|(key, group)| Some((key, streak(&group)?))).collect()
}

/// Returns `None` if the failures are too few, too brief or too old.
fn streak(flows: &[RecentFlow]) -> Option<Streak> {
    let connected = flows.iter().take_while(|flow| flow.outcome == FlowOutcome::Connected).count();
    let FlowOutcome::Failed(milestone) = flows.get(connected)?.outcome else { return None };
    // A later handshake disproves lost handshakes. But a frozen server has later clients that still wait.
    if connected > 0 && milestone == Milestone::Handshake {
        return None;
    }

    let failed: Vec<&RecentFlow> = flows[connected..].iter().take_while(|flow| has_failed(flow)).collect();
    let began_ms_ago = failed.last()?.began_ms_ago;
    let has_lasted = u128::from(began_ms_ago - failed.first()?.began_ms_ago) >= STREAK_TIME_MIN.as_millis();
    let is_recent = failed.iter().any(|flow| u128::from(flow.changed_ms_ago) < FINDING_LIFETIME.as_millis());
    (failed.len() >= FAILURES_MIN && has_lasted && is_recent).then_some(Streak { milestone, began_ms_ago })
}

/// Returns whether some flows have reached a streak's milestone since it began, and at most 5 % have failed.
fn have_done_well(flows: &[RecentFlow], streak: &Streak) -> bool {
    let since = flows.iter().take_while(|flow| flow.began_ms_ago <= streak.began_ms_ago);
    let is_known =
        |flow: &&RecentFlow| flow.outcome != FlowOutcome::Connected || streak.milestone == Milestone::Handshake;
    let known: Vec<&RecentFlow> = since.filter(is_known).collect();
    !known.is_empty() && known.iter().filter(|flow| has_failed(flow)).count() * 20 <= known.len()
}

fn has_failed(flow: &RecentFlow) -> bool {
    matches!(flow.outcome, FlowOutcome::Failed(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::SampledFlows;

    /// Each word is a flow, the oldest first: its node, its backend, and its outcome. That is `.` for a response, `c` for
    /// a client that is connected, `s` for a repeated SYN, and `r` for a missing response.
    fn named(flows: &str, step_ms: u64) -> String {
        let mut snapshots = Snapshots::new();
        for (steps, word) in (0..).zip(flows.split(' ').rev()) {
            let outcome = match &word[2..] {
                "." => FlowOutcome::Answered,
                "c" => FlowOutcome::Connected,
                "s" => FlowOutcome::Failed(Milestone::Handshake),
                _ => FlowOutcome::Failed(Milestone::Response),
            };
            let flows = vec![RecentFlow { began_ms_ago: steps * step_ms, changed_ms_ago: steps * step_ms, outcome }];
            let sampled = SampledFlows { service: "www".to_owned(), backend: format!("web/{}", &word[1..2]), flows };
            snapshots.entry(word[..1].to_owned()).or_default().flows.push(sampled);
        }
        problems(&snapshots).into_iter().map(|problem| problem.subject).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn three_failures_in_a_row_name_the_backend_or_else_its_pool() {
        for (label, flows, expected) in [
            ("all fail", "1a. 1as 2bs 3cs", "web"),
            ("one backend fails", "1as 2b. 2as 3cc 3as 1b.", "web/a"),
            ("two backends fail", "1as 1bs 1c. 2as 2bs 2c. 3as 3bs", "web/a web/b"),
            ("one node fails", "1as 2a. 1bs 2b. 1cs 3c.", "web"),
            ("all are frozen", "1a. 1ar 2br 3cr 1ac 2bc", "web"),
            ("all are frozen, and one has the impatient clients", "1ar 2ar 3ar 1bc", "web"),
            ("one is frozen", "1ar 1b. 2ar 2b. 3ar 3b. 1ac", "web/a"),
            ("two failures", "1a. 1as 2bs", ""),
            ("a loss on each node", "1as 2a. 2bs 3b. 3cs 1c.", ""),
            ("a handshake after the repair", "1as 2bs 3cs 1ac", ""),
            ("a backend without a flow since the repair", "1as 2as 2bs 3as 1b. 2b.", ""),
            ("impatient clients among patient ones", "1ar 1ac 1ar 1ac 1ar", ""),
        ] {
            assert_eq!(named(flows, 1000), expected, "{label}");
        }
    }

    #[test]
    fn brief_and_old_failures_name_nothing() {
        assert_eq!(named("1as 1as 1as 1as", 100), "");
        assert_eq!(named("1as 1as 1as 2b.", 10_000), "web/a");
        assert_eq!(named("1as 1as 1as 2b. 2b.", 10_000), "");
    }
}
