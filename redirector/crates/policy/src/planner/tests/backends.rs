//! Backends that fail, come back, start slowly and drain.

use super::*;
use crate::state::{DRAIN_PARTS, SLOW_START_STEPS};

const ALL: &[u8] = &[1, 2, 3];

/// A cluster with one pool, `web`, with a slow start of `ms`.
fn with_slow_start(nodes: u8, backends: &[&str], weight: u32, ms: u64) -> World {
    let mut world = World::settled(nodes);
    world.set_backends("a", backends.iter().map(|name| (*name, weight)));
    world.times.slow_starts = for_web(Duration::from_millis(ms));
    world
}

/// Lets each backend in `dead` be down on the nodes listed with it.
fn report_down(world: &mut World, dead: &[(&[u8], &str)]) {
    for (id, report) in &mut world.reports {
        let own = dead.iter().filter(|(nodes, _)| nodes.contains(&id.0)).map(|(_, name)| (*name).to_owned());
        report.backends = failing(for_web(own.collect()));
    }
}

/// Runs some rounds with these dead backends, and without old flows. Returns the phase of the pool.
fn find(world: &mut World, rounds: usize, dead: &[(&[u8], &str)]) -> MigrationPhase {
    report_down(world, dead);
    world.report_old_flows(&EntrySet::default());
    world.wait(rounds);
    world.state.pools["web"].phase()
}

fn keep_old_flows_on_all_entries(world: &mut World) {
    let all: EntrySet = (0..world.state.pools["web"].maglev_entries(|_| 1).len()).collect();
    world.report_old_flows(&all);
}

/// Returns the backends that get new flows.
fn in_use(world: &World) -> BTreeSet<String> {
    let (entries, names) = world.state.pools["web"].named_entries();
    entries.iter().map(|entry| names[usize::from(entry.backend())].to_owned()).collect()
}

fn slow_start_step_of_one(world: &World) -> Option<u8> {
    world.state.slow_start.get("web")?.get("one").copied()
}

#[test]
fn backend_is_out_while_down_on_quorum() {
    let mut world = World::settled(3);
    world.set_backends("a", [("one", 1), ("two", 1)]);
    find(&mut world, 300, &[(&[1], "one")]);
    assert!(world.state.pools["web"].down.is_empty(), "down on one node only");

    find(&mut world, 1, &[(&[1, 3], "one")]);
    assert!(world.state.pools["web"].down.iter().eq(["one"]), "down on a quorum");
    assert_eq!(find(&mut world, 300, &[(&[1, 3], "one")]), MigrationPhase::Settled);
    assert!(in_use(&world).iter().eq(["two"]));

    find(&mut world, 300, &[(ALL, "one"), (ALL, "two")]);
    assert!(in_use(&world).contains("one"), "if all are down, all are used");

    find(&mut world, 300, &[(&[2], "two")]);
    assert!(world.state.pools["web"].down.is_empty(), "alive on a quorum");
    assert!(in_use(&world).iter().eq(["one", "two"]));
}

#[test]
fn nodes_that_reach_no_backend_do_not_outvote_one_that_does() {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    world.times.slow_starts.clear();
    let find = |world: &mut World, node: u8, dead: &[&str]| {
        let report = world.report(node);
        let names = dead.iter().map(|name| (*name).to_owned()).collect();
        report.backends = failing(for_web(names));
        report.abstains = dead.len() == 2;
    };
    find(&mut world, 2, &["one", "two"]);
    find(&mut world, 3, &["one", "two"]);
    world.settle();
    assert!(world.state.pools["web"].down.is_empty() && world.state.pools_in_panic.is_empty());

    find(&mut world, 1, &["one"]);
    world.settle();
    assert_eq!(world.state.pools["web"].down, ["one".to_owned()].into(), "the last node decides alone");

    find(&mut world, 1, &["one", "two"]);
    world.settle();
    assert_eq!(world.state.pools_in_panic["web"], 0, "if all abstain, the backends are dead");
}

