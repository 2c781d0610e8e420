//! A busy machine causes no false suspicion, and moves no VIP.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use lab::testbed::{Role, Topology};
use redirector_base::proc::CpuTime;
use serde::Deserialize as _;
use serde_json::Value;

use crate::harness::consensus::wait_until_redundant;
use crate::harness::servers::Worker;
use crate::harness::vips::count_events;
use crate::harness::{Cluster, all_service_kinds};

/// Duration in seconds. Set it to 600 for a thorough check.
const SECONDS_ENV: &str = "QUIET_SECONDS";
const SECONDS: u64 = 10;
const NODES: u8 = 5;
/// Timeout of the profile `fast`.
const TIMEOUT_US: u64 = 30_000;

/// Suspicions and timing of a node.
#[derive(Debug, Default)]
struct Timing {
    suspicions: u64,
    gap_max_us: u64,
    timer_gap_max_us: u64,
    late_p99_us: u64,
    late_max_us: u64,
    skipped_rounds: u64,
}

fn timing(cluster: &Cluster, node: &str) -> Result<Timing> {
    let nodes: Vec<Value> = cluster.lab.ask(node, &["get", "nodes"])?;
    let sender = &nodes.iter().find(|node| node["self"] == true).context("the node itself")?["sender"];
    ensure!(sender["real_time"] == true, "the sender of {node} has no real-time priority: {sender}");
    let [timer_state]: [Value; 1] = cluster.lab.ask(node, &["maps", "dump", "TIMER_STATE"])?;
    let mut suspicions = 0;
    let mut gap_max_us = 0;
    for peer in nodes.iter().filter(|node| node["self"] == false) {
        suspicions += u64::deserialize(&peer["measured"]["suspicions"])?;
        for link in peer["measured"]["links"].as_array().context("the links of a peer")? {
            gap_max_us = u64::deserialize(&link["gap_us"]["max"])?.max(gap_max_us);
        }
    }
    Ok(Timing {
        suspicions,
        gap_max_us,
        timer_gap_max_us: u64::deserialize(&timer_state["value"]["gap_max_us"])?,
        late_p99_us: u64::deserialize(&sender["lateness_us"]["p99"])?,
        late_max_us: u64::deserialize(&sender["lateness_us"]["max"])?,
        skipped_rounds: u64::deserialize(&sender["skipped"])?,
    })
}

fn all_timings(cluster: &Cluster) -> Result<Vec<Timing>> {
    cluster.lab.nodes().iter().map(|node| timing(cluster, node)).collect()
}

fn suspicions(timings: &[Timing]) -> u64 {
    timings.iter().map(|timing| timing.suspicions).sum()
}

#[test]
fn busy_machine_causes_no_suspicions() -> Result<()> {
    let seconds = std::env::var(SECONDS_ENV).ok().map_or(Ok(SECONDS), |text| text.parse())?;
    let topology = Topology { nodes: NODES, ..Topology::for_test("quiet") };
    let mut config = all_service_kinds(&topology, &["l2"]).with_holders();
    config.heartbeat = Some("fast".to_owned());
    config.more = format!("[health]\ntrack = ['{}']\n", Role::Client.v4());
    let cluster = Cluster::up(&topology, config)?;
    wait_until_redundant(&cluster)?;
    let acquired = count_events(&cluster, " acquired")?;
    let before = all_timings(&cluster)?;
    let cpu = CpuTime::now()?;
    let busy: Vec<_> =
        (0..thread::available_parallelism()?.get()).map(|_| Worker::start(std::hint::spin_loop)).collect();
    thread::sleep(Duration::from_secs(seconds));
    drop(busy);
    let stolen = CpuTime::now()?.stolen_since(cpu);
    let after = all_timings(&cluster)?;
    let suspicions = suspicions(&after) - suspicions(&before);
    let gap = after.iter().map(|timing| timing.gap_max_us).max().unwrap_or(0);
    // The maximum includes earlier stalls, so use it only if it grew.
    let grown = after.iter().zip(&before).filter(|(after, before)| after.timer_gap_max_us > before.timer_gap_max_us);
    let timer = grown.map(|(after, _)| after.timer_gap_max_us).max().unwrap_or(0);
    let most = |of: fn(&Timing) -> u64| after.iter().map(of).max().unwrap_or(0);
    let skipped = |timings: &[Timing]| timings.iter().map(|timing| timing.skipped_rounds).sum::<u64>();
    println!(
        "heartbeat senders: lateness p99 {} us, max {} us; {} skipped rounds",
        most(|timing| timing.late_p99_us),
        most(|timing| timing.late_max_us),
        skipped(&after) - skipped(&before),
    );
    println!(
        "{seconds} s, {NODES} nodes, fast: {suspicions} suspicions; largest heartbeat gap {gap} us, largest gap of a kernel \
         timer {timer} us, steal {stolen:.2} %"
    );
    let handovers = count_events(&cluster, "faulty link")?;
    let moves = count_events(&cluster, " acquired")? - acquired;
    println!("{handovers} handovers because of links, {moves} moves of VIPs");
    ensure!(handovers == 0, "a healthy link was taken for faulty");
    match suspicions {
        0 if moves == 0 => Ok(()),
        _ if timer > TIMEOUT_US => bail!("inconclusive: the machine itself stalled for longer than the timeout"),
        _ => bail!("{suspicions} false suspicions, {moves} false moves: {after:#?}"),
    }
}
