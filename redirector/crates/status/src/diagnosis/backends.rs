//! Merges the problems that the nodes report about backends and services, and finds those that no node sees alone.

use std::collections::HashMap;
use std::net::IpAddr;

use super::{Snapshots, SurveyedBackend};
use crate::problem::{ClusterProblem, PROBLEMS_PER_KIND, ProblemKind, abbreviate};
use crate::snapshot::NatReplies;

/// Reports a service as degraded instead of down, unless most nodes find it down. The other nodes still serve it.
pub(super) fn outvote_outages(snapshots: &mut Snapshots, is_witness: impl Fn(&str) -> bool) {
    // A witness checks no backend, and checks over a faulty link prove nothing.
    let with_good_links =
        snapshots.keys().filter(|name| snapshots.values().all(|any| !any.faulty_links.contains(*name)));
    let voters = with_good_links.filter(|name| !is_witness(name)).count();

    let mut by_service: HashMap<String, Vec<&mut ClusterProblem>> = HashMap::new();
    let problems = snapshots.values_mut().flat_map(|snapshot| &mut snapshot.problems);
    for problem in problems.filter(|problem| problem.kind == ProblemKind::ServiceDown) {
        by_service.entry(problem.subject.clone()).or_default().push(problem);
    }
    // A node may have truncated its list, and an omitted service would count as healthy there.
    if by_service.len() >= PROBLEMS_PER_KIND {
        return;
    }
    for problem in by_service.into_values().filter(|votes| votes.len() * 2 <= voters).flatten() {
        problem.kind = ProblemKind::ServiceDegraded;
        problem.cause = "some nodes find no healthy backend for it, but others do".to_owned();
    }
}

/// Keeps one problem for a host that fails in several pools. Its cause counts the backends that are left out.
pub(super) fn join_hosts(problems: Vec<ClusterProblem>, backends: &[SurveyedBackend]) -> Vec<ClusterProblem> {
    let addresses: HashMap<&String, IpAddr> = backends.iter().map(|backend| (&backend.name, backend.address)).collect();
    let mut kept: Vec<ClusterProblem> = Vec::new();
    // The index of each host's first problem of a kind, and the subjects of its further ones.
    let mut hosts: HashMap<(IpAddr, ProblemKind), (usize, Vec<String>)> = HashMap::new();
    for problem in problems {
        // The other kinds depend on the mode or on the VIP, so each pool needs its own repair.
        if matches!(problem.kind, ProblemKind::BackendAddressUnused | ProblemKind::BackendDown)
            && let Some(address) = addresses.get(&problem.subject)
        {
            let key = (*address, problem.kind);
            if let Some((first, further)) = hosts.get_mut(&key) {
                kept[*first].further_subjects.extend(problem.further_subjects);
                further.push(problem.subject);
                continue;
            }
            hosts.insert(key, (kept.len(), Vec::new()));
        }
        kept.push(problem);
    }
    for (first, further) in hosts.into_values() {
        if let Some(names) = abbreviate(&further) {
            kept[first].cause += &format!(". Its host also fails as {names}");
        }
        kept[first].further_subjects.extend(further);
    }
    kept
}

/// Names the healthy backends in mode `nat` that get packets, and whose replies no node sees.
pub(super) fn bypassing_backends(backends: &[SurveyedBackend], snapshots: &Snapshots) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();
    for SurveyedBackend { name, address, is_alive } in backends {
        if *is_alive && lacks_replies(name, snapshots) {
            let cause = "it gets connections, but no node sees its replies: its gateway must be a VIP of the nodes";
            let next = format!("ip {}route show   # on {address}", if address.is_ipv6() { "-6 " } else { "" });
            problems.push(ClusterProblem::new(ProblemKind::BackendRepliesBypass, name, cause, next));
        }
    }
    problems
}

fn lacks_replies(backend: &str, snapshots: &Snapshots) -> bool {
    // The gateway may have restarted, and forgotten the replies to older packets.
    let watched_ms = snapshots.values().filter_map(|snapshot| snapshot.nat_watched_ms).min().unwrap_or(0);
    // A reply is due only if all nodes were watching when it should have come. Otherwise silence proves nothing.
    let mut is_due = false;
    for replies in snapshots.values().filter_map(|snapshot| snapshot.nat_replies.get(backend)) {
        match *replies {
            NatReplies::Seen => return false,
            NatReplies::DueWithin(time_ms) => is_due |= time_ms <= watched_ms,
        }
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::{Survey, diagnose};
    use crate::snapshot::NodeSnapshot;

    fn snapshot(kind: ProblemKind, subjects: &[&str]) -> NodeSnapshot {
        let problems = subjects.iter().map(|subject| ClusterProblem::new(kind, *subject, "it fails", "")).collect();
        NodeSnapshot { problems, ..NodeSnapshot::default() }
    }

    #[test]
    fn service_is_down_only_if_most_nodes_say_so() {
        use ProblemKind::{ServiceDegraded, ServiceDown};

        for (down_on_n2, expected) in [(&[][..], ServiceDegraded), (&["web"], ServiceDown)] {
            let peers = [("n2", down_on_n2), ("n3", &[])]
                .map(|(node, down)| (node.to_owned(), Ok(snapshot(ServiceDown, down))));
            let survey =
                Survey { own: Some(snapshot(ServiceDown, &["web"])), peers: peers.into(), ..Survey::default() };
            let kinds: Vec<_> = diagnose(survey).problems.iter().map(|problem| problem.kind).collect();
            assert_eq!(kinds, [expected]);
        }
    }

    #[test]
    fn host_in_two_pools_is_one_problem() {
        let backends = [("api/b1", 1), ("web/b1", 1), ("web/b2", 2)].map(|(name, host)| SurveyedBackend {
            name: name.to_owned(),
            address: [192, 0, 2, host].into(),
            is_alive: false,
        });
        let problems = snapshot(ProblemKind::BackendDown, &["api/b1", "web/b1", "web/b2"]).problems;
        let causes: Vec<_> = join_hosts(problems, &backends).into_iter().map(|problem| problem.cause).collect();
        assert_eq!(causes, ["it fails. Its host also fails as web/b1", "it fails"]);
    }

    #[test]
    fn replies_are_missing_only_if_all_nodes_have_watched() {
        let mut snapshots = Snapshots::new();
        snapshots.entry("n1".into()).or_default().nat_replies.insert("web/b1".into(), NatReplies::DueWithin(20_000));
        for (watched_ms, is_missing) in [(5_000, false), (30_000, true)] {
            snapshots.entry("n2".into()).or_default().nat_watched_ms = Some(watched_ms);
            assert_eq!(lacks_replies("web/b1", &snapshots), is_missing);
        }
        snapshots.entry("n2".into()).or_default().nat_replies.insert("web/b1".into(), NatReplies::Seen);
        assert!(!lacks_replies("web/b1", &snapshots));
    }
}
