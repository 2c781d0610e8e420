//! What `status` must say during a case, beyond the rules of chaos.

use std::collections::BTreeSet;
use std::time::Duration;

use promises::outage;

use super::case::{Case, name};
use super::expectation::{Expectation, Rules};
use crate::chaos::episode::{Episode, LASTING};
use crate::chaos::site::{Problem, Site, Status};
use crate::chaos::verdict::Verdict;
use crate::testbed::Role;
use crate::traffic::Clients;

const POLL: Duration = Duration::from_millis(600);

/// Asks all nodes until they are right, or the table's time has passed. A harmless change gets no second try.
pub(super) fn wait_until_right(site: &Site, clients: &Clients, episode: &mut Episode, rules: &Rules) -> Verdict {
    let deadline = episode.history.packets.allowance(outage::PARTIAL_FAILURE);
    loop {
        let is_last = episode.began.elapsed() >= deadline || rules.expectation == Expectation::NoEffect;
        let verdict = evaluate(&site.statuses(), episode, rules);
        if verdict.failures.is_empty() || is_last {
            return verdict;
        }
        episode.watch(clients, POLL, LASTING);
    }
}

fn evaluate(statuses: &[Status], episode: &Episode, &Rules { case, expectation }: &Rules) -> Verdict {
    let problems = statuses.iter().flat_map(|status| &status.problems);
    let names: BTreeSet<String> = problems.map(|problem| format!("{} {}", problem.kind, problem.subject)).collect();
    let mut verdict = Verdict { summary: names.into_iter().collect(), ..Verdict::default() };
    if statuses.is_empty() {
        verdict.failures.push("`status` fails on all nodes".to_owned());
    }
    for status @ Status { node, problems, .. } in statuses {
        verdict.failures.extend(status.wrong_blame(|host| case.involves(host)));
        let failure = if problems.is_empty() {
            status.false_all_clear(&episode.observations)
        } else if expectation == Expectation::NoEffect {
            Some(format!("{node} reports a harmless change: {problems:?}"))
        } else if !problems.iter().any(|problem| names_faulty_host(problem, case)) {
            Some(format!("{node} does not name the faulty host: {problems:?}"))
        } else {
            None
        };
        match expectation {
            Expectation::Unobservable(exemption) if failure.is_some() => verdict.tally.excuse(exemption),
            _ => verdict.failures.extend(failure),
        }
    }
    verdict
}

fn names_faulty_host(problem: &Problem, case: &Case) -> bool {
    // Nodes know the router only by its address, and cannot tell its link from the switch.
    let is_router = problem.subject.parse().is_ok_and(|address| Role::Fabric.addresses().contains(&address));
    if is_router || problem.kind == "network-faulty" {
        return case.involves(&name(Role::Fabric));
    }
    let text = format!("{} {}", problem.subject, problem.cause);
    text.split(|letter: char| !letter.is_alphanumeric()).any(|word| case.involves(word))
}
