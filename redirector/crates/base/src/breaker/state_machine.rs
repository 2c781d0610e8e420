//! The state machine of a circuit breaker. It has no lock, and its callers pass the time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

/// Number of transitions in the history.
const HISTORY_MAX: usize = 16;

/// Number of calls whose duration is checked while the breaker is closed. Further calls pass unchecked: if the
/// dependency stalls, the checked ones show it.
const TIMED_CALLS_MAX: usize = 64;

/// When a breaker opens, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Number of failures that open the breaker, at least 1.
    pub failures: u32,
    /// Only failures within this time count.
    pub window: Duration,
    /// How long the breaker stays open before it allows a trial call.
    pub timeout: Duration,
    /// A call that takes longer than this has failed. It fails again after each further such time, since a stalled call
    /// may be the only one and could not reach the threshold otherwise. So `failures` times this value should fit into
    /// the window.
    pub call_timeout: Duration,
}

/// The state of a breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BreakerState {
    /// All calls are allowed.
    Closed,
    /// No call is allowed.
    Open,
    /// One call at a time is allowed: the trial.
    HalfOpen,
}

/// Permission for one call. The caller must report its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallToken {
    /// The machine's generation when the call was allowed.
    generation: u64,
    number: u64,
    /// A result at or after this time is late.
    due: Time,
}

/// A change of state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Transition {
    pub at: Time,
    pub from: BreakerState,
    pub to: BreakerState,
    pub reason: String,
}

/// A [`BreakerState`] with the data that exists only in that state.
#[derive(Clone, Debug)]
enum StateData {
    /// `failures`: those within the window, oldest first, fewer than the threshold. `calls`: the checked calls by
    /// number, with the time at which each fails, or fails again.
    Closed { failures: VecDeque<Time>, calls: BTreeMap<u64, Time> },
    /// When a trial is allowed.
    Open { until: Time },
    /// When the current trial fails, if there is one.
    HalfOpen { trial: Option<Time> },
}

impl StateData {
    fn closed() -> Self {
        Self::Closed { failures: VecDeque::new(), calls: BTreeMap::new() }
    }
}

/// Counters of a circuit breaker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BreakerCounters {
    /// Calls that succeeded.
    pub succeeded: u64,
    /// Failures: calls that failed, and calls that took too long.
    pub failed: u64,
    /// Results that came too late to count.
    pub late: u64,
    /// Calls that were not allowed.
    pub skipped: u64,
    /// Trials that were allowed.
    pub trials: u64,
    /// How often it opened.
    pub opened: u64,
    /// The reason of the last failure.
    pub last_failure: Option<String>,
}

/// The state of a circuit breaker.
///
/// A result counts only if it arrives within the policy's timeout for calls and before the next transition. A late
/// result changes nothing: the call has failed already, and a success that began before the failure does not show that
/// the dependency works again.
///
/// Every method first checks for calls that take too long. [`BreakerStateMachine::check_timeouts`] does only that.
#[derive(Clone, Debug)]
pub(super) struct BreakerStateMachine {
    policy: Policy,
    data: StateData,
    /// Incremented by each transition and each trial. Results of older generations do not count.
    generation: u64,
    next_call: u64,
    /// When the current state began.
    pub since: Time,
    /// The last transitions, oldest first.
    pub history: VecDeque<Transition>,
    /// Number of transitions, also of those no longer in the history.
    pub transitions: u64,
    /// Totals since the breaker was created.
    pub counters: BreakerCounters,
}

impl BreakerStateMachine {
    /// Creates a closed breaker.
    pub(super) fn new(policy: Policy, now: Time) -> Self {
        Self {
            policy,
            data: StateData::closed(),
            generation: 0,
            next_call: 0,
            since: now,
            history: VecDeque::new(),
            transitions: 0,
            counters: BreakerCounters::default(),
        }
    }

