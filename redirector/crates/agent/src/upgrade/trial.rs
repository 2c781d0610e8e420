//! The new agent of an upgrade, *on trial* as the child of the guard process. It validates itself with test packets and
//! drop counters, then asks the guard, on standard output, to keep it or to roll back.

use std::io::{self, Write as _};
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_health::backend::test_packets::PacketTest;
use redirector_policy::planner::TurnReport;
use redirector_policy::state::{ClusterState, Step, Turn};
use redirector_policy::upgrade::trial::{Observation, TrialStateMachine, excessive_drops, first_regression};
use redirector_policy::upgrade::{Condition, PacketCounts, Reaches};
use redirector_types::time::Time;
use tokio::task::JoinSet;

use super::store::Trial;

/// Test packets for each service in a round, and the time between two good rounds.
const TEST_PACKETS: u16 = 4;
const TEST_INTERVAL: Duration = Duration::from_secs(5);

/// Consecutive failed rounds after which the binary has failed. A backend or a peer that dies causes fewer.
const FAILED_ROUNDS_MAX: u32 = 8;

/// Sends rounds of test packets on another thread.
#[derive(Default)]
struct TestRounds {
    running: JoinSet<io::Result<Reaches>>,
    next_at: Time,
    /// Why the last round failed.
    last_error: Option<String>,
    consecutive_failures: u32,
    has_passed: bool,
}

impl TestRounds {
    fn update(&mut self, test: Option<PacketTest>, required: &Reaches, now: Time) {
        if let Some(result) = self.running.try_join_next() {
            self.end_round(result.map_err(io::Error::from).flatten(), required, now);
        }
        if let Some(test) = test.filter(|_| self.running.is_empty() && now >= self.next_at) {
            self.running.spawn_blocking(move || test.run(TEST_PACKETS));
        }
    }

    fn end_round(&mut self, result: io::Result<Reaches>, required: &Reaches, now: Time) {
        self.last_error = match result {
            Ok(reaches) => first_regression(required, &reaches),
            Err(error) => Some(format!("it cannot send test packets: {error}")),
        };
        if self.last_error.is_some() {
            self.consecutive_failures += 1;
        } else {
            self.consecutive_failures = 0;
            self.has_passed = true;
            self.next_at = now + TEST_INTERVAL;
        }
    }

    fn not_ready_reason(&self) -> Option<String> {
        self.last_error.clone().or_else(|| (!self.has_passed).then(|| "it sends test packets".to_owned()))
    }

    fn failure(&self) -> Option<String> {
        self.last_error.clone().filter(|_| self.consecutive_failures >= FAILED_ROUNDS_MAX)
    }
}

/// Does the steps of an agent on trial.
pub(super) struct OnTrial {
    trial: Trial,
    machine: TrialStateMachine,
    rounds: TestRounds,
    /// The counters when test packets first passed. Earlier drops are normal while new maps are filled.
    baseline: Option<PacketCounts>,
}

impl OnTrial {
    pub(super) fn new(trial: Trial) -> Self {
        let machine = TrialStateMachine::new(trial.watch, trial.timeout);
        Self { trial, machine, rounds: TestRounds::default(), baseline: None }
    }

    pub(super) fn update(
        &mut self,
        state: &ClusterState,
        turn: Option<Turn>,
        condition: Condition,
        packet_test: Option<PacketTest>,
    ) -> Option<TurnReport> {
        let turn = turn.filter(|turn| turn.id == self.trial.turn);
        let mut observed = self.observe(state, turn, condition, packet_test);
        // This agent has not yet replayed the log up to the state that started the trial.
        if state.index < self.trial.asked_at {
            observed.step = Some(Step::Restarting);
            observed.not_ready = Some("it does not get the committed state".to_owned());
        }
        let (message, outcome) = self.machine.advance(observed, Time::now());
        // If the guard has ended, the kernel ends this process too.
        let _ = serde_json::to_string(&message).map(|line| writeln!(io::stdout(), "{line}"));
        turn.map(|turn| TurnReport { turn: turn.id, step: turn.step, outcome })
    }

    fn observe(
        &mut self,
        state: &ClusterState,
        turn: Option<Turn>,
        condition: Condition,
        packet_test: Option<PacketTest>,
    ) -> Observation {
        let Condition { mut not_ready, packets, has_data_plane, .. } = condition;
        let mut failure = None;
        if has_data_plane {
            self.rounds.update(packet_test, &self.trial.reaches, Time::now());
            self.baseline = self.baseline.or(self.rounds.has_passed.then_some(packets));
            not_ready = not_ready.or_else(|| self.rounds.not_ready_reason());
            failure = self.rounds.failure().or_else(|| excessive_drops(self.baseline?, packets));
        }
        let drained_by_turn = turn.filter(|turn| turn.drains).and_then(|turn| state.members.get(&turn.node));
        let is_handed_over = drained_by_turn.is_none_or(|member| member.drained);
        Observation { step: turn.map(|turn| turn.step), is_handed_over, not_ready, failure }
    }
}

#[cfg(test)]
mod tests {
    use redirector_policy::upgrade::Reach;

    use redirector_policy::upgrade::turn::Digest;

    use super::*;
    use crate::upgrade::tests::trial;

    fn ready_node() -> Condition {
        Condition { has_data_plane: true, ..Condition::default() }
    }

    fn on_trial() -> OnTrial {
        let digest = Digest(String::new());
        OnTrial::new(trial(&digest, &digest))
    }

    /// Ends a round of test packets, and observes the node with these counters.
    fn end_round(agent: &mut OnTrial, reach: Reach, packets: PacketCounts) -> Observation {
        agent.rounds.end_round(Ok([("web".to_owned(), reach)].into()), &agent.trial.reaches, Time::ZERO);
        agent.observe(&ClusterState::default(), None, Condition { packets, ..ready_node() }, None)
    }

    #[test]
    fn drops_add_up_from_the_first_good_round() {
        let mut agent = on_trial();
        for (reach, forwarded, dropped, failure) in [
            (Reach::Dropped, 0, 0, None),
            (Reach::Answered, 0, 500, None),
            (Reach::Answered, 485, 515, None),
            (Reach::Answered, 970, 530, Some("its data plane has dropped 30 of 1000 packets")),
        ] {
            let observed = end_round(&mut agent, reach, PacketCounts { forwarded, dropped });
            assert_eq!(observed.failure.as_deref(), failure, "after {dropped} drops");
        }
    }

    #[test]
    fn binary_is_not_ready_before_its_first_round() {
        let observed = on_trial().observe(&ClusterState::default(), None, ready_node(), None);
        assert_eq!(observed.not_ready.as_deref(), Some("it sends test packets"));
    }

    #[test]
    fn only_consecutive_bad_rounds_fail_the_binary() {
        let mut agent = on_trial();
        let mut round = |reach| end_round(&mut agent, reach, PacketCounts::default());
        round(Reach::Sent);
        assert_eq!(round(Reach::Answered).not_ready, None);
        for count in 1..=FAILED_ROUNDS_MAX {
            let observed = round(Reach::Sent);
            assert!(observed.not_ready.is_some(), "round {count}");
            assert_eq!(observed.failure.is_some(), count == FAILED_ROUNDS_MAX, "round {count}");
        }
    }
}
