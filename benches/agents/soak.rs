//! `soak`: shows that the heaps of three agents stop growing, during 5,000 changes and a million connections.

use anyhow::{Result, ensure};
use lab::bench::rows::Rows;
use lab::testbed::{Config, Lab, Topology};
use serde::Serialize;
use xtask::step;

use crate::flows::{open_connections, start_cluster};
use crate::process::memory;

/// Each stage ends with a row.
const STAGES: u64 = 10;
const CONNECTIONS_PER_CHANGE: u64 = 200;
/// New connections per second, while those of a change are opened.
const RATE: u64 = 20_000;
/// Most growth in the second half, in MiB. A leak of 1 KiB for each change, or of 5 bytes for each connection, exceeds it.
/// The allocator's free pages count too, and on a busy host they may still grow then.
const GROWTH_MAX_MIB: f64 = 2.0;

#[derive(Debug, Serialize)]
struct Measurement {
    changes: u64,
    connections: u64,
    /// The most anonymous resident memory that any agent has had so far, in MiB.
    own_mib: f64,
}

/// Runs the soak. The short one ends before the Raft log and the caches are full, so it checks nothing.
pub(crate) fn run(short: bool, rows: &mut Rows) -> Result<()> {
    let total = if short { 100 } else { 5_000 };
    let topology = Topology { nodes: 3, backends: 2, ..Topology::for_test("soak") };
    let mut config = Config { flows4: Some(1 << 20), ..Config::standard(&topology) };
    config.service.retain(|service| service.name == "stateful4");
    config.pool.retain(|pool| pool.name == "stateful4");
    // Open connections need memory. These end by their timeout, so that only a leak grows.
    config.flow_timeouts.insert("tcp_established".into(), "10s".into());
    let (lab, mut nodes) = start_cluster(&topology, &config)?;

    let mut own_mib: f64 = 0.0;
    let mut at_half = 0.0;
    for changes in 1..=total {
        change_weights(&lab, changes)?;
        open_connections(&mut nodes, CONNECTIONS_PER_CHANGE, RATE)?;
        for node in &nodes {
            own_mib = own_mib.max(memory(node.pid)?.0 as f64 / f64::from(1 << 20));
        }
        if changes.is_multiple_of(total / STAGES) {
            rows.push(&Measurement { changes, connections: changes * CONNECTIONS_PER_CHANGE, own_mib })?;
        }
        if changes == total / 2 {
            at_half = own_mib;
        }
    }
    ensure!(short || own_mib - at_half <= GROWTH_MAX_MIB, "the heap grew from {at_half:.1} to {own_mib:.1} MiB");
    Ok(())
}

/// Changes the two backends in turn. Their cycles are coprime, so no pair of weights returns and every Maglev table is new.
fn change_weights(lab: &Lab, change: u64) -> Result<()> {
    let (backend, cycle) = if change.is_multiple_of(2) { ("stateful4/b1", 71) } else { ("stateful4/b2", 73) };
    let weight = format!("weight={}", 20 + change / 2 % cycle);
    step::read(&mut lab.redirector("n1", &["set", "backend", backend, &weight])?).map(drop)
}
