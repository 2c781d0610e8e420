use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use proptest::prelude::*;
use redirector_types::time::Time;

use super::state_machine::{BreakerStateMachine, CallToken};
use super::{Breaker, BreakerState, Breakers, Policy};

const POLICY: Policy = Policy { failures: 3, window: s(10), timeout: s(5), call_timeout: s(2) };
const SUCCESS: Result<(), &str> = Ok(());
const FAILURE: Result<(), &str> = Err("no route to host");
/// When each event of the table happens.
const NOW: Time = Time::from_secs(100);

const fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The situations that a breaker can be in. Each state has several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Situation {
    Closed,
    /// One more failure opens it.
    ClosedOnTheEdge,
    /// The same number of failures, but outside of the window.
    ClosedAfterOldFailures,
    /// A call takes too long, and the breaker has not noticed yet.
    ClosedStalled,
    /// The same, and this failure opens it.
    ClosedStalledOnTheEdge,
    Open,
    OpenAndOver,
    HalfOpenTrying,
    HalfOpenTryingTooLong,
    HalfOpenFree,
}
use Situation::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    CheckTimeouts,
    Acquire,
    /// The result of a call of the current generation.
    Succeeded,
    Failed,
    Abandoned,
    /// The result of a call from before the last transition.
    LateSuccess,
    LateFailure,
    LateAbandoned,
}
use Event::*;

/// Returns a state machine in this situation, the permission of a current call if there is one, and an outdated one.
fn machine(situation: Situation) -> (BreakerStateMachine, Option<CallToken>, CallToken) {
    let mut machine = BreakerStateMachine::new(POLICY, Time::from_secs(0));
    let stale = machine.try_acquire(Time::from_secs(0)).unwrap();
    let fail = |machine: &mut BreakerStateMachine, times: usize, at: Time| {
        for _ in 0..times {
            let token = machine.try_acquire(at).unwrap();
            machine.failed(token, at, "no");
        }
    };
    fail(&mut machine, 3, Time::from_secs(0));
    let trial = machine.try_acquire(Time::from_secs(5)).unwrap();
    machine.succeeded(trial, Time::from_secs(5));
    let half_open = |machine: &mut BreakerStateMachine, at: Time| {
        fail(machine, 3, at - s(5));
        machine.try_acquire(at).unwrap()
    };
    let present = match situation {
        Closed => machine.try_acquire(NOW).ok(),
        ClosedOnTheEdge | ClosedAfterOldFailures => {
            fail(&mut machine, 2, if situation == ClosedOnTheEdge { Time::from_secs(91) } else { Time::from_secs(89) });
            machine.try_acquire(NOW).ok()
        }
        ClosedStalled | ClosedStalledOnTheEdge => {
            fail(&mut machine, if situation == ClosedStalled { 1 } else { 2 }, Time::from_secs(95));
            machine.try_acquire(Time::from_secs(98)).ok()
        }
        Open => {
            fail(&mut machine, 3, Time::from_secs(96));
            None
        }
        OpenAndOver => {
            fail(&mut machine, 3, Time::from_secs(95));
            None
        }
        HalfOpenTrying => Some(half_open(&mut machine, Time::from_secs(99))),
        HalfOpenTryingTooLong => Some(half_open(&mut machine, Time::from_secs(98))),
        HalfOpenFree => {
            let token = half_open(&mut machine, Time::from_secs(99));
            machine.abandoned(token, Time::from_secs(99));
            None
        }
    };
    (machine, present, stale)
}

