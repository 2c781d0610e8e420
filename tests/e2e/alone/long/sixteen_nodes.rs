//! The largest cluster that `limits.md` names.

use anyhow::Result;
use lab::testbed::{Config, Topology, retry, vip4};

use crate::harness::consensus::{committed_state, wait_until_redundant};
use crate::harness::flows::send_new_flows_to;
use crate::harness::traffic::finish_unbroken;
use crate::harness::{Cluster, wait_until};

#[test]
fn sixteen_nodes_keep_their_connections_while_the_leader_dies_and_returns() -> Result<()> {
    let topology = Topology { nodes: 16, ..Topology::for_test("sixteen") };
    let mut config = Config::standard(&topology).with_echo().with_holders();
    // All nodes share one machine, and each checks every service. So only one VIP is left, with tracked flows.
    config.vip.retain(|vip| vip.address == vip4(2).to_string());
    config.service.retain(|service| service.vip == config.vip[0].address);
    config.pool.retain(|pool| pool.name == config.service[0].pool);
    let mut cluster = Cluster::up(&topology, config)?;
    cluster.lab.route_vips_on_link()?;
    wait_until_redundant(&cluster)?;
    let traffic = cluster.start_workload()?;
    wait_until("the flows are assured", || Ok(traffic.is_warmed_up()))?;
    // Most connections then depend on their replicas.
    send_new_flows_to(&mut cluster.config, "b2");
    cluster.apply_on("n16")?;
    wait_until_redundant(&cluster)?;

    let leader = cluster.lab.leader()?;
    let survivor = if leader == "n16" { "n15" } else { "n16" };
    cluster.lab.kill(&leader)?;
    wait_until("the old leader is down", || Ok(committed_state(&cluster, survivor, &leader)? == "down"))?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;

    cluster.lab.heal()?;
    cluster.lab.wait_for_voters()?;
    retry(|| cluster.run_ok(survivor, &["status"]))?;
    finish_unbroken(traffic).map(drop)
}
