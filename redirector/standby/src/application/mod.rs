//! The application: starts, promotes, demotes and kills it. Nothing here waits, so the lease is renewed in between.
//!
//! ```text
//! cold:  off ─ start ──────────────────────► promoting ─ healthy ───► active ─ SIGTERM ─► stopping ─► killed ─► off
//! hot:   off ─ start ─► standby ─ promote ─► promoting ─ confirmed ─► active ─ demote ──► demoting ─► standby
//! ```
//!
//! An exit, a silence or a missed deadline leads from any phase to *killed*.

pub(crate) mod fence;
mod processes;

use std::sync::Arc;
use std::time::Duration;

use processes::Processes;
pub use processes::{Program, StandbyMode};
use redirector_base::clock::Time;

use crate::checkpoints::Checkpoints;
use crate::lease::{Activity, Token};

/// The pause after a failure doubles from the first to the longest one. It starts again after a run of that length.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Time limit for a promotion by hook or event, and for an orderly demotion or stop.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// A hot application is not promoted before it has run this long. Its hooks may need it.
const WARM_UP: Duration = Duration::from_millis(500);

/// A killed process that still exists after this time waits for a dead disk. It runs no more code.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// What shows that the application is healthy.
pub trait SignOfLife {
    /// Returns whether there was a sign since the last call.
    fn is_seen(&mut self) -> bool;

    /// Returns the longest time without a sign.
    fn timeout(&self) -> Duration;
}

/// What the application should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    Active(Token),
    Standby,
    Off,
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
}

pub(crate) struct Application {
    program: Program,
    sign: Box<dyn SignOfLife>,
    events: Arc<Checkpoints>,
    processes: Option<Processes>,
    /// The phase, and its start.
    phase: (Phase, Time),
    /// Whether it may have been told to be active, and has not confirmed the end.
    is_promoted: bool,
    /// When it was started, and its last sign of life since.
    started_at: Time,
    seen_at: Option<Time>,
    /// The last failure, until it is healthy again.
    failure: Option<String>,
    pause: Duration,
    not_before: Time,
}

impl Application {
    pub(crate) fn new(program: Program, sign: Box<dyn SignOfLife>, events: Arc<Checkpoints>) -> Self {
        Self {
            program,
            sign,
            events,
            processes: None,
            phase: (Phase::Off, Time::ZERO),
            is_promoted: false,
            started_at: Time::ZERO,
            seen_at: None,
            failure: None,
            pause: FIRST_PAUSE,
            not_before: Time::ZERO,
        }
    }

    pub(crate) fn activity(&self) -> Activity {
        match self.phase.0 {
            Phase::Active => Activity::Serving,
            _ if self.is_promoted => Activity::Changing,
            _ => Activity::Idle,
        }
    }

    /// Returns whether it may still do what only the active instance may.
    pub(crate) fn may_act(&self) -> bool {
        self.is_promoted && self.phase.0 != Phase::Killed
    }

    pub(crate) fn is_off(&self) -> bool {
        self.phase.0 == Phase::Off
    }

    /// Returns whether it is active, or could be promoted now.
    pub(crate) fn is_fit(&self, now: Time) -> bool {
        match self.phase.0 {
            Phase::Off | Phase::Killed => !self.is_hot() && now >= self.not_before,
            Phase::Standby => self.seen_at.is_some() && now - self.started_at >= WARM_UP,
            Phase::Promoting | Phase::Active | Phase::Demoting | Phase::Stopping => true,
        }
    }

    /// Returns why it has failed, until it works again or may be tried again.
    pub(crate) fn failure(&self, now: Time) -> Option<&String> {
        self.failure.as_ref().filter(|_| !self.is_fit(now))
    }

    fn is_hot(&self) -> bool {
        self.program.mode != StandbyMode::Cold
    }

    /// Takes the steps towards a goal that are possible now. An active application is killed at `kill_at`.
    pub(crate) fn step(&mut self, goal: Goal, kill_at: Time, now: Time) {
        if self.sign.is_seen() && self.processes.is_some() {
            self.seen_at = Some(now);
        }
        if self.may_act() && now >= kill_at {
            tracing::error!("the lease ends, and the application has not stopped: killing it");
            self.kill(now);
        }
        loop {
            let before = self.phase.0;
            if let Err(why) = self.check_health(now).and_then(|()| self.advance(goal, now)) {
                self.fail(why, now);
            }
            if self.phase.0 == before {
                return;
            }
        }
    }

