//! The rule of the passive check: a path is at fault if its flows fail in a row, while others of the service succeed.
//!
//! Failures alone prove nothing. Floods, one-way protocols and impatient clients cause them on all paths alike, and an
//! attacker can aim them at one path. But none of these stops a healthy backend from serving its other clients.
//!
//! So a path is ejected only if all its sampled flows have failed for a second, they came from three client addresses,
//! and chance cannot explain how much better the other paths did. That takes five to ten failures within a minute.
//!
//! `status` needs fewer, since it combines the flows of all paths and nodes, and ejects nothing.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use redirector_types::time::Time;

use super::attempt::{Attempt, Milestone};

/// Fewest failed flows for a finding.
const FAILURES_MIN: usize = 5;

/// Fewest client addresses among them for an ejection. One host may well have two.
const CLIENTS_MIN: usize = 3;

/// Failures in a row must span this time. A shorter stall ends before an ejection could help.
pub const STREAK_TIME_MIN: Duration = Duration::from_secs(1);

/// A path is an outlier if chance explains its failures with less than this probability. That takes seven failures
/// beside 14 successes, or ten beside ten.
const CHANCE_MAX: f64 = 1e-5;

/// A path with this many failures in a row is no baseline for others. Two broken backends would hide each other.
const BROKEN_STREAK: usize = 10;

/// Most paths that a path is compared with. This limits the work during a flood.
const BASELINE_MAX: usize = 32;

/// Lost handshakes are reported from this share on, in per cent, even if nothing can be ejected.
const REPORTED_PERCENT: usize = 30;

/// A finding needs failures within this time. Otherwise it would outlast its repair on a node without new flows.
pub const FINDING_LIFETIME: Duration = Duration::from_secs(16);

/// Lost handshakes are no longer reported when one succeeds this long after them.
const RECOVERY_TIME: Duration = Duration::from_secs(2);

/// What the passive check has found on a path, for one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassiveFault {
    /// The response that the clients do not get.
    pub milestone: Milestone,
    /// Whether the service works on other paths. Otherwise this backend may not be the cause.
    pub is_outlier: bool,
    /// Whether several clients have failed, and none has succeeded since.
    pub(super) is_total: bool,
    /// Whether chance cannot explain the difference from the other paths.
    pub(super) is_significant: bool,
}

impl fmt::Display for PassiveFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.milestone.missed().fmt(f)
    }
}

/// The attempts at one milestone on one path, oldest first.
pub(super) struct History {
    attempts: Vec<Attempt>,
    /// The number of failures since the last success.
    streak: usize,
}

impl History {
    pub(super) fn new(mut attempts: Vec<Attempt>) -> Self {
        attempts.sort_unstable_by_key(|attempt| (attempt.began_at, !attempt.has_failed));
        let streak = attempts.iter().rev().take_while(|attempt| attempt.has_failed).count();
        Self { attempts, streak }
    }

    pub(super) fn failures(&self) -> usize {
        Tally::of(&self.attempts).failed
    }

    pub(super) fn has_success(&self) -> bool {
        self.streak < self.attempts.len()
    }

    /// Evaluates the path. `others` are the service's other paths.
    pub(super) fn fault<'a>(
        &self,
        milestone: Milestone,
        others: impl Iterator<Item = &'a Self>,
        now: Time,
    ) -> Option<PassiveFault> {
        if self.failures() < FAILURES_MIN {
            return None;
        }
        let baseline: Vec<&Self> = others.filter(|other| other.streak < BROKEN_STREAK).take(BASELINE_MAX).collect();
        let streak = self.lasting_streak(now);
        let is_total = streak.iter().map(|attempt| attempt.client).collect::<BTreeSet<_>>().len() >= CLIENTS_MIN;
        if chance(streak.len(), Tally::during(streak, &baseline)) < CHANCE_MAX {
            return Some(PassiveFault { milestone, is_outlier: true, is_total, is_significant: true });
        }

        // Many protocols need no response, but all need their handshakes.
        let lossy = self.lossy_period(now).filter(|_| milestone == Milestone::Handshake)?;
        let is_outlier = baseline.iter().any(|other| Tally::during(lossy, &[other]).is_healthy());
        Some(PassiveFault { milestone, is_outlier, is_total, is_significant: false })
    }

    /// Returns the failures since the last success, or nothing if they are too few, too brief or too old.
    fn lasting_streak(&self, now: Time) -> &[Attempt] {
        let streak = &self.attempts[self.attempts.len() - self.streak..];
        let has_lasted = period(streak).is_some_and(|period| *period.end() - *period.start() >= STREAK_TIME_MIN);
        let is_recent = streak.iter().any(|attempt| now - attempt.changed_at < FINDING_LIFETIME);
        if streak.len() >= FAILURES_MIN && has_lasted && is_recent { streak } else { &[] }
    }

    /// Returns the attempts from the first recent failure to the last one, if many of them have failed.
    fn lossy_period(&self, now: Time) -> Option<&[Attempt]> {
        let attempts = &self.attempts;
        let first = attempts.iter().position(|one| one.has_failed && now - one.began_at < FINDING_LIFETIME)?;
        let last = attempts.iter().rposition(|one| one.has_failed)?;
        let has_recovered = attempts.last()?.began_at - attempts[last].began_at >= RECOVERY_TIME;
        let Tally { all, failed } = Tally::of(&attempts[first..]);
        let is_lossy = failed >= FAILURES_MIN && failed * 100 >= all * REPORTED_PERCENT;
        (is_lossy && !has_recovered).then(|| &attempts[first..=last])
    }
}

