//! Backends that fail, come back, start slowly and drain.

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::*;
use crate::state::{DRAIN_PARTS, SLOW_START_STEPS, Slot};

/// A cluster with one pool, `web`, with a slow start of `ms`.
fn with_slow_start(nodes: u8, backends: &[&str], weight: u32, ms: u64) -> World {
    let mut world = World::of(nodes);
    world.settle();
    let backends = backends.iter().map(|name| ((*name).to_owned(), weight)).collect();
    let pools = BTreeMap::from([("web".to_owned(), PoolWeights(backends))]);
    let apply = Command::apply_text("a", None, pools);
    world.state.apply(world.state.index.next(), &apply).unwrap();
    world.times.slow_starts = BTreeMap::from([("web".to_owned(), Duration::from_millis(ms))]);
    world
}

#[test]
fn backend_is_out_while_down_on_quorum() {
    let mut world = World::of(3);
    world.settle();
    let names = ["one", "two"].map(|name| (name.to_owned(), 1));
    let pools = BTreeMap::from([("web".to_owned(), PoolWeights(names.into()))]);
    let apply = Command::apply_text("a", None, pools);
    world.state.apply(world.state.index.next(), &apply).unwrap();
    let out = |world: &World| world.state.pools["web"].down.iter().cloned().collect::<Vec<_>>();
    let find = |world: &mut World, nodes: &[NodeId], backends: &[&str]| {
        for (id, report) in &mut world.reports {
            let dead = backends.iter().filter(|_| nodes.contains(id)).map(|name| (*name).to_owned());
            report.backends = failing(BTreeMap::from([("web".to_owned(), dead.collect())]));
        }
    };
    let live = |world: &mut World| {
        for _ in 0..300 {
            world.catch_up();
            for report in world.reports.values_mut() {
                report.entries_with_old_flows.insert("web".to_owned(), EntrySet::default());
            }
            world.pass();
        }
    };
    find(&mut world, &[NodeId(1)], &["one"]);
    live(&mut world);
    assert!(out(&world).is_empty(), "down on one node only");
    find(&mut world, &[1, 3].map(NodeId), &["one"]);
    world.pass();
    assert_eq!(out(&world), ["one"], "down on a quorum");
    live(&mut world);
    assert_eq!((out(&world), world.state.pools["web"].phase()), (vec!["one".to_owned()], MigrationPhase::Settled));
    let entries = world.state.pools["web"].maglev_entries(|name| u16::from(name == "one") + 1);
    assert!(entries.iter().all(|entry| entry.backend() == 1), "all entries name the other backend");
    find(&mut world, &[1, 2, 3].map(NodeId), &["one", "two"]);
    live(&mut world);
    let entries = world.state.pools["web"].maglev_entries(|name| u16::from(name == "one") + 1);
    assert!(entries.iter().any(|entry| entry.backend() == 2), "if all are down, all are used");
    find(&mut world, &[NodeId(2)], &["two"]);
    live(&mut world);
    assert!(out(&world).is_empty(), "alive on a quorum");
    let entries = world.state.pools["web"].maglev_entries(|name| u16::from(name == "one") + 1);
    assert!(entries.iter().any(|entry| entry.backend() == 2) && entries.iter().any(|entry| entry.backend() == 1));
}

