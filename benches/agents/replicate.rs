//! `replicate`: flow replication between two nodes at a steady rate.
//!
//! Measures acknowledged flows per second, lag, and bytes per flow on the wire and in memory.
//!
//! Each node gets half of the connections. A second packet a few clock ticks later ends the handshake, and about 50 ms
//! later the node copies the flow. The agents measure the lag from then until the peer's acknowledgement.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use lab::bench::machine::{Disturbance, DisturbanceMeter};
use lab::bench::percentiles::Percentiles;
use lab::bench::rows::Rows;
use lab::testbed::{Config, Topology, retry};
use redirector_cluster::flow_sync::{Counters, FLUSH_INTERVAL, SyncState};
use serde::Serialize;

use crate::flows::{Node, open_connections, start_cluster};
use crate::process::{Usage, memory};

/// New flows per second.
const OFFERED: u64 = 220_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize)]
struct Measurement {
    flows: u64,
    /// Flows that the peer has acknowledged. The others found their bucket full, so they were not tracked.
    arrived: u64,
    flush_ms: u64,
    /// Flows that became assured, per second.
    offered_per_second: f64,
    /// Acknowledged flows per second, from the first assured flow to the last acknowledgement.
    flows_per_second: f64,
    lag_ms: Percentiles,
    /// Bytes per flow on the wire, without QUIC and UDP.
    wire_bytes: f64,
    /// Bytes per flow in the flow tables and in the agent, with tables at their worst fill level.
    memory_bytes: f64,
    /// Growth of the agents' memory per flow, without the flow tables.
    grown_bytes: f64,
    /// `wire_bytes` and `memory_bytes` together.
    bytes: f64,
    /// Flow events lost in a full ring buffer or queue. A full sync replicated these flows.
    events_lost: u64,
    /// CPU time of both agents together, in percent of one core.
    agents_cpu_pct: f64,
    /// CPU time of one agent for each flow of the cluster.
    cpu_us: f64,
    threads_cpu_pct: Vec<(String, f64)>,
    #[serde(flatten)]
    disturbance: Disturbance,
}

/// Measures all numbers of flows.
pub(crate) fn run(short: bool, rows: &mut Rows) -> Result<()> {
    let sizes: &[u64] = if short { &[400_000] } else { &[12_000, 100_000, 1_000_000] };
    for &flows in sizes {
        rows.push(&measure(flows).with_context(|| format!("{flows} flows"))?)?;
    }
    Ok(())
}

fn measure(flows: u64) -> Result<Measurement> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("replicate") };
    let config = Config {
        // Fill a quarter of the table, so that hardly any bucket is full.
        flows4: Some((flows * 4).next_power_of_two().max(65_536) as u32),
        ..Config::standard(&topology)
    };
    let (_lab, mut nodes) = start_cluster(&topology, &config)?;
    retry(|| nodes.iter().try_for_each(ensure_in_sync))?;
    let memory_before = agent_memory(&nodes)?;
    let usage_before = nodes.iter().map(|node| Usage::of(node.pid)).collect::<Result<Vec<_>>>()?;
    let meter = DisturbanceMeter::start();

    let (first_change, offered) = open_connections(&mut nodes, flows, OFFERED)?;
    let (counters, elapsed) = wait_until_acknowledged(&nodes, first_change)?;
    let disturbance = meter.disturbance();
    let mut cpu = 0.0;
    let mut threads = Vec::new();
    for (node, before) in nodes.iter().zip(&usage_before) {
        let share = Usage::of(node.pid)?.since(before);
        cpu += share.all;
        threads.extend(share.threads);
    }
    let sum = |of: fn(&Counters) -> u64| counters.iter().map(of).sum::<u64>() as f64;
    let sent = |one: &Counters| one.peers.values().map(|peer| peer.sent).sum::<u64>();
    let bytes = |one: &Counters| one.peers.values().map(|peer| peer.bytes).sum::<u64>();
    let lags: Vec<_> = counters.iter().flat_map(|one| one.peers.values()).map(|peer| peer.lag).collect();
    // Take the larger lag of the two nodes.
    let lag =
        |of: fn(&redirector_cluster::flow_sync::Lag) -> u64| lags.iter().map(of).max().unwrap_or(0) as f64 / 1000.0;
    let arrived = sum(|one| one.peers.values().map(|peer| peer.acknowledged).sum());
    let wire_bytes = sum(bytes) / sum(sent).max(1.0);
    let memory_bytes = counters[0].flow_bytes.ipv4 as f64;
    Ok(Measurement {
        flows,
        arrived: arrived as u64,
        flush_ms: FLUSH_INTERVAL.as_millis() as u64,
        offered_per_second: offered.round(),
        flows_per_second: (arrived / elapsed.as_secs_f64()).round(),
        lag_ms: Percentiles { p50: lag(|lag| lag.p50), p99: lag(|lag| lag.p99), max: lag(|lag| lag.max) },
        wire_bytes,
        memory_bytes,
        grown_bytes: (agent_memory(&nodes)?.saturating_sub(memory_before)) as f64 / 2.0 / arrived.max(1.0),
        bytes: wire_bytes + memory_bytes,
        events_lost: sum(|one| one.events_lost) as u64,
        agents_cpu_pct: cpu,
        cpu_us: cpu / 100.0 * elapsed.as_secs_f64() * 1e6 / nodes.len() as f64 / arrived.max(1.0),
        threads_cpu_pct: threads,
        disturbance,
    })
}

/// Fails unless a node is in sync with its only peer.
fn ensure_in_sync(node: &Node) -> Result<()> {
    let states: Vec<_> = node.counters()?.peers.into_values().map(|peer| peer.state).collect();
    ensure!(states == [SyncState::InSync], "the nodes are not in sync: {states:?}");
    Ok(())
}

fn agent_memory(nodes: &[Node]) -> Result<u64> {
    nodes.iter().map(|node| Ok(memory(node.pid)?.0)).sum()
}

/// Waits until the peers have acknowledged all flow events. Returns the counters and the time since `started`.
fn wait_until_acknowledged(nodes: &[Node], started: Instant) -> Result<(Vec<Counters>, Duration)> {
    let mut before = 0;
    loop {
        let counters = nodes.iter().map(Node::counters).collect::<Result<Vec<_>>>()?;
        let elapsed = started.elapsed();
        let peers = || counters.iter().flat_map(|one| one.peers.values());
        let arrived = peers().map(|peer| peer.acknowledged).sum::<u64>();
        let waiting = peers().map(|peer| peer.backlog).sum::<u64>();
        let events: u64 = counters.iter().map(|one| one.events + one.events_lost).sum();
        let in_sync = peers().all(|peer| peer.state == SyncState::InSync);
        if waiting == 0 && in_sync && events > 0 && arrived >= events && arrived == before {
            return Ok((counters, elapsed));
        }
        before = arrived;
        if elapsed > WAIT_TIMEOUT {
            bail!(
                "after {elapsed:?}, \
                 peers have acknowledged {arrived} of {events} flows, and {waiting} wait: {counters:?}"
            );
        }
        thread::sleep(Duration::from_millis(10));
    }
}
