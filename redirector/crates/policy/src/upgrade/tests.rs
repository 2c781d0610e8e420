use std::time::Duration;

use redirector_types::time::Time;

use super::trial::*;
use super::turn::*;
use super::*;
use crate::planner::TurnOutcome::{self, Done, Failed, Ready, RolledBack, Waiting, Working};
use crate::state::Step::{self, Checking, Draining, Keeping, Restarting, RollingBack, Serving, Watching};

const WATCH: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Stands for any text that the code under test only passes on.
fn reason() -> String {
    "why".to_owned()
}

fn ready_node() -> Condition {
    Condition { can_drain: true, has_data_plane: true, ..Condition::default() }
}

#[derive(Clone, Copy, Debug)]
enum MapLayout {
    Same,
    Changed,
}

/// Returns a new binary that has passed its check.
fn checked(layout: MapLayout) -> Attempt {
    let mut build = Build::own();
    if matches!(layout, MapLayout::Changed) {
        build.map_layout += 1;
    }
    Attempt::Checked(Checked { digest: Digest(String::new()), build, reaches: Reaches::new() })
}

/// How a member goes through its upgrade.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    DrainFirst,
    RestartInPlace,
    NeedsForce,
}

fn plan(condition: &Condition, layout: MapLayout, force: bool) -> Plan {
    match next_action(Checking, &checked(layout), condition, force) {
        Action::Report(Ready { needs_drain: true, .. }) => Plan::DrainFirst,
        Action::Report(Ready { needs_drain: false, .. }) => Plan::RestartInPlace,
        Action::Report(Failed(text)) if text.contains("and why. `redirector upgrade --force`") => Plan::NeedsForce,
        other => panic!("unexpected action: {other:?}"),
    }
}

#[test]
fn node_drains_unless_that_breaks_connections() {
    use Plan::{DrainFirst, NeedsForce, RestartInPlace};

    let vip_holder = Condition { drain_impact: Some(reason()), ..ready_node() };
    let single_node = Condition { can_drain: false, drain_impact: Some(reason()), ..ready_node() };
    let static_routes = Condition { unload_impact: Some(reason()), ..ready_node() };
    let witness = Condition::of_witness(true);

    // The plan with the same map layout, with a changed one, and with a changed one and `--force`.
    for (label, condition, same, changed, forced) in [
        ("ordinary node", ready_node(), DrainFirst, DrainFirst, DrainFirst),
        ("holder of a floating VIP", vip_holder, RestartInPlace, NeedsForce, DrainFirst),
        ("single node", single_node, RestartInPlace, NeedsForce, RestartInPlace),
        ("static routes", static_routes, DrainFirst, NeedsForce, DrainFirst),
        ("witness", witness, RestartInPlace, RestartInPlace, RestartInPlace),
    ] {
        assert_eq!(plan(&condition, MapLayout::Same, false), same, "{label}, same layout");
        assert_eq!(plan(&condition, MapLayout::Changed, false), changed, "{label}, changed layout");
        assert_eq!(plan(&condition, MapLayout::Changed, true), forced, "{label}, forced");
    }
}

#[test]
fn agent_without_a_guard_acts_by_step_and_attempt() {
    let syncing = || Condition { not_ready: Some(reason()), ..ready_node() };
    let overloaded = Condition { capacity_shortfall: Some(reason()), ..ready_node() };
    let kept = Attempt::Ended(Verdict::Kept);
    let rolled_back = Attempt::Ended(Verdict::RolledBack(reason()));
    for (step, attempt, condition, expected) in [
        (Checking, Attempt::NotBegun, ready_node(), Action::Check),
        (Checking, Attempt::NotBegun, syncing(), Action::Report(Waiting(reason()))),
        (Checking, checked(MapLayout::Same), overloaded, Action::Report(Waiting(reason()))),
        (Checking, Attempt::Refused(reason()), ready_node(), Action::Report(Failed(reason()))),
        (Draining, Attempt::NotBegun, ready_node(), Action::Check),
        (Draining, checked(MapLayout::Same), ready_node(), Action::Report(Done)),
        (Restarting, checked(MapLayout::Same), ready_node(), Action::Prepare),
        (Restarting, Attempt::Prepared("guard".into()), ready_node(), Action::Restart),
        (Restarting, rolled_back.clone(), ready_node(), Action::Report(RolledBack(reason()))),
        (Keeping, rolled_back, ready_node(), Action::Report(RolledBack(reason()))),
        (Keeping, kept.clone(), syncing(), Action::Report(Waiting(reason()))),
        (Keeping, kept, ready_node(), Action::Report(Done)),
    ] {
        assert_eq!(next_action(step, &attempt, &condition, false), expected, "{step:?}, {attempt:?}");
    }
    for step in [Watching, Serving, Keeping, RollingBack] {
        for attempt in [Attempt::NotBegun, checked(MapLayout::Same), Attempt::Prepared("guard".into())] {
            let action = next_action(step, &attempt, &ready_node(), false);
            assert!(matches!(action, Action::Report(RolledBack(_))), "{step:?}, {attempt:?}: {action:?}");
        }
    }
}

