//! Short runs of the simulation, and a test that it finds known bugs.

mod floods;
mod foreign_claims;
mod outages;
mod path_health;
mod pool_changes;
mod races;
mod repeated_changes;
mod replay;
mod restart;
mod revert_after;
mod scenarios;
mod schedulers;
mod shared_resources;
mod source_nat;
mod steps;
mod syncing;
mod two_nodes;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use simulation::coverage::COVERED_ELSEWHERE;
use simulation::injected_bugs::InjectedBug;
use simulation::standby::{self, Flaw};
use simulation::{replay, run};

/// Number of fault episodes in each run.
const EPISODES: usize = 3;

#[test]
fn first_seeds_pass() {
    // `cargo xtask test` runs more seeds.
    for seed in 1..=4 {
        run(seed, EPISODES, InjectedBug::None)
            .unwrap_or_else(|failure| panic!("{failure}\nreplay it with: {}", replay(seed)));
    }
}

#[test]
fn tests_exist_for_what_no_seed_reaches() {
    for (.., file) in COVERED_ELSEWHERE {
        assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file).exists(), "tests/{file} is gone");
    }
}

/// Number of seeds to try for each bug.
const MAX_SEEDS: u64 = 400;

#[test]
#[ignore = "takes many minutes"]
fn known_bugs_are_found() {
    let next = AtomicU64::new(0);
    let look = || {
        let mut missed = Vec::new();
        while let Some(&bug) = InjectedBug::ALL.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
            // A seed that also fails without the bug does not count.
            let finds = |seed| {
                let failure = run(seed, EPISODES, bug).err()?;
                run(seed, EPISODES, InjectedBug::None).is_ok().then_some((seed, failure))
            };
            match (1..=MAX_SEEDS).find_map(finds) {
                Some((seed, failure)) => {
                    println!("{bug:?}: seed {seed}: {}", failure.what.lines().next().unwrap_or_default())
                }
                None => missed.push(bug),
            }
        }
        missed
    };
    let missed: Vec<InjectedBug> = thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(look)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("the thread does not panic")).collect()
    });
    assert!(missed.is_empty(), "bugs that {MAX_SEEDS} seeds did not find: {missed:?}");
}

#[test]
fn standby_simulation_finds_broken_assumptions() {
    for (flaw, symptom) in [
        (Flaw::SlowClock, "two valid leases"),
        (Flaw::ActiveGoesOnAlone, "lacks the acknowledged commit"),
        (Flaw::PositionIsNotStored, "the acknowledged commit"),
        (Flaw::ReleaseWithoutDemotion, "two hosts have the resource"),
    ] {
        let failure = (1..=MAX_SEEDS).find_map(|seed| standby::run(seed, flaw).err());
        assert!(failure.as_ref().is_some_and(|failure| failure.what.contains(symptom)), "{flaw:?}: {failure:?}");
    }
}
