//! Draining a node, killing it, and undraining it must not lose a packet.

use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology, vip6};
use redirector_base::net::arp_nd::packet::{group_mac, solicited_node};
use xtask::step;

use crate::harness::backends::ensure_new_connections_reach;
use crate::harness::consensus::committed_state;
use crate::harness::traffic::finish_lossless;
use crate::harness::vips::{neighbour, wait_for_holder};
use crate::harness::{Cluster, wait_until};

const VICTIM: &str = "n1";
const ID: u8 = 1;

/// Returns how many slots list the node first, second or as previous owner, in the map of node `by`.
fn leading_slots(cluster: &Cluster, by: &str) -> Result<usize> {
    Ok(cluster.maps(by)?.slots()?.iter().filter(|slot| slot.ranks[..2].contains(&ID) || slot.previous == ID).count())
}

#[test]
fn drained_node_fails_and_returns_without_loss() -> Result<()> {
    let topology = Topology::for_test("drain");
    let cluster = Cluster::with_holders(&topology, Config::standard(&topology).with_echo())?;
    ensure_in_multicast_groups(&cluster)?;
    let held = cluster.lab.held_vips(VICTIM)?;
    ensure!(!held.is_empty() && leading_slots(&cluster, "n2")? > 0, "{VICTIM} holds no VIP or owns no slots");
    let traffic = cluster.start_workload()?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;

    ensure_shown_as_held(&cluster, held[0])?;
    cluster.ensure_prints("n2", &["drain", VICTIM], "n1 is drained")?;
    for by in cluster.lab.nodes() {
        wait_until(&format!("{by} shows that it is drained"), || {
            Ok(committed_state(&cluster, &by, VICTIM)? == "drained")
        })?;
        wait_until(&format!("{by} ranks it last"), || Ok(leading_slots(&cluster, &by)? == 0))?;
        let is_listed = cluster.maps(&by)?.slots()?.iter().all(|slot| slot.ranks[2] == ID);
        ensure!(is_listed, "{by} would not ask it for its flows");
    }
    ensure!(cluster.lab.held_vips(VICTIM)?.is_empty(), "it still holds {:?}", cluster.lab.held_vips(VICTIM)?);
    held.iter().try_for_each(|vip| wait_until_client_uses_holder(&cluster, *vip))?;
    cluster.lab.kill(VICTIM)?;
    thread::sleep(Duration::from_secs(1));

    cluster.lab.heal()?;
    wait_until("it is back and still drained", || Ok(committed_state(&cluster, "n2", VICTIM)? == "drained"))?;
    ensure!(leading_slots(&cluster, "n2")? == 0, "it owns slots although it is drained");
    cluster.lab.undrain(VICTIM)?;
    cluster.lab.wait_until_healthy()?;
    finish_lossless(traffic)?;
    holders_reply_without_agents(&cluster)?;
    cluster.ensure_no_drops()
}

/// Checks that every node has joined the solicited-node groups of all IPv6 VIPs, even of those that it does not hold.
fn ensure_in_multicast_groups(cluster: &Cluster) -> Result<()> {
    for node in cluster.lab.nodes() {
        let groups = step::read(cluster.lab.host(&node)?.command("ip").args(["maddress", "show", "dev", "eth0"]))?;
        for vip in [vip6(1), vip6(2)] {
            let mac = group_mac(solicited_node(vip)).map(|byte| format!("{byte:02x}")).join(":");
            ensure!(groups.contains(&mac), "{node} is not in the group of {vip}: {groups}");
        }
    }
    Ok(())
}

fn ensure_shown_as_held(cluster: &Cluster, vip: IpAddr) -> Result<()> {
    let map = if vip.is_ipv4() { "HELD_VIPS4" } else { "HELD_VIPS6" };
    let dump = cluster.run_ok(VICTIM, &["maps", "dump", map])?;
    ensure!(dump.contains(&vip.to_string()) && dump.contains("eth0"), "{dump}");

    let table = cluster.run_ok(VICTIM, &["get", "vips"])?;
    let line = table.lines().find(|line| line.contains(&vip.to_string())).unwrap_or_default();
    ensure!(line.split_whitespace().nth(1) == Some(VICTIM) && line.contains(&format!("{VICTIM},n")), "{table}");
    Ok(())
}

fn wait_until_client_uses_holder(cluster: &Cluster, vip: IpAddr) -> Result<()> {
    let holder = cluster.lab.member(&wait_for_holder(cluster, vip)?)?;
    wait_until(&format!("the client resolves {vip} to its holder"), || {
        Ok(neighbour(cluster, vip)? == Some(holder.mac()))
    })
}

/// XDP replies to ARP and ND without the agent, and a restarted agent keeps its VIPs.
fn holders_reply_without_agents(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let held = lab.held_vips(VICTIM)?;
    lab.nodes().iter().try_for_each(|node| lab.kill_agent(node).map(drop))?;
    lab.client().ip(&["neighbour flush dev eth0"])?;
    ensure_new_connections_reach(cluster, &["b1", "b2", "b3"])?;

    lab.start_agents()?;
    ensure!(lab.held_vips(VICTIM)? == held, "{VICTIM} holds other VIPs than {held:?}");
    ensure_new_connections_reach(cluster, &["b1", "b2", "b3"])
}
