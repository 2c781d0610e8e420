//! Turns the results of a probe into a check result: a state machine without sockets, clocks and randomness.
//!
//! ```text
//!                a first success                 fall failures in a row
//! pending ────────────────────────────► healthy ◄──────────────────────► unhealthy
//!     └───────────────── fall failures in a row ─────────────────────────────┘
//! ```
//!
//! A response of "busy" leaves the result as it is: a full database does not say whether it is the primary.
//!
//! A server can fail many clients and still be healthy for most of the time, if its outages are short. Such a check
//! *flaps*, which only `status` reports.

use std::time::Duration;

use redirector_config::ProbeConfig;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::check_result::CheckResult;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_tables::desired::checks::Target;
use redirector_types::time::Time;

/// A check flaps if three outages begin within this time. It stops flapping after as long as these three spanned.
const SLOW_FLAP_SPAN: Duration = Duration::from_secs(60);

/// A check also flaps if two outages begin within this time. It stops flapping this long after the second began.
const FAST_FLAP_SPAN: Duration = Duration::from_secs(5);

/// When to probe, and how many results in a row change the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Time between the starts of two probes.
    pub interval: Duration,
    /// Maximum random shift of a start, in per cent of the interval.
    pub jitter: u8,
    /// Successes in a row until the path is healthy, if a probe has failed before.
    pub rise: u32,
    /// Failures in a row until the path is unhealthy.
    pub fall: u32,
}

impl Rules {
    /// Returns the rules of a configured probe.
    pub fn of(Target { probe, vips, .. }: &Target) -> Self {
        // All VIPs must respond before the path is healthy.
        let rise = probe.rise.max(vips.as_ref().map_or(0, |path| path.vips.len() as u32));
        Self { interval: probe.interval, jitter: ProbeConfig::JITTER, rise, fall: probe.fall }
    }
}

/// The state of a probe, with its statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeStateMachine {
    rules: Rules,
    /// The current result; none before enough probes have finished.
    pub check_result: CheckResult,
    /// When the result last changed.
    pub since: Time,
    /// When the next probe starts.
    pub due: Time,
    /// Why the last failed probe failed.
    pub failure: Option<CheckFailure>,
    /// When the last failed probe ended.
    pub failed_at: Time,
    /// When the last successful probe ended. Before the first one: when the probes started.
    pub succeeded_at: Time,
    /// Since when all probes have found the server at its limit.
    pub busy_since: Option<Time>,
    /// Duration of the last successful probe.
    pub took: Option<Duration>,
    /// Number of successful probes.
    pub succeeded: u64,
    /// Number of failed probes.
    pub failed: u64,
    /// Whether its outages keep returning, as of the last probe.
    pub is_flapping: bool,
    /// When the last three outages began, the newest first.
    outages: [Option<Time>; 3],
    /// Number of equal results in a row.
    streak: u32,
    /// Number of probes in which the server has stalled, since its last response.
    pub(super) stalls: u32,
    /// Whether the last probe succeeded.
    last: Option<bool>,
}

impl ProbeStateMachine {
    /// Creates the state. `random` selects the start within the first interval, at most one second, so that probes do
    /// not start together.
    pub fn new(rules: Rules, now: Time, random: u64) -> Self {
        let spread = rules.interval.min(Duration::from_secs(1)).as_nanos() as u64;
        Self {
            rules,
            check_result: CheckResult::Pending,
            since: now,
            due: now + Duration::from_nanos(random % spread.max(1)),
            failure: None,
            failed_at: Time::ZERO,
            succeeded_at: now,
            busy_since: None,
            took: None,
            succeeded: 0,
            failed: 0,
            is_flapping: false,
            outages: [None; 3],
            streak: 0,
            stalls: 0,
            last: None,
        }
    }

    /// Records the start of a probe, and schedules the next one with random jitter.
    pub fn record_start(&mut self, now: Time, random: u64) {
        let interval = self.rules.interval.as_nanos() as u64;
        let jitter = interval / 100 * u64::from(self.rules.jitter);
        let delay = interval - jitter + random % (2 * jitter + 1);
        self.due = now + Duration::from_nanos(delay);
    }

