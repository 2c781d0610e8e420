//! Nodes that become unreachable without notice, under a stream and long connections.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::Topology;
use lab::workload::Workload;

use crate::harness::traffic::{CONNECTIONS, finish_unbroken};
use crate::harness::{Cluster, all_service_kinds, vips, wait_until};

/// Limit for a gap. Failovers and stalls of the machine are shorter, but an outage without failover is longer.
const MAX_GAP: Duration = Duration::from_secs(5);

/// Packets enter at the holders of their VIPs. So the other nodes must take over the victim's VIPs, and must stop
/// passing packets on to it.
#[test]
fn failure_of_a_vip_holder_breaks_no_connection() -> Result<()> {
    let topology = Topology::for_test("holder");
    let cluster = Cluster::with_holders(&topology, all_service_kinds(&topology, &["l2", "ipip"]))?;
    let lab = &cluster.lab;
    let victim = holder_of_both_families(&cluster)?;
    let held = lab.held_vips(&victim)?;
    let tap = vips::listen(&cluster)?;
    let traffic = cluster.start_workload()?;

    let killed_at = kill_under_traffic(&cluster, &victim, &traffic)?;
    vips::wait_for_announcements(&cluster, &tap, &held, killed_at)?;

    lab.heal()?;
    lab.wait_until_healthy()?;
    wait_for_traffic(&traffic)?;
    ensure_short_gap(traffic)
}

/// Returns a node that holds an IPv4 and an IPv6 VIP. Three nodes that share four of each evenly have one.
fn holder_of_both_families(cluster: &Cluster) -> Result<String> {
    for node in cluster.lab.nodes() {
        let held = cluster.lab.held_vips(&node)?;
        if held.iter().any(IpAddr::is_ipv4) && held.iter().any(IpAddr::is_ipv6) {
            return Ok(node);
        }
    }
    bail!("no node holds VIPs of both families")
}

/// Waits for further lines on the connections, and for replies to all flows.
fn wait_for_traffic(traffic: &Workload) -> Result<()> {
    let lines = traffic.lines();
    wait_until("connections exchange lines", || Ok(traffic.lines() > lines + 4 * CONNECTIONS as u64))?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))
}

/// Kills a node, and waits until the traffic goes on. Returns the time of the failure.
fn kill_under_traffic(cluster: &Cluster, victim: &str, traffic: &Workload) -> Result<Instant> {
    wait_for_traffic(traffic)?;
    let killed_at = cluster.lab.kill(victim)?;
    wait_for_traffic(traffic).with_context(|| format!("without {victim}"))?;
    Ok(killed_at)
}

fn ensure_short_gap(traffic: Workload) -> Result<()> {
    let stream = finish_unbroken(traffic)?;
    println!("longest gap: {} us", stream.gap_max_us);
    ensure!(stream.duplicated == 0, "datagrams were duplicated: {stream:#?}");
    ensure!(Duration::from_micros(stream.gap_max_us) < MAX_GAP, "a flow had a too long gap: {stream:#?}");
    Ok(())
}

mod long {
    use super::*;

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
        cluster.steer_to(&others)?;
        let traffic = cluster.start_workload()?;
        kill_under_traffic(&cluster, victim, &traffic)?;
        for by in others {
            wait_until(&format!("{by} suspects {victim}"), || {
                Ok(cluster.lab.node_views(by)?.iter().any(|node| node.name == victim && !node.alive))
            })?;
        }
        ensure_short_gap(traffic)
    }
}
