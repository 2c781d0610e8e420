//! The state machine by which a supervisor starts, promotes, demotes and kills its application, with or without a
//! [standby group](crate::lease). A *cold* application runs only while it is active; a *hot* one also as a standby.
//!
//! ```text
//! cold:  off ─ start ──────────────────────► promoting ─ healthy ───► active ─ signal ─► stopping ─► killed ─► off
//! hot:   off ─ start ─► standby ─ promote ─► promoting ─ confirmed ─► active ─ demote ─► demoting ─► standby
//! ```
//!
//! An exit, a keepalive timeout or a missed deadline leads from any phase to *killed*. That does not undo what a hook
//! `promote` has done to the host. So the hook `demote` then runs without the application, until it succeeds.
//!
//! Nothing here blocks, so the supervisor can renew its lease between steps. A [`Runner`] owns the processes.

#[cfg(test)]
mod tests;

use std::time::Duration;

use redirector_types::time::Time;

use crate::lease::{Activity, Token};

/// Bounds of the exponential backoff after a failure.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Failures are forgotten when the application has sent keepalives for this many timeouts.
const STEADY_TIMEOUTS: u32 = 3;

/// A hot application is not promoted before it has run this long. Its hooks may need it.
const WARM_UP: Duration = Duration::from_millis(500);

/// A killed process that still exists after this time hangs in I/O, as on a dead disk. It runs no more code.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// How an application becomes active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promotion {
    /// The supervisor starts it. It does not run on a standby.
    Start,
    /// The supervisor sends it an event, which it confirms.
    Event,
    /// A hook succeeds. Its effects outlive the application.
    Hook,
}

/// The time limits of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Until its first keepalive, and for a promotion.
    pub start: Duration,
    /// Between two keepalives.
    pub keepalive: Duration,
    /// For an orderly stop, and for a demotion.
    pub stop: Duration,
}

/// What the application should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Active. Without a standby group, the fencing token is 0.
    Active(Token),
    /// Ready for a promotion.
    Standby,
    /// Not running at all.
    Off,
}

/// The processes of an application and of its hooks. Errors say what has failed, for the user.
pub trait Runner {
    /// Starts the application. With a fencing token, it is active at once.
    fn start(&mut self, token: Option<Token>) -> Result<(), String>;

    /// Begins a promotion by event or hook.
    fn promote(&mut self, token: Token) -> Result<(), String>;

    /// Begins a demotion by event or hook. A hook also runs without the application.
    fn demote(&mut self) -> Result<(), String>;

    /// Returns whether the last promotion or demotion is done.
    fn has_changed(&mut self) -> Result<bool, String>;

    /// Returns whether there was a keepalive since the last call.
    fn is_seen(&mut self) -> bool;

    /// Returns how the application has ended, if it has.
    fn exit(&mut self) -> Option<String>;

    /// Asks the application to stop.
    fn terminate(&mut self);

    fn kill(&mut self);

    /// Returns whether all killed processes have ended.
    fn have_ended(&mut self) -> bool;
}

/// What a supervisor without a standby group does with its node or backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceChange {
    /// Take it out of service, for this reason.
    TakeOut(String),
    /// Put it back: the application is healthy.
    PutBack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Off,
    Standby,
    Promoting,
    Active,
    Demoting,
    Stopping,
    Killed,
    /// The hook `demote` runs without the application.
    Undoing,
}

/// The state of a supervised application.
#[derive(Clone, Debug)]
pub struct Lifecycle {
    promotion: Promotion,
    timeouts: Timeouts,
    phase: Phase,
    phase_since: Time,
    /// Whether it may have been made active, and that is not known to be undone.
    is_promoted: bool,
    /// Whether the hook `demote` has failed even without the application, and not succeeded since.
    is_stuck: bool,
    started_at: Time,
    /// The first and the last keepalive of this run.
    keepalives: Option<(Time, Time)>,
    /// Number of failures in a row.
    failures: u32,
    failure: Option<String>,
    /// The end of the backoff after the last failure.
    not_before: Time,
}

impl Lifecycle {
    /// Creates the state of an application that does not run.
    pub fn new(promotion: Promotion, timeouts: Timeouts) -> Self {
        Self {
            promotion,
            timeouts,
            phase: Phase::Off,
            phase_since: Time::ZERO,
            is_promoted: false,
            is_stuck: false,
            started_at: Time::ZERO,
            keepalives: None,
            failures: 0,
            failure: None,
            not_before: Time::ZERO,
        }
    }

