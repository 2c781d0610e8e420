//! Replicated flows: connections from before a pool change must survive the failure of their owner. Nodes serve
//! established connections from their replicas.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use fixtures::node;
use lab::testbed::{Config, Topology, vip4};
use lab::traffic::HTTP_PORT;
use redirector::api::why::Explanation;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::reason::Reason;

use crate::harness::consensus::wait_until_redundant;
use crate::harness::flows::{flows_off_maglev_choice, send_new_flows_to, wait_until_in_sync};
use crate::harness::traffic::Idle;
use crate::harness::views::flows_of_node;
use crate::harness::{Cluster, all_service_kinds, ensure_for, wait_until};

const CONNECTIONS: usize = 100;
const BACKENDS: [&str; 3] = ["b1", "b2", "b3"];
/// Minimum share of connections on other backends than their Maglev entries, after each change.
const MIN_MOVED: f64 = 0.3;

/// Sends new flows to one backend, so that many open connections depend on their flow entries.
fn change_pools(cluster: &mut Cluster, open: &mut Idle, backend: &str) -> Result<()> {
    send_new_flows_to(&mut cluster.config, backend);
    cluster.apply()?;
    // Also open connections during the migration: after the next change, no Maglev entry has their backend.
    open.0.extend(Idle::open(cluster, &cluster.config.targets(HTTP_PORT), CONNECTIONS / 3)?.0);
    open.ensure_on(&BACKENDS)?;

    let mut moved = BTreeSet::new();
    for node in cluster.lab.nodes() {
        moved.extend(flows_off_maglev_choice(cluster, &node)?);
    }
    let share = moved.len() as f64 / open.0.len() as f64;
    ensure!(share >= MIN_MOVED, "only {} connections are on another backend than new flows", moved.len());
    Ok(())
}

/// Opens connections, changes their pools twice, and sends all clients past n3, as a router would after its death.
fn prepare_failure(cluster: &mut Cluster) -> Result<Idle> {
    let mut open = Idle::open(cluster, &cluster.config.targets(HTTP_PORT), CONNECTIONS)?;
    change_pools(cluster, &mut open, "b1")?;
    change_pools(cluster, &mut open, "b2")?;
    cluster.steer_to(&["n1", "n2"])?;
    Ok(open)
}

#[test]
fn replicated_flows_survive_their_owner() -> Result<()> {
    let topology = Topology::for_test("copies");
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let mut open = prepare_failure(&mut cluster)?;
    wait_until_in_sync(&cluster)?;
    cluster.lab.kill("n3")?;
    open.ensure_on(&BACKENDS)
}

mod long {
    use super::*;

    /// Idle timeout of connections. Replicas may lag by half of it.
    const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
    /// A copy leaves within 5 ms. It gets as much again to arrive.
    const COPY_TIME: Duration = Duration::from_millis(10);

    /// Verifies the test above: without replication, connections must break.
    #[test]
    fn unreplicated_flows_break() -> Result<()> {
        let topology = Topology::for_test("nocopies");
        let mut cluster =
            Cluster::up(&topology, Config { unreplicated: true, ..all_service_kinds(&topology, &["l2"]) })?;
        cluster.ensure_prints("n1", &["get", "nodes"], "not redundant: not all peers have this node's flows")?;
        let mut open = prepare_failure(&mut cluster)?;
        cluster.lab.kill("n3")?;
        ensure!(!open.speak().is_empty(), "nothing broke, though no flow was replicated");
        Ok(())
    }

    /// Opens a connection, and returns whether a peer has stored a copy within [`COPY_TIME`].
    fn is_copied_in_time(cluster: &Cluster, target: SocketAddr, open: &mut Idle) -> Result<bool> {
        let nodes = [cluster.maps("n1")?, cluster.maps("n2")?, cluster.maps("n3")?];
        let key = nodes[0].node.get(&0, 0)?.hash_key;
        let new = Idle::open(cluster, &[target], 1)?;
        let source = new.0[0].source;
        open.0.extend(new.0);
        let tuple = node::tuple((source.ip(), source.port()), (target.ip(), target.port()), protocol::TCP);
        thread::sleep(COPY_TIME);
        Ok(nodes.iter().filter_map(|maps| maps.flows.find(&key, &tuple, false)).count() > 1)
    }

    /// Steers the connections to a node, and uses them until it forwards none of their packets.
    fn wait_until_served_by(cluster: &Cluster, node: &str, open: &mut Idle) -> Result<()> {
        cluster.steer_to(&[node])?;
        wait_until(&format!("no packet takes a hop from {node}"), || {
            let forwarded = cluster.count(node, Reason::Forwarded)?;
            open.ensure_on(&BACKENDS)?;
            Ok(cluster.count(node, Reason::Forwarded)? == forwarded)
        })
    }

    #[test]
    fn established_connections_take_no_hop_and_survive_either_node() -> Result<()> {
        let topology = Topology::for_test("nohop");
        let mut config = all_service_kinds(&topology, &["l2"]);
        config.flow_timeouts.insert("tcp_established".into(), format!("{}s", IDLE_TIMEOUT.as_secs()));
        let cluster = &Cluster::up(&topology, config)?;
        // No hash finds the backend of these connections, so they break without their entries.
        cluster.run_ok("n1", &["set", "service", "l2-stateful-v4-tcp", "scheduler=round-robin"])?;
        let target = SocketAddr::from((vip4(2), HTTP_PORT));
        wait_until_redundant(cluster)?;
        // A busy machine delays some copies. The connections stay open, since their ends would cause further batches.
        let mut probes = Idle(Vec::new());
        wait_until("a connection is copied at once", || is_copied_in_time(cluster, target, &mut probes))?;

        // One node owns all flows of a scheduled VIP.
        let why = ["why", "tcp", "192.0.2.1:1", &target.to_string(), "--syn"];
        let owner = cluster.lab.ask::<Explanation>("n1", &why)?.owner.context("the VIP has no owner")?;
        // n1 comes last, since it may still serve as the previous owner.
        let others: Vec<String> = cluster.lab.nodes().into_iter().rev().filter(|node| *node != owner).collect();
        let mut open = Idle::open(cluster, &[target], 12)?;
        wait_until_served_by(cluster, &others[0], &mut open)?;
        ensure_for(IDLE_TIMEOUT + Duration::from_secs(1), || open.ensure_on(&BACKENDS))?;
        let listed = flows_of_node(cluster, &owner)?;
        for connection in &open.0 {
            let flow = listed.iter().find(|flow| flow.source == connection.source);
            ensure!(flow.is_some_and(|flow| flow.idle_s < IDLE_TIMEOUT.as_secs()), "expired on {owner}: {flow:?}");
        }

        cluster.steer_to(&[&others[1]])?;
        for victim in [&others[0], &owner] {
            cluster.lab.kill(victim)?;
            open.ensure_on(&BACKENDS)?;
        }
        Ok(())
    }
}
