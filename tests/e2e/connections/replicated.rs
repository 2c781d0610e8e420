//! Replicated flows: connections from before a pool change must survive the failure of their owner.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Topology, VIPS4, VIPS6};
use lab::traffic::{HTTP_PORT, LongConnections, LongReport};

use crate::harness::flows::{flows_off_maglev_choice, is_in_sync, send_new_flows_to};
use crate::harness::{Cluster, WAIT_TIMEOUT, all_service_kinds, targets, wait_until};

const CONNECTIONS: usize = 200;
/// Minimum share of connections on other backends than their Maglev entries, before each failure.
const MIN_MOVED: f64 = 0.3;

/// For each node in turn: changes the pools, kills the node and revives it.
fn kill_each_node_after_a_change(cluster: &mut Cluster, replicated: bool) -> Result<LongReport> {
    let nodes = cluster.lab.nodes();
    let backends = ["b1", "b2", "b3"];
    let web = targets(&cluster.config, HTTP_PORT);
    let client = cluster.lab.client();
    let open = |count| client.run(|| LongConnections::open(&web, count, Duration::from_millis(150), WAIT_TIMEOUT))?;
    let late = CONNECTIONS / 2 / nodes.len();
    let mut count = CONNECTIONS - late * nodes.len();
    let mut long = vec![open(count)?];
    let lines = |long: &[LongConnections]| long.iter().map(LongConnections::lines).sum::<u64>();
    for (victim, backend) in nodes.iter().zip(backends) {
        send_new_flows_to(&mut cluster.config, backend);
        cluster.apply()?;
        // Also open connections during the migration: after the next change, no Maglev entry has their backend.
        long.push(open(late)?);
        count += late;
        let before = lines(&long);
        wait_until("every connection has exchanged lines since the change", || {
            Ok(lines(&long) > before + 3 * count as u64)
        })?;
        let all = |of: fn(&Cluster, &str) -> Result<BTreeSet<_>>| -> Result<BTreeSet<_>> {
            nodes.iter().map(|node| of(cluster, node)).try_fold(BTreeSet::new(), |mut all, one| {
                all.extend(one?);
                Ok(all)
            })
        };
        let moved = all(flows_off_maglev_choice)?.len();
        ensure!(
            moved as f64 >= MIN_MOVED * count as f64,
            "only {moved} of {count} connections are on another backend than new flows"
        );
        if replicated {
            for node in &nodes {
                wait_until(&format!("the others are in sync with {node}"), || is_in_sync(cluster, node, &nodes))?;
            }
        }
        let others: Vec<&str> = nodes.iter().filter(|node| *node != victim).map(String::as_str).collect();
        cluster.lab.steer(VIPS4, &others)?;
        cluster.lab.steer(VIPS6, &others)?;
        cluster.lab.kill(victim)?;
        thread::sleep(Duration::from_secs(3));
        cluster.lab.heal()?;
        cluster.lab.wait_until_healthy()?;
    }
    let mut all = LongReport::default();
    for report in long.into_iter().map(LongConnections::finish) {
        all.opened += report.opened;
        all.broken += report.broken;
        all.wrong += report.wrong;
        all.errors.extend(report.errors);
    }
    Ok(all)
}

fn start_cluster(name: &str, replicated: bool) -> Result<Cluster> {
    let topology = Topology::for_test(name);
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.unreplicated = !replicated;
    Cluster::up(&topology, config)
}

/// Flow timeout, much shorter than the connections.
const IDLE: Duration = Duration::from_secs(4);

/// Only the primary owner sees a flow's packets. Replication must refresh the copies on other nodes.
#[test]
fn copies_of_active_flows_do_not_time_out() -> Result<()> {
    let topology = Topology::for_test("longlived");
    let mut config = all_service_kinds(&topology, &["l2"]);
    for state in ["tcp_established", "tcp_syn", "udp_stream", "udp"] {
        config.flow_timeouts.insert(state.into(), format!("{}s", IDLE.as_secs()));
    }
    let mut cluster = Cluster::up(&topology, config)?;
    let nodes = cluster.lab.nodes();
    let others = ["n1", "n2"];
    let victim = "n3";
    let web = targets(&cluster.config, HTTP_PORT);
    let open = || LongConnections::open(&web, CONNECTIONS / 2, Duration::from_millis(150), WAIT_TIMEOUT);
    let long = cluster.lab.client().run(open)??;
    send_new_flows_to(&mut cluster.config, "b2");
    cluster.apply()?;
    for node in &nodes {
        wait_until(&format!("the others are in sync with {node}"), || is_in_sync(&cluster, node, &nodes))?;
    }
    [VIPS4, VIPS6].iter().try_for_each(|vips| cluster.lab.steer(vips, &others))?;
    thread::sleep(4 * IDLE);
    let moved_flows = |node: &str| flows_off_maglev_choice(&cluster, node);
    let served = moved_flows(victim)?;
    let copies = [moved_flows("n1")?, moved_flows("n2")?];
    let lost: Vec<_> = served.iter().filter(|flow| copies.iter().all(|copy| !copy.contains(*flow))).collect();
    ensure!(
        served.len() > CONNECTIONS / 12,
        "only {} connections on {victim} are on another backend than new flows",
        served.len()
    );
    ensure!(lost.is_empty(), "{} of {} flows have no copy: {lost:?}", lost.len(), served.len());
    let before = long.lines();
    cluster.lab.kill(victim)?;
    wait_until("every connection exchanges lines", || Ok(long.lines() > before + 20 * CONNECTIONS as u64))?;
    let long = long.finish();
    ensure!(long.broken == 0 && long.wrong == 0 && long.opened == CONNECTIONS as u64 / 2, "{long:#?}");
    Ok(())
}

#[test]
fn replicated_flows_survive_failure_of_any_node() -> Result<()> {
    let long = kill_each_node_after_a_change(&mut start_cluster("copies", true)?, true)?;
    ensure!(long.broken == 0 && long.wrong == 0 && long.opened == CONNECTIONS as u64, "{long:#?}");
    Ok(())
}

/// Verifies the test above: without replication, connections must break.
#[test]
fn unreplicated_flows_break() -> Result<()> {
    let mut cluster = start_cluster("nocopies", false)?;
    let nodes = cluster.run_ok("n1", &["get", "nodes"])?;
    ensure!(nodes.contains("not redundant: not all peers have this node's flows"), "{nodes}");
    let long = kill_each_node_after_a_change(&mut cluster, false)?;
    ensure!(long.broken > 0, "nothing broke, though no flow was replicated: {long:#?}");
    Ok(())
}
