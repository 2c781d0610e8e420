//! Nodes are suspected although they work, as after a stall. No connection breaks, and flap damping keeps a node out longer
//! each time.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{Cut, Topology};

use crate::harness::flows::{is_in_sync, send_new_flows_to};
use crate::harness::traffic::ensure_unbroken;
use crate::harness::views::holds_on_all;
use crate::harness::{Cluster, all_service_kinds, wait_until};

const FAILURES: usize = 4;
/// Minimum hold-down after the first failure. It doubles with each further one.
const HOLD_DOWN: Duration = Duration::from_millis(250);

#[test]
fn false_suspicions_break_no_connection_and_are_damped() -> Result<()> {
    let topology = Topology::for_test("flapping");
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.heartbeat = Some("fast".to_owned());
    // Keep the node from going down, which other tests cover.
    config.down_after = Some("60s".to_owned());
    let mut cluster = Cluster::up(&topology, config)?;
    let traffic = cluster.start_workload()?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
    // Most connections are then on other backends than their Maglev entries.
    send_new_flows_to(&mut cluster.config, "b2");
    cluster.apply()?;
    let nodes = cluster.lab.nodes();
    wait_until("all nodes are in sync", || holds_on_all(&nodes, |node| is_in_sync(&cluster, node, &nodes)))?;

    ensure_hold_down_grows(&cluster)?;
    cut_heartbeats(&cluster, "n1", ["n2", "n3"])?;
    // Every connection sends during this suspicion.
    thread::sleep(Duration::from_secs(1));
    ensure!(
        cluster.lab.node_views("n1")?.iter().filter(|node| !node.alive).count() == 2,
        "n1 does not suspect its peers"
    );
    cluster.lab.heal()?;
    cluster.lab.wait_until_healthy()?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;

    let (stream, long) = traffic.finish()?;
    ensure_unbroken(&long)?;
    println!("{} of {} datagrams were lost", stream.lost, stream.sent);
    ensure!(stream.wrong == 0 && stream.moved == 0, "{stream:#?}");
    Ok(())
}

/// Drops the heartbeats of a node, and waits until the others suspect it.
fn cut_heartbeats(cluster: &Cluster, stalled: &str, others: [&str; 2]) -> Result<()> {
    cluster.lab.partition(&[stalled], &others, Cut::Heartbeats)?;
    wait_until(&format!("both others suspect {stalled}"), || {
        holds_on_all(&others, |by| {
            Ok(cluster.lab.node_views(by)?.iter().any(|node| node.name == stalled && !node.alive))
        })
    })
}

fn ensure_hold_down_grows(cluster: &Cluster) -> Result<()> {
    let mut times = Vec::new();
    for _ in 0..FAILURES {
        let cut = Instant::now();
        cut_heartbeats(cluster, "n3", ["n1", "n2"])?;
        cluster.lab.heal()?;
        cluster.lab.wait_until_healthy()?;
        times.push(cut.elapsed());
    }
    println!("n3 was out for {times:?}");
    let least = (0..).map(|failures| HOLD_DOWN * 2u32.pow(failures));
    for (time, least) in times.iter().zip(least) {
        ensure!(*time >= least, "it was alive after {time:?}, before the hold-down of {least:?}: {times:?}");
    }
    ensure!(times[FAILURES - 1] > times[0].min(times[1]), "the hold-down did not grow: {times:?}");
    Ok(())
}