#[test]
fn slow_start_moves_entries_only_to_the_returning_backend() {
    let mut world = with_slow_start(3, &["one", "two", "three", "four"], 3, 8_000);
    let current = |world: &World| -> Vec<u16> {
        let id = |name: &str| u16::from(name == "one") + 2 * u16::from(name == "two") + 4 * u16::from(name == "three");
        world.state.pools["web"].maglev_entries(id).iter().map(|entry| entry.backend()).collect()
    };
    let share = |entries: &[u16]| entries.iter().filter(|&&id| id == 1).count();
    let full = current(&world);
    find(&mut world, 50, &[(ALL, "one")]);
    assert_eq!(share(&current(&world)), 0);
    let mut last = current(&world);
    let mut levels = Vec::new();
    let mut began = Time::ZERO;
    for _ in 0..200 {
        find(&mut world, 1, &[]);
        let now = current(&world);
        if now != last {
            began = if levels.is_empty() { world.now } else { began };
            levels.push((share(&now), (world.now - began).as_millis()));
            let moved_between_others = last.iter().zip(&now).filter(|(old, new)| old != new && **new != 1).count();
            assert!(moved_between_others * 25 < now.len(), "{moved_between_others} of {} entries", now.len());
            last = now;
        }
    }
    assert!(levels.is_sorted() && levels.len() == usize::from(SLOW_START_STEPS), "{levels:?}");
    assert_eq!(last, full, "same entries as before the failure");
    let due = |step: usize| full.len() * step / (step + 3 * usize::from(SLOW_START_STEPS));
    assert!(levels.iter().zip(1..).all(|((entries, _), step)| entries.abs_diff(due(step)) <= 8), "{levels:?}");
    // Entries change one round after a step is committed, and its time starts then.
    let (_, elapsed_ms) = levels[levels.len() - 1];
    assert!((7_000..=9_500).contains(&elapsed_ms), "{elapsed_ms} ms");
    assert!(world.state.slow_start.is_empty());
}

#[test]
fn repeated_failure_restarts_slow_start() {
    let mut world = with_slow_start(1, &["one", "two", "three"], 1, 80_000);
    // It takes two seconds until the backend counts as back, and then ten for each step.
    for (rounds, dead_on, step) in [(50, ALL, 1), (400, &[], 4), (20, ALL, 1), (50, &[], 1)] {
        find(&mut world, rounds, &[(dead_on, "one")]);
        assert_eq!(slow_start_step_of_one(&world), Some(step));
    }
    world.times.slow_starts.clear();
    find(&mut world, 20, &[]);
    assert_eq!(slow_start_step_of_one(&world), None);
    let weights: BTreeSet<u32> = world.state.pools["web"].latest().0.values().copied().collect();
    assert_eq!(weights, [1].into());
}

#[test]
fn pool_with_endless_migration_still_takes_out_failed_backends() {
    let mut world = with_slow_start(1, &["one", "two", "three"], 1, 800);
    keep_old_flows_on_all_entries(&mut world);
    let previous = |world: &World| {
        let (entries, names) = world.state.pools["web"].named_entries();
        entries.iter().map(|entry| names[usize::from(entry.previous_backend())].to_owned()).collect::<Vec<_>>()
    };
    let before = previous(&world);
    for returns in 0..60 {
        for (dead_on, rounds) in [(ALL, 8), (&[], 40)] {
            report_down(&mut world, &[(dead_on, "one")]);
            world.wait(rounds);
            assert_eq!(world.state.pools["web"].down.contains("one"), dead_on == ALL, "after {returns} returns");
        }
        assert!(world.state.pools["web"].steps.len() < 40, "unfinished steps add up");
        assert_eq!(previous(&world), before, "old flows lose their backends");
    }
    world.wait(40);
    let weights: BTreeSet<u32> = world.state.pools["web"].latest().0.values().copied().collect();
    assert_eq!((world.state.slow_start.len(), weights), (0, [1].into()));
}

