//! Evaluates what `status` says at the end of a fault. No I/O.
//!
//! - If clients have failed for five seconds, no node says that all is well.
//! - Five seconds after a fault, a healthy node blames no healthy node or backend.

use std::time::{Duration, Instant};

use promises::{Exemption, Tally};

use super::site::{Problem, Status};
use super::verdict::Episode;
use crate::testbed::{Fault, FaultKind as Kind, Lab};

/// Time that `status` may take to find out about a fault.
pub(super) const DIAGNOSIS_TIME: Duration = Duration::from_secs(5);

/// Problems that name who suffers from a fault, and not who has it.
const EFFECTS: [&str; 3] = ["node-isolated", "no-quorum", "not-redundant"];

impl Problem {
    /// Returns the healthy node or backend that it blames, such as `b1` for the subject `blue/b1`. A subject that names two
    /// hosts is right if either one is faulty.
    pub(super) fn wrongly_blamed(&self, is_faulty: impl Fn(&str) -> bool) -> Option<&str> {
        let is_host = |name: &&str| name.strip_prefix(['n', 'b']).is_some_and(|number| number.parse::<u8>().is_ok());
        let hosts = || self.subject.split(['/', ' ']).filter(is_host);
        hosts().next().filter(|_| !hosts().any(is_faulty) && !EFFECTS.contains(&self.kind.as_str()))
    }
}

impl Episode {
    /// Returns a line for each wrong statement of `status`.
    pub(super) fn wrong_statements(&self, tally: &mut Tally) -> Vec<String> {
        let mut wrong = Vec::new();
        for Status { node, problems, asked_at } in &self.statuses {
            if problems.is_empty() && self.have_clients_failed_until(*asked_at) {
                wrong.push(format!("clients have failed for {DIAGNOSIS_TIME:?}, but {node} says that all is well"));
            }
            for problem in problems {
                let Some(host) = problem.wrongly_blamed(|host| self.is_faulty(host)) else { continue };
                if self.is_faulty(node) {
                    tally.excuse(Exemption::VIEW_OF_FAULTY_NODE);
                } else {
                    wrong.push(format!("{node} blames the healthy {host}: {}: {}", problem.kind, problem.cause));
                }
            }
        }
        wrong
    }

    /// Returns whether requests have failed in each second of the [`DIAGNOSIS_TIME`] before `time`.
    fn have_clients_failed_until(&self, time: Instant) -> bool {
        let failed = self.observations.iter().filter(|one| one.result.is_err() && one.sent <= time);
        let ages_s: Vec<u64> = failed.map(|one| (time - one.sent).as_secs()).collect();
        (0..DIAGNOSIS_TIME.as_secs()).all(|age_s| ages_s.contains(&age_s))
    }

    fn is_faulty(&self, host: &str) -> bool {
        self.faults.iter().any(|fault| fault.target == host || self.is_other_end(fault, host))
    }

    /// Returns whether a fault involves a host besides its target. A fault between two hosts belongs to both.
    fn is_other_end(&self, fault: &Fault, host: &str) -> bool {
        let first_peer = if fault.target == "n1" { "n2" } else { "n1" };
        match fault.kind {
            Kind::DeadSite => host.starts_with('b'),
            Kind::KillWitness => host == Lab::witness_name(),
            Kind::PartitionFromOneBackend => host == "b1",
            Kind::PartitionFromOne => host == first_peer,
            Kind::Partition | Kind::PartitionOneWay | Kind::PartitionHeartbeats => {
                self.shape.nodes == 2 && host == first_peer
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traffic::{Observation, Pattern};

    #[test]
    fn status_must_admit_failures_and_blame_only_the_faulty() {
        let began = Instant::now();
        let asked_at = began + Duration::from_secs(10);
        let failure = |age_s| Observation::lost(Pattern::Web, asked_at - Duration::from_secs(age_s));
        // Seconds of failed requests, the subject of a problem, and whether `status` is wrong.
        for (seconds, subject, is_wrong) in [
            (4, None, false),
            (5, None, true),
            (5, Some("n1"), false),
            (5, Some("stateless4"), false),
            (0, Some("n3"), true),
            (0, Some("blue/b1"), true),
        ] {
            let problem = subject.map(|it| Problem { kind: String::new(), subject: it.into(), cause: String::new() });
            let episode = Episode {
                statuses: vec![Status { node: "n2".into(), problems: problem.into_iter().collect(), asked_at }],
                ..Episode::example(
                    vec![Fault::new(Kind::Loss, "n1")],
                    began..asked_at,
                    (0..seconds).map(failure).collect(),
                )
            };
            assert_eq!(
                !episode.wrong_statements(&mut Tally::default()).is_empty(),
                is_wrong,
                "{seconds} s, {subject:?}"
            );
        }
    }
}
