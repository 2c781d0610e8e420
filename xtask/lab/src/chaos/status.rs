//! The rules for what `status` says at the end of a fault. No I/O.
//!
//! - If clients have failed for five seconds, no node says that all is well.
//! - Five seconds after a fault, no node blames a healthy node or backend.

use std::time::Duration;

use super::site::{Problem, Status};
use crate::traffic::Observation;

/// Time that `status` may take to find out about a fault.
pub(super) const DIAGNOSIS_TIME: Duration = Duration::from_secs(5);

/// Problems that name who suffers from a fault, and not who has it.
const EFFECTS: [&str; 3] = ["node-isolated", "no-quorum", "not-redundant"];

impl Status {
    /// Returns a failure if it says that all is well, although requests were lost in each of the seconds before.
    pub(super) fn false_all_clear(&self, observations: &[Observation]) -> Option<String> {
        let losses = observations.iter().filter(|one| one.is_lost());
        let ages = losses.filter_map(|one| self.asked_at.checked_duration_since(one.ended()));
        let ages_s: Vec<u64> = ages.map(|age| age.as_secs()).collect();
        let have_clients_failed = (0..DIAGNOSIS_TIME.as_secs()).all(|age_s| ages_s.contains(&age_s));
        (have_clients_failed && self.problems.is_empty())
            .then(|| format!("clients have failed for {DIAGNOSIS_TIME:?}, but {} says that all is well", self.node))
    }

    /// Returns a failure if it blames a healthy host.
    pub(super) fn wrong_blame(&self, is_faulty: impl Fn(&str) -> bool) -> Option<String> {
        self.problems.iter().find_map(|problem| {
            let host = problem.wrongly_blamed(&is_faulty)?;
            Some(format!("{} blames the healthy {host}: {}: {}", self.node, problem.kind, problem.cause))
        })
    }
}

impl Problem {
    /// Returns the healthy node or backend that it blames, such as `b1` for the subject `blue/b1`. A subject that names two
    /// hosts is right if either one is faulty.
    fn wrongly_blamed(&self, is_faulty: impl Fn(&str) -> bool) -> Option<&str> {
        let is_host = |name: &&str| name.strip_prefix(['n', 'b']).is_some_and(|number| number.parse::<u8>().is_ok());
        let hosts = || self.subject.split(['/', ' ']).filter(is_host);
        hosts().next().filter(|_| !hosts().any(is_faulty) && !EFFECTS.contains(&self.kind.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::traffic::{Failure, Pattern};

    #[test]
    fn status_must_admit_failures_and_blame_only_the_faulty() {
        let asked_at = Instant::now() + Duration::from_secs(10);
        let loss = |age_s| Observation {
            pattern: Pattern::Web,
            target: ([192, 0, 2, 1], 80).into(),
            sent: asked_at - Duration::from_secs(age_s),
            took: Duration::ZERO,
            flow: None,
            result: Err(Failure::Error(String::new())),
        };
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
            let status = Status { node: "n2".into(), problems: problem.into_iter().collect(), asked_at };
            let losses: Vec<Observation> = (0..seconds).map(loss).collect();
            let failure = status.false_all_clear(&losses).or(status.wrong_blame(|host| host == "n1"));
            assert_eq!(failure.is_some(), is_wrong, "{seconds} s, {subject:?}");
        }
    }
}