/// The agent of node 3 is away.
#[test]
fn failed_backend_waits_one_second_for_late_nodes() {
    let mut world = with_slow_start(3, &["one", "two", "three"], 1, 0);
    let late = world.reports.remove(&NodeId(3)).unwrap();
    let dead: &[(&[u8], &str)] = &[(&[1, 2], "one")];
    assert_ne!(find(&mut world, 10, dead), MigrationPhase::Switched, "node 3 had no time to follow");
    assert_eq!(find(&mut world, 5, dead), MigrationPhase::Switched, "the failed backend still gets new flows");
    assert_eq!(world.state.pools["web"].latest().0["one"], 0);

    assert_eq!(find(&mut world, 50, dead), MigrationPhase::Switched, "the migration must not end without node 3");
    world.reports.insert(NodeId(3), late);
    assert_eq!(find(&mut world, 50, dead), MigrationPhase::Settled);
}

#[test]
fn later_change_does_not_delay_the_removal_of_a_failed_backend() {
    let mut world = with_slow_start(3, &["one", "two", "three"], 1, 0);
    world.reports.remove(&NodeId(3));
    let dead: &[(&[u8], &str)] = &[(&[1, 2], "one")];
    assert_eq!(find(&mut world, 8, dead), MigrationPhase::Announced);
    world.set_backends("a", [("one", 1), ("two", 5), ("three", 1)]);
    assert_eq!(find(&mut world, 7, dead), MigrationPhase::Switched);
}

/// The agent of node 3 is away, or the whole node.
#[test]
fn new_weight_does_not_wait_for_long_for_late_nodes() {
    for (is_suspect, expected) in [(false, 100), (true, 10)] {
        let mut world = with_slow_start(3, &["one", "two"], 1, 0);
        let late = world.reports.remove(&NodeId(3)).unwrap();
        world.reports.values_mut().for_each(|report| report.suspects.extend(is_suspect.then_some(NodeId(3))));
        world.set_backends("a", [("one", 5), ("two", 1)]);
        let waits = (0..300).position(|_| find(&mut world, 1, &[]) == MigrationPhase::Switched);
        assert_eq!(waits, Some(expected));
        assert_eq!(find(&mut world, 50, &[]), MigrationPhase::Switched, "it must not end without node 3");
        world.reports.values_mut().for_each(|report| report.suspects.clear());
        world.reports.insert(NodeId(3), late);
        assert!((0..10).any(|_| find(&mut world, 1, &[]) == MigrationPhase::Settled));
    }
}

/// Advances time by `ms` while all entries have old flows. Returns the parts of `one`'s drain time that have passed.
fn drain_for(world: &mut World, ms: usize) -> Option<u8> {
    keep_old_flows_on_all_entries(world);
    world.wait(ms / 100);
    world.state.drains.get("web").and_then(|parts| parts.get("one")).copied()
}

#[test]
fn drain_time_survives_a_change_of_leader() {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    world.times.drains = for_web(Duration::from_secs(32));
    assert_eq!(drain_for(&mut world, 5_000), None, "no backend drains");
    world.set_backends("b", [("one", 0), ("two", 1)]);
    assert_eq!(drain_for(&mut world, 16_200), Some(8));
    world.planner = Planner::new(PlannerTimeouts::default());
    assert_eq!(drain_for(&mut world, 2_100), Some(9), "a new leader counts at most one part twice");
    assert_eq!(drain_for(&mut world, 13_900), Some(15));
    assert_eq!(drain_for(&mut world, 2_000), Some(DRAIN_PARTS));
    assert_eq!(drain_for(&mut world, 10_000), Some(DRAIN_PARTS), "the drain time is over");
    world.set_backends("c", [("one", 1), ("two", 1)]);
    assert_eq!(drain_for(&mut world, 500), None);
    world.set_backends("d", [("one", 0), ("two", 1)]);
    assert_eq!(drain_for(&mut world, 2_200), Some(1), "a new drain has its full time");
    world.times.drains.clear();
    assert_eq!(drain_for(&mut world, 500), None, "no drain timeout any more");
}