    fn check_health(&mut self, now: Time) -> Result<(), String> {
        let Some(processes) = &mut self.processes else { return Ok(()) };
        match (self.phase.0, processes.exit()) {
            (Phase::Off | Phase::Stopping | Phase::Killed, _) => Ok(()),
            (_, Some(status)) => Err(format!("the application has ended ({status})")),
            (_, None) if now - self.seen_at.unwrap_or(self.started_at) > self.sign.timeout() => {
                Err(format!("the application has shown no sign of life for {:?}", self.sign.timeout()))
            }
            (_, None) => Ok(()),
        }
    }

    fn advance(&mut self, goal: Goal, now: Time) -> Result<(), String> {
        let (phase, is_late) = (self.phase.0, now - self.phase.1 >= CHANGE_TIMEOUT);
        match (phase, goal) {
            (Phase::Off, Goal::Off) => {}
            (Phase::Off, _) if now < self.not_before => {}
            (Phase::Off, _) if self.is_hot() => self.start(None, now)?,
            (Phase::Off, Goal::Active(token)) => self.start(Some(token), now)?,
            (Phase::Standby, Goal::Active(token)) if self.is_fit(now) => self.change_role(Some(token), now)?,
            (Phase::Standby, Goal::Off) => self.stop(now),
            (Phase::Off | Phase::Standby, _) | (Phase::Active, Goal::Active(_)) => {}
            (Phase::Promoting, Goal::Active(_)) | (Phase::Demoting, _) => self.finish_change(is_late, now)?,
            (Phase::Promoting | Phase::Active, _) if !self.is_hot() => self.stop(now),
            (Phase::Promoting, _) => self.kill(now),
            (Phase::Active, _) => self.change_role(None, now)?,
            (Phase::Stopping, _) => {
                if is_late || self.processes.as_mut().is_none_or(|processes| processes.exit().is_some()) {
                    self.kill(now);
                }
            }
            (Phase::Killed, _) => {
                if now - self.phase.1 >= KILL_TIMEOUT || self.processes.as_mut().is_none_or(Processes::have_ended) {
                    (self.processes, self.is_promoted, self.phase) = (None, false, (Phase::Off, now));
                }
            }
        }
        Ok(())
    }

    /// Starts it. With a token, it is active at once.
    fn start(&mut self, token: Option<Token>, now: Time) -> Result<(), String> {
        (self.started_at, self.seen_at, self.is_promoted) = (now, None, token.is_some());
        self.phase = (if token.is_some() { Phase::Promoting } else { Phase::Standby }, now);
        self.processes = Some(Processes::start(&self.program, token)?);
        Ok(())
    }

    /// Begins to promote a hot application with a token, or to demote it.
    fn change_role(&mut self, token: Option<Token>, now: Time) -> Result<(), String> {
        self.is_promoted = true;
        self.phase = (if token.is_some() { Phase::Promoting } else { Phase::Demoting }, now);
        self.events.announce(token);
        match (&self.program.mode, &mut self.processes) {
            (StandbyMode::Hooks { promote, demote }, Some(processes)) => {
                processes.start_hook(&self.program, if token.is_some() { promote } else { demote }, token)
            }
            _ => Ok(()),
        }
    }

    fn finish_change(&mut self, is_late: bool, now: Time) -> Result<(), String> {
        let is_promotion = self.phase.0 == Phase::Promoting;
        let what = if is_promotion { "promote" } else { "demote" };
        let is_done = match self.program.mode {
            StandbyMode::Cold => self.seen_at.is_some(),
            StandbyMode::Events => self.events.is_confirmed(),
            StandbyMode::Hooks { .. } => match self.processes.as_mut().and_then(Processes::hook_exit) {
                Some(status) if !status.success() => return Err(format!("the hook --{what} has failed ({status})")),
                status => status.is_some(),
            },
        };
        if is_done {
            tracing::info!("the application {}", if is_promotion { "serves" } else { "stands by" });
            self.is_promoted = is_promotion;
            self.phase = (if is_promotion { Phase::Active } else { Phase::Standby }, now);
        } else if is_late && self.is_hot() {
            return Err(format!("the application has not confirmed `{what}` within {CHANGE_TIMEOUT:?}"));
        }
        Ok(())
    }

    fn stop(&mut self, now: Time) {
        self.processes.iter_mut().for_each(Processes::terminate);
        self.phase = (Phase::Stopping, now);
    }

    fn kill(&mut self, now: Time) {
        self.processes.iter_mut().for_each(Processes::kill);
        self.events.announce(None);
        self.phase = (Phase::Killed, now);
    }

    fn fail(&mut self, why: String, now: Time) {
        if now - self.started_at >= LONGEST_PAUSE {
            self.pause = FIRST_PAUSE;
        }
        self.kill(now);
        (self.failure, self.not_before) = (Some(why), now + self.pause);
        self.pause = LONGEST_PAUSE.min(2 * self.pause);
    }
}
