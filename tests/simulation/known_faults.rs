//! Seeds that break the promise. Each test is ignored, with its reason, until the product is fixed.

use simulation::injected_bugs::InjectedBug;
use simulation::sites;

use crate::scenarios::Result;

fn run(seed: u64) -> Result {
    sites::run(seed, None, InjectedBug::None).map(drop)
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
#[ignore = "known fault: a node without an agent copies no UDP flows"]
fn udp_flow_of_a_node_without_agent_stays_when_its_backend_fails_a_probe() -> Result {
    run(20_050_605)
}