fn healthy(step: Step) -> Observation {
    Observation { step: Some(step), is_handed_over: false, not_ready: None, failure: None }
}

fn not_ready(step: Step) -> Observation {
    Observation { not_ready: Some(reason()), ..healthy(step) }
}

fn failed(step: Step) -> Observation {
    Observation { failure: Some(reason()), ..healthy(step) }
}

fn drained(observed: Observation) -> Observation {
    Observation { is_handed_over: true, ..observed }
}

/// Runs a trial. A row has the time in seconds, the input, and the expected message to the guard and outcome.
fn run_trial(rows: Vec<(u64, Observation, ToGuard, TurnOutcome)>) {
    let mut machine = TrialStateMachine::new(WATCH, TIMEOUT);
    for (seconds, observed, message, outcome) in rows {
        assert_eq!(machine.advance(observed, Time::from_secs(seconds)), (message, outcome), "after {seconds} s");
    }
}

#[test]
fn good_binary_is_watched_twice_and_kept() {
    run_trial(vec![
        (0, not_ready(Restarting), ToGuard::Keepalive, Waiting(reason())),
        (59, healthy(Restarting), ToGuard::Keepalive, Done),
        (60, not_ready(Watching), ToGuard::Keepalive, Waiting(reason())),
        (70, healthy(Watching), ToGuard::Keepalive, Working),
        (99, healthy(Watching), ToGuard::Keepalive, Working),
        (100, healthy(Watching), ToGuard::Keepalive, Done),
        (101, healthy(Serving), ToGuard::Keepalive, Working),
        (131, healthy(Serving), ToGuard::Keepalive, Done),
        (132, healthy(Keeping), ToGuard::Keep, Working),
    ]);
}

#[test]
fn failed_binary_gives_up_once_it_is_drained() {
    run_trial(vec![
        (0, failed(Serving), ToGuard::Keepalive, Failed(reason())),
        (1, healthy(RollingBack), ToGuard::Keepalive, Failed(reason())),
        (2, drained(healthy(RollingBack)), ToGuard::GiveUp(reason()), Failed(reason())),
    ]);
}

#[test]
fn failed_binary_gives_up_when_its_drain_times_out() {
    run_trial(vec![
        (0, failed(Serving), ToGuard::Keepalive, Failed(reason())),
        (15, healthy(Keeping), ToGuard::GiveUp(reason()), Failed(reason())),
    ]);
}

#[test]
fn stopped_upgrade_ends_the_trial() {
    let text = "the upgrade was stopped";
    for step in [Some(RollingBack), None] {
        let observed = Observation { step, ..drained(healthy(RollingBack)) };
        run_trial(vec![(0, observed, ToGuard::GiveUp(text.to_owned()), Failed(text.to_owned()))]);
    }
}

#[test]
fn binary_that_never_becomes_ready_times_out() {
    let text = "the new binary does not work after 60s: why";
    run_trial(vec![
        (0, drained(not_ready(Restarting)), ToGuard::Keepalive, Waiting(reason())),
        (60, drained(not_ready(Restarting)), ToGuard::GiveUp(text.to_owned()), Failed(text.to_owned())),
    ]);
}

#[test]
fn test_packets_must_get_as_far_as_before() {
    let web = |reach| Reaches::from([("web".to_owned(), reach)]);
    for (before, now, is_regression) in [
        (web(Reach::Answered), web(Reach::Answered), false),
        (web(Reach::Answered), web(Reach::Sent), true),
        (web(Reach::Sent), web(Reach::Passed), true),
        (web(Reach::Dropped), web(Reach::Dropped), false),
        (web(Reach::Sent), Reaches::new(), false),
        (Reaches::new(), web(Reach::Dropped), false),
    ] {
        assert_eq!(first_regression(&before, &now).is_some(), is_regression, "{before:?}, {now:?}");
    }
}

#[test]
fn drops_are_excessive_only_above_both_count_and_share() {
    let before = PacketCounts { forwarded: 1000, dropped: 500 };
    for (forwarded, dropped, is_excessive) in [(0, 19, false), (0, 20, true), (9900, 100, false), (9900, 101, true)] {
        let now = PacketCounts { forwarded: before.forwarded + forwarded, dropped: before.dropped + dropped };
        assert_eq!(excessive_drops(before, now).is_some(), is_excessive, "{now:?}");
    }
}

#[test]
fn other_nodes_must_stay_below_the_first_shed_level() {
    for (loads, own, expected) in [(&[][..], 0, false), (&[30], 39, true), (&[30], 40, false), (&[10, 49], 40, true)] {
        assert_eq!(can_carry(loads, own, 70), expected, "{loads:?}, {own}");
    }
}
