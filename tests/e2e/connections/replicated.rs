//! Replicated flows: only connections that last get copies, and they survive a pool change and then the death of their node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use fixtures::node;
use lab::testbed::{Config, Topology, vip4};
use lab::traffic::{HTTP_PORT, fetch};
use redirector::api::why::Explanation;
use redirector_ebpf::packet::protocol;

use crate::harness::consensus::wait_until_redundant;
use crate::harness::flows::{flows_off_maglev_choice, send_new_flows_to, wait_until_in_sync};
use crate::harness::traffic::Idle;
use crate::harness::views::flows_of_node;
use crate::harness::{Cluster, REPLY_TIMEOUT, all_service_kinds, dual_stack, ensure_for, wait_until};

const CONNECTIONS: usize = 100;
const BACKENDS: [&str; 3] = ["b1", "b2", "b3"];
/// Minimum share of connections on other backends than their Maglev entries, after each change.
const MIN_MOVED: f64 = 0.3;

/// A connection that follows its hash is copied after about 50 ms. This leaves time for the copy to arrive.
const DEFERRED_COPY_TIME: Duration = Duration::from_millis(200);

/// Returns how many nodes have an entry of each connection.
fn count_entries(cluster: &Cluster, connections: &[(SocketAddr, SocketAddr)]) -> Result<Vec<usize>> {
    let nodes = [cluster.maps("n1")?, cluster.maps("n2")?, cluster.maps("n3")?];
    let key = nodes[0].node.get().hash_key;
    let count = |(source, target): &(SocketAddr, SocketAddr)| {
        let tuple = node::tuple((source.ip(), source.port()), (target.ip(), target.port()), protocol::TCP);
        nodes.iter().filter_map(|maps| maps.flows.find(&key, &tuple, target.is_ipv6())).count()
    };
    Ok(connections.iter().map(count).collect())
}

/// Opens a connection to each target. Returns whether all nodes have all of them after this time.
fn are_copied_within(cluster: &Cluster, time: Duration, targets: &[SocketAddr], open: &mut Idle) -> Result<bool> {
    let new = Idle::open(cluster, targets, targets.len())?;
    let ends: Vec<_> = new.0.iter().map(|connection| (connection.source, connection.target)).collect();
    open.0.extend(new.0);
    thread::sleep(time);
    Ok(count_entries(cluster, &ends)?.iter().all(|nodes| *nodes == 3))
}

/// Both checks are repeated, since a busy machine prolongs some connections and delays some copies.
fn only_lasting_connections_get_copies(cluster: &Cluster) -> Result<()> {
    let stateful = dual_stack(2, HTTP_PORT);
    wait_until("short connections take no hop, and get no copies", || {
        let hops = cluster.count_hops()?;
        let request = |target| Ok((fetch(target, "/", None, REPLY_TIMEOUT)?.client, target));
        let ends =
            cluster.lab.client().run(|| stateful.repeat(15).into_iter().map(request).collect::<Result<Vec<_>>>())??;
        thread::sleep(DEFERRED_COPY_TIME);
        Ok(cluster.count_hops()? == hops && count_entries(cluster, &ends)?.iter().all(|nodes| *nodes == 1))
    })?;

    let mut open = Idle(Vec::new());
    wait_until("long connections get copies", || {
        are_copied_within(cluster, DEFERRED_COPY_TIME, &stateful.repeat(3), &mut open)
    })
}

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
fn replicated_flows_survive_their_node() -> Result<()> {
    let topology = Topology::for_test("copies");
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    only_lasting_connections_get_copies(&cluster)?;
    let mut open = prepare_failure(&mut cluster)?;
    wait_until_in_sync(&cluster)?;
    cluster.lab.kill("n3")?;
    open.ensure_on(&BACKENDS)
}

mod long {
    use super::*;

    /// Idle timeout of connections. Replicas may lag by half of it.
    const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
    /// The copy of a scheduled connection leaves within 5 ms. It gets as much again to arrive.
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

    /// Steers the connections to a node, and uses them until none of their packets takes a hop.
    fn wait_until_served_by(cluster: &Cluster, node: &str, open: &mut Idle) -> Result<()> {
        cluster.steer_to(&[node])?;
        wait_until(&format!("no packet takes a hop from {node}"), || {
            let hops = cluster.count_hops()?;
            open.ensure_on(&BACKENDS)?;
            Ok(cluster.count_hops()? == hops)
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
        wait_until("a connection is copied at once", || are_copied_within(cluster, COPY_TIME, &[target], &mut probes))?;

        // One node opens all scheduled flows of a routed VIP.
        let why = ["why", "tcp", "192.0.2.1:1", &target.to_string(), "--syn"];
        let owner = cluster.lab.ask::<Explanation>("n1", &why)?.owner.context("the VIP has no owner")?;
        let others: Vec<String> = cluster.lab.nodes().into_iter().filter(|node| *node != owner).collect();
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
