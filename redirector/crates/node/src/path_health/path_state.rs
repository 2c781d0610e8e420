//! Decides when a path is used: a state machine without clocks, sockets and maps.
//!
//! ```text
//! unchecked ──something replies──► alive ──alive bit cleared, or a check fails──► suspect
//!     │ a check fails                ▲                                               │ no check fails
//!     └──► suspect                   └── enough replies, hold-down over ── recovering ◄─┘
//! ```
//!
//! A path without any result is used: a cluster whose probes have no result yet must serve. A suspect path is used
//! again if no check fails, enough replies arrived in a row, and its hold-down is over. The hold-down doubles with each
//! failure, so that a flapping path is used less often. It does not double if the backend's other paths are dead:
//! packets use this one anyway.

use std::time::Duration;

use redirector_policy::backend::check_result::{CheckResult, PathFault};
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use crate::flap_damping::FlapDamping;

/// Number of replies in a row that a suspect path needs to be used again.
const RISE: u32 = 3;

/// The hold-down after a single failure: the path is back within a second. Each further failure doubles it.
const HOLD_DOWN: Duration = Duration::from_millis(250);

/// Limit for the doubled hold-down.
const HOLD_DOWN_MAX: Duration = HOLD_DOWN.saturating_mul(128);

/// A path's state as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PathState {
    /// It is used, but nothing has ever replied.
    Unchecked,
    /// It is used and replies.
    Alive,
    /// It is not used while another path is alive.
    Suspect,
    /// It replies again, but is not used yet.
    Recovering,
}

/// The input of one step: what this node knows of a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Observation {
    /// Whether it is marked alive in the maps: the agent has marked it, and the timer has not suspected it since.
    pub on: bool,
    /// Whether its interface has a carrier.
    pub carrier: bool,
    /// Number of replies in a row, up to the last request whose timeout is over. `None` if nothing ever replied.
    pub streak: Option<u32>,
    /// Whether enough requests in a row timed out to suspect it.
    pub is_timed_out: bool,
    /// The result of its L4 checks.
    pub services: CheckResult,
    /// Whether the L4 checks fail because nothing responds.
    pub is_host_unreachable: bool,
    /// The result of its probe.
    pub probes: CheckResult,
    /// The result of the passive check.
    pub flows: CheckResult,
    /// Whether its backend has other paths, which are out for faults of their own.
    pub is_needed: bool,
}

/// What the caller must do with the path's alive bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathAction {
    /// Mark the path alive.
    MarkAlive,
    /// Clear the alive bit.
    ClearAlive,
}

/// The state of one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathStateMachine {
    pub state: PathState,
    /// When it entered this state, on the agent's clock.
    pub since: Time,
    /// Why the path is out, or why it last was.
    pub why: Option<PathFault>,
    /// Whether the agent marked it alive and the timer has not suspected it since.
    pub admitted: bool,
    /// Number of failures.
    pub falls: u64,
    damping: FlapDamping,
}

impl PathStateMachine {
    /// Creates a path without any result. It must be marked alive.
    pub fn new(now: Time) -> Self {
        Self {
            state: PathState::Unchecked,
            since: now,
            why: None,
            admitted: true,
            falls: 0,
            damping: FlapDamping::new(now),
        }
    }

    /// Restores a path that was not alive when the agent started. `why` is the reason, if known.
    pub fn adopt_down(&mut self, now: Time, why: Option<PathFault>) {
        self.admitted = false;
        self.state = PathState::Suspect;
        self.why = why.or(Some(PathFault::DownBefore));
        self.damping.record_failure(now, HOLD_DOWN, HOLD_DOWN_MAX);
    }

    /// Returns whether the path is out because of this fault.
    pub fn is_out_for(&self, why: PathFault) -> bool {
        !self.admitted && self.why == Some(why)
    }

    /// Forgets its failures so far, so that they do not lengthen a later hold-down.
    pub fn forget_failures(&mut self) {
        self.damping.forget_failures();
    }

    /// Processes one observation and returns what to do.
    pub fn observe(&mut self, now: Time, seen: &Observation) -> Option<PathAction> {
        self.damping.decay(now);
        let failure = self.first_failure(seen);
        if self.admitted {
            // The timer has cleared the alive bit. If the path has never replied, only its carrier can be the cause.
            let timer_fault = if seen.on {
                None
            } else if seen.carrier && seen.streak.is_some() {
                Some(PathFault::Unreachable)
            } else {
                Some(PathFault::NoCarrier)
            };
            let Some(why) = timer_fault.or(failure) else {
                self.enter(if has_replied(seen) { PathState::Alive } else { PathState::Unchecked }, now);
                return None;
            };
            self.mark_down(now, why);
            return Some(PathAction::ClearAlive);
        }

        if failure.is_some() {
            self.why = failure;
            self.enter(PathState::Suspect, now);
            return None;
        }
        if seen.streak == Some(0) {
            if seen.is_timed_out {
                self.why = Some(PathFault::Unreachable);
            }
            self.enter(PathState::Suspect, now);
            return None;
        }
        if seen.streak.is_some_and(|streak| streak < RISE) || self.is_held_down(now, seen) {
            self.enter(PathState::Recovering, now);
            return None;
        }
        self.admitted = true;
        self.enter(if has_replied(seen) { PathState::Alive } else { PathState::Unchecked }, now);
        Some(PathAction::MarkAlive)
    }

