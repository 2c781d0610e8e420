//! The circuit breaker that callers share, and the list of all breakers.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::state_machine::{BreakerCounters, BreakerState, BreakerStateMachine, CallToken, Policy, Transition};
use crate::clock::TimeExt as _;

/// A circuit breaker for one dependency, shared by all its callers.
#[derive(Debug)]
pub struct Breaker {
    name: String,
    policy: Policy,
    machine: Mutex<BreakerStateMachine>,
}

/// The call is not allowed, since the breaker is open.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("circuit breaker `{name}` is open: next try in {again:?}, see `redirector get health`")]
pub struct Open {
    /// The dependency that the breaker protects.
    pub name: String,
    /// How long to wait before asking again.
    pub again: Duration,
}

/// Permission for one call. If it is dropped without a result, the call counts neither as success nor as failure.
#[derive(Debug)]
#[must_use = "the breaker waits for the call's result"]
pub struct Permit<'a> {
    breaker: &'a Breaker,
    token: Option<CallToken>,
}

impl Permit<'_> {
    /// Reports the call's result.
    pub fn report_result<T, E: Display>(mut self, result: &Result<T, E>) {
        let Some(token) = self.token.take() else { return };
        self.breaker.change(|machine, now| match result {
            Ok(_) => machine.succeeded(token, now),
            Err(error) => machine.failed(token, now, &error.to_string()),
        });
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        if let Some(token) = self.token.take() {
            self.breaker.change(|machine, now| machine.abandoned(token, now));
        }
    }
}

impl Breaker {
    /// Creates a closed breaker that is in no list.
    pub fn new(name: impl Into<String>, policy: Policy) -> Self {
        let machine = Mutex::new(BreakerStateMachine::new(policy, Time::now()));
        Self { name: name.into(), policy, machine }
    }

    /// Asks for permission to make a call.
    ///
    /// # Errors
    /// The breaker is open, or half open with a trial call under way. The error says when to try again.
    pub fn acquire(&self) -> Result<Permit<'_>, Open> {
        let (response, now) = self.change(|machine, now| (machine.try_acquire(now), now));
        match response {
            Ok(token) => Ok(Permit { breaker: self, token: Some(token) }),
            Err(retry_at) => Err(Open { name: self.name.clone(), again: retry_at - now }),
        }
    }

    /// Makes a call if it is allowed, and reports its result.
    ///
    /// # Errors
    /// The call fails, or the breaker does not allow it. In the second case, the error wraps [`Open`].
    pub fn call<T>(&self, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let permit = self.acquire().map_err(io::Error::other)?;
        let result = call();
        permit.report_result(&result);
        result
    }

    /// Counts each overdue call as a failure. Without this, a stall would go unnoticed until the next call.
    pub fn check_timeouts(&self) {
        self.change(BreakerStateMachine::check_timeouts);
    }

    pub fn state(&self) -> BreakerState {
        self.check_timeouts();
        self.machine.lock().state()
    }

    /// The state, the counters and the history.
    pub fn status(&self) -> BreakerStatus {
        self.check_timeouts();
        let machine = self.machine.lock();
        let now = Time::now();
        let past = machine.history.iter().map(|transition| PastTransition {
            ago_ms: (now - transition.at).as_millis() as u64,
            from: transition.from,
            to: transition.to,
            reason: transition.reason.clone(),
        });
        BreakerStatus {
            name: self.name.clone(),
            state: machine.state(),
            state_age_ms: (now - machine.since).as_millis() as u64,
            retry_in_ms: machine.retry_at().map(|at| (at - now).as_millis() as u64),
            failures: machine.failures(),
            threshold: self.policy.failures,
            window_ms: self.policy.window.as_millis() as u64,
            counters: machine.counters.clone(),
            history: past.collect(),
        }
    }

    /// Changes the state machine and logs the new transitions.
    fn change<T>(&self, change: impl FnOnce(&mut BreakerStateMachine, Time) -> T) -> T {
        let mut machine = self.machine.lock();
        // Read under the lock, so that time never goes back between callers.
        let now = Time::now();
        let before = machine.transitions;
        let result = change(&mut machine, now);
        let new = (machine.transitions - before) as usize;
        let new_transitions: Vec<Transition> = machine.history.iter().rev().take(new).cloned().collect();
        drop(machine);
        new_transitions.iter().rev().for_each(|transition| self.log(transition));
        result
    }

    fn log(&self, Transition { from, to, reason, .. }: &Transition) {
        let breaker = &self.name;
        let timeout = self.policy.timeout;
        match (from, to) {
            // Only debug: the trials of a dependency that stays down would fill the log.
            (BreakerState::HalfOpen, BreakerState::Open) => {
                tracing::debug!(breaker, "circuit breaker open again for {timeout:?}: {reason}")
            }
            (_, BreakerState::Open) => tracing::warn!(breaker, "circuit breaker open for {timeout:?}: {reason}"),
            (_, BreakerState::Closed) => tracing::info!(breaker, "circuit breaker closed: {reason}"),
            (_, BreakerState::HalfOpen) => tracing::debug!(breaker, "circuit breaker half-open: {reason}"),
        }
    }
}

/// A past transition, for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PastTransition {
    pub ago_ms: u64,
    pub from: BreakerState,
    pub to: BreakerState,
    pub reason: String,
}

/// The status of a circuit breaker, for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BreakerStatus {
    pub name: String,
    pub state: BreakerState,
    pub state_age_ms: u64,
    /// Time until a call is allowed again or the trial fails; `None` if calls are allowed.
    pub retry_in_ms: Option<u64>,
    /// Number of failures that count now.
    pub failures: usize,
    /// Number of failures that open it.
    pub threshold: u32,
    /// Only failures within this time count.
    pub window_ms: u64,
    #[serde(flatten)]
    pub counters: BreakerCounters,
    /// The last transitions, oldest first.
    pub history: Vec<PastTransition>,
}

/// The list of breakers. Clones share it. A breaker leaves the list when it is dropped.
#[derive(Clone, Debug, Default)]
pub struct Breakers {
    listed: Arc<Mutex<BTreeMap<String, Weak<Breaker>>>>,
}

impl Breakers {
    /// Creates a breaker in this list. It replaces one of the same name.
    pub fn breaker(&self, name: impl Into<String>, policy: Policy) -> Arc<Breaker> {
        let breaker = Arc::new(Breaker::new(name, policy));
        self.listed.lock().insert(breaker.name.clone(), Arc::downgrade(&breaker));
        breaker
    }

    /// The status of all breakers, by name.
    pub fn statuses(&self) -> Vec<BreakerStatus> {
        self.all().iter().map(|breaker| breaker.status()).collect()
    }

    /// Checks all breakers for calls that take too long, so that the log shows a stall. Call it regularly.
    pub fn check_timeouts(&self) {
        self.all().iter().for_each(|breaker| breaker.check_timeouts());
    }

    fn all(&self) -> Vec<Arc<Breaker>> {
        let mut listed = self.listed.lock();
        listed.retain(|_, breaker| breaker.strong_count() > 0);
        listed.values().filter_map(Weak::upgrade).collect()
    }
}