    pub(super) fn state(&self) -> BreakerState {
        match self.data {
            StateData::Closed { .. } => BreakerState::Closed,
            StateData::Open { .. } => BreakerState::Open,
            StateData::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }

    /// Number of failures that count now.
    pub(super) fn failures(&self) -> usize {
        match &self.data {
            StateData::Closed { failures, .. } => failures.len(),
            StateData::Open { .. } | StateData::HalfOpen { .. } => 0,
        }
    }

    /// When to ask again; `None` if calls are allowed now.
    pub(super) fn retry_at(&self) -> Option<Time> {
        match self.data {
            StateData::Open { until } => Some(until),
            StateData::HalfOpen { trial } => trial,
            StateData::Closed { .. } => None,
        }
    }

    /// Records a failure for each call that takes too long.
    pub(super) fn check_timeouts(&mut self, now: Time) {
        let call_timeout = self.policy.call_timeout;
        let overdue = match &mut self.data {
            StateData::Closed { calls, .. } => {
                let overdue = calls.values_mut().filter(|due| now >= **due);
                overdue.map(|due| *due = now + call_timeout).count()
            }
            StateData::HalfOpen { trial } => usize::from(trial.is_some_and(|due| now >= due)),
            StateData::Open { .. } => 0,
        };
        for _ in 0..overdue {
            self.record_failure(now, &format!("a call has not returned within {call_timeout:?}"));
        }
    }

    /// Asks for permission to make a call.
    ///
    /// # Errors
    /// The breaker is open, or half open with a trial call under way. The error is the time at which to try again.
    pub(super) fn try_acquire(&mut self, now: Time) -> Result<CallToken, Time> {
        self.check_timeouts(now);
        if matches!(self.data, StateData::Open { until } if now >= until) {
            self.enter(StateData::HalfOpen { trial: None }, now, "the timeout is over: one trial is allowed");
        }
        let number = self.next_call;
        let due = now + self.policy.call_timeout;
        match &mut self.data {
            StateData::Closed { calls, .. } => {
                if calls.len() < TIMED_CALLS_MAX {
                    calls.insert(number, due);
                }
            }
            StateData::HalfOpen { trial: trial @ None } => {
                *trial = Some(due);
                self.generation += 1;
                self.counters.trials += 1;
            }
            StateData::Open { until: retry_at } | StateData::HalfOpen { trial: Some(retry_at) } => {
                self.counters.skipped += 1;
                return Err(*retry_at);
            }
        }
        self.next_call += 1;
        Ok(CallToken { generation: self.generation, number, due })
    }

    /// Reports that a call succeeded.
    pub(super) fn succeeded(&mut self, token: CallToken, now: Time) {
        if self.end_call(token, now) {
            self.counters.succeeded += 1;
            if self.state() == BreakerState::HalfOpen {
                self.enter(StateData::closed(), now, "the trial succeeded");
            }
        }
    }

    /// Reports that a call failed.
    pub(super) fn failed(&mut self, token: CallToken, now: Time, reason: &str) {
        if self.end_call(token, now) {
            self.record_failure(now, reason);
        }
    }

    /// Reports that a call's result will never be known. If it was the trial, the next caller makes another one.
    pub(super) fn abandoned(&mut self, token: CallToken, now: Time) {
        self.check_timeouts(now);
        // A call from before the last transition must not end the current trial, or two trials would run at once.
        if token.generation != self.generation {
            return;
        }
        match &mut self.data {
            StateData::Closed { calls, .. } => drop(calls.remove(&token.number)),
            StateData::HalfOpen { trial } => {
                self.generation += 1;
                *trial = None;
            }
            StateData::Open { .. } => {}
        }
    }

    /// Ends a call and returns whether its result counts.
    fn end_call(&mut self, token: CallToken, now: Time) -> bool {
        self.check_timeouts(now);
        if token.generation == self.generation
            && let StateData::Closed { calls, .. } = &mut self.data
        {
            calls.remove(&token.number);
        }
        let counts = token.generation == self.generation && now < token.due;
        self.counters.late += u64::from(!counts);
        counts
    }

    fn record_failure(&mut self, now: Time, reason: &str) {
        self.counters.failed += 1;
        self.counters.last_failure = Some(reason.to_owned());
        let Policy { failures: threshold, window, .. } = self.policy;
        match &mut self.data {
            StateData::Closed { failures, .. } => {
                failures.push_back(now);
                while failures.front().is_some_and(|&at| now - at > window) {
                    failures.pop_front();
                }
                if failures.len() >= threshold.max(1) as usize {
                    let count = failures.len();
                    self.open(now, &format!("{count} failures within {window:?}, the last: {reason}"));
                }
            }
            StateData::HalfOpen { .. } => self.open(now, &format!("the trial failed: {reason}")),
            StateData::Open { .. } => {}
        }
    }

    fn open(&mut self, now: Time, reason: &str) {
        self.counters.opened += 1;
        self.enter(StateData::Open { until: now + self.policy.timeout }, now, reason);
    }

    fn enter(&mut self, data: StateData, now: Time, reason: &str) {
        let from = self.state();
        self.data = data;
        self.generation += 1;
        self.transitions += 1;
        self.since = now;
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(Transition { at: now, from, to: self.state(), reason: reason.to_owned() });
    }
}
