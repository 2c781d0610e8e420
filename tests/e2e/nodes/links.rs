//! Nodes with two links to each other. If one fails, traffic uses the other, and no node is suspected. If both fail,
//! the node is suspected.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Between, Cut, Fault, FaultKind, Place, Topology};
use lab::workload::Workload;
use redirector::api::view::{Node, NodeState};
use redirector_ebpf::reason::Reason;

use crate::harness::flows::wait_until_in_sync;
use crate::harness::requests::check_datagrams;
use crate::harness::traffic::{finish_lossless, finish_unbroken};
use crate::harness::views::{ensure_no_suspicion_was_counted, holds_on_all, nodes, wait_for_event};
use crate::harness::{Cluster, RECOVERY_TIMEOUT, all_service_kinds, wait_at_most, wait_until};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// Interface on the shared segment, which is the preferred link.
const PRIMARY: &str = "eth0";
/// Interface of the second link.
const SECOND: &str = "eth1";
/// Longer than any timeout: a node that is unreachable for so long is suspected.
const UNSEEN_MS: u64 = 1500;

/// Returns the other nodes as one of them sees them.
fn peers(cluster: &Cluster, by: &str) -> Result<BTreeMap<String, Node>> {
    Ok(nodes(cluster, by)?.into_iter().filter(|(name, _)| name != by).collect())
}

/// Returns whether a peer's link has been unreachable for at least [`UNSEEN_MS`] (`unreachable`), or for less.
fn is_unreachable(peer: &Node, interface: &str, unreachable: bool) -> bool {
    let mut links = peer.links.iter().filter(|link| link.interface == interface);
    links.any(|link| link.unseen_ms.is_some_and(|ms| (ms >= UNSEEN_MS) == unreachable))
}

/// Waits until a node sends packets to another through this interface.
fn wait_for_interface(cluster: &Cluster, from: &str, to: &str, interface: &str) -> Result<()> {
    wait_until(&format!("{from} sends to {to} through {interface}"), || {
        Ok(peers(cluster, from)?.get(to).is_some_and(|peer| peer.interface.as_deref() == Some(interface)))
    })
}

#[test]
fn node_is_suspected_only_if_both_links_fail() -> Result<()> {
    let topology = Topology { between: true, ..Topology::for_test("links").with_fast_planner() };
    let mut config = all_service_kinds(&topology, &["l2"]).with_holders();
    config.links = vec![Between::A];
    let cluster = Cluster::up(&topology, config)?;
    both_links_are_shown(&cluster)?;
    failure_of_the_second_link_loses_nothing(&cluster)?;
    failure_of_the_primary_link_moves_traffic(&cluster)?;
    node_without_primary_link_drains(&cluster)?;
    ensure_no_suspicion_was_counted(&cluster, &NODES)?;
    node_without_both_links_is_suspected(&cluster)
}

/// Checks the round-trip times of both links, in the table and in JSON.
fn both_links_are_shown(cluster: &Cluster) -> Result<()> {
    let shown = cluster.run_ok("n1", &["get", "nodes", "-o", "wide"])?;
    let (_, links) = shown.split_once("RTT-MIN").with_context(|| format!("no links are shown: {shown}"))?;
    for (name, peer) in peers(cluster, "n1")? {
        for interface in [PRIMARY, SECOND] {
            let measured = peer.links.iter().find(|link| link.interface == interface && link.answered > 0);
            ensure!(measured.is_some_and(|link| link.round_trip_us.is_some()), "{name} on {interface}: {peer:#?}");
            let line = links.lines().find(|line| line.contains(&name) && line.contains(interface));
            ensure!(
                line.is_some_and(|line| line.contains("us ") && line.contains("0.0/h")),
                "{name} on {interface} is not in:\n{shown}"
            );
        }
    }
    Ok(())
}

fn failure_of_the_second_link_loses_nothing(cluster: &Cluster) -> Result<()> {
    let is = |unreachable| {
        holds_on_all(&NODES, |by| {
            Ok(peers(cluster, by)?.values().all(|peer| is_unreachable(peer, SECOND, unreachable)))
        })
    };
    let traffic = cluster.start_workload()?;
    cluster.lab.cut(&Place::fabric(Between::A))?;
    wait_until("no node replies over the second link", || is(true))?;
    ensure_no_suspicion_was_counted(cluster, &NODES)?;
    cluster.lab.heal()?;
    wait_until("all nodes reply over the second link", || is(false))?;
    finish_lossless(traffic)
}

