//! Nodes that become unreachable without notice, and killed or stalled agents, under a stream and long connections.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{NodeView, Topology, VIPS4, VIPS6};

use crate::harness::agents::{assured_flows, data_plane_ids};
use crate::harness::flows::is_in_sync;
use crate::harness::traffic::{CONNECTIONS, ensure_no_suspicions, ensure_unbroken, finish_lossless, finish_unbroken};
use crate::harness::views::holds_on_all;
use crate::harness::{Cluster, all_service_kinds, vips, wait_until};

/// Limit for a gap. Failovers and stalls of the machine are shorter, but an outage without failover is longer.
const MAX_GAP: Duration = Duration::from_secs(5);

fn start_cluster(name: &str) -> Result<Cluster> {
    let topology = Topology::for_test(name);
    Cluster::up(&topology, all_service_kinds(&topology, &["l2", "ipip"]))
}

/// Kills each node in turn, while packets enter at the two others.
#[test]
fn silent_node_failure_breaks_no_connection() -> Result<()> {
    let enter_elsewhere = |cluster: &Cluster, others: &[&str]| {
        cluster.lab.steer(VIPS4, others)?;
        cluster.lab.steer(VIPS6, others)
    };
    kill_each_node(&start_cluster("silent")?, enter_elsewhere, |_, _| Ok(()))
}

/// Kills each node in turn, while packets enter at the holders of their VIPs. So other nodes must take over its VIPs.
#[test]
fn failure_of_a_vip_holder_breaks_no_connection() -> Result<()> {
    let topology = Topology::for_test("holder");
    let cluster = Cluster::without_agents(&topology, all_service_kinds(&topology, &["l2", "ipip"]).with_holders())?;
    cluster.lab.route_vips_on_link()?;
    cluster.lab.start_agents()?;
    for node in cluster.lab.nodes() {
        ensure!(!cluster.lab.held_vips(&node)?.is_empty(), "{node} holds no VIP");
    }
    let tap = vips::listen(&cluster)?;
    let mut families = BTreeSet::new();
    kill_each_node(
        &cluster,
        |_, _| Ok(()),
        |vips, killed_at| {
            families.extend(vips.iter().map(IpAddr::is_ipv6));
            vips::wait_for_announcements(&cluster, &tap, vips, killed_at)
        },
    )?;
    ensure!(families.len() == 2, "only VIPs of one IP version were taken over");
    tap.close()
}

/// Kills and revives each node in turn, and checks that all flows and connections survive. `prepare` routes packets to
/// the remaining nodes. `taken_over` gets the VIPs of the killed node, and the time of its failure.
fn kill_each_node(
    cluster: &Cluster,
    prepare: impl Fn(&Cluster, &[&str]) -> Result<()>,
    mut taken_over: impl FnMut(&[IpAddr], Instant) -> Result<()>,
) -> Result<()> {
    let nodes = cluster.lab.nodes();
    let traffic = cluster.start_workload()?;
    for victim in &nodes {
        let others: Vec<&str> = nodes.iter().filter(|node| *node != victim).map(String::as_str).collect();
        prepare(cluster, &others)?;
        wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
        let lines = traffic.lines();
        let vips = cluster.lab.held_vips(victim)?;
        let killed_at = cluster.lab.kill(victim)?;
        thread::sleep(Duration::from_millis(500).saturating_sub(killed_at.elapsed()));
        wait_until(&format!("all flows get replies without {victim}"), || Ok(traffic.all_flows_get_replies()))?;
        wait_until("connections exchange lines", || Ok(traffic.lines() > lines + 4 * CONNECTIONS as u64))?;
        wait_until(&format!("the others hold the VIPs of {victim}: {vips:?}"), || {
            let held: Vec<_> = others.iter().map(|other| cluster.lab.held_vips(other)).collect::<Result<_>>()?;
            Ok(vips.iter().all(|vip| held.iter().flatten().filter(|held| *held == vip).count() == 1))
        })?;
        for other in &others {
            wait_until(&format!("{other} suspects only {victim}"), || {
                let states = cluster
                    .lab
                    .node_views(other)?
                    .into_iter()
                    .map(|NodeView { name, state, alive }| (name, state.replace("down", "suspect"), alive));
                let wanted = |node: &String| {
                    if node == victim {
                        (node.clone(), "suspect".to_owned(), false)
                    } else {
                        (node.clone(), "alive".to_owned(), true)
                    }
                };
                Ok(states.eq(nodes.iter().map(wanted)))
            })?;
        }
        taken_over(&vips, killed_at)?;
        cluster.lab.heal()?;
        cluster.lab.wait_until_healthy()?;
    }
    let (stream, long) = traffic.finish()?;
    ensure_unbroken(&long)?;
    ensure!(stream.moved == 0 && stream.duplicated == 0, "flows changed backends: {stream:#?}");
    ensure!(Duration::from_micros(stream.gap_max_us) < MAX_GAP, "a flow had a too long gap: {stream:#?}");
    Ok(())
}

