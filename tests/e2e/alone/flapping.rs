//! Flap damping: a node that fails repeatedly stays out longer each time, and no connection breaks.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::testbed::{Cut, Topology};

use crate::harness::traffic::ensure_unbroken;
use crate::harness::views::holds_on_all;
use crate::harness::{Cluster, all_service_kinds, wait_until};

const FAILURES: usize = 4;
/// Minimum hold-down after the first failure. It doubles with each further one.
const HOLD_DOWN: Duration = Duration::from_millis(250);

#[test]
fn flapping_node_stays_out_longer_each_time() -> Result<()> {
    let topology = Topology::for_test("flapping");
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.heartbeat = Some("fast".to_owned());
    // Keep the node from going down, which other tests cover.
    config.down_after = Some("60s".to_owned());
    let cluster = Cluster::up(&topology, config)?;
    let traffic = cluster.start_workload()?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
    let others = ["n1", "n2"];
    let mut times = Vec::new();
    for failure in 1..=FAILURES {
        let cut = Instant::now();
        cluster.lab.partition(&["n3"], &others, Cut::Heartbeats)?;
        wait_until(&format!("both others suspect n3 for the {failure}th time"), || {
            holds_on_all(&others, |by| {
                Ok(cluster.lab.node_views(by)?.iter().any(|node| node.name == "n3" && !node.alive))
            })
        })?;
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
    let (stream, long) = traffic.finish()?;
    ensure_unbroken(&long)?;
    println!("{} of {} datagrams were lost", stream.lost, stream.sent);
    ensure!(stream.wrong == 0 && stream.moved == 0, "{stream:#?}");
    Ok(())
}