    /// Records the end of a probe: its duration, if it was measured, or why it failed.
    pub fn record_result(&mut self, now: Time, result: Result<Option<Duration>, CheckFailure>) {
        let is_good = result.is_ok();
        match result {
            Ok(took) => {
                self.took = took;
                self.succeeded_at = now;
                self.succeeded += 1;
                self.stalls = 0;
            }
            Err(failure) if failure.verdict == BackendVerdict::Busy => return self.record_busy(now, failure),
            Err(failure) => self.record_failure(now, failure),
        }
        self.busy_since = None;
        self.streak = if self.last == Some(is_good) { self.streak.saturating_add(1) } else { 1 };
        self.last = Some(is_good);
        let (check_result, needed) =
            if is_good { (CheckResult::Healthy, self.rules.rise) } else { (CheckResult::Unhealthy, self.rules.fall) };
        // A probe that has never failed is healthy after one success, so that new backends do not wait for `rise`.
        if (self.streak >= needed || self.failure.is_none()) && self.check_result != check_result {
            self.check_result = check_result;
            self.since = now;
        }

        // A few timeouts may be lost packets, but a second stall, a refusal or a wrong response is the server's own.
        let is_sure = self.stalls > 1
            || self.check_result == CheckResult::Unhealthy
            || self.failure.as_ref().is_some_and(|failure| !failure.verdict.is_timeout());
        let has_succeeded_since_outage = self.succeeded > 0 && self.outages[0] < Some(self.succeeded_at);
        if !is_good && is_sure && has_succeeded_since_outage {
            self.outages = [Some(now), self.outages[0], self.outages[1]];
        }
        self.is_flapping = self.flaps_at(now);
    }

    fn flaps_at(&self, now: Time) -> bool {
        let [Some(last), Some(second), third] = self.outages else { return false };
        let is_fast = last - second < FAST_FLAP_SPAN && now - last < FAST_FLAP_SPAN;
        is_fast || third.is_some_and(|third| last - third < SLOW_FLAP_SPAN && now - last < last - third)
    }

    /// Forgets the outages so far, so that they do not count as flapping.
    pub(super) fn forget_outages(&mut self) {
        self.outages = [None; 3];
        self.is_flapping = false;
    }

    fn record_failure(&mut self, now: Time, failure: CheckFailure) {
        self.failed_at = now;
        self.failed += 1;
        let has_stalled = failure.verdict == BackendVerdict::NotReady(ServerState::Stalled);
        self.stalls = if failure.verdict.is_timeout() { self.stalls.saturating_add(has_stalled.into()) } else { 0 };
        // A server that responds "unhealthy" keeps that verdict until it has stalled `fall` times. One slow response
        // must not raise an alert for a standby, or move the calls of a server that shuts down.
        let has_responded = self.verdict() == Some(BackendVerdict::NotReady(ServerState::Unhealthy));
        if !has_stalled || !has_responded || self.stalls >= self.rules.fall {
            self.failure = Some(failure);
        }
    }

    fn record_busy(&mut self, now: Time, failure: CheckFailure) {
        self.failure = Some(failure);
        self.busy_since.get_or_insert(now);
        self.is_flapping = self.flaps_at(now);
        // The occasional timeouts of a full server must not add up to `fall`.
        self.last.take_if(|was_good| !*was_good);
    }

    /// Returns the verdict if the result is unhealthy, or the server is busy.
    pub fn verdict(&self) -> Option<BackendVerdict> {
        let failure = self.failure.as_ref()?;
        (self.check_result == CheckResult::Unhealthy || self.busy_since.is_some()).then_some(failure.verdict)
    }

    /// Stops waiting for a first result, since this check cannot tell.
    pub fn give_up(&mut self) {
        if self.check_result == CheckResult::Pending {
            self.check_result = CheckResult::Unknown;
        }
    }

