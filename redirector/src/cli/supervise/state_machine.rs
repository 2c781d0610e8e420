//! The supervisor's state machine, without I/O. Times are durations since a fixed moment.

use std::time::Duration;

use redirector_base::clock::Time;

/// Timeouts and limits of a supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    /// An application without keepalives for longer than this is killed.
    pub timeout: Duration,
    /// The pause before the first restart. It doubles with each failure.
    pub first_pause: Duration,
    /// The longest pause.
    pub longest_pause: Duration,
    /// After this many failures in a row, the node or backend is taken out of service.
    pub failures: u32,
    /// An application that has sent keepalives for this long is healthy again.
    pub steady: Duration,
}

/// What the caller must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SupervisorAction {
    /// Start the application.
    Start,
    /// Kill it and all processes that it started.
    Kill(String),
    /// Take its node or backend out of service.
    TakeOut(String),
    /// The application is healthy: put the node or backend back into service.
    PutBack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SupervisorState {
    /// Not running. It starts at this time.
    Waiting(Time),
    /// Running, with the times of its start and of its last keepalive.
    Running { since: Time, heard: Time },
    /// Killed at this time, and not yet gone.
    Dying(Time),
}

/// If a killed application still exists after this time, it is killed again.
const KILL_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The state of a supervised application.
#[derive(Clone, Debug)]
pub(crate) struct SupervisorStateMachine {
    policy: Policy,
    state: SupervisorState,
    failures: u32,
    is_out: bool,
}

impl SupervisorStateMachine {
    /// Creates a state machine that starts the application at once.
    pub(crate) fn new(policy: Policy, now: Time) -> Self {
        Self { policy, state: SupervisorState::Waiting(now), failures: 0, is_out: false }
    }

    /// The same, with the node or backend out of service until the application is healthy.
    pub(crate) fn with_all_out(policy: Policy, now: Time) -> Self {
        Self { is_out: true, ..Self::new(policy, now) }
    }

    /// Whether the node or backend is out of service.
    pub(crate) fn is_out(&self) -> bool {
        self.is_out
    }

    /// Processes a keepalive. It is ignored if the application does not run.
    pub(crate) fn handle_heartbeat(&mut self, now: Time) -> Vec<SupervisorAction> {
        let SupervisorState::Running { since, heard } = &mut self.state else { return Vec::new() };
        *heard = now;
        if now - *since < self.policy.steady {
            return Vec::new();
        }
        self.failures = 0;
        if std::mem::take(&mut self.is_out) { vec![SupervisorAction::PutBack] } else { Vec::new() }
    }

    /// The application has exited, or did not start.
    pub(crate) fn handle_exit(&mut self, why: &str, now: Time) -> Vec<SupervisorAction> {
        if matches!(self.state, SupervisorState::Waiting(_)) {
            return Vec::new();
        }
        let Policy { first_pause, longest_pause, failures, .. } = self.policy;
        let pause = first_pause.saturating_mul(1 << self.failures.min(16)).min(longest_pause);
        self.failures = self.failures.saturating_add(1);
        self.state = SupervisorState::Waiting(now + pause);
        if self.failures < failures || std::mem::replace(&mut self.is_out, true) {
            return Vec::new();
        }
        vec![SupervisorAction::TakeOut(format!("{} failures in a row, the last: {why}", self.failures))]
    }

