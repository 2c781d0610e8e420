use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

use redirector_base::clock::Time;
use redirector_base::file;
use redirector_golden::Golden;
use redirector_health::backend::test_packets::{Reach, Reaches};
use redirector_policy::planner::TurnOutcome;
use redirector_policy::planner::TurnOutcome::{Done, Failed, Ready, RolledBack, Waiting, Working};
use redirector_policy::state::Step::{Checking, Draining, Keeping, Restarting, RollingBack, Serving, Watching};
use redirector_policy::state::{LogIndex, Step};
use redirector_policy::version::SupportedVersions;

use super::check::{Build, Checked, check_trust};
use super::node::can_carry;
use super::process::ToGuard;
use super::store::{Digest, FORMAT, Record, Store, Substitute, Trial, Verdict};
use super::trial::{Observation, TrialStateMachine, excessive_drops, first_regression};
use super::turn::{Action, Attempt, next_action};
use super::{Condition, PacketCounts};

const WATCH: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(60);

fn why() -> String {
    "why".to_owned()
}

fn node() -> Condition {
    Condition { can_drain: true, has_data_plane: true, ..Condition::default() }
}

/// Returns a checked binary whose map layout is this many versions newer.
fn checked(newer_by: u32) -> Attempt {
    let build = Build { map_layout: Build::own().map_layout + newer_by, ..Build::own() };
    Attempt::Checked(Checked { digest: Digest(String::new()), build, reaches: Reaches::new() })
}

fn trial(old: &Digest, new: &Digest) -> Trial {
    Trial {
        turn: LogIndex(7),
        asked_at: LogIndex(9),
        old: old.clone(),
        new: new.clone(),
        changes_layout: true,
        watch: WATCH,
        timeout: TIMEOUT,
        reaches: [("web".to_owned(), Reach::Answered)].into(),
        verdict: Some(Verdict::RolledBack(why())),
    }
}

#[test]
fn node_drains_unless_that_breaks_connections() {
    let harmed = || Condition { drain_impact: Some(why()), ..node() };
    let alone = || Condition { can_drain: false, ..harmed() };
    let routed = || Condition { unload_impact: Some(why()), ..node() };
    for (label, condition, layout, force, expected) in [
        ("an ordinary node", node(), 0, false, Some(true)),
        ("the same with other maps", node(), 1, false, Some(true)),
        ("a holder of a floating VIP", harmed(), 0, false, Some(false)),
        ("the same with other maps", harmed(), 1, false, None),
        ("the same by force", harmed(), 1, true, Some(true)),
        ("a single node", alone(), 0, false, Some(false)),
        ("the same with other maps", alone(), 1, false, None),
        ("the same by force", alone(), 1, true, Some(false)),
        ("static routes", routed(), 0, false, Some(true)),
        ("the same with other maps", routed(), 1, false, None),
        ("a witness", Condition::of_witness(true), 1, false, Some(false)),
    ] {
        let found = match next_action(Checking, &checked(layout), &condition, force) {
            Action::Report(Ready { needs_drain, .. }) => Some(needs_drain),
            Action::Report(Failed(reason)) if reason.contains("and why. `redirector upgrade --force`") => None,
            other => panic!("{label}: {other:?}"),
        };
        assert_eq!(found, expected, "{label}");
    }
}

#[test]
fn agent_without_a_guard_acts_by_step_and_attempt() {
    let flawed = || Condition { not_ready: Some(why()), ..node() };
    let short = Condition { capacity_shortfall: Some(why()), ..node() };
    let kept = Attempt::Ended(Verdict::Kept);
    let rolled_back = Attempt::Ended(Verdict::RolledBack(why()));
    for (step, attempt, condition, expected) in [
        (Checking, Attempt::NotBegun, node(), Action::Check),
        (Checking, Attempt::NotBegun, flawed(), Action::Report(Waiting(why()))),
        (Checking, checked(0), short, Action::Report(Waiting(why()))),
        (Checking, Attempt::Refused(why()), node(), Action::Report(Failed(why()))),
        (Draining, Attempt::NotBegun, node(), Action::Check),
        (Draining, checked(0), node(), Action::Report(Done)),
        (Restarting, checked(0), node(), Action::Prepare),
        (Restarting, Attempt::Prepared("guard".into()), node(), Action::Restart),
        (Restarting, rolled_back.clone(), node(), Action::Report(RolledBack(why()))),
        (Keeping, rolled_back, node(), Action::Report(RolledBack(why()))),
        (Keeping, kept.clone(), flawed(), Action::Report(Waiting(why()))),
        (Keeping, kept, node(), Action::Report(Done)),
    ] {
        assert_eq!(next_action(step, &attempt, &condition, false), expected, "{step:?}, {attempt:?}");
    }
    for step in [Watching, Serving, Keeping, RollingBack] {
        for attempt in [Attempt::NotBegun, checked(0), Attempt::Prepared("guard".into())] {
            let action = next_action(step, &attempt, &node(), false);
            assert!(matches!(action, Action::Report(RolledBack(_))), "{step:?}, {attempt:?}: {action:?}");
        }
    }
}