#[derive(Clone, Copy, Default)]
struct Tally {
    all: usize,
    failed: usize,
}

impl Tally {
    fn of<'a>(attempts: impl IntoIterator<Item = &'a Attempt>) -> Self {
        let mut tally = Self::default();
        for attempt in attempts {
            tally.all += 1;
            tally.failed += usize::from(attempt.has_failed);
        }
        tally
    }

    /// Counts the attempts on the other paths during the time span of `attempts`. If later ones counted too, a fault of
    /// all paths would be blamed on the path that is last to get a new flow.
    fn during(attempts: &[Attempt], baseline: &[&History]) -> Self {
        let Some(period) = period(attempts) else { return Self::default() };
        Self::of(baseline.iter().flat_map(|other| &other.attempts).filter(|attempt| period.contains(&attempt.began_at)))
    }

    /// Whether there are some attempts, of which at most 5 % have failed.
    fn is_healthy(self) -> bool {
        self.all >= 3 && self.failed * 20 <= self.all
    }
}

fn period(attempts: &[Attempt]) -> Option<RangeInclusive<Time>> {
    Some(attempts.first()?.began_at..=attempts.last()?.began_at)
}

/// Returns the probability that so many attempts all fail on a path that is as good as the others: Fisher's exact test.
fn chance(failures: usize, baseline: Tally) -> f64 {
    (1..=failures).map(|drawn| (baseline.failed + drawn) as f64 / (baseline.all + drawn) as f64).product()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One attempt every 200 ms. A dot is a success, and a letter is a client that fails.
    fn history(text: &str) -> History {
        let letters = (0..).zip(text.chars()).filter(|(_, letter)| *letter != ' ');
        let attempts = letters.map(|(step, letter)| Attempt {
            began_at: Time::from_millis(step * 200),
            changed_at: Time::from_millis(step * 200),
            client: letter.into(),
            has_failed: letter != '.',
        });
        History::new(attempts.collect())
    }

    #[test]
    fn backend_is_ejected_only_if_several_clients_fail_in_a_row_while_others_succeed() {
        const GOOD: &str = "....................";
        const BAD: &str = "abcabcabcabcabcabcab";
        for (label, own, others, expected) in [
            ("all fail", ".....abcabca", [GOOD, GOOD], "ejected"),
            ("two backends fail", BAD, [BAD, GOOD], "ejected"),
            ("two clients", "abababababab", [GOOD, GOOD], "named"),
            ("other clients are served", "abc.abc.abc.abc.abc", [GOOD, GOOD], "named"),
            ("all backends fail", BAD, [BAD, BAD], "pool named"),
            ("a flood", BAD, ["abc.abc.abc.abc.abc.", "ab.abcabc.abc.abc.a."], "pool named"),
            ("the others recover first", "abcabcabc", ["         ...........", "abcabcabc.........."], "pool named"),
            ("few failures", "....abca", [GOOD, GOOD], "nothing"),
            ("a little loss", "a...b...c...d...e...", [GOOD, GOOD], "nothing"),
            ("it has recovered", "abcabcabca..........", [GOOD, GOOD], "nothing"),
        ] {
            let found = match history(own).fault(Milestone::Handshake, others.map(history).iter(), Time::from_secs(5)) {
                Some(PassiveFault { is_total: true, is_significant: true, .. }) => "ejected",
                Some(PassiveFault { is_outlier: true, .. }) => "named",
                Some(_) => "pool named",
                None => "nothing",
            };
            assert_eq!(found, expected, "{label}");
        }
    }
}
