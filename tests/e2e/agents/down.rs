//! If a node's agent is down but its data plane replies, the node keeps its slots for a while and then drains without
//! loss.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::Topology;
use lab::traffic::HTTP_PORT;

use crate::harness::backends::wait_for_backends;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::flows::{is_in_sync, send_new_flows_to};
use crate::harness::traffic::{Idle, ensure_unbroken};
use crate::harness::views::{holds_on_all, nodes, slots_by_owner};
use crate::harness::{Cluster, all_service_kinds, wait_until};

const VICTIM: &str = "n2";
const OTHERS: [&str; 2] = ["n1", "n3"];

/// Returns how many slots the node without agent owns, as node `by` sees it.
fn slots(cluster: &Cluster, by: &str) -> Result<usize> {
    Ok(nodes(cluster, by)?[VICTIM].primary_slots)
}

/// Returns whether the others see the node alive, but without agent.
fn has_no_agent(cluster: &Cluster) -> Result<bool> {
    holds_on_all(&OTHERS, |by| {
        let nodes_seen = nodes(cluster, by)?;
        Ok(nodes_seen[VICTIM].alive && nodes_seen[VICTIM].state.as_str() == "agent-down")
    })
}

#[test]
fn node_without_agent_is_drained_without_loss() -> Result<()> {
    let topology = Topology::for_test("relieved").with_fast_planner();
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let traffic = cluster.start_workload()?;
    send_new_flows_to(&mut cluster.config, "b2");
    cluster.apply()?;
    let all = cluster.lab.nodes();
    wait_until("all nodes are in sync", || holds_on_all(&all, |node| is_in_sync(&cluster, node, &all)))?;
    let share = slots(&cluster, "n1")?;
    ensure!(share > 0, "{VICTIM} owns no slots");

    cluster.lab.pause(VICTIM)?;
    wait_until(&format!("the others see {VICTIM} without agent"), || has_no_agent(&cluster))?;
    for by in OTHERS {
        ensure!(
            slots(&cluster, by)? == share,
            "{by} shows {VICTIM} with {} of {share} slots too early",
            slots(&cluster, by)?
        );
    }
    for by in OTHERS {
        wait_until(&format!("{by} shows {VICTIM} without slots"), || {
            ensure!(has_no_agent(&cluster)?, "{VICTIM} is suspected, though its data plane replies");
            Ok(slots(&cluster, by)? == 0)
        })?;
        let owners = slots_by_owner(&cluster, by)?;
        ensure!(OTHERS.iter().all(|node| owners.contains_key(*node)), "{by} shows the owners {owners:?}");
    }
    cluster.lab.resume(VICTIM)?;
    wait_until(&format!("{VICTIM} has its share of the slots again"), || {
        holds_on_all(&OTHERS, |by| Ok(slots(&cluster, by)?.abs_diff(share) <= 3))
    })?;
    cluster.lab.wait_until_healthy()?;
    let (stream, long) = traffic.finish()?;
    ensure_unbroken(&long)?;
    ensure!(stream.lost == 0 && stream.wrong == 0 && stream.moved == 0, "{stream:#?}");
    cluster.ensure_no_drops()
}

/// The tables of the node without agent still name the dead backend. It gets packets, and owns a part of the slots.
#[test]
fn new_flows_leave_dead_backend_while_an_agent_is_away() -> Result<()> {
    let topology = Topology { nodes: 2, ..Topology::for_test("stuck") };
    let cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let is_headless = || anyhow::Ok(cluster.maps(VICTIM)?.node.get(&0, 0)?.is_headless != 0);
    wait_until_redundant(&cluster)?;
    cluster.lab.pause(VICTIM)?;
    wait_until("n1 sees no agent", || Ok(nodes(&cluster, "n1")?[VICTIM].state.as_str() == "agent-down"))?;
    ensure!(!is_headless()?, "{VICTIM} is headless although its tables are right");
    let fault = cluster.lab.unplug("b1")?;
    wait_for_backends(&cluster, &["b2", "b3"])?;
    let loss = fault.elapsed();
    ensure!(loss < Duration::from_secs(10), "new flows were lost for {loss:.1?}");
    ensure!(is_headless()?, "{VICTIM} is not headless");
    // Only the peers know the backends of these connections.
    let mut forwarded_headless = Idle::open(&cluster, &cluster.config.targets(HTTP_PORT), 200)?;
    cluster.lab.resume(VICTIM)?;
    wait_until("headless forwarding ends", || Ok(!is_headless()?))?;
    let was_headless = cluster.maps(VICTIM)?.node.get(&0, 0)?.was_headless != 0;
    ensure!(was_headless, "{VICTIM} does not forward the last connections of its headless time");
    forwarded_headless.ensure_on(&["b2", "b3"])?;
    cluster.lab.heal()?;
    cluster.lab.wait_until_healthy()
}