/// Each situation, whether it allows a call, the state after most events, and the events that lead to another state.
type Row = (Situation, bool, BreakerState, &'static [(Event, BreakerState)]);

const TABLE: [Row; 10] = [
    (Closed, true, BreakerState::Closed, &[]),
    (ClosedOnTheEdge, true, BreakerState::Closed, &[(Failed, BreakerState::Open)]),
    (ClosedAfterOldFailures, true, BreakerState::Closed, &[]),
    (ClosedStalled, true, BreakerState::Closed, &[]),
    (ClosedStalledOnTheEdge, false, BreakerState::Open, &[]),
    (Open, false, BreakerState::Open, &[]),
    (OpenAndOver, true, BreakerState::Open, &[(Acquire, BreakerState::HalfOpen)]),
    (HalfOpenTrying, false, BreakerState::HalfOpen, &[(Succeeded, BreakerState::Closed), (Failed, BreakerState::Open)]),
    (HalfOpenTryingTooLong, false, BreakerState::Open, &[]),
    (HalfOpenFree, true, BreakerState::HalfOpen, &[]),
];

#[test]
fn every_event_in_every_situation() {
    for (situation, allows_call, usual, exceptions) in TABLE {
        for event in [CheckTimeouts, Acquire, Succeeded, Failed, Abandoned, LateSuccess, LateFailure, LateAbandoned] {
            let (mut machine, present, stale) = machine(situation);
            match event {
                CheckTimeouts => machine.check_timeouts(NOW),
                Acquire => assert_eq!(machine.try_acquire(NOW).is_ok(), allows_call, "{situation:?}"),
                // No call is under way in these situations.
                Succeeded | Failed | Abandoned if matches!(situation, Open | OpenAndOver | HalfOpenFree) => continue,
                Succeeded => machine.succeeded(present.unwrap(), NOW),
                Failed => machine.failed(present.unwrap(), NOW, "no"),
                Abandoned => machine.abandoned(present.unwrap(), NOW),
                LateSuccess => machine.succeeded(stale, NOW),
                LateFailure => machine.failed(stale, NOW, "no"),
                LateAbandoned => machine.abandoned(stale, NOW),
            }
            let expected = exceptions.iter().find(|(cause, _)| *cause == event).map_or(usual, |(_, state)| *state);
            assert_eq!(machine.state(), expected, "{situation:?} on {event:?}");
        }
    }
}

#[test]
fn failed_trial_reopens_for_the_whole_timeout() {
    let (mut machine, trial, _) = machine(HalfOpenTrying);
    machine.failed(trial.unwrap(), NOW, "still no");
    assert_eq!(machine.try_acquire(NOW + s(5) - Duration::from_nanos(1)).unwrap_err(), NOW + s(5));
    let trial = machine.try_acquire(NOW + s(5)).unwrap();
    assert!(machine.try_acquire(NOW + s(5)).is_err(), "two trials at a time");
    machine.succeeded(trial, NOW + s(6));
    assert_eq!(machine.state(), BreakerState::Closed);
    let transitions: Vec<_> = machine.history.iter().rev().take(5).collect();
    let transitions: Vec<_> = transitions.iter().rev().map(|transition| (transition.from, transition.to)).collect();
    let closed = BreakerState::Closed;
    let open = BreakerState::Open;
    let half = BreakerState::HalfOpen;
    assert_eq!(transitions, [(closed, open), (open, half), (half, open), (open, half), (half, closed)]);
    assert!(machine.history.iter().rev().nth(2).unwrap().reason.contains("still no"));
}

fn call_with_all_others(breaker: &Breaker, barrier: &Barrier) {
    barrier.wait();
    let permit = breaker.acquire();
    // The trial lasts until every caller has asked.
    barrier.wait();
    if let Ok(permit) = permit {
        permit.report_result(&SUCCESS);
    }
}

#[test]
fn thousand_concurrent_callers_make_one_trial() {
    let breaker =
        Breaker::new("disk", Policy { failures: 1, timeout: Duration::ZERO, call_timeout: s(3600), ..POLICY });
    let barrier = Barrier::new(1000);
    for round in 1..=5 {
        breaker.acquire().unwrap().report_result(&FAILURE);
        thread::scope(|scope| {
            for _ in 0..1000 {
                scope.spawn(|| call_with_all_others(&breaker, &barrier));
            }
        });
        let counters = breaker.status().counters;
        assert_eq!((breaker.state(), counters.trials, counters.skipped), (BreakerState::Closed, round, round * 999));
    }
}

#[test]
fn single_stalled_call_opens_the_breaker() {
    let mut machine = BreakerStateMachine::new(POLICY, Time::from_secs(0));
    let stalled = machine.try_acquire(Time::from_secs(0)).unwrap();
    machine.check_timeouts(Time::from_secs(2) - Duration::from_nanos(1));
    assert_eq!(machine.failures(), 0);
    for (at, failures) in [(2, 1), (3, 1), (4, 2), (5, 2)] {
        machine.check_timeouts(Time::from_secs(at));
        assert_eq!((machine.failures(), machine.state()), (failures, BreakerState::Closed), "after {at} s");
    }
    machine.check_timeouts(Time::from_secs(6));
    assert_eq!((machine.counters.failed, machine.state()), (3, BreakerState::Open));
    assert!(machine.history.back().unwrap().reason.contains("a call has not returned within 2s"));
    // The call returns late. The next call closes the breaker.
    machine.succeeded(stalled, Time::from_secs(20));
    assert_eq!((machine.counters.succeeded, machine.counters.late, machine.state()), (0, 1, BreakerState::Open));
    let trial = machine.try_acquire(Time::from_secs(20)).unwrap();
    machine.succeeded(trial, Time::from_secs(21));
    assert_eq!((machine.counters.succeeded, machine.state()), (1, BreakerState::Closed));
}

#[test]
fn stalled_calls_fail_repeatedly_and_finished_calls_do_not() {
    let policy = Policy { failures: 1_000_000, ..POLICY };
    let mut machine = BreakerStateMachine::new(policy, Time::from_secs(0));
    for at in 0..100 {
        let one = machine.try_acquire(Time::from_secs(at)).unwrap();
        let other = machine.try_acquire(Time::from_secs(at)).unwrap();
        machine.succeeded(one, Time::from_secs(at + 1));
        machine.abandoned(other, Time::from_secs(at + 1));
    }
    machine.check_timeouts(Time::from_secs(200));
    assert_eq!((machine.counters.failed, machine.counters.succeeded, machine.counters.late), (0, 100, 0));
    // More calls than are checked.
    let tokens: Vec<_> = (0..10_000).map(|_| machine.try_acquire(Time::from_secs(200)).unwrap()).collect();
    machine.check_timeouts(Time::from_secs(202));
    let watched = machine.counters.failed;
    assert!((1..1000).contains(&watched), "{watched}");
    machine.check_timeouts(Time::from_secs(203));
    assert_eq!(machine.counters.failed, watched);
    machine.check_timeouts(Time::from_secs(204));
    assert_eq!(machine.counters.failed, 2 * watched);
    tokens.into_iter().for_each(|token| machine.failed(token, Time::from_secs(205), "no"));
    machine.check_timeouts(Time::from_secs(300));
    assert_eq!(
        (machine.counters.failed, machine.counters.late, machine.state()),
        (2 * watched, 10_000, BreakerState::Closed)
    );
}

#[test]
fn abandoned_trial_allows_another() {
    let breaker = Breaker::new("x", Policy { failures: 1, timeout: Duration::ZERO, ..POLICY });
    breaker.acquire().unwrap().report_result(&FAILURE);
    drop(breaker.acquire().unwrap());
    assert_eq!(breaker.state(), BreakerState::HalfOpen);
    breaker.acquire().unwrap().report_result(&SUCCESS);
    assert_eq!(breaker.state(), BreakerState::Closed);
}

#[test]
fn listing_breakers_detects_a_stall() {
    let breakers = Breakers::default();
    let disk = breakers.breaker("disk", Policy { failures: 1, call_timeout: Duration::ZERO, ..POLICY });
    let permit = disk.acquire().unwrap();
    assert_eq!(breakers.statuses()[0].state, BreakerState::Open);
    permit.report_result(&SUCCESS);
    assert_eq!((breakers.statuses()[0].counters.late, disk.state()), (1, BreakerState::Open));
}

#[test]
fn dropped_breaker_leaves_the_list() {
    let breakers = Breakers::default();
    let disk = breakers.breaker("disk", POLICY);
    let peer = breakers.breaker("peer 2", POLICY);
    peer.acquire().unwrap().report_result(&FAILURE);
    let statuses = breakers.statuses();
    assert_eq!(statuses.iter().map(|one| one.name.as_str()).collect::<Vec<_>>(), ["disk", "peer 2"]);
    assert_eq!((statuses[1].failures, statuses[1].counters.last_failure.as_deref()), (1, Some("no route to host")));
    drop(disk);
    assert_eq!(breakers.statuses().len(), 1);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    CheckTimeouts,
    Acquire,
    Report { call: usize, ok: bool },
    Abandon(usize),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => Just(Step::CheckTimeouts),
        3 => Just(Step::Acquire),
        3 => (any::<usize>(), any::<bool>()).prop_map(|(call, ok)| Step::Report { call, ok }),
        1 => any::<usize>().prop_map(Step::Abandon),
        2 => (0u64..7000).prop_map(Step::Wait),
    ]
}