    /// Returns the fault of the first check that fails.
    ///
    /// After an agent restart, all checks are pending. A path that was out must not return before they have results.
    fn first_failure(&self, seen: &Observation) -> Option<PathFault> {
        if !seen.carrier {
            return Some(PathFault::NoCarrier);
        }
        if seen.is_host_unreachable {
            return Some(PathFault::HostUnreachable);
        }
        let checks = [
            (PathFault::ServiceFails, seen.services),
            (PathFault::ProbesFail, seen.probes),
            (PathFault::PassiveCheckFails, seen.flows),
        ];
        let failed = checks.into_iter().find(|&(_, result)| match result {
            CheckResult::Unhealthy => true,
            CheckResult::Pending => !self.admitted,
            CheckResult::Unknown | CheckResult::Healthy => false,
        });
        failed.map(|(fault, _)| fault)
    }

    /// Whether the hold-down still applies. For a path that the backend needs, it is not doubled.
    fn is_held_down(&self, now: Time, seen: &Observation) -> bool {
        self.damping.holds(now) && !(seen.is_needed && self.damping.is_hold_down_over(now, HOLD_DOWN))
    }

    fn mark_down(&mut self, now: Time, why: PathFault) {
        self.admitted = false;
        self.why = Some(why);
        self.falls += 1;
        self.damping.record_failure(now, HOLD_DOWN, HOLD_DOWN_MAX);
        self.enter(PathState::Suspect, now);
    }

    fn enter(&mut self, state: PathState, now: Time) {
        if self.state != state {
            self.state = state;
            self.since = now;
        }
    }
}

