//! Plans the slow start and the drain timeout of backends.
//!
//! The committed state has no clock. So the leader measures the time and commits the progress in steps, from which
//! a new leader continues.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_types::time::Time;

use super::{Planner, PlannerInput};
use crate::state::{Command, DRAIN_PARTS, MigrationPhase, SLOW_START_STEPS};

/// The committed step of one backend's slow start or drain, and when it began.
#[derive(Clone, Copy)]
pub(super) struct StepTimer {
    step: u8,
    since: Time,
}

impl StepTimer {
    /// Syncs the timer with the `committed` parts of a drain timeout. Returns how many parts have passed by now.
    fn advance_drain(&mut self, committed: u8, timeout: Duration, now: Time) -> u8 {
        let part = (timeout / u32::from(DRAIN_PARTS)).max(Duration::from_millis(1));
        // Advance by whole parts, so that the delays of commits do not add up. A smaller count means a new drain.
        self.since = match committed.checked_sub(self.step) {
            Some(parts) => self.since + u32::from(parts) * part,
            None => now,
        };
        self.step = committed;
        let more = (now - self.since).as_nanos() / part.as_nanos();
        committed.saturating_add(u8::try_from(more).unwrap_or(DRAIN_PARTS)).min(DRAIN_PARTS)
    }
}

impl Planner {
    /// Plans slow start: the first step for backends that are out, and the next one for those that are back. A step
    /// follows only after the one before is applied.
    pub(super) fn plan_slow_start(&mut self, input: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = input.state;
        if state.slow_start.is_empty() && input.times.slow_starts.is_empty() {
            self.slow_start_since.clear();
            return None;
        }
        self.slow_start_since
            .retain(|(pool, backend), _| state.slow_start.get(pool).is_some_and(|steps| steps.contains_key(backend)));

        for (name, pool) in state.pools.iter().filter(|(_, pool)| pool.accepts_change()) {
            let before = state.slow_start.get(name).cloned().unwrap_or_default();
            let Some(duration) = input.times.slow_starts.get(name) else {
                if before.is_empty() {
                    continue;
                }
                return Some(Command::SetSlowStart { pool: name.clone(), steps: BTreeMap::new() });
            };
            let step_time = *duration / u32::from(SLOW_START_STEPS);
            let mut steps = before.clone();
            for (backend, &step) in &before {
                let fresh = StepTimer { step, since: now };
                let timer = self.slow_start_since.entry((name.clone(), backend.clone())).or_insert(fresh);
                // In panic mode a backend that is down is not out. Its slow start does not advance either.
                let is_down = self.dead.contains(&(name.clone(), backend.clone()));
                if is_down || pool.down.contains(backend) || timer.step != step {
                    *timer = fresh;
                } else if pool.phase() != MigrationPhase::Announced && now - timer.since >= step_time {
                    steps.insert(backend.clone(), step + 1);
                }
            }
            let down = pool.down.iter().filter(|backend| pool.configured.0.contains_key(*backend));
            steps.extend(down.map(|backend| (backend.clone(), 1)));
            steps.retain(|_, step| *step < SLOW_START_STEPS);
            if steps != before {
                return Some(Command::SetSlowStart { pool: name.clone(), steps });
            }
        }
        None
    }

    /// Plans the progress of drain timeouts, in [`DRAIN_PARTS`] parts.
    pub(super) fn drain_progress(&mut self, input: &PlannerInput<'_>, now: Time) -> Option<Command> {
        let state = input.state;
        if state.drains.is_empty() && input.times.drains.is_empty() {
            self.drained_since.clear();
            return None;
        }
        self.drained_since.retain(|(name, backend), _| {
            input.times.drains.contains_key(name) && state.pools.get(name).is_some_and(|pool| pool.drains(backend))
        });

        for (name, pool) in &state.pools {
            let timeout = input.times.drains.get(name).copied();
            if timeout.is_none() && !state.drains.contains_key(name) {
                continue;
            }
            let before = state.drains.get(name).cloned().unwrap_or_default();
            let mut parts: BTreeMap<String, u8> = BTreeMap::new();
            for backend in pool.configured.0.keys() {
                if let Some(duration) = timeout
                    && pool.drains(backend)
                {
                    let committed = before.get(backend).copied().unwrap_or(0);
                    let fresh = StepTimer { step: committed, since: now };
                    let timer = self.drained_since.entry((name.clone(), backend.clone())).or_insert(fresh);
                    parts.insert(backend.clone(), timer.advance_drain(committed, duration, now));
                }
            }
            parts.retain(|_, passed| *passed > 0);
            if parts != before {
                let version = state.config.version;
                return Some(Command::SetDrainProgress { pool: name.clone(), version, parts });
            }
        }
        None
    }
}
