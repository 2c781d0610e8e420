//! Short runs of the simulation, and a test that it finds known bugs.

mod floods;
mod foreign_claims;
mod outages;
mod passive_check;
mod path_health;
mod pool_changes;
mod queue;
mod races;
mod redundancy;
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
mod verdicts;

use std::path::Path;
use std::thread;

use clap::ValueEnum as _;
use simulation::coverage::COVERED_ELSEWHERE;
use simulation::injected_bugs::InjectedBug;
use simulation::sites::{Kind, run};
use simulation::standby::{self, Flaw};

#[test]
fn tests_name_what_no_seed_reaches() {
    for (_, values, file) in COVERED_ELSEWHERE {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
        // A test has the name either as in the code, or as users see it.
        let text = std::fs::read_to_string(path).unwrap_or_default().replace('-', "").to_lowercase();
        for value in *values {
            assert!(text.contains(&value.to_lowercase()), "tests/{file} does not test {value}");
        }
    }
}

/// Each of these seeds has left a VIP unserved, by a timing that few others hit.
#[test]
fn vip_is_served_after_rare_handovers() -> scenarios::Result {
    let resume_beside_a_cut = 20_091_092;
    let death_of_an_isolated_announcer = 20_200_770;
    let restart_of_the_successor = 20_200_914;
    for seed in [resume_beside_a_cut, death_of_an_isolated_announcer, restart_of_the_successor] {
        run(seed, Some(Kind::Cluster), InjectedBug::None)?;
    }
    Ok(())
}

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
