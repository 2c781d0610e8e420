//! Draining a node, killing it, and undraining it must not lose a packet.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology};

use crate::harness::consensus::committed_state;
use crate::harness::traffic::finish_lossless;
use crate::harness::{Cluster, wait_until};

const VICTIM: &str = "n1";
const ID: u8 = 1;

/// Returns how many slots list the node at any rank or as previous owner, in the map of node `by`.
fn listed_slots(cluster: &Cluster, by: &str) -> Result<usize> {
    Ok(cluster.maps(by)?.slots()?.iter().filter(|slot| slot.ranks.contains(&ID) || slot.previous == ID).count())
}

#[test]
fn drained_node_fails_and_returns_without_loss() -> Result<()> {
    let topology = Topology::for_test("drain");
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology).with_echo().with_holders())?;
    cluster.lab.route_vips_on_link()?;
    cluster.lab.start_agents()?;
    let held = cluster.lab.held_vips(VICTIM)?;
    ensure!(!held.is_empty() && listed_slots(&cluster, "n2")? > 0, "{VICTIM} holds no VIP or owns no slots");
    let traffic = cluster.start_workload()?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;

    let output = cluster.run_ok("n2", &["drain", VICTIM])?;
    ensure!(output.contains("n1 is drained"), "{output}");
    for by in cluster.lab.nodes() {
        wait_until(&format!("{by} shows that it is drained"), || {
            Ok(committed_state(&cluster, &by, VICTIM)? == "drained")
        })?;
        wait_until(&format!("{by} lists it for no slot"), || Ok(listed_slots(&cluster, &by)? == 0))?;
    }
    ensure!(cluster.lab.held_vips(VICTIM)?.is_empty(), "it still holds {:?}", cluster.lab.held_vips(VICTIM)?);
    for vip in &held {
        ensure!(cluster.lab.holders(*vip)?.len() == 1, "{vip} is held by {:?}", cluster.lab.holders(*vip)?);
    }
    cluster.lab.kill(VICTIM)?;
    thread::sleep(Duration::from_secs(1));

    cluster.lab.heal()?;
    wait_until("it is back and still drained", || Ok(committed_state(&cluster, "n2", VICTIM)? == "drained"))?;
    ensure!(listed_slots(&cluster, "n2")? == 0, "it owns slots although it is drained");
    cluster.lab.undrain(VICTIM)?;
    cluster.lab.wait_until_healthy()?;
    finish_lossless(traffic)?;
    cluster.ensure_no_drops()
}