    /// Makes the result unhealthy without a probe.
    pub fn fail(&mut self, now: Time, failure: CheckFailure) {
        self.failure = Some(failure);
        self.last = None;
        if self.check_result != CheckResult::Unhealthy {
            self.check_result = CheckResult::Unhealthy;
            self.since = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: Rules = Rules { interval: Duration::from_secs(2), jitter: 10, rise: 2, fall: 3 };

    /// Returns a success for `+`, a stall for `s`, "busy" for `b`, and otherwise a failure.
    fn result_of(symbol: char) -> Result<Option<Duration>, CheckFailure> {
        match symbol {
            '+' => Ok(Some(Duration::from_millis(3))),
            's' => Err(CheckFailure::new(BackendVerdict::NotReady(ServerState::Stalled), "late")),
            'b' => Err(CheckFailure::busy("too many connections")),
            _ => Err(CheckFailure::unhealthy("no")),
        }
    }

    /// Adds the result for each symbol. Returns the check's result after each.
    fn feed(machine: &mut ProbeStateMachine, tries: &str) -> Vec<CheckResult> {
        tries
            .chars()
            .map(|symbol| {
                machine.record_result(Time::from_secs(1), result_of(symbol));
                machine.check_result
            })
            .collect()
    }

    #[test]
    fn every_sequence_in_every_state() {
        use CheckResult::{Healthy, Pending, Unhealthy};
        let to = |check_result| match check_result {
            Pending | CheckResult::Unknown => "",
            Healthy => "++",
            Unhealthy => "---",
        };
        for (from, tries, expected) in [
            (Pending, "+", Healthy),
            (Pending, "-++", Healthy),
            (Pending, "-+-+", Pending),
            (Pending, "--", Pending),
            (Pending, "---", Unhealthy),
            (Pending, "--+--", Pending),
            (Healthy, "--", Healthy),
            (Healthy, "---", Unhealthy),
            (Healthy, "--+--", Healthy),
            (Pending, "bbb", Pending),
            (Healthy, "bbb", Healthy),
            (Healthy, "--b--", Healthy),
            (Unhealthy, "bbb", Unhealthy),
            (Unhealthy, "+b+", Healthy),
            (Unhealthy, "+", Unhealthy),
            (Unhealthy, "++", Healthy),
            (Unhealthy, "+-+", Unhealthy),
        ] {
            let mut machine = ProbeStateMachine::new(RULES, Time::ZERO, 0);
            feed(&mut machine, to(from));
            assert_eq!(machine.check_result, from);
            assert_eq!(feed(&mut machine, tries).last(), Some(&expected), "{from:?} on {tries}");
        }
    }

    #[test]
    fn server_that_responds_with_errors_is_stalled_only_after_several_timeouts() {
        for (tries, responds) in [("+sss", false), ("---ss-ss", true), ("---sss", false), ("sss-", true)] {
            let mut machine = ProbeStateMachine::new(RULES, Time::ZERO, 0);
            feed(&mut machine, tries);
            assert_eq!(machine.verdict().map(BackendVerdict::does_server_respond), Some(responds), "{tries}");
        }
    }

    #[test]
    fn check_flaps_while_its_outages_keep_returning() {
        // One probe in each second.
        for (tries, is_flapping) in [
            ("+----------++", false),
            ("+-++++++++-+", false),
            ("+s+s+s+s+", false),
            ("+-+-+", true),
            ("+ss+ss+", true),
            ("+-+-+++++", false),
            ("+-++++++-++++++-+++++++++++++", true),
            ("+-++++++-++++++-++++++++++++++", false),
        ] {
            let mut machine = ProbeStateMachine::new(Rules { rise: 1, ..RULES }, Time::ZERO, 0);
            for (second, result) in (1..).zip(tries.chars()) {
                machine.record_result(Time::from_secs(second), result_of(result));
            }
            assert_eq!(machine.is_flapping, is_flapping, "{tries}");
        }
    }

    #[test]
    fn starts_stay_within_the_jitter() {
        let now = Time::from_secs(100);
        for random in [0, 1, u64::MAX / 2, u64::MAX, 199_999_999, 400_000_000] {
            let mut machine = ProbeStateMachine::new(RULES, now, random);
            assert!((now..now + Duration::from_secs(1)).contains(&machine.due));
            machine.record_start(now, random);
            let wait = machine.due - now;
            assert!((Duration::from_millis(1800)..=Duration::from_millis(2200)).contains(&wait), "{random}: {wait:?}");
        }
    }
}