    /// Takes over the promotion of an earlier supervisor, which has ended before its hook `demote`.
    pub fn inherit_promotion(&mut self) {
        self.is_promoted = self.promotion == Promotion::Hook;
    }

    /// Returns what the application does.
    pub fn activity(&self) -> Activity {
        match self.phase {
            Phase::Active => Activity::Serving,
            _ if !self.is_promoted => Activity::Idle,
            _ if self.is_stuck => Activity::Stuck,
            Phase::Promoting => Activity::Changing,
            _ if self.promotion == Promotion::Hook => Activity::Demoting,
            _ => Activity::Changing,
        }
    }

    /// Returns whether its processes may still do what only the active instance may.
    pub fn may_act(&self) -> bool {
        self.is_promoted && self.is_running()
    }

    /// Returns whether nothing runs, and nothing is left to undo.
    pub fn is_off(&self) -> bool {
        self.phase == Phase::Off && !self.is_promoted
    }

    /// Returns whether it is active, or could be promoted now.
    pub fn is_eligible(&self, now: Time) -> bool {
        match self.phase {
            Phase::Off | Phase::Killed | Phase::Undoing => !self.is_hot() && now >= self.not_before,
            Phase::Standby => self.keepalives.is_some() && now - self.started_at >= WARM_UP,
            Phase::Promoting | Phase::Active | Phase::Demoting | Phase::Stopping => true,
        }
    }

    /// Returns why it has failed, until it works again or may be tried again.
    pub fn failure(&self, now: Time) -> Option<&String> {
        self.failure.as_ref().filter(|_| !self.is_eligible(now))
    }

    /// Returns when it last started, stopped or changed its role.
    pub fn changed_at(&self) -> Time {
        self.phase_since
    }

    /// Returns what must happen to a node or backend that is out of service after `limit` failures in a row.
    pub fn service_change(&self, is_out: bool, limit: u32) -> Option<ServiceChange> {
        match &self.failure {
            _ if is_out => self.is_steady().then_some(ServiceChange::PutBack),
            Some(why) if self.failures >= limit => {
                Some(ServiceChange::TakeOut(format!("{} failures in a row, the last: {why}", self.failures)))
            }
            _ => None,
        }
    }

    /// Takes the steps towards a goal that are possible now. An active application is killed at `kill_at`.
    ///
    /// Returns a failure that has just happened.
    pub fn step(&mut self, runner: &mut impl Runner, goal: Goal, kill_at: Option<Time>, now: Time) -> Option<String> {
        if runner.is_seen() && self.is_running() {
            self.keepalives = Some((self.keepalives.map_or(now, |(first, _)| first), now));
        }
        if self.is_steady() {
            self.failures = 0;
        }
        if self.may_act() && kill_at.is_some_and(|kill_at| now >= kill_at) {
            self.kill(runner, now);
        }

        let mut failure = None;
        loop {
            let before = self.phase;
            if let Err(why) = self.check_health(runner, now).and_then(|()| self.advance(runner, goal, now)) {
                self.fail(runner, why, now);
                failure.clone_from(&self.failure);
            }
            if self.phase == before {
                return failure;
            }
        }
    }

    fn is_hot(&self) -> bool {
        self.promotion != Promotion::Start
    }

    fn is_running(&self) -> bool {
        !matches!(self.phase, Phase::Off | Phase::Killed | Phase::Undoing)
    }

    fn is_steady(&self) -> bool {
        self.keepalives.is_some_and(|(first, last)| last - first >= self.timeouts.keepalive * STEADY_TIMEOUTS)
    }

    fn check_health(&self, runner: &mut impl Runner, now: Time) -> Result<(), String> {
        // An exit that the supervisor has asked for must not count as a failure.
        if !self.is_running() || self.phase == Phase::Stopping {
            return Ok(());
        }
        let Timeouts { start, keepalive, .. } = self.timeouts;
        match (runner.exit(), self.keepalives) {
            (Some(how), _) => Err(how),
            (None, None) if now - self.started_at > start => Err(format!(
                "the application has passed no liveness check within {start:?} of its start: it may need a longer --timeout-start"
            )),
            (None, Some((_, last))) if now - last > keepalive => {
                Err(format!("the application has passed no liveness check for {keepalive:?}"))
            }
            (None, _) => Ok(()),
        }
    }