fn well(step: Step) -> Observation {
    Observation { step: Some(step), is_handed_over: false, not_ready: None, failure: None }
}

fn run_trial(rows: Vec<(u64, Observation, ToGuard, TurnOutcome)>) {
    let mut machine = TrialStateMachine::new(WATCH, TIMEOUT);
    for (seconds, seen, message, outcome) in rows {
        assert_eq!(machine.advance(seen, Time::from_secs(seconds)), (message, outcome), "after {seconds} s");
    }
}

#[test]
fn good_binary_is_watched_twice_and_kept() {
    let flawed = |step| Observation { not_ready: Some(why()), ..well(step) };
    run_trial(vec![
        (0, flawed(Restarting), ToGuard::Keepalive, Waiting(why())),
        (59, well(Restarting), ToGuard::Keepalive, Done),
        (60, flawed(Watching), ToGuard::Keepalive, Waiting(why())),
        (70, well(Watching), ToGuard::Keepalive, Working),
        (99, well(Watching), ToGuard::Keepalive, Working),
        (100, well(Watching), ToGuard::Keepalive, Done),
        (101, well(Serving), ToGuard::Keepalive, Working),
        (131, well(Serving), ToGuard::Keepalive, Done),
        (132, well(Keeping), ToGuard::Keep, Working),
    ]);
}

#[test]
fn failed_binary_gives_up_when_it_is_drained_or_cannot_be() {
    let faulty = || (0, Observation { failure: Some(why()), ..well(Serving) }, ToGuard::Keepalive, Failed(why()));
    let give_up =
        |seconds, seen, reason: &str| (seconds, seen, ToGuard::GiveUp(reason.to_owned()), Failed(reason.into()));
    let drained = || Observation { is_handed_over: true, ..well(RollingBack) };
    run_trial(vec![faulty(), (1, well(RollingBack), ToGuard::Keepalive, Failed(why())), give_up(2, drained(), "why")]);
    run_trial(vec![faulty(), give_up(15, well(Keeping), "why")]);
    run_trial(vec![give_up(0, drained(), "the upgrade was stopped")]);
    run_trial(vec![give_up(0, Observation { step: None, ..drained() }, "the upgrade was stopped")]);
    let flawed = || Observation { not_ready: Some(why()), is_handed_over: true, ..well(Restarting) };
    run_trial(vec![
        (0, flawed(), ToGuard::Keepalive, Waiting(why())),
        give_up(60, flawed(), "the new binary does not work after 60s: why"),
    ]);
}

#[test]
fn test_packets_must_come_as_far_as_before() {
    let of = |reach| Reaches::from([("web".to_owned(), reach)]);
    for (before, now, is_loss) in [
        (of(Reach::Answered), of(Reach::Answered), false),
        (of(Reach::Answered), of(Reach::Sent), true),
        (of(Reach::Sent), of(Reach::Passed), true),
        (of(Reach::Dropped), of(Reach::Dropped), false),
        (of(Reach::Sent), Reaches::new(), false),
        (Reaches::new(), of(Reach::Dropped), false),
    ] {
        assert_eq!(first_regression(&before, &now).is_some(), is_loss, "{before:?}, {now:?}");
    }
}

#[test]
fn drops_count_by_number_and_share() {
    let before = PacketCounts { forwarded: 1000, dropped: 500 };
    for (forwarded, dropped, is_excessive) in [(0, 19, false), (0, 20, true), (9900, 100, false), (9900, 101, true)] {
        let now = PacketCounts { forwarded: before.forwarded + forwarded, dropped: before.dropped + dropped };
        assert_eq!(excessive_drops(before, now).is_some(), is_excessive, "{now:?}");
    }
}

#[test]
fn others_must_stay_below_the_first_shed_level() {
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
    assert_eq!(store.choose(trial(&old, &new), &old, &installed).unwrap(), store.binary(&old));
    store.end_turn().unwrap();
    assert_eq!(store.substitute(&installed).unwrap(), Some(store.binary(&old)));
    assert!(store.read().trial.is_none() && !store.binary(&new).exists());
    let fixed = install("fixed");
    assert_eq!(store.substitute(&installed).unwrap(), None);
    assert!(store.read() == Record::default() && !store.binary(&old).exists());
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
fn what_two_releases_share_matches_its_golden_file() {
    let old = Digest("01".to_owned());
    let new = Digest("02".to_owned());
    let record = Record { trial: Some(trial(&old, &new)), substitute: Some(Substitute { installed: new, copy: old }) };
    let build = Build { release: "1.2.3".to_owned(), cluster_versions: SupportedVersions::new(1, 2), map_layout: 3 };
    let mut golden = Golden::default();
    golden.line(file::seal(FORMAT, &record).unwrap().trim_end());
    golden.line(serde_json::to_string(&build).unwrap());
    for message in [ToGuard::Keepalive, ToGuard::Keep, ToGuard::GiveUp(why())] {
        golden.line(serde_json::to_string(&message).unwrap());
    }
    golden.check("upgrade.txt");
}
