//! Draining a node, killing it, and undraining it must not lose a packet.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Json, Topology};
use lab::traffic::{ECHO_PORT, HTTP_PORT, LongConnections, Stream};

use crate::harness::{Cluster, WAIT_TIMEOUT, all_service_kinds, targets, wait_until};

const PER_SECOND: u32 = 500;
const FLOWS: usize = 32;
const CONNECTIONS: usize = 64;
const VICTIM: &str = "n1";
const ID: u8 = 1;

/// Returns how many slots list the node at any rank or as previous owner, in the map of node `by`.
fn listed_slots(cluster: &Cluster, by: &str) -> Result<usize> {
    Ok(cluster.maps(by)?.slots()?.iter().filter(|slot| slot.ranks.contains(&ID) || slot.previous == ID).count())
}

fn committed_state(cluster: &Cluster, by: &str) -> Result<String> {
    let nodes: Vec<Json> = cluster.lab.ask(by, &["get", "nodes"])?;
    let node = nodes.iter().find(|node| node["name"] == VICTIM).with_context(|| format!("{by} does not list it"))?;
    Ok(node["cluster_state"]["state"].as_str().unwrap_or("not committed").to_owned())
}

#[test]
fn drained_node_fails_and_returns_without_loss() -> Result<()> {
    let topology = Topology::for_test("drain");
    let cluster = Cluster::without_agents(&topology, all_service_kinds(&topology, &["l2", "ipip"]).with_holders())?;
    cluster.lab.route_vips_on_link()?;
    cluster.lab.start_agents()?;
    let held = cluster.lab.held_vips(VICTIM)?;
    ensure!(!held.is_empty() && listed_slots(&cluster, "n2")? > 0, "{VICTIM} holds no VIP or owns no slots");
    let web = targets(&cluster.config, HTTP_PORT);
    let echo = targets(&cluster.config, ECHO_PORT);
    let client = cluster.lab.client();
    let long = client.run(|| LongConnections::open(&web, CONNECTIONS, Duration::from_millis(150), WAIT_TIMEOUT))??;
    let stream = client.run(|| Stream::new(PER_SECOND, &echo, FLOWS).start())??;
    wait_until("every flow gets replies", || Ok(stream.reply_age() < Duration::from_millis(200)))?;

    let output = cluster.run_ok("n2", &["drain", VICTIM])?;
    ensure!(output.contains("n1 is drained"), "{output}");
    for by in cluster.lab.nodes() {
        wait_until(&format!("{by} shows that it is drained"), || Ok(committed_state(&cluster, &by)? == "drained"))?;
        wait_until(&format!("{by} lists it for no slot"), || Ok(listed_slots(&cluster, &by)? == 0))?;
    }
    ensure!(cluster.lab.held_vips(VICTIM)?.is_empty(), "it still holds {:?}", cluster.lab.held_vips(VICTIM)?);
    for vip in &held {
        ensure!(cluster.lab.holders(*vip)?.len() == 1, "{vip} is held by {:?}", cluster.lab.holders(*vip)?);
    }
    cluster.lab.kill(VICTIM)?;
    thread::sleep(Duration::from_secs(1));
    let drained = stream.finish()?;
    ensure!(
        drained.lost == 0 && drained.moved == 0 && drained.wrong == 0,
        "losses during the drain or the failure: {drained:#?}"
    );

    let stream = client.run(|| Stream::new(PER_SECOND, &echo, FLOWS).start())??;
    cluster.lab.heal()?;
    wait_until("it is back and still drained", || Ok(committed_state(&cluster, "n2")? == "drained"))?;
    ensure!(listed_slots(&cluster, "n2")? == 0, "it owns slots although it is drained");
    cluster.lab.undrain(VICTIM)?;
    cluster.lab.wait_until_healthy()?;
    let back = stream.finish()?;
    ensure!(back.lost == 0 && back.moved == 0 && back.wrong == 0, "losses during the return: {back:#?}");
    let long = long.finish();
    ensure!(long.broken == 0 && long.wrong == 0 && long.lines > long.opened, "{long:#?}");
    cluster.ensure_no_drops()
}
