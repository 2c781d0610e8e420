//! Episodes of chaos that break the promise. Each test fails until its fault is fixed.

use anyhow::Result;

use crate::harness::chaos::chaos;

/// Seed and round select the site and its hosts' profiles.
fn replay(site: &str, seed: u64, round: u64, episode: &str) -> Result<()> {
    chaos(site, seed, round, &["--strict", "--episode", episode])
}

#[test]
#[ignore = "known fault: while an agent is stopped, a one-way partition of another node loses requests"]
fn four_nodes_serve_in_a_one_way_partition_with_a_stopped_agent() -> Result<()> {
    replay("snat", 770_003, 4, "partition-one-way n3 + kill-agent n4")
}

#[test]
#[ignore = "known fault: a node without an agent keeps sending to a peer that it has lost"]
fn five_nodes_serve_while_one_without_an_agent_loses_a_peer() -> Result<()> {
    replay("tier", 917_778, 1, "kill-agent n1 + partition-from-one n4")
}

#[test]
#[ignore = "known fault: a node without an agent does not notice that it has lost its path to a backend"]
fn clients_leave_a_node_without_an_agent_that_loses_a_backend() -> Result<()> {
    replay("snat", 770_003, 4, "kill-agent n1 + partition-from-one-backend n1")
}

#[test]
#[ignore = "known fault: a NAT gateway without an agent leaves replies for unresolved clients to the kernel's firewall"]
fn new_nat_gateway_serves_without_its_agent() -> Result<()> {
    chaos("nat", 481, 5, &["--strict"])
}
