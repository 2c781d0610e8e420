//! Samples of a rolling upgrade. Two releases exchange them while it runs.

use redirector_base::node::NodeId;

use super::Golden;
use super::consensus::genesis;
use crate::cluster::codec::Kind;
use crate::cluster::planner::{TurnOutcome, TurnReport};
use crate::cluster::state::{
    Command, LogIndex, RolloutOptions, RolloutProgress, RolloutRequest, RolloutState, Step, Turn,
};

/// Returns the commands of an upgrade. Their first index is 2.
pub(super) fn commands() -> Vec<Command> {
    let options = RolloutOptions { binary: Some("/opt/redirector".to_owned()), ..RolloutOptions::default() };
    let stopped = RolloutProgress {
        state: RolloutState::Stopped { node: NodeId(1), reason: "why".to_owned() },
        release: Some("1.2.3".to_owned()),
        turn: Some(Turn { id: LogIndex(2), node: NodeId(1), step: Step::RollingBack, drains: true }),
        waits_for: Some("what".to_owned()),
        upgraded: [NodeId(2)].into(),
        unchanged: [NodeId(3)].into(),
    };
    vec![
        Command::Rollout(RolloutRequest::Start(options)),
        Command::Rollout(RolloutRequest::Abort),
        Command::Rollout(RolloutRequest::Resume),
        Command::RolloutStep { since: LogIndex(4), progress: stopped },
    ]
}

#[test]
fn rolling_upgrade_keeps_its_format() {
    let (mut golden, mut state) = (Golden::default(), genesis());
    for command in commands() {
        golden.frame("Command", &command.seal());
        assert_eq!(state.apply(state.index.next(), &command), Ok(()));
    }
    golden.message(Kind::Snapshot, &state.rollout);
    let (why, release) = (|| "why".to_owned(), || "1.2.3".to_owned());
    for (step, outcome) in [
        (Step::Checking, TurnOutcome::Ready { release: release(), needs_drain: true }),
        (Step::Draining, TurnOutcome::Unchanged { release: release() }),
        (Step::Restarting, TurnOutcome::Waiting(why())),
        (Step::Watching, TurnOutcome::Working),
        (Step::Serving, TurnOutcome::Failed(why())),
        (Step::Keeping, TurnOutcome::Done),
        (Step::RollingBack, TurnOutcome::RolledBack(why())),
    ] {
        golden.message(Kind::Report, &TurnReport { turn: LogIndex(2), step, outcome });
    }
    golden.check("rollout.txt");
}
