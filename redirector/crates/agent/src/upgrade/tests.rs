use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

use redirector_base::file;
use redirector_golden::Golden;
use redirector_health::backend::test_packets::{Reach, Reaches};
use redirector_policy::planner::TurnOutcome;
use redirector_policy::planner::TurnOutcome::{Done, Failed, Ready, RolledBack, Waiting, Working};
use redirector_policy::state::Step::{Checking, Draining, Keeping, Restarting, RollingBack, Serving, Watching};
use redirector_policy::state::{LogIndex, Step};
use redirector_policy::version::SupportedVersions;
use redirector_types::time::Time;

use super::check::{Build, Checked, check_trust};
use super::node::can_carry;
use super::process::ToGuard;
use super::store::{Digest, FORMAT, Record, Store, Substitute, Trial, Verdict};
use super::trial::{Observation, TrialStateMachine, excessive_drops, first_regression};
use super::turn::{Action, Attempt, next_action};
use super::{Condition, PacketCounts};

const WATCH: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Stands for any text that the code under test only passes on.
fn reason() -> String {
    "why".to_owned()
}

pub(super) fn ready_node() -> Condition {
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

pub(super) fn trial(old: &Digest, new: &Digest) -> Trial {
    Trial {
        turn: LogIndex(7),
        asked_at: LogIndex(9),
        old: old.clone(),
        new: new.clone(),
        changes_layout: true,
        watch: WATCH,
        timeout: TIMEOUT,
        reaches: [("web".to_owned(), Reach::Answered)].into(),
        verdict: Some(Verdict::RolledBack(reason())),
    }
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

#[test]
fn start_runs_the_winner_until_another_binary_is_installed() {
    let data = tempfile::tempdir().unwrap();
    let store = Store::new(data.path());
    let installed = data.path().join("redirector");
    let install = |content: &str| {
        fs::write(&installed, content).unwrap();
        store.save_binary(&mut File::open(&installed).unwrap()).unwrap()
    };
    let old = install("old");
    let new = install("new");

    // After a rollback, the saved old binary runs in place of the installed one.
    assert_eq!(store.choose(trial(&old, &new), &old, &installed).unwrap(), store.binary(&old));
    store.end_turn().unwrap();
    assert_eq!(store.substitute(&installed).unwrap(), Some(store.binary(&old)));
    assert!(store.read().trial.is_none() && !store.binary(&new).exists());

    // Installing another binary ends the substitution.
    let fixed = install("fixed");
    assert_eq!(store.substitute(&installed).unwrap(), None);
    assert!(store.read() == Record::default() && !store.binary(&old).exists());

    // A winner that is the installed binary needs no substitute.
    assert_eq!(store.choose(trial(&old, &fixed), &fixed, &installed).unwrap(), installed);
    assert_eq!(store.substitute(&installed).unwrap(), None);
}

#[test]
fn named_binary_needs_its_name_and_safe_permissions() {
    let directory = tempfile::tempdir().unwrap();
    let set_mode = |mode| fs::set_permissions(&directory, Permissions::from_mode(mode)).unwrap();
    set_mode(0o755);
    for (name, mode, is_trusted) in [("redirector-2", 0o755, true), ("redirector", 0o775, false), ("sh", 0o755, false)]
    {
        let path = directory.path().join(name);
        let binary = File::create(&path).unwrap();
        binary.set_permissions(Permissions::from_mode(mode)).unwrap();
        assert_eq!(check_trust(&path).is_ok(), is_trusted, "{name}");
    }

    let path = |name| directory.path().join(name);
    symlink("sh", path("redirector-link")).unwrap();
    symlink(".", path("link")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, path("redirector-fifo"), rustix::fs::Mode::RWXU).unwrap();
    for name in ["redirector-link", "link/redirector-2", "redirector-fifo"] {
        assert!(check_trust(&path(name)).is_err(), "{name}");
    }
    for (mode, is_trusted) in [(0o777, false), (0o1777, true)] {
        set_mode(mode);
        assert_eq!(check_trust(&path("redirector-2")).is_ok(), is_trusted, "directory with mode {mode:o}");
    }
}

#[test]
fn formats_shared_between_releases_match_their_golden_file() {
    let old = Digest("01".to_owned());
    let new = Digest("02".to_owned());
    let record = Record { trial: Some(trial(&old, &new)), substitute: Some(Substitute { installed: new, copy: old }) };
    let build = Build { release: "1.2.3".to_owned(), cluster_versions: SupportedVersions::new(1, 2), map_layout: 3 };
    let mut golden = Golden::default();
    golden.line(file::seal(FORMAT, &record).unwrap().trim_end());
    golden.line(serde_json::to_string(&build).unwrap());
    for message in [ToGuard::Keepalive, ToGuard::Keep, ToGuard::GiveUp(reason())] {
        golden.line(serde_json::to_string(&message).unwrap());
    }
    golden.check("upgrade.txt");
}