/// Whether anything replies on the path.
fn has_replied(seen: &Observation) -> bool {
    seen.streak.is_some() || [seen.services, seen.probes].contains(&CheckResult::Healthy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flap_damping::FORGIVEN;

    /// Observations by name.
    const GOOD: Observation = Observation {
        on: true,
        carrier: true,
        streak: Some(9),
        is_timed_out: false,
        services: CheckResult::Unknown,
        is_host_unreachable: false,
        probes: CheckResult::Unknown,
        flows: CheckResult::Unknown,
        is_needed: false,
    };
    const LATE: Observation = Observation { streak: Some(0), ..GOOD };
    const OFF: Observation = Observation { on: false, is_timed_out: true, ..LATE };
    const KINDS: [(&str, Observation); 11] = [
        ("nothing known", Observation { streak: None, ..GOOD }),
        ("answers", GOOD),
        ("answers not yet in a row", Observation { streak: Some(2), ..GOOD }),
        ("a late reply", LATE),
        ("silent, not off yet", Observation { is_timed_out: true, ..LATE }),
        ("off", OFF),
        ("off, and answers", Observation { on: false, ..GOOD }),
        ("no carrier", Observation { on: false, carrier: false, ..GOOD }),
        ("a service fails", Observation { services: CheckResult::Unhealthy, ..GOOD }),
        ("probes fail", Observation { probes: CheckResult::Unhealthy, ..GOOD }),
        ("passive check fails", Observation { flows: CheckResult::Unhealthy, ..GOOD }),
    ];

    const T: Time = Time::from_secs(100);

    /// Returns a path in this state.
    fn in_state(state: PathState) -> PathStateMachine {
        let mut path = PathStateMachine::new(T);
        match state {
            PathState::Unchecked => {}
            PathState::Alive => assert_eq!(path.observe(T, &GOOD), None),
            PathState::Suspect => assert_eq!(path.observe(T, &OFF), Some(PathAction::ClearAlive)),
            PathState::Recovering => {
                path.observe(T, &OFF);
                assert_eq!(path.observe(T, &Observation { on: false, ..GOOD }), None);
            }
        }
        assert_eq!(path.state, state);
        path
    }

    #[test]
    fn every_observation_in_every_state() {
        use PathAction::{ClearAlive, MarkAlive};
        use PathState::{Alive, Recovering, Suspect, Unchecked};
        const STAYS: Option<PathAction> = None;
        let used = |seen| match seen {
            "nothing known" => (Unchecked, STAYS),
            "answers" | "answers not yet in a row" | "a late reply" | "silent, not off yet" => (Alive, STAYS),
            _ => (Suspect, Some(ClearAlive)),
        };
        // One second later, when the hold-down is over.
        let unused = |seen| match seen {
            "nothing known" => (Unchecked, Some(MarkAlive)),
            "answers" | "off, and answers" => (Alive, Some(MarkAlive)),
            "answers not yet in a row" => (Recovering, STAYS),
            _ => (Suspect, STAYS),
        };
        for state in [Unchecked, Alive, Suspect, Recovering] {
            for (name, seen) in KINDS {
                let mut path = in_state(state);
                let action = path.observe(T + Duration::from_secs(1), &seen);
                let expected = if matches!(state, Unchecked | Alive) { used(name) } else { unused(name) };
                assert_eq!((path.state, action), expected, "{state:?} on {name}");
                assert_eq!(path.admitted, matches!(path.state, Unchecked | Alive), "{state:?} on {name}");
            }
        }
    }

    #[test]
    fn reason_is_what_fails_now() {
        let mut path = in_state(PathState::Alive);
        for (name, why) in [
            ("probes fail", PathFault::ProbesFail),
            ("a late reply", PathFault::ProbesFail),
            ("silent, not off yet", PathFault::Unreachable),
            ("a service fails", PathFault::ServiceFails),
            ("off", PathFault::Unreachable),
        ] {
            let (_, seen) = KINDS.iter().find(|(kind, _)| *kind == name).unwrap();
            path.observe(T, seen);
            assert_eq!(path.why, Some(why), "{name}");
        }
    }

    #[test]
    fn path_down_before_agent_start_keeps_hold_down_and_reason() {
        for fault in PathFault::ALL {
            assert_eq!(PathFault::from_number(fault as u64), Some(fault));
        }
        assert_eq!([0, PathFault::ALL.len() as u64 + 1].map(PathFault::from_number), [None; 2]);
        for why in [None, Some(PathFault::ProbesFail)] {
            let mut path = PathStateMachine::new(T);
            path.adopt_down(T, why);
            assert!(!path.admitted && path.state == PathState::Suspect && path.why.is_some());
            assert_eq!(path.is_out_for(PathFault::ProbesFail), why.is_some());
            assert_eq!(path.observe(T, &GOOD), None, "the hold-down applies");
            assert_eq!(path.observe(T + HOLD_DOWN, &LATE), None, "it must reply first");
            assert_eq!(path.observe(T + HOLD_DOWN, &GOOD), Some(PathAction::MarkAlive));
            assert!(!path.is_out_for(PathFault::ProbesFail));
        }
    }

    #[test]
    fn hold_down_is_not_doubled_if_all_paths_are_suspect() {
        let needed = Observation { is_needed: true, ..GOOD };
        let soon = T + HOLD_DOWN / 2;
        let after_hold_down = T + HOLD_DOWN;
        for (name, now, seen, action) in [
            ("it replies", after_hold_down, needed, Some(PathAction::MarkAlive)),
            ("it has just failed", soon, needed, None),
            ("not enough replies in a row", after_hold_down, Observation { streak: Some(2), ..needed }, None),
            ("its probes fail", after_hold_down, Observation { probes: CheckResult::Unhealthy, ..needed }, None),
            ("another one is used", after_hold_down, GOOD, None),
        ] {
            let mut path = PathStateMachine::new(T);
            for _ in 0..5 {
                path.admitted = true;
                assert_eq!(path.observe(T, &OFF), Some(PathAction::ClearAlive));
            }
            assert_eq!(path.observe(now, &seen), action, "{name}");
        }
    }

    #[test]
    fn hold_down_of_a_flapping_path_grows_and_shrinks_again() {
        let mut path = PathStateMachine::new(T);
        let mut now = T;
        let mut hold_downs = Vec::new();
        for _ in 0..10 {
            assert_eq!(path.observe(now, &Observation { on: false, ..GOOD }), Some(PathAction::ClearAlive));
            let fell = now;
            while path.observe(now, &GOOD) != Some(PathAction::MarkAlive) {
                now += Duration::from_millis(10);
            }
            hold_downs.push(now - fell);
        }
        assert_eq!(hold_downs[..3], [250, 500, 1000].map(Duration::from_millis));
        assert!(hold_downs.iter().all(|wait| *wait <= HOLD_DOWN * 128), "{hold_downs:?}");
        assert_eq!(path.falls, 10);
        for minute in 1..=20 {
            assert_eq!(path.observe(now + FORGIVEN * minute, &GOOD), None);
        }
        let later = now + FORGIVEN * 21;
        path.observe(later, &OFF);
        assert_eq!(path.observe(later + HOLD_DOWN, &GOOD), Some(PathAction::MarkAlive));
    }
}
