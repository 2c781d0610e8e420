//! Errors in the BPF programs reach the agent's log, with a rate limit, also across a restart of the agent. If they
//! last, `status` names them.

use std::net::UdpSocket;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use aya::maps::{Map, MapData, ProgramArray};
use lab::testbed::{Config, Topology, vip4};
use lab::traffic::ECHO_PORT;
use redirector::api::view::ProblemKind;
use redirector_dataplane::program::load;
use redirector_ebpf::abi::program;
use redirector_ebpf::reason::Reason;

use crate::harness::views::problems;
use crate::harness::{Cluster, wait_until};

const PACKETS: u64 = 100;
/// Least time between two lines about one kind of error.
const INTERVAL_S: u64 = 10;
/// Port without a service, whose packets the slow path handles.
const UNUSED_PORT: u16 = 9;

/// Sends datagrams to the VIP, and waits until the node has counted them for this reason.
fn send(cluster: &Cluster, port: u16, reason: Reason) -> Result<()> {
    let before = cluster.count("n1", reason)?;
    let socket = cluster.lab.client().run(|| UdpSocket::bind("0.0.0.0:0"))??;
    for _ in 0..PACKETS {
        socket.send_to(b"anybody?", (vip4(1), port))?;
    }
    wait_until("the node has counted the datagrams", || Ok(cluster.count("n1", reason)? >= before + PACKETS))
}

/// Returns the number of packets of each error in the agent's log that contains `text`.
fn logged(cluster: &Cluster, text: &str) -> Result<Vec<u64>> {
    let log = cluster.log("n1-agent")?;
    let lines = log.lines().filter(|line| ["ERROR", "packets=", text].iter().all(|part| line.contains(part)));
    lines.map(|line| Ok(line.rsplit_once("packets=").context("no number of packets")?.1.trim().parse()?)).collect()
}

#[test]
fn errors_of_the_data_plane_are_logged() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("bpflog") };
    let cluster = &Cluster::up(&topology, Config::standard(&topology).with_echo())?;
    // ARP needs the slow path.
    send(cluster, ECHO_PORT, Reason::Served)?;
    ensure!(logged(cluster, "")?.is_empty(), "a healthy data plane has logged errors");

    missing_program_is_logged_with_a_rate_limit_by_each_agent(cluster)?;
    table_that_was_missing_without_an_agent_is_logged_by_the_next(cluster)?;
    lasting_drops_are_named_by_status(cluster)
}

fn missing_program_is_logged_with_a_rate_limit_by_each_agent(cluster: &Cluster) -> Result<()> {
    let programs = MapData::from_pin(load::directory(&cluster.pins("n1")?).join("PROGRAMS"))?;
    let mut programs = ProgramArray::try_from(Map::ProgramArray(programs))?;
    let started = Instant::now();
    for _ in 0..2 {
        programs.clear_index(&program::SLOW_PATH)?;
        send(cluster, UNUSED_PORT, Reason::TablesMissing)?;
        let dropped = cluster.count("n1", Reason::TablesMissing)?;
        wait_until("the log has all dropped packets", || {
            Ok(logged(cluster, "program is missing")?.iter().sum::<u64>() >= dropped)
        })?;
        cluster.restart_agent("n1")?;
        send(cluster, ECHO_PORT, Reason::Served)?;
    }
    let lines = logged(cluster, "program is missing")?;
    ensure!(lines.len() as u64 <= 1 + started.elapsed().as_secs() / INTERVAL_S, "too many lines: {lines:?}");
    ensure!(lines.iter().sum::<u64>() <= cluster.count("n1", Reason::TablesMissing)?, "repeated lines: {lines:?}");
    Ok(())
}

fn table_that_was_missing_without_an_agent_is_logged_by_the_next(cluster: &Cluster) -> Result<()> {
    cluster.lab.kill_agent("n1")?;
    let maps = cluster.maps("n1")?;
    let unused_table = u16::try_from(maps.pool_tables.len() - 1)?;
    let pools: Vec<_> = maps.pools.iter().take(cluster.config.pool.len() + 1).collect();
    for (id, mut pool) in (0_u32..).zip(pools.clone()) {
        pool.table = unused_table;
        maps.pools.set(id, pool);
    }
    send(cluster, ECHO_PORT, Reason::TablesMissing)?;
    for (id, pool) in (0_u32..).zip(pools) {
        maps.pools.set(id, pool);
    }
    cluster.lab.start_agent("n1")?;
    wait_until("the log has all dropped packets", || {
        Ok(logged(cluster, &format!("MAGLEV_TABLES port={ECHO_PORT} "))?.iter().sum::<u64>() == PACKETS)
    })
}

fn lasting_drops_are_named_by_status(cluster: &Cluster) -> Result<()> {
    let programs = MapData::from_pin(load::directory(&cluster.pins("n1")?).join("PROGRAMS"))?;
    ProgramArray::try_from(Map::ProgramArray(programs))?.clear_index(&program::TRANSMIT)?;
    wait_until("`status` names the drops", || {
        send(cluster, UNUSED_PORT, Reason::TablesMissing)?;
        let named = problems(cluster, "n1", ProblemKind::NodeDrops)?;
        Ok(named.iter().any(|problem| problem.subject == "n1" && problem.cause.contains("program is missing")))
    })
}
