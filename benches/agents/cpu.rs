//! `cpu`: CPU time and memory of agents in a cluster of five nodes, idle and during flow replication. All agents are
//! scraped as by Prometheus. Over veth, the reception of a heartbeat counts for its sender.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use lab::bench::machine::{Disturbance, DisturbanceMeter};
use lab::bench::percentiles::Percentiles;
use lab::bench::rows::Rows;
use lab::testbed::{Config, Lab, Topology};
use serde::Serialize;

use crate::flows::{Node, open_connections, start_cluster};
use crate::process::{Usage, memory, proportional_memory};

const NODES: u8 = 5;
/// New flows per second during replication.
const RATE: u64 = 10_000;
/// Interval of scrapes, as in the shipped `prometheus.yml`.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// A cluster is stable after this time without a Raft commit.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// Timeout for a stable cluster.
const STABLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize)]
struct Measurement {
    profile: &'static str,
    /// The load: `small site`, `idle` or `replicating`.
    at: &'static str,
    nodes: u8,
    flows_per_second: u64,
    /// CPU time of an agent in percent of one core, over the five agents.
    cpu_pct: Percentiles,
    /// The five threads with the most CPU time, averaged over all agents.
    threads_cpu_pct: Vec<(String, f64)>,
    /// Resident memory in MiB, over the five agents. It includes the flow tables, which are shared with the kernel.
    resident_mib: Percentiles,
    /// Resident memory without the shared part, in MiB.
    own_mib: Percentiles,
    /// PSS in MiB, with all BPF maps.
    total_mib: Percentiles,
    wakeups_per_second: Percentiles,
    #[serde(flatten)]
    disturbance: Disturbance,
}

/// Measures a small site, and five nodes with each profile. The short version has only the small site.
pub(crate) fn run(short: bool, rows: &mut Rows) -> Result<()> {
    // A whole number of intervals, so that scrapes have their true part of the time.
    let time = SCRAPE_INTERVAL * if short { 1 } else { 2 };
    rows.push(&measure_small_site(time)?)?;
    if short {
        return Ok(());
    }

    for profile in ["standard", "fast", "extreme"] {
        let topology = Topology { nodes: NODES, backends: 2, ..Topology::for_test("cpu") };
        let config = Config { heartbeat: Some(profile.into()), flows4: Some(1 << 20), ..Config::standard(&topology) };
        let (lab, mut nodes) = start_cluster(&topology, &config)?;
        wait_until_stable(&nodes)?;
        // The first scrape starts a thread, and counts the Maglev entries.
        scrape_all(&lab)?;
        rows.push(&measure(&lab, profile, "idle", &mut nodes, time, 0)?)?;
        if profile == "fast" {
            rows.push(&measure(&lab, profile, "replicating", &mut nodes, time, RATE)?)?;
        }
    }
    Ok(())
}

/// Measures three idle nodes with one IPv4 service, and default settings.
fn measure_small_site(time: Duration) -> Result<Measurement> {
    let topology = Topology { nodes: 3, backends: 2, ..Topology::for_test("cpu") };
    let mut config = Config { flows4: Some(1 << 20), ..Config::standard(&topology).with_holders() };
    config.vip.truncate(1);
    config.service.truncate(1);
    config.service[0].stateful = true;
    config.pool.truncate(1);
    let (lab, mut nodes) = start_cluster(&topology, &config)?;
    wait_until_stable(&nodes)?;
    measure(&lab, "standard", "small site", &mut nodes, time, 0)
}

/// Waits until all nodes are up and all slots are at their owners, i.e. until Raft commits nothing for a while.
fn wait_until_stable(nodes: &[Node]) -> Result<()> {
    let started = Instant::now();
    let mut since = Instant::now();
    let mut before = 0;
    while started.elapsed() < STABLE_TIMEOUT {
        thread::sleep(Duration::from_millis(200));
        let known = nodes.iter().map(Node::consensus).collect::<Result<Vec<_>>>()?;
        let commit = known.iter().map(|(commit, _)| *commit).max().unwrap_or(0);
        if commit != before || !known.iter().all(|(_, redundant)| *redundant) {
            since = Instant::now();
            before = commit;
        }
        if since.elapsed() >= QUIET_TIME {
            return Ok(());
        }
    }
    bail!("the cluster is not stable after {STABLE_TIMEOUT:?}")
}

fn scrape_all(lab: &Lab) -> Result<()> {
    lab.nodes().iter().try_for_each(|node| lab.get_ok(node, "/metrics").map(drop))
}

/// Scrapes all nodes in the middle of each interval of this time.
fn scrape_during(lab: &Lab, time: Duration) -> Result<()> {
    let started = Instant::now();
    for interval in 0..(time.as_secs() / SCRAPE_INTERVAL.as_secs()) as u32 {
        thread::sleep((SCRAPE_INTERVAL * interval + SCRAPE_INTERVAL / 2).saturating_sub(started.elapsed()));
        scrape_all(lab)?;
    }
    Ok(())
}

fn measure(
    lab: &Lab,
    profile: &'static str,
    at: &'static str,
    nodes: &mut [Node],
    time: Duration,
    flows_per_second: u64,
) -> Result<Measurement> {
    let meter = DisturbanceMeter::start();
    let before = nodes.iter().map(|node| Usage::of(node.pid)).collect::<Result<Vec<_>>>()?;
    let flows_per_second = thread::scope(|scope| {
        let scrapes = scope.spawn(|| scrape_during(lab, time));
        let achieved = if flows_per_second == 0 {
            thread::sleep(time);
            0.0
        } else {
            open_connections(nodes, flows_per_second * time.as_secs(), flows_per_second)?.1
        };
        scrapes.join().expect("a scrape does not panic").map(|()| achieved as u64)
    })?;
    let after = nodes.iter().map(|node| Usage::of(node.pid)).collect::<Result<Vec<_>>>()?;
    let shares: Vec<_> = after.iter().zip(&before).map(|(after, before)| after.since(before)).collect();
    let mut threads = std::collections::BTreeMap::<String, f64>::new();
    for (name, share) in shares.iter().flat_map(|share| &share.threads) {
        *threads.entry(name.clone()).or_default() += share / nodes.len() as f64;
    }
    let mut threads: Vec<_> = threads.into_iter().collect();
    threads.sort_by(|one, other| other.1.total_cmp(&one.1));
    threads.truncate(5);
    let memory = nodes.iter().map(|node| memory(node.pid)).collect::<Result<Vec<_>>>()?;
    let mut total = Vec::new();
    for (name, node) in lab.nodes().iter().zip(&*nodes) {
        let maps: Vec<serde_json::Value> = lab.ask(name, &["maps", "list"])?;
        let map_bytes: Option<u64> = maps.iter().map(|map| map["memory_bytes"].as_u64()).sum();
        total.push(proportional_memory(node.pid)? + map_bytes.context("a map has no size")?);
    }
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    Ok(Measurement {
        profile,
        at,
        nodes: nodes.len() as u8,
        flows_per_second,
        cpu_pct: Percentiles::of(shares.iter().map(|share| share.all)),
        threads_cpu_pct: threads,
        resident_mib: Percentiles::of(memory.iter().map(|(_, all)| mib(*all))),
        own_mib: Percentiles::of(memory.iter().map(|(own, _)| mib(*own))),
        total_mib: Percentiles::of(total.into_iter().map(mib)),
        wakeups_per_second: Percentiles::of(shares.iter().map(|share| share.wakeups_per_second)),
        disturbance: meter.disturbance(),
    })
}
