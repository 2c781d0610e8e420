//! Samples of a rolling upgrade. Two releases exchange them while it runs.

use redirector_golden::Golden;
use redirector_golden::samples::{genesis, rollout_commands};
use redirector_policy::codec::Kind;
use redirector_policy::planner::{TurnOutcome, TurnReport};
use redirector_policy::state::{LogIndex, Step};

#[test]
fn rolling_upgrade_keeps_its_format() {
    let mut golden = Golden::default();
    let mut state = genesis();
    for command in rollout_commands() {
        golden.frame("Command", &command.seal());
        assert_eq!(state.apply(state.index.next(), &command), Ok(()));
    }
    golden.message(Kind::Snapshot, &state.rollout);
    let why = || "why".to_owned();
    let release = || "1.2.3".to_owned();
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
