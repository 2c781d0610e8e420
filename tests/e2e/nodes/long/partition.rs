//! Both sides of a partition choose backends for the same flows, and one agent reconnects late.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Cut, Topology};
use lab::traffic::HTTP_PORT;
use redirector_ebpf::tables::names::kind;
use xtask::step;

use crate::harness::clients::{open_busy, wait_for_lines};
use crate::harness::consensus::slot_tables_match;
use crate::harness::flows::send_new_flows_to;
use crate::harness::servers::Worker;
use crate::harness::traffic::ensure_unbroken;
use crate::harness::views::{committed_state, new_flow, wait_until_node_sees};
use crate::harness::{Cluster, all_service_kinds, dual_stack, raw_frames, wait_until};

const MAJORITY: [&str; 3] = ["n1", "n2", "n3"];
const MINORITY: [&str; 2] = ["n4", "n5"];
/// In a conflict, the connection wins that has begun later, by more than its copy needs to arrive.
const LATER: Duration = Duration::from_millis(500);
/// Flows that both sides record. The majority uses only one of three backends, so about two thirds are conflicts.
const FLOWS: usize = 100;

/// Client and VIP of a connection.
type FlowKey = (SocketAddr, SocketAddr);

#[test]
fn flows_of_the_minority_survive_an_agent_that_reconnects_late() -> Result<()> {
    let topology = Topology { nodes: 5, ..Topology::for_test("cutoff") };
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.down_after = Some("2s".into());
    config.pool.iter_mut().for_each(|pool| pool.min_migration_time = Some("1s".into()));
    let cluster = &mut Cluster::up(&topology, config)?;
    let busy = open_busy(cluster, &cluster.config.targets(HTTP_PORT), 48)?;
    wait_for_lines(&busy)?;

    cluster.lab.partition(&MAJORITY, &MINORITY, Cut::BothWays)?;
    wait_until_node_sees(cluster, "n1", "n4 and n5 are down", |nodes| {
        MINORITY.iter().all(|away| committed_state(nodes, away) == "down")
    })?;
    // The migration is so short that it keeps only the stateless connections that reach the majority at once.
    cluster.steer_to(&MAJORITY[..1])?;
    wait_for_lines(&busy)?;
    send_new_flows_to(&mut cluster.config, "b3");
    cluster.apply_on("n1")?;
    wait_for_lines(&busy)?;

    let flows: Vec<_> = dual_stack(2, HTTP_PORT).into_iter().cycle().take(FLOWS).map(new_flow).collect();
    let losers = open_on_side(cluster, &flows, &MAJORITY)?;
    thread::sleep(LATER);
    let winners = open_on_side(cluster, &flows, &MINORITY)?;
    let conflicts = flows.iter().filter(|flow| losers[*flow] != winners[*flow]).count();
    ensure!(conflicts > FLOWS / 3, "only {conflicts} flows have different backends");

    // From here on, only the minority gets their packets.
    let _sender = cluster.lab.client().run(|| keep_using(flows.clone()))?;
    heal_with_a_late_agent(cluster)?;
    wait_until("all nodes have the same slot table and digest", || slot_tables_match(cluster))?;
    cluster.lab.wait_until_healthy()?;
    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} has the backends of the minority"), || {
            let found = backends_at(cluster, &node)?;
            Ok(flows.iter().all(|flow| found.get(flow).is_none_or(|backend| *backend == winners[flow])))
        })?;
    }
    ensure_unbroken(&busy.finish())
}

/// Steers all clients to one side, and opens these flows there. Returns the backends that this side has recorded.
fn open_on_side(cluster: &Cluster, flows: &[FlowKey], side: &[&str]) -> Result<BTreeMap<FlowKey, String>> {
    cluster.steer_to(&side[..1])?;
    cluster.lab.client().run(|| send(flows, raw_frames::SYN))??;
    let mut recorded = BTreeMap::new();
    wait_until(&format!("{side:?} have recorded all flows"), || {
        // A later packet makes the flows assured.
        cluster.lab.client().run(|| send(flows, raw_frames::ACK))??;
        for node in side {
            recorded.extend(backends_at(cluster, node)?);
        }
        Ok(flows.iter().all(|flow| recorded.contains_key(flow)))
    })?;
    Ok(recorded)
}

fn keep_using(flows: Vec<FlowKey>) -> Worker {
    Worker::start(move || {
        send(&flows, raw_frames::ACK).expect("the client has a route to the VIPs");
        thread::sleep(Duration::from_millis(500));
    })
}

fn send(flows: &[FlowKey], flags: u8) -> Result<()> {
    flows.iter().try_for_each(|(from, to)| raw_frames::send_segment(*from, *to, flags))
}

/// Ends the partition, at first without the agent of n5. The minority's flows must survive that.
fn heal_with_a_late_agent(cluster: &Cluster) -> Result<()> {
    /// Longer than the leader waits for a single node.
    const DELAY: Duration = Duration::from_secs(3);

    // Heartbeats bypass the firewall, so only the agent of n5 stays cut off.
    cluster.lab.refuse("n5", &format!("ip saddr != {} udp dport 4201 drop", cluster.lab.member("n4")?.v4()))?;
    cluster.lab.heal()?;
    wait_until_node_sees(cluster, "n4", "it has a quorum", |nodes| {
        nodes["n4"].consensus.as_ref().is_some_and(|own| own.quorum)
    })?;
    thread::sleep(DELAY);
    step::run(cluster.lab.host("n5")?.command("nft").args(["flush", "ruleset"]))
}

/// Returns the backends of a node's assured flows.
fn backends_at(cluster: &Cluster, node: &str) -> Result<BTreeMap<FlowKey, String>> {
    let maps = cluster.maps(node)?;
    let key = maps.node.get().hash_key;
    let registry = maps.registry()?;
    let name = |id: u16| registry.name(kind::BACKEND, u32::from(id)).unwrap_or("none").to_owned();
    let assured = maps.flows.iter(&key).filter(|flow| flow.entry.is_assured());
    Ok(assured.map(|flow| ((flow.source(), flow.destination()), name(flow.entry.backend()))).collect())
}
