//! If a node's agent is down but its data plane replies, the node keeps its slots for a while and then drains without
//! loss.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::Topology;
use lab::traffic::{ECHO_PORT, HTTP_PORT, ask, fetch};

use crate::harness::consensus::wait_until_redundant;
use crate::harness::flows::{is_in_sync, send_new_flows_to};
use crate::harness::loss::last_loss;
use crate::harness::traffic::{Idle, ensure_unbroken};
use crate::harness::views::{holds_on_all, nodes, slots_by_owner};
use crate::harness::{AGENT_DOWN_TIMEOUT, Cluster, all_service_kinds, targets, wait_at_most, wait_until};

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
    let topology = Topology::for_test("relieved");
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
        wait_at_most(AGENT_DOWN_TIMEOUT, &format!("{by} shows {VICTIM} without slots"), || {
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
fn ensure_new_flows_leave_dead_backend(name: &str, nodes: u8) -> Result<()> {
    let topology = Topology { nodes, backends: 3, ..Topology::for_test(name) };
    let cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let is_headless = || anyhow::Ok(cluster.maps(VICTIM)?.node.get(&0, 0)?.is_headless != 0);
    wait_until_redundant(&cluster)?;
    let vips = targets(&cluster.config, ECHO_PORT);
    cluster.lab.pause(VICTIM)?;
    wait_until("n1 sees no agent", || Ok(self::nodes(&cluster, "n1")?[VICTIM].state.as_str() == "agent-down"))?;
    ensure!(!is_headless()?, "{VICTIM} is headless although its tables are right");
    let fault = cluster.lab.unplug("b1")?;
    let is_lost = |vip: SocketAddr| {
        let web = SocketAddr::new(vip.ip(), HTTP_PORT);
        ask(vip, None, b"query", Duration::from_millis(500)).is_err()
            || fetch(web, "/", None, Duration::from_millis(900)).is_err()
    };
    let loss = last_loss(&cluster, fault, &vips, is_lost)?;
    println!("last lost flow after {loss:.1?}");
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

#[test]
fn new_flows_leave_dead_backend_while_an_agent_is_away() -> Result<()> {
    ensure_new_flows_leave_dead_backend("stuck", 3)
}

#[test]
fn new_flows_leave_dead_backend_while_one_of_two_agents_is_away() -> Result<()> {
    ensure_new_flows_leave_dead_backend("stuck2", 2)
}

#[test]
fn udp_flows_stay_when_an_agent_returns_long_after_a_pool_change() -> Result<()> {
    let topology = Topology::for_test("latepeer");
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let traffic = cluster.start_workload()?;
    wait_until("all flows have begun", || Ok(traffic.is_warmed_up() && traffic.all_flows_get_replies()))?;
    cluster.lab.kill_agent(VICTIM)?;
    send_new_flows_to(&mut cluster.config, "b2");
    cluster.lab.configure(&cluster.config)?;
    let output = cluster.run("n1", &["apply", &cluster.lab.config_file("n1").display().to_string()])?;
    ensure!(output.status.code() == Some(3), "{output:?}");

    // The change waits 10 s for the agent. Unknown UDP flows then count as old ones for another 10 s.
    thread::sleep(Duration::from_secs(23));
    cluster.lab.start_agent(VICTIM)?;
    cluster.lab.wait_until_healthy()?;
    thread::sleep(Duration::from_secs(2));
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
    let (stream, long) = traffic.finish()?;
    ensure_unbroken(&long)?;
    ensure!(stream.moved == 0 && stream.wrong == 0, "{stream:#?}");
    Ok(())
}