/// Uses heartbeats every 3 ms. A busy machine causes false suspicions then, so this does not check other suspicions,
/// nor the return of the victim.
#[test]
fn failure_with_extreme_heartbeats_breaks_no_connection() -> Result<()> {
    let topology = Topology::for_test("extreme");
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.heartbeat = Some("extreme".to_owned());
    let cluster = Cluster::up(&topology, config)?;
    let victim = "n3";
    let others = ["n1", "n2"];
    [VIPS4, VIPS6].iter().try_for_each(|vips| cluster.lab.steer(vips, &others))?;
    let traffic = cluster.start_workload()?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
    let lines = traffic.lines();
    cluster.lab.kill(victim)?;
    for by in others {
        wait_until(&format!("{by} suspects {victim}"), || {
            Ok(cluster.lab.node_views(by)?.iter().any(|node| node.name == victim && !node.alive))
        })?;
    }
    wait_until(&format!("all flows get replies without {victim}"), || Ok(traffic.all_flows_get_replies()))?;
    wait_until("connections exchange lines", || Ok(traffic.lines() > lines + 8 * CONNECTIONS as u64))?;
    let stream = finish_unbroken(traffic)?;
    println!("longest gap: {} us", stream.gap_max_us);
    ensure!(Duration::from_micros(stream.gap_max_us) < MAX_GAP, "a flow had a too long gap: {stream:#?}");
    Ok(())
}

#[test]
fn nodes_keep_forwarding_if_all_agents_are_killed() -> Result<()> {
    let cluster = start_cluster("agentless")?;
    let nodes = cluster.lab.nodes();
    let tables = |node: &String| {
        Ok((data_plane_ids(&cluster, node)?, cluster.maglev_entries(node)?, cluster.maps(node)?.slots()?))
    };
    let traffic = cluster.start_workload()?;
    wait_until("all nodes are in sync", || holds_on_all(&nodes, |node| is_in_sync(&cluster, node, &nodes)))?;
    let before: Vec<_> = nodes.iter().map(tables).collect::<Result<_>>()?;
    let flows: Vec<_> = nodes.iter().map(|node| assured_flows(&cluster, node)).collect::<Result<_>>()?;
    for node in &nodes {
        cluster.lab.process(&format!("{node}-agent"))?.signal(libc::SIGKILL);
    }
    for node in &nodes {
        cluster.lab.process(&format!("{node}-agent"))?.kill()?;
    }
    ensure_no_suspicions(&cluster)?;
    cluster.lab.start_agents()?;
    ensure_no_suspicions(&cluster)?;
    finish_lossless(traffic)?;
    for (node, before) in nodes.iter().zip(before) {
        ensure!(tables(node)? == before, "{node} has created new maps or changed its tables");
    }
    for (node, before) in nodes.iter().zip(flows) {
        let after = assured_flows(&cluster, node)?;
        let lost = before.iter().filter(|flow| !after.contains(flow)).count();
        ensure!(!before.is_empty() && lost == 0, "{node} lost or changed {lost} of {} flows", before.len());
    }
    cluster.ensure_no_drops()
}

#[test]
fn stalled_agent_causes_no_suspicion() -> Result<()> {
    let cluster = start_cluster("stalled")?;
    let traffic = cluster.start_workload()?;
    cluster.lab.pause("n2")?;
    ensure_no_suspicions(&cluster)?;
    cluster.lab.resume("n2")?;
    ensure_no_suspicions(&cluster)?;
    finish_lossless(traffic)?;
    cluster.ensure_no_drops()
}
