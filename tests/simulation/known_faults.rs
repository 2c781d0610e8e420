//! Seeds that break the promise. Each test is ignored, with its reason, until the product is fixed.

use simulation::injected_bugs::InjectedBug;
use simulation::sites::{self, Kind};

use crate::scenarios::Result;

fn run(seed: u64) -> Result {
    sites::run(seed, None, InjectedBug::None).map(drop)
}

fn run_clusters(seeds: &[u64]) -> Result {
    seeds.iter().try_for_each(|seed| sites::run(*seed, Some(Kind::Cluster), InjectedBug::None).map(drop))
}

#[test]
#[ignore = "known fault: `status` misses outages of a backend that are too short for three L4 checks"]
fn short_outages_of_a_backend_are_reported() -> Result {
    run(20_050_915)
}

#[test]
#[ignore = "known fault: forged handshakes leave no room for the copies that five nodes need"]
fn isolated_node_gets_its_copies_after_forged_handshakes() -> Result {
    run(20_220_512)
}

#[test]
#[ignore = "known fault: forged handshakes leave no room for the copies that five nodes need"]
fn five_nodes_stay_redundant_after_forged_handshakes() -> Result {
    run(20_350_602)
}

#[test]
#[ignore = "known fault: other services evict the real connections of a flooded service"]
fn flood_keeps_the_connections_of_a_scheduled_service() -> Result {
    run(10_030_142)
}

#[test]
#[ignore = "known fault: other services evict the real connections of a flooded service"]
fn flood_keeps_the_connections_of_another_scheduled_service() -> Result {
    run(20_380_346)
}

#[test]
#[ignore = "known fault: after overlapping faults, a peer can count as alive before it has all its copies"]
fn peer_has_its_copies_when_it_is_marked_alive() -> Result {
    run_clusters(&[31_000_010, 31_000_061, 31_000_072])
}

#[test]
#[ignore = "known fault: in a one-way partition, the audit can report different tables at one log index"]
fn audit_passes_in_a_one_way_partition() -> Result {
    run_clusters(&[31_000_115])
}