#[test]
fn follower_does_not_count_drain_time() {
    let mut world = with_slow_start(1, &["one", "two"], 1, 0);
    world.times.drains = for_web(Duration::from_secs(1));
    world.set_backends("b", [("one", 0), ("two", 1)]);
    let rounds = (0..100).find(|_| drain_for(&mut world, 100) == Some(DRAIN_PARTS));
    assert!((9..=12).contains(&rounds.unwrap()), "{rounds:?} x 100 ms");
    let mut world = with_slow_start(1, &["one", "two"], 1, 0);
    world.times.drains = for_web(Duration::from_secs(64));
    world.set_backends("b", [("one", 0), ("two", 1)]);
    assert_eq!(drain_for(&mut world, 4_200), Some(1));
    world.now += MINUTE;
    assert_eq!(world.pass_as(Role::Follower), []);
    assert_eq!(drain_for(&mut world, 3_000), Some(1), "a follower does not count the time");
}

/// A backend that was out starts with step 1 in panic mode, and gets no more while it is down. A backend that fails
/// during panic mode keeps its full weight. The end of panic mode does not change healthy backends.
#[test]
fn panic_mode_uses_all_backends_and_pauses_slow_start() {
    let mut world = with_slow_start(3, &["one", "two", "three"], 1, 16_000);
    world.times.panics = for_web(50);
    let parts = |world: &World| {
        let weights = world.state.pools["web"].latest().0.clone();
        ["one", "two", "three"].map(|name| weights[name] * u32::from(SLOW_START_STEPS) / weights["three"])
    };
    find(&mut world, 50, &[(ALL, "one")]);
    assert_eq!((parts(&world), world.state.pools_in_panic.len()), ([0, 8, 8], 0));
    find(&mut world, 10, &[(ALL, "one"), (ALL, "two")]);
    assert_eq!(world.state.pools_in_panic, for_web(33));
    assert_eq!(parts(&world), [1, 8, 8], "all backends are used");
    find(&mut world, 300, &[(ALL, "one"), (ALL, "two")]);
    assert_eq!(parts(&world), [1, 8, 8], "slow start is paused while the backend is down");
    // Backend `two` is back and stays so for a while. Then panic mode ends, and `one` is still down.
    find(&mut world, 15, &[(ALL, "one")]);
    assert_eq!((parts(&world), world.state.pools_in_panic.len()), ([1, 8, 8], 1));
    find(&mut world, 15, &[(ALL, "one")]);
    assert_eq!((parts(&world), world.state.pools_in_panic.len()), ([0, 8, 8], 0));
    find(&mut world, 30, &[]);
    assert_eq!(parts(&world), [1, 8, 8], "slow start begins again when it is back");
    find(&mut world, 200, &[]);
    assert_eq!(parts(&world), [8, 8, 8]);
}

/// On each node half of the pool is down, which is within the threshold. On a majority three quarters are down.
#[test]
fn panic_threshold_counts_backends_down_on_quorum() {
    let views: [(&[u8], &str); 3] = [(&[1, 3], "one"), (&[1, 2], "two"), (&[2, 3], "three")];
    for (panic, out, panicking) in [(50, 0, Some(25)), (26, 0, Some(25)), (25, 3, None), (0, 3, None)] {
        let mut world = with_slow_start(3, &["one", "two", "three", "four"], 1, 0);
        world.times = PoolTimers { panics: for_web(panic), ..PoolTimers::default() };
        find(&mut world, 50, &views);
        let found = world.state.pools["web"].down.len();
        let committed = world.state.pools_in_panic.get("web").copied();
        assert_eq!((found, committed), (out, panicking), "at {panic} %");
        // A new leader continues with the same reports. Panic mode does not end before it knows which backends are
        // healthy.
        world.planner = Planner::new(PlannerTimeouts::default());
        for _ in 0..50 {
            find(&mut world, 1, &views);
            assert_eq!(world.state.pools_in_panic.get("web").copied(), panicking, "at {panic} %, with a new leader");
        }
        find(&mut world, 30, &views[..2]);
        assert_eq!(world.state.pools["web"].down.len(), 2, "one backend is back");
        assert!(world.state.pools_in_panic.is_empty());
    }
}

