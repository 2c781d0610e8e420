//! A million flows: `get flows` lists them, and migrations do not stall the agent.

use std::net::Ipv4Addr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::testbed::Topology;
use lab::traffic::HTTP_PORT;
use redirector_base::clock::now;
use redirector_dataplane::flows::{FlowInsert, InsertResult};
use redirector_ebpf::packet::{Address, Tuple, protocol};
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, FlowState, Serial};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::snat::Binding;
use serde::de::IgnoredAny;

use crate::harness::views::health_metric;
use crate::harness::{Cluster, all_service_kinds, wait_until};

const FLOWS: usize = 1_000_000;

fn ensure_flows_are_listed(cluster: &Cluster) -> Result<()> {
    let page = cluster.run_ok("n1", &["get", "flows", "--limit", "20"])?;
    ensure!(page.lines().filter(|line| line.contains("l2-stateful-v4")).count() == 20, "{page}");
    let all: Vec<IgnoredAny> = serde_json::from_str(&cluster.run_ok("n1", &["get", "flows", "-o", "json"])?)?;
    ensure!(all.len() == FLOWS, "{} of {FLOWS} flows were listed", all.len());
    Ok(())
}

#[test]
fn flows_are_listed_and_migrations_do_not_stall_the_agent() -> Result<()> {
    const POOLS: usize = 8;
    let topology = Topology { nodes: 1, backends: 3, ..Topology::for_test("stall") };
    let mut config = all_service_kinds(&topology, &["l2", "ipip"]);
    config.pool.iter_mut().for_each(|pool| pool.min_migration_time = Some("1s".into()));
    config.flows4 = Some(1 << 21);
    let mut cluster = Cluster::without_agents(&topology, config)?;
    cluster.lab.start_agent("n1")?;
    let service = cluster.config.service.iter().find(|one| one.name == "l2-stateful-v4-tcp").context("no service")?;
    let vip: Ipv4Addr = service.vip.parse()?;
    fill(&cluster, "l2-stateful-v4-tcp", "l2-stateful-v4/b1", vip)?;

    cluster.set_state("b1", "draining");
    cluster.apply_on("n1")?;
    let migrating = || -> Result<usize> {
        let pools = cluster.maglev_entries("n1")?;
        Ok(pools.iter().filter(|(_, entries)| entries.iter().any(|entry| entry.is_migrating())).count())
    };
    wait_until("all pools migrate", || Ok(migrating()? == POOLS))?;

    let maps = cluster.maps("n1")?;
    let key = maps.node.get().hash_key;
    let started = Instant::now();
    ensure!(maps.flows.iter(&key).count() >= FLOWS, "flows are missing");
    let walk = started.elapsed();
    let mut longest = Duration::ZERO;
    for _ in 0..40 {
        longest = longest.max(loop_delay(&cluster)?);
        thread::sleep(Duration::from_millis(250));
    }
    println!("longest delay of the agent {longest:?}; one walk through the flow tables takes {walk:?}");
    ensure!(migrating()? > 0, "the migrations ended too soon to measure anything");
    ensure!(longest < walk / 4, "too slow: the agent stalled for {longest:?}; one walk takes {walk:?}");
    ensure_flows_are_listed(&cluster)
}

/// Returns the longest delay of the agent's main task within the last seconds.
fn loop_delay(cluster: &Cluster) -> Result<Duration> {
    let delay = health_metric(cluster, "loop-delay-ms")?.context("the delay is missing")?;
    Ok(Duration::from_secs_f64(delay / 1000.0))
}

/// Inserts the flows directly into the flow table, since packets would take too long.
fn fill(cluster: &Cluster, service: &str, backend: &str, vip: Ipv4Addr) -> Result<()> {
    let maps = cluster.maps("n1")?;
    let node = maps.node.get();
    let registry = maps.registry()?;
    let service = registry.id(kind::SERVICE, service).context("no such service")? as u16;
    let backend = registry.id(kind::BACKEND, backend).context("no such backend")? as u16;
    let dst = Address::v4(u32::from_ne_bytes(vip.octets()));
    let now = now();
    let entry = |tag| {
        FlowEntry::first(tag, backend, FlowState::Established, false, now).refreshed(FlowState::Established, true, now)
    };
    let mut filled = 0;
    // Some buckets are full, so this needs more clients than flows.
    for client in 0x0b00_0000_u32.. {
        let src = Address::v4(client.to_be());
        let tuple = Tuple { src, dst, sport: 40_000_u16.to_be(), dport: HTTP_PORT.to_be(), protocol: protocol::TCP };
        let record = FlowRecord { tuple, service, since: now, serial: Serial(1), binding: Binding::NONE };
        let copy = FlowInsert { record: &record, v6: false, idle: &node.idle, now, backend_by_hash: &|_, _| None };
        filled += usize::from(maps.flows.insert(&node.hash_key, &copy, entry, |_| false) == InsertResult::Inserted);
        if filled == FLOWS {
            return Ok(());
        }
    }
    Ok(())
}