proptest! {
    /// Unless the breaker is closed, at most one call is both pending and within its timeout. And the breaker always
    /// allows a call in the end.
    #[test]
    fn one_trial_at_a_time_and_never_stuck(steps in proptest::collection::vec(step(), 1..200)) {
        let mut machine = BreakerStateMachine::new(POLICY, Time::from_secs(0));
        let mut now = Time::ZERO;
        let mut calls: Vec<(CallToken, Option<Time>)> = Vec::new();
        for step in steps {
            match step {
                Step::CheckTimeouts => machine.check_timeouts(now),
                Step::Acquire => {
                    let was_closed = machine.state() == BreakerState::Closed;
                    if let Ok(token) = machine.try_acquire(now) {
                        if !was_closed {
                            let under_way = calls.iter().filter(|(_, trial)| trial.is_some_and(|due| due > now));
                            prop_assert_eq!(under_way.count(), 0);
                        }
                        calls.push((token, (!was_closed).then_some(now + POLICY.call_timeout)));
                    }
                }
                Step::Report { call, ok } if !calls.is_empty() => {
                    let (token, _) = calls.swap_remove(call % calls.len());
                    if ok { machine.succeeded(token, now) } else { machine.failed(token, now, "no") }
                }
                Step::Abandon(call) if !calls.is_empty() => {
                    let (token, _) = calls.swap_remove(call % calls.len());
                    machine.abandoned(token, now);
                }
                Step::Wait(ms) => now += Duration::from_millis(ms),
                Step::Report { .. } | Step::Abandon(_) => {}
            }
            if machine.state() == BreakerState::Closed {
                calls.iter_mut().for_each(|(_, trial)| *trial = None);
            }
        }
        // The trial, if there is one, fails; the timeout passes; then a call must be allowed.
        let later = now + POLICY.call_timeout;
        if machine.try_acquire(later).is_err() {
            prop_assert!(machine.try_acquire(later + POLICY.timeout).is_ok());
        }
    }
}