    fn advance(&mut self, runner: &mut impl Runner, goal: Goal, now: Time) -> Result<(), String> {
        match (self.phase, goal) {
            (Phase::Off, _) if self.is_promoted => {
                // The first attempt runs without a pause, since the promotion of another instance waits for it.
                if !self.is_stuck || now >= self.not_before {
                    self.enter(Phase::Undoing, now);
                    runner.demote()?;
                }
            }
            (Phase::Off, Goal::Off) => {}
            (Phase::Off, _) if now < self.not_before => {}
            (Phase::Off, _) if self.is_hot() => self.start(runner, None, now)?,
            (Phase::Off, Goal::Active(token)) => self.start(runner, Some(token), now)?,
            (Phase::Standby, Goal::Active(token)) if self.is_eligible(now) => {
                // Set first: a promotion that fails halfway must be undone too.
                self.is_promoted = true;
                self.enter(Phase::Promoting, now);
                runner.promote(token)?;
            }
            (Phase::Standby, Goal::Off) => self.stop(runner, now),
            (Phase::Off | Phase::Standby, _) | (Phase::Active, Goal::Active(_)) => {}
            (Phase::Promoting, Goal::Active(_)) => self.finish_promotion(runner, now)?,
            (Phase::Promoting | Phase::Active, _) if !self.is_hot() => self.stop(runner, now),
            (Phase::Promoting, _) => self.kill(runner, now),
            (Phase::Active, _) => {
                self.enter(Phase::Demoting, now);
                runner.demote()?;
            }
            (Phase::Demoting | Phase::Undoing, _) => self.finish_demotion(runner, now)?,
            (Phase::Stopping, _) => {
                if now - self.phase_since >= self.timeouts.stop || runner.exit().is_some() {
                    self.kill(runner, now);
                }
            }
            (Phase::Killed, _) => {
                if runner.have_ended() || now - self.phase_since >= KILL_TIMEOUT {
                    // Killing does not undo what a hook has done to the host, so the hook `demote` is still due.
                    self.is_promoted &= self.promotion == Promotion::Hook;
                    self.enter(Phase::Off, now);
                }
            }
        }
        Ok(())
    }

    fn enter(&mut self, phase: Phase, now: Time) {
        self.phase = phase;
        self.phase_since = now;
    }

    fn start(&mut self, runner: &mut impl Runner, token: Option<Token>, now: Time) -> Result<(), String> {
        self.started_at = now;
        self.is_promoted = token.is_some();
        self.enter(if token.is_some() { Phase::Promoting } else { Phase::Standby }, now);
        runner.start(token)
    }

    fn finish_promotion(&mut self, runner: &mut impl Runner, now: Time) -> Result<(), String> {
        let is_done = if self.is_hot() { runner.has_changed()? } else { self.keepalives.is_some() };
        if is_done {
            self.enter(Phase::Active, now);
        } else if self.is_hot() && now - self.phase_since >= self.timeouts.start {
            return Err(format!("`promote` did not finish within the --timeout-start of {:?}", self.timeouts.start));
        }
        Ok(())
    }

    fn finish_demotion(&mut self, runner: &mut impl Runner, now: Time) -> Result<(), String> {
        if runner.has_changed()? {
            self.is_promoted = false;
            self.is_stuck = false;
            match self.phase {
                Phase::Undoing => self.kill(runner, now),
                _ => self.enter(Phase::Standby, now),
            }
        } else if now - self.phase_since >= self.timeouts.stop {
            return Err(format!("`demote` did not finish within the --timeout-stop of {:?}", self.timeouts.stop));
        }
        Ok(())
    }

    fn stop(&mut self, runner: &mut impl Runner, now: Time) {
        runner.terminate();
        self.enter(Phase::Stopping, now);
    }

    fn kill(&mut self, runner: &mut impl Runner, now: Time) {
        runner.kill();
        self.keepalives = None;
        self.enter(Phase::Killed, now);
    }

    fn fail(&mut self, runner: &mut impl Runner, mut why: String, now: Time) {
        if self.phase == Phase::Undoing {
            self.is_stuck = true;
            why += ", also without the application: this host may still have what --promote gave it. Unless --fence \
                    stops it, no instance is promoted until the hook succeeds";
        }
        self.kill(runner, now);
        let pause = FIRST_PAUSE.saturating_mul(1 << self.failures.min(16)).min(LONGEST_PAUSE);
        self.failure = Some(why);
        self.not_before = now + pause;
        self.failures = self.failures.saturating_add(1);
    }
}