#[test]
fn nodes_that_reach_no_backend_do_not_outvote_one_that_does() {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    world.times.slow_starts.clear();
    let find = |world: &mut World, node: u8, dead: &[&str]| {
        let report = world.reports.get_mut(&NodeId(node)).unwrap();
        let names = dead.iter().map(|name| (*name).to_owned()).collect();
        report.backends = failing(BTreeMap::from([("web".to_owned(), names)]));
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
    let live = |world: &mut World| {
        world.catch_up();
        for report in world.reports.values_mut() {
            report.entries_with_old_flows.insert("web".to_owned(), EntrySet::default());
        }
        world.pass();
    };
    let find = |world: &mut World, dead: &[&str]| {
        let dead: BTreeSet<String> = dead.iter().map(|name| (*name).to_owned()).collect();
        world
            .reports
            .values_mut()
            .for_each(|report| report.backends = failing(BTreeMap::from([("web".to_owned(), dead.clone())])));
    };
    let full = current(&world);
    find(&mut world, &["one"]);
    (0..50).for_each(|_| live(&mut world));
    assert_eq!(share(&current(&world)), 0);
    find(&mut world, &[]);
    let mut last = current(&world);
    let mut levels = Vec::new();
    let mut began = Time::ZERO;
    for _ in 0..200 {
        live(&mut world);
        let now = current(&world);
        if now != last {
            began = if levels.is_empty() { world.now } else { began };
            levels.push((share(&now), (world.now - began).as_millis()));
            let moved_between_others = last.iter().zip(&now).filter(|(old, new)| old != new && **new != 1).count();
            assert!(
                moved_between_others * 25 < now.len(),
                "{moved_between_others} of {} entries moved between others",
                now.len()
            );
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
    let live = |world: &mut World, rounds: usize, dead: bool| {
        for _ in 0..rounds {
            world.catch_up();
            let report = world.reports.get_mut(&NodeId(1)).unwrap();
            report.entries_with_old_flows.insert("web".to_owned(), EntrySet::default());
            let names = dead.then(|| "one".to_owned()).into_iter().collect();
            report.backends = failing(BTreeMap::from([("web".to_owned(), names)]));
            world.pass();
        }
        world.state.slow_start.get("web").and_then(|steps| steps.get("one")).copied()
    };
    assert_eq!(live(&mut world, 50, true), Some(1));
    assert_eq!(live(&mut world, 400, false), Some(4), "two seconds until it counts as back, then three steps");
    assert_eq!(live(&mut world, 20, true), Some(1));
    assert_eq!(live(&mut world, 50, false), Some(1));
    world.times.slow_starts.clear();
    assert_eq!(live(&mut world, 20, false), None);
    let weights: BTreeSet<u32> = world.state.pools["web"].latest().0.values().copied().collect();
    assert_eq!(weights, [1].into());
}

#[test]
fn pool_with_endless_migration_still_takes_out_failed_backends() {
    let mut world = with_slow_start(1, &["one", "two", "three"], 1, 800);
    let every_maglev_entry: EntrySet = (0..world.state.pools["web"].maglev_entries(|_| 1).len()).collect();
    let live = |world: &mut World, dead: bool| {
        for _ in 0..if dead { 8 } else { 40 } {
            world.catch_up();
            let report = world.reports.get_mut(&NodeId(1)).unwrap();
            report.entries_with_old_flows.insert("web".to_owned(), every_maglev_entry.clone());
            let names = dead.then(|| "one".to_owned()).into_iter().collect();
            report.backends = failing(BTreeMap::from([("web".to_owned(), names)]));
            world.pass();
        }
        world.state.pools["web"].down.contains("one")
    };
    let previous = |world: &World| {
        let (entries, names) = world.state.pools["web"].named_entries();
        entries.iter().map(|entry| names[usize::from(entry.previous_backend())].to_owned()).collect::<Vec<_>>()
    };
    let before = previous(&world);
    for returns in 0..60 {
        assert!(live(&mut world, true) && !live(&mut world, false), "after {returns} returns");
        assert!(world.state.pools["web"].steps.len() < 40, "unfinished steps add up");
        assert_eq!(previous(&world), before, "old flows lose their backends");
    }
    live(&mut world, false);
    let weights: BTreeSet<u32> = world.state.pools["web"].latest().0.values().copied().collect();
    assert_eq!((world.state.slow_start.len(), weights), (0, [1].into()));
}

/// The agent of node 3 is away.
#[test]
fn failed_backend_waits_one_second_for_late_nodes() {
    let mut world = with_slow_start(3, &["one", "two", "three"], 1, 0);
    let down = BTreeMap::from([("web".to_owned(), BTreeSet::from(["one".to_owned()]))]);
    let late = world.reports.remove(&NodeId(3)).unwrap();
    world.reports.values_mut().for_each(|report| report.backends = failing(down.clone()));
    let mut waits = 0;
    while world.state.pools["web"].phase() != MigrationPhase::Switched {
        world.catch_up();
        world.pass();
        waits += 1;
        assert!(waits < 16, "the failed backend still gets new flows");
    }
    assert!(waits > 10, "node 3 had no time to follow");
    assert_eq!(world.state.pools["web"].latest().0["one"], 0);
    let old_flows = || BTreeMap::from([("web".to_owned(), EntrySet::default())]);
    let live = |world: &mut World| {
        for _ in 0..50 {
            world.catch_up();
            world.reports.values_mut().for_each(|report| report.entries_with_old_flows = old_flows());
            world.pass();
        }
        world.state.pools["web"].phase()
    };
    assert_eq!(live(&mut world), MigrationPhase::Switched, "the migration must not end without node 3");
    world.reports.insert(NodeId(3), late);
    assert_eq!(live(&mut world), MigrationPhase::Settled);
}

/// The agent of node 3 is away, or the whole node.
#[test]
fn new_weight_does_not_wait_for_long_for_late_nodes() {
    for (is_suspect, expected) in [(false, 100), (true, 10)] {
        new_weight_waits_for_node_3(is_suspect, expected);
    }
}

fn new_weight_waits_for_node_3(is_suspect: bool, expected: usize) {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    let late = world.reports.remove(&NodeId(3)).unwrap();
    world.reports.values_mut().for_each(|report| report.suspects.extend(is_suspect.then_some(NodeId(3))));
    set_weight_of_one(&mut world, "a", 5);
    let live = |world: &mut World| {
        world.catch_up();
        let old_flows = BTreeMap::from([("web".to_owned(), EntrySet::default())]);
        world.reports.values_mut().for_each(|report| report.entries_with_old_flows.clone_from(&old_flows));
        world.pass();
        world.state.pools["web"].phase()
    };
    let waits = (0..300).position(|_| live(&mut world) == MigrationPhase::Switched);
    assert_eq!(waits, Some(expected));
    (0..50).for_each(|_| assert_eq!(live(&mut world), MigrationPhase::Switched, "it must not end without node 3"));
    world.reports.values_mut().for_each(|report| report.suspects.clear());
    world.reports.insert(NodeId(3), late);
    assert!((0..10).any(|_| live(&mut world) == MigrationPhase::Settled));
}

/// The data plane of node 3 serves, and still sends new flows to the failed backend.
#[test]
fn failed_backend_moves_slots_of_node_without_agent_early() {
    for (is_down, expected) in [(false, 30_000), (true, 1_000)] {
        let mut world = with_slow_start(3, &["one", "two", "three"], 1, 0);
        world.settle();
        world.reports.remove(&NodeId(3));
        let dead = BTreeMap::from([("web".to_owned(), BTreeSet::from(["one".to_owned()]))]);
        for report in world.reports.values_mut() {
            report.unreachable_agents.insert(NodeId(3));
            report.backends = failing(if is_down { dead.clone() } else { BTreeMap::new() });
        }
        let began = world.now;
        let uses_node = |slot: &Slot| slot.ranks[0] == NodeId(3) || is_down && slot.previous == NodeId(3);
        while world.state.slots.iter().any(uses_node) {
            world.catch_up();
            world.pass();
            assert!(world.now - began < MINUTE, "node 3 keeps its slots");
        }
        let took = (world.now - began).as_millis();
        assert!((expected..expected + 5_000).contains(&took), "{took} ms, a backend is down: {is_down}");
    }
}

/// Applies a configuration with a pool of two backends, of which `one` has this weight.
fn set_weight_of_one(world: &mut World, text: &str, weight: u32) {
    let backends = [("one".to_owned(), weight), ("two".to_owned(), 1)];
    let pools = BTreeMap::from([("web".to_owned(), PoolWeights(backends.into()))]);
    let apply = Command::apply_text(text, None, pools);
    world.state.apply(world.state.index.next(), &apply).unwrap();
}

/// Advances time by `ms` while all entries have old flows. Returns the parts of `one`'s drain time that have passed.
fn drain_for(world: &mut World, ms: u64) -> Option<u8> {
    let every_maglev_entry: EntrySet = (0..world.state.pools["web"].maglev_entries(|_| 1).len()).collect();
    for _ in 0..ms / 100 {
        world.catch_up();
        world
            .reports
            .values_mut()
            .for_each(|one| drop(one.entries_with_old_flows.insert("web".to_owned(), every_maglev_entry.clone())));
        world.pass();
    }
    world.state.drains.get("web").and_then(|parts| parts.get("one")).copied()
}

#[test]
fn drain_time_survives_a_change_of_leader() {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    world.times.drains = BTreeMap::from([("web".to_owned(), Duration::from_secs(32))]);
    assert_eq!(drain_for(&mut world, 5_000), None, "no backend drains");
    set_weight_of_one(&mut world, "b", 0);
    assert_eq!(drain_for(&mut world, 16_200), Some(8));
    world.planner = Planner::new(PlannerTimeouts::default());
    assert_eq!(drain_for(&mut world, 2_100), Some(9), "a new leader counts at most one part twice");
    assert_eq!(drain_for(&mut world, 13_900), Some(15));
    assert_eq!(world.state.drained("web").count(), 0);
    assert_eq!(drain_for(&mut world, 2_000), Some(DRAIN_PARTS));
    assert_eq!(world.state.drained("web").collect::<Vec<_>>(), ["one"]);
    assert_eq!(drain_for(&mut world, 10_000), Some(DRAIN_PARTS), "the drain time is over");
    set_weight_of_one(&mut world, "c", 1);
    assert_eq!(drain_for(&mut world, 500), None);
    set_weight_of_one(&mut world, "d", 0);
    assert_eq!(drain_for(&mut world, 2_200), Some(1), "a new drain has its full time");
    world.times.drains.clear();
    assert_eq!(drain_for(&mut world, 500), None, "no drain timeout any more");
    world.times.out = BTreeMap::from([("web".to_owned(), BTreeSet::from(["one".to_owned()]))]);
    assert_eq!(drain_for(&mut world, 500), Some(DRAIN_PARTS), "it is out, without time to drain");
}

#[test]
fn follower_does_not_count_drain_time() {
    let mut world = with_slow_start(1, &["one", "two"], 1, 0);
    world.times.drains = BTreeMap::from([("web".to_owned(), Duration::from_secs(1))]);
    set_weight_of_one(&mut world, "b", 0);
    let rounds = (0..100).find(|_| drain_for(&mut world, 100) == Some(DRAIN_PARTS));
    assert!((9..=12).contains(&rounds.unwrap()), "{rounds:?} x 100 ms");
    let mut world = with_slow_start(1, &["one", "two"], 1, 0);
    world.times.drains = BTreeMap::from([("web".to_owned(), Duration::from_secs(64))]);
    set_weight_of_one(&mut world, "b", 0);
    assert_eq!(drain_for(&mut world, 4_200), Some(1));
    let vips = DesiredHolders::default();
    let times = world.times.clone();
    let status = world.status();
    let welcome = BTreeSet::new();
    let strangers = BTreeMap::new();
    let status = RaftStatus { role: Role::Follower, ..status };
    let view = PlannerInput {
        state: &world.state,
        status: &status,
        strangers,
        allowed_members: &welcome,
        removed_members: BTreeSet::new(),
        vips: &vips,
        service_pools: None,
        times: &times,
    };
    assert!(world.planner.plan(&view, world.now + MINUTE).is_empty());
    world.now += MINUTE;
    assert_eq!(drain_for(&mut world, 3_000), Some(1), "a follower does not count the time");
}

/// Runs `rounds` rounds in which each backend in `dead` is down on the nodes listed with it.
fn find(world: &mut World, rounds: usize, dead: &[(&[u8], &str)]) {
    for _ in 0..rounds {
        world.catch_up();
        for (id, report) in &mut world.reports {
            report.entries_with_old_flows.insert("web".to_owned(), EntrySet::default());
            let own = dead.iter().filter(|(nodes, _)| nodes.contains(&id.0)).map(|(_, name)| (*name).to_owned());
            report.backends = failing(BTreeMap::from([("web".to_owned(), own.collect())]));
        }
        world.pass();
    }
}

/// A backend that was out starts with step 1 in panic mode, and gets no more while it is down. A backend that fails
/// during panic mode keeps its full weight. The end of panic mode does not change healthy backends.
#[test]
fn panic_mode_uses_all_backends_and_pauses_slow_start() {
    let mut world = with_slow_start(3, &["one", "two", "three"], 1, 16_000);
    world.times.panics = BTreeMap::from([("web".to_owned(), 50)]);
    let all: &[u8] = &[1, 2, 3];
    let parts = |world: &World| {
        let weights = world.state.pools["web"].latest().0.clone();
        ["one", "two", "three"].map(|name| weights[name] * u32::from(SLOW_START_STEPS) / weights["three"])
    };
    find(&mut world, 50, &[(all, "one")]);
    assert_eq!((parts(&world), world.state.pools_in_panic.len()), ([0, 8, 8], 0));
    find(&mut world, 10, &[(all, "one"), (all, "two")]);
    assert_eq!(world.state.pools_in_panic, BTreeMap::from([("web".to_owned(), 33)]));
    assert_eq!(parts(&world), [1, 8, 8], "all backends are used");
    find(&mut world, 300, &[(all, "one"), (all, "two")]);
    assert_eq!(parts(&world), [1, 8, 8], "slow start is paused while the backend is down");
    // Backend `two` is back and stays so for a while. Then panic mode ends, and `one` is still down.
    find(&mut world, 15, &[(all, "one")]);
    assert_eq!((parts(&world), world.state.pools_in_panic.len()), ([1, 8, 8], 1));
    find(&mut world, 15, &[(all, "one")]);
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
        world.times = PoolTimers { panics: BTreeMap::from([("web".to_owned(), panic)]), ..PoolTimers::default() };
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
        assert_eq!(
            (world.state.pools["web"].down.len(), world.state.pools_in_panic.len()),
            (2, 0),
            "one backend is back"
        );
    }
}

/// A share of 0 lets the backup pool serve.
#[test]
fn share_is_0_exactly_while_all_backends_are_down() {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    world.times = PoolTimers { panics: BTreeMap::from([("web".to_owned(), 60)]), ..PoolTimers::default() };
    let all: &[u8] = &[1, 2, 3];
    let share = |world: &World| world.state.pools_in_panic.get("web").copied();
    find(&mut world, 20, &[(all, "one")]);
    assert_eq!(share(&world), Some(50));
    find(&mut world, 20, &[(all, "one"), (all, "two")]);
    assert_eq!(share(&world), Some(0));
    world.planner = Planner::new(PlannerTimeouts::default());
    for _ in 0..20 {
        find(&mut world, 1, &[(all, "one"), (all, "two")]);
        assert_eq!(share(&world), Some(0), "with a new leader");
    }
    find(&mut world, 60, &[(all, "one")]);
    assert_eq!(share(&world), Some(50));
}

#[test]
fn second_failure_starts_panic_mode_at_once() {
    let mut world = with_slow_start(3, &["one", "two"], 1, 0);
    world.times = PoolTimers { panics: BTreeMap::from([("web".to_owned(), 50)]), ..PoolTimers::default() };
    find(&mut world, 20, &[(&[1, 2, 3], "one")]);
    assert_eq!(world.state.pools["web"].down.len(), 1);
    for _ in 0..60 {
        find(&mut world, 1, &[(&[1, 2, 3], "one"), (&[1, 3], "two")]);
        assert!(world.state.pools["web"].down.len() < 2, "both are out");
    }
    assert_eq!((world.state.pools["web"].down.len(), world.state.pools_in_panic.len()), (0, 1));
    world.state.apply(world.state.index.next(), &Command::apply_text("none", None, BTreeMap::new())).unwrap();
    assert!(world.state.pools_in_panic.is_empty(), "a removed pool is not in panic mode");
    find(&mut world, 5, &[]);
}

/// Removed backends are watched only by the nodes that may have flows on them.
#[test]
fn removed_backend_is_down_if_most_nodes_that_watch_it_say_so() {
    let name = || BTreeMap::from([("web".to_owned(), BTreeSet::from(["one".to_owned()]))]);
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
                    report.backends = reports(name(), BackendReport { result, cause: None, is_removed });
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
