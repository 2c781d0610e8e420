//! The simulation of a standby group finds each broken assumption.

use simulation::standby::{self, Flaw};

use crate::MAX_SEEDS;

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