    /// Processes the passing of time.
    pub(crate) fn handle_time(&mut self, now: Time) -> Vec<SupervisorAction> {
        match self.state {
            SupervisorState::Waiting(until) if now >= until => {
                self.state = SupervisorState::Running { since: now, heard: now };
                vec![SupervisorAction::Start]
            }
            SupervisorState::Running { heard, .. } if now - heard > self.policy.timeout => {
                self.state = SupervisorState::Dying(now);
                vec![SupervisorAction::Kill(format!("no sign of life for {:?}", now - heard))]
            }
            SupervisorState::Dying(since) if now - since > KILL_AGAIN_AFTER => {
                self.state = SupervisorState::Dying(now);
                vec![SupervisorAction::Kill("the application still exists after SIGKILL".to_owned())]
            }
            SupervisorState::Waiting(_) | SupervisorState::Running { .. } | SupervisorState::Dying(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    const POLICY: Policy = Policy { timeout: s(2), first_pause: s(1), longest_pause: s(8), failures: 3, steady: s(10) };
    const fn t(seconds: u64) -> Time {
        Time::from_secs(seconds)
    }

    const NOW: Time = t(100);

    const WAITING: SupervisorState = SupervisorState::Waiting(t(101));
    const DUE: SupervisorState = SupervisorState::Waiting(t(100));
    const RUNNING: SupervisorState = SupervisorState::Running { since: t(95), heard: t(99) };
    const STEADY: SupervisorState = SupervisorState::Running { since: t(90), heard: t(99) };
    const SILENT: SupervisorState = SupervisorState::Running { since: t(90), heard: t(97) };
    const DYING: SupervisorState = SupervisorState::Dying(t(97));
    const STUCK: SupervisorState = SupervisorState::Dying(t(94));

    #[test]
    fn every_event_in_every_state() {
        let again = SupervisorState::Running { since: t(95), heard: NOW };
        let steady = SupervisorState::Running { since: t(90), heard: NOW };
        let paused = SupervisorState::Waiting(t(101));
        // A state; then the next state and the action after a keepalive, an exit, and a tick.
        for (state, heartbeat, exit, time) in [
            (WAITING, (WAITING, ""), (WAITING, ""), (WAITING, "")),
            (DUE, (DUE, ""), (DUE, ""), (SupervisorState::Running { since: NOW, heard: NOW }, "Start")),
            (RUNNING, (again, ""), (paused, ""), (RUNNING, "")),
            (STEADY, (steady, ""), (paused, ""), (STEADY, "")),
            (SILENT, (steady, ""), (paused, ""), (SupervisorState::Dying(NOW), "Kill")),
            (DYING, (DYING, ""), (paused, ""), (DYING, "")),
            (STUCK, (STUCK, ""), (paused, ""), (SupervisorState::Dying(NOW), "Kill")),
        ] {
            let check = |event: &str,
                         expected: (SupervisorState, &str),
                         act: &dyn Fn(&mut SupervisorStateMachine) -> Vec<SupervisorAction>| {
                let mut machine = SupervisorStateMachine { state, ..SupervisorStateMachine::new(POLICY, NOW) };
                let done = format!("{:?}", act(&mut machine));
                assert_eq!(machine.state, expected.0, "{state:?} on {event}");
                assert!(done.starts_with(&format!("[{}", expected.1)), "{state:?} on {event}: {done}");
                assert_eq!(done == "[]", expected.1.is_empty(), "{state:?} on {event}: {done}");
            };
            check("a keepalive", heartbeat, &|machine| machine.handle_heartbeat(NOW));
            check("an exit", exit, &|machine| machine.handle_exit("status 1", NOW));
            check("time", time, &|machine| machine.handle_time(NOW));
        }
    }

    #[test]
    fn out_of_service_at_start_is_put_back_once_healthy() {
        let mut machine = SupervisorStateMachine::with_all_out(POLICY, t(0));
        for second in 0..4 {
            machine.handle_time(t(second * 10));
            assert_eq!(machine.handle_exit("at once", t(second * 10)), [], "it is already out of service");
        }
        machine.handle_time(t(50));
        let actions: Vec<(u64, SupervisorAction)> =
            (50..80).flat_map(|now| machine.handle_heartbeat(t(now)).into_iter().map(move |one| (now, one))).collect();
        assert_eq!(actions, [(60, SupervisorAction::PutBack)]);
        let out = (0..3).flat_map(|round| {
            machine.handle_time(t(80 + round * 10));
            machine.handle_exit("at once", t(80 + round * 10))
        });
        assert!(matches!(out.collect::<Vec<_>>()[..], [SupervisorAction::TakeOut(_)]));
    }

    #[test]
    fn restarts_are_delayed_and_failures_take_out_once() {
        let (mut machine, mut now, mut starts, mut out) =
            (SupervisorStateMachine::new(POLICY, t(0)), t(0), Vec::new(), 0);
        while now < t(60) {
            for action in machine.handle_time(now) {
                match action {
                    SupervisorAction::Start => {
                        starts.push((now - Time::ZERO).as_secs());
                        out += machine.handle_exit("at once", now).len();
                    }
                    other => panic!("{other:?}"),
                }
            }
            now += Duration::from_millis(100);
        }
        assert_eq!(starts, [0, 1, 3, 7, 15, 23, 31, 39, 47, 55], "pauses of 1, 2, 4, 8, 8 … seconds");
        assert_eq!(out, 1, "taken out of service once");
        // Now the application stays alive.
        let mut back = Vec::new();
        for _ in 0..300 {
            now += Duration::from_millis(100);
            machine.handle_time(now);
            back.extend(machine.handle_heartbeat(now));
        }
        assert_eq!((back, machine.failures), (vec![SupervisorAction::PutBack], 0));
    }
}