/// A share of 0 lets the backup pool serve.
#[test]
fn share_is_0_exactly_while_all_backends_are_down() {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    world.times = PoolTimers { panics: for_web(60), ..PoolTimers::default() };
    let share = |world: &World| world.state.pools_in_panic.get("web").copied();
    find(&mut world, 20, &[(ALL, "one")]);
    assert_eq!(share(&world), Some(50));
    find(&mut world, 20, &[(ALL, "one"), (ALL, "two")]);
    assert_eq!(share(&world), Some(0));
    world.planner = Planner::new(PlannerTimeouts::default());
    for _ in 0..20 {
        find(&mut world, 1, &[(ALL, "one"), (ALL, "two")]);
        assert_eq!(share(&world), Some(0), "with a new leader");
    }
    find(&mut world, 60, &[(ALL, "one")]);
    assert_eq!(share(&world), Some(50));
}

/// That entry may add a pool with `probe_selects_role`, whose wait the new list of pools would end.
#[test]
fn panic_mode_waits_for_the_entry_of_another_proposer() {
    let mut world = with_slow_start(3, &["one"], 1, 0);
    for (unapplied, pools_in_panic) in [(1, 0), (0, 1)] {
        world.unapplied = unapplied;
        find(&mut world, 1, &[(ALL, "one")]);
        assert_eq!(world.state.pools_in_panic.len(), pools_in_panic);
    }
}

#[test]
fn second_failure_starts_panic_mode_at_once() {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    world.times = PoolTimers { panics: for_web(50), ..PoolTimers::default() };
    find(&mut world, 20, &[(&[1, 2, 3], "one")]);
    assert_eq!(world.state.pools["web"].down.len(), 1);
    for _ in 0..60 {
        find(&mut world, 1, &[(&[1, 2, 3], "one"), (&[1, 3], "two")]);
        assert!(world.state.pools["web"].down.len() < 2, "both are out");
    }
    assert_eq!((world.state.pools["web"].down.len(), world.state.pools_in_panic.len()), (0, 1));
    world.commit(&Command::apply_text("none", None, BTreeMap::new()));
    assert!(world.state.pools_in_panic.is_empty(), "a removed pool is not in panic mode");
    world.wait(5);
}

/// Removed backends are watched only by the nodes that may have flows on them.
#[test]
fn removed_backend_is_down_if_most_nodes_that_watch_it_say_so() {
    let name = || for_web(BTreeSet::from(["one".to_owned()]));
    for (watched_by, dead_on, is_down) in [
        (&[1, 2, 3, 4][..], &[1, 2][..], false),
        (&[1, 2, 3, 4], &[1, 2, 3], true),
        (&[2], &[2], true),
        (&[2, 3], &[2], false),
        (&[], &[], false),
    ] {
        let mut world = with_slow_start(4, &["two", "three"], 1, 0);
        let live = |world: &mut World, dead_on: &[u8]| {
            for _ in 0..30 {
                world.catch_up();
                for (id, report) in &mut world.reports {
                    let result = if dead_on.contains(&id.0) { CheckResult::Unhealthy } else { CheckResult::Unknown };
                    let is_removed = watched_by.contains(&id.0);
                    report.backends = reports(name(), BackendReport { result, verdict: None, is_removed });
                }
                world.pass();
            }
            assert!(world.pass().is_empty(), "the planner repeats itself");
            world.state.pools["web"].unreferenced_backends().count() == 1
        };
        assert_eq!(live(&mut world, dead_on), is_down, "watched by {watched_by:?}, dead on {dead_on:?}");
        assert!(!live(&mut world, &[]), "it is alive again, or has no flows left");
        assert_eq!(world.state.pools["web"].phase(), MigrationPhase::Settled);
    }
}
