//! Nodes that are half alive. VIPs are held by ARP and ND, and heartbeats and checks have their defaults.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Fault, FaultKind, Topology, vip4};
use lab::traffic::{HTTP_PORT, Load};
use serde::Deserialize as _;
use serde_json::Value;

use crate::harness::consensus::{consensus_status, wait_until_redundant};
use crate::harness::traffic::finish_unbroken;
use crate::harness::vips::wait_for_holder;
use crate::harness::{Cluster, all_service_kinds, ensure_all_ok, wait_until};

/// Limit for a gap. Each fault here costs two seconds at most, and 45 s or more without its remedy.
const MAX_GAP: Duration = Duration::from_secs(5);

/// Returns the planned holder of the first VIP, and its successor.
fn holder_and_successor(cluster: &Cluster) -> Result<(String, String)> {
    let ranks = Vec::<u8>::deserialize(&consensus_status(cluster, "n1")?["vips"][vip4(1).to_string()])?;
    Ok((format!("n{}", ranks[0]), format!("n{}", ranks[1])))
}

/// Runs `fault` under traffic. All flows must go on, and new requests must work.
fn ensure_served(cluster: &Cluster, fault: impl FnOnce() -> Result<()>) -> Result<()> {
    let traffic = cluster.start_workload()?;
    wait_until("all flows have begun", || Ok(traffic.is_warmed_up() && traffic.all_flows_get_replies()))?;
    fault()?;
    // Replies from before the fault must not count.
    thread::sleep(Duration::from_millis(500));
    wait_until("all flows get replies again", || Ok(traffic.all_flows_get_replies()))?;
    let load = Load::new(cluster.config.targets(HTTP_PORT), 150, Duration::from_secs(1));
    ensure_all_ok(&cluster.lab.client().run(|| load.run())?)?;
    let stream = finish_unbroken(traffic)?;
    let gap = Duration::from_micros(stream.gap_max_us);
    println!("longest gap: {gap:.2?}");
    ensure!(gap < MAX_GAP, "too slow: a flow had no reply for {gap:?}");
    Ok(())
}

#[test]
fn successor_with_a_full_log_pipe_takes_over() -> Result<()> {
    let topology = Topology::for_test("impaired");
    let cluster = &Cluster::with_holders(&topology, all_service_kinds(&topology, &["l2"]))?;
    wait_until_redundant(cluster)?;
    let (holder, successor) = holder_and_successor(cluster)?;
    cluster.lab.block_log(&successor)?;
    wait_until_redundant(cluster)?;
    ensure_served(cluster, || cluster.lab.kill(&holder).map(drop))?;
    ensure!(wait_for_holder(cluster, vip4(1).into())? == successor, "another node took over");
    let health: Value = cluster.lab.ask(&successor, &["get", "health"])?;
    ensure!(health["dropped_log_lines"] == 0, "a few lines did not fit into the queue: {health}");
    Ok(())
}

mod long {
    use super::*;

    /// Waits until a node says that the cluster is not redundant, and why.
    fn wait_for_reason(cluster: &Cluster, node: &str, reason: &str) -> Result<()> {
        wait_until(&format!("{node} says `{reason}`"), || {
            let text = cluster.run_ok(node, &["get", "nodes"])?;
            Ok(text.contains(reason) && text.contains("not redundant:"))
        })
    }

    /// Ends all faults, so that the next step finds each VIP at its planned holder.
    fn repair(cluster: &Cluster) -> Result<()> {
        cluster.lab.heal()?;
        cluster.lab.wait_until_healthy()?;
        wait_until_redundant(cluster)
    }

    /// The backends are on eth1.
    #[test]
    fn two_nodes_stand_in_for_each_other() -> Result<()> {
        let topology = Topology { nodes: 2, between: true, ..Topology::for_test("standin") };
        let mut config = all_service_kinds(&topology, &["l2"]).with_fabrics(&topology);
        config.path_heartbeat_key = false;
        config.pool.iter_mut().flat_map(|pool| &mut pool.backend).for_each(|backend| backend.path.truncate(1));
        let cluster = &Cluster::with_holders(&topology, config)?;
        wait_until_redundant(cluster)?;
        drained_node_serves_while_it_is_the_last(cluster).context("a drained node")?;
        cluster.lab.undrain("n1")?;
        repair(cluster)?;
        one_of_two_nodes_loses_its_carrier_to_the_backends(cluster).context("a lost carrier")
    }

    fn drained_node_serves_while_it_is_the_last(cluster: &Cluster) -> Result<()> {
        cluster.lab.drain("n1")?;
        wait_for_reason(cluster, "n1", "without n2, no node in service would take over its slots")?;
        ensure_served(cluster, || cluster.lab.kill("n2").map(drop))?;
        ensure_served(cluster, || {
            cluster.lab.heal()?;
            wait_until("n1 has handed its VIPs back", || Ok(cluster.lab.held_vips("n1")?.is_empty()))
        })
    }

    fn one_of_two_nodes_loses_its_carrier_to_the_backends(cluster: &Cluster) -> Result<()> {
        // Routers keep sending to both nodes.
        cluster.steer_to(&["n1", "n2"])?;
        ensure_served(cluster, || Fault::new(FaultKind::Link, "n1-a").inject(&cluster.lab).map(drop))?;
        wait_for_reason(cluster, "n2", "n1 does not reach")?;
        // Its health has fallen by now.
        ensure_served(cluster, || Ok(()))
    }
}
