//! Short runs of the simulation, and a test that it finds known bugs.

mod foreign_claims;
mod handovers;
mod known_faults;
mod queue;
mod redundancy;
mod replay;
mod restart;
mod scenarios;
mod steps;
mod syncing;
mod two_nodes;

/// These take most of the time, so the default tier leaves them to CI.
#[path = "."]
mod more_seeds {
    mod floods;
    mod outages;
    mod passive_check;
    mod path_health;
    mod pool_changes;
    mod races;
    mod repeated_changes;
    mod revert_after;
    mod schedulers;
    mod shared_resources;
    mod source_nat;
    mod standby_flaws;
    mod verdicts;
}

use std::thread;

use clap::ValueEnum as _;
use simulation::injected_bugs::InjectedBug;
use simulation::sites::{Kind, run};

/// Number of seeds to try for each bug.
const MAX_SEEDS: u64 = 400;

#[test]
#[ignore = "takes many minutes"]
fn known_bugs_are_found() {
    thread::scope(|scope| {
        for &bug in InjectedBug::value_variants().iter().filter(|bug| **bug != InjectedBug::None) {
            scope.spawn(move || assert!((1..=MAX_SEEDS).any(|seed| finds(seed, bug)), "no seed finds {bug:?}"));
        }
    });
}

/// Returns whether a seed fails with a bug, and only with it.
fn finds(seed: u64, bug: InjectedBug) -> bool {
    run(seed, Some(Kind::Cluster), bug).is_err() && run(seed, Some(Kind::Cluster), InjectedBug::None).is_ok()
}