/// Cuts only the connection between nodes 1 and 2 on the shared segment.
fn failure_of_the_primary_link_moves_traffic(cluster: &Cluster) -> Result<()> {
    let traffic = start_replicated_traffic(cluster)?;
    cluster.lab.partition(&["n1"], &["n2"], Cut::BothWays)?;
    for (from, to) in [("n1", "n2"), ("n2", "n1")] {
        wait_for_interface(cluster, from, to, SECOND)?;
        wait_for_interface(cluster, from, "n3", PRIMARY)?;
    }
    wait_until("all flows get replies without the primary link", || Ok(traffic.all_flows_get_replies()))?;
    wait_for_event(cluster, "n1", &format!("packets to it use {SECOND}, since it does not reply"))?;
    let stream = finish_unbroken(traffic)?;
    println!("{} of {} datagrams were lost until traffic used the second link", stream.lost, stream.sent);

    // Now all packets enter at node 1, and node 2 owns a third of them. After the repair, they use the primary link
    // again.
    cluster.steer_to(&["n1"])?;
    let forwarded = cluster.count("n1", Reason::Forwarded)?;
    let traffic = cluster.start_workload()?;
    wait_until("packets are forwarded over the second link", || {
        // Only new UDP flows take the hop.
        check_datagrams(cluster, b"new flow", 32)?;
        Ok(traffic.all_flows_get_replies() && cluster.count("n1", Reason::Forwarded)? > forwarded + 500)
    })?;
    ensure_no_suspicion_was_counted(cluster, &NODES)?;
    cluster.lab.heal()?;
    wait_for_interface(cluster, "n1", "n2", PRIMARY)?;
    wait_for_interface(cluster, "n2", "n1", PRIMARY)?;
    finish_lossless(traffic)
}

/// Starts traffic and waits until its flows are replicated. Newer flows may be lost with their node.
fn start_replicated_traffic(cluster: &Cluster) -> Result<Workload> {
    let traffic = cluster.start_workload()?;
    wait_until("every flow has run for a while", || Ok(traffic.all_flows_get_replies() && traffic.is_warmed_up()))?;
    wait_until_in_sync(cluster)?;
    Ok(traffic)
}

/// Cuts node 3's primary link, which also leads to clients and backends. Its peers still reach it over the second link,
/// so it must drain by itself.
fn node_without_primary_link_drains(cluster: &Cluster) -> Result<()> {
    let others = ["n1", "n2"];
    cluster.steer_to(&others)?;
    let share = peers(cluster, "n1")?["n3"].primary_slots;
    let held = cluster.lab.held_vips("n3")?;
    ensure!(!held.is_empty(), "n3 holds no VIP");
    let traffic = start_replicated_traffic(cluster)?;
    Fault::new(FaultKind::Cut, "n3").inject(&cluster.lab)?;
    for by in others {
        wait_until(&format!("{by} sees that n3 has drained"), || {
            let n3 = &peers(cluster, by)?["n3"];
            // It reaches no backend, so its peers send it nothing. They do not suspect it.
            Ok(n3.state == NodeState::LinkFaulty && n3.primary_slots == 0)
        })?;
    }
    wait_until("all flows get replies from their new owners", || Ok(traffic.all_flows_get_replies()))?;
    for vip in held {
        wait_until(&format!("another node than n3 holds {vip}"), || {
            Ok(cluster.lab.holder(vip).is_ok_and(|holder| others.contains(&holder.as_str())))
        })?;
    }
    cluster.ensure_prints("n3", &["get", "health"], "primary-link-replies-%")?;
    cluster.lab.heal()?;
    wait_at_most(RECOVERY_TIMEOUT, "n3 has its share again", || {
        holds_on_all(&others, |by| Ok(peers(cluster, by)?["n3"].primary_slots.abs_diff(share) <= 3))
    })?;
    let stream = finish_unbroken(traffic)?;
    println!("{} of {} datagrams were lost until n3 had drained", stream.lost, stream.sent);
    Ok(())
}

fn node_without_both_links_is_suspected(cluster: &Cluster) -> Result<()> {
    let others = ["n1", "n2"];
    cluster.steer_to(&others)?;
    let traffic = start_replicated_traffic(cluster)?;
    cluster.lab.partition(&others, &["n3"], Cut::BothWays)?;
    for by in others {
        wait_for_interface(cluster, by, "n3", SECOND)?;
        // Without its primary link, it may have begun to drain.
        ensure!(peers(cluster, by)?["n3"].alive, "{by} suspects n3, which replies");
    }
    Fault::new(FaultKind::Cut, "n3-a").inject(&cluster.lab)?;
    for by in others {
        wait_until(&format!("{by} suspects n3"), || {
            Ok(matches!(peers(cluster, by)?["n3"].state.as_str(), "suspect" | "down"))
        })?;
    }
    wait_until("all flows get replies without n3", || Ok(traffic.all_flows_get_replies()))?;
    cluster.lab.heal()?;
    cluster.lab.wait_until_healthy()?;
    finish_unbroken(traffic).map(drop)
}
