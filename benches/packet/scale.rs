//! `scale`: time per packet and memory of the maps with many flows, services, backends or nodes.
//!
//! Measures like the default benchmark. The packets use all services, Maglev entries and slots in turn.

use std::fs;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use aya::maps::MapData;
use lab::bench::rows::Rows;
use redirector_dataplane::program::loader::PIN_PREFIX;
use serde::Serialize;

use crate::Options;
use crate::cells::{Cell, Table, Varies, cell};
use crate::measure::Bench;
use crate::node::Node;
use crate::rounds::{Measurement, Rounds};

/// Number of flows while something else is varied. Enough to use every Maglev entry and slot.
const FLOWS: u64 = 100_000;

#[derive(Debug, Serialize)]
struct Row {
    /// The varied quantity.
    axis: &'static str,
    count: u64,
    /// Memory of all maps of the node.
    memory_bytes: u64,
    #[serde(flatten)]
    measurement: Measurement,
}

pub(crate) fn run(options: &Options, rows: &mut Rows) -> Result<()> {
    let rounds = if options.short { 5 } else { 15 };
    let steps = |all: &[u64], few: &[u64]| if options.short { few.to_vec() } else { all.to_vec() };
    for flows in steps(&[1, 10, 100, 1_000, 10_000, 100_000, 1_000_000, 4_000_000], &[1, 1_000, 100_000, 1_000_000]) {
        // Use twice as many flow entries as flows, as an operator would.
        let bench = load(&Size { flows, ..Size::LEAST })?;
        let mut point = Point { bench, axis: "flows", count: flows, rounds, rows };
        point.measure(&cell("stateless", 81, Table::Empty), flows)?;
        point.measure(&cell("stateful", 84, Table::Known), flows)?;
    }
    for services in steps(&[1, 10, 100, 1_000, 10_000], &[1, 1_000]) {
        let bench = load(&Size { services, ..Size::LEAST })?;
        let mut point = Point { bench, axis: "services", count: services, rounds, rows };
        let cell = Cell { varies: Varies::Port, ..cell("stateless", 1_000, Table::Empty) };
        point.measure(&cell, services)?;
    }
    for backends in steps(&[1, 4, 16, 64, 256, 1_024, 4_096], &[1, 64, 1_024]) {
        let bench = load(&Size { backends, ..Size::LEAST })?;
        let mut point = Point { bench, axis: "backends", count: backends, rounds, rows };
        point.measure(&cell("stateless", 81, Table::Empty), FLOWS)?;
    }
    for nodes in steps(&[2, 3, 4, 8, 16, 32, 64], &[3, 8, 64]) {
        let bench = load(&Size { nodes, ..Size::LEAST })?;
        let mut point = Point { bench, axis: "nodes", count: nodes, rounds, rows };
        point.measure(&cell("stateless", 81, Table::Empty), FLOWS)?;
        point.measure(&cell("stateful", 84, Table::Known), FLOWS)?;
        point.measure(&cell("stateful, entering", 84, Table::Shared), FLOWS)?;
    }
    Ok(())
}

/// Loads a node of this size.
fn load(size: &Size) -> Result<Bench> {
    Bench::of(Node::of(&text(size), 1)?)
}

/// A loaded node, at one point of an axis.
struct Point<'a> {
    bench: Bench,
    axis: &'static str,
    count: u64,
    rounds: usize,
    rows: &'a mut Rows,
}

impl Point<'_> {
    fn measure(&mut self, cell: &Cell, flows: u64) -> Result<()> {
        let rounds = Rounds::measure(&mut self.bench, cell, flows, self.rounds)?;
        let measurement = rounds.row(cell.name, flows, None);
        let memory_bytes = memory(self.bench.directory())?;
        self.rows.push(&Row { axis: self.axis, count: self.count, memory_bytes, measurement })
    }
}

/// The size of a node's configuration and tables.
struct Size {
    flows: u64,
    services: u64,
    backends: u64,
    nodes: u64,
}

impl Size {
    const LEAST: Self = Self { flows: FLOWS, services: 1, backends: 2, nodes: 2 };
}

/// A configuration of this size. Port 81 is a stateless service, port 84 a stateful one. More stateless services start
/// at port 1000.
fn text(size: &Size) -> String {
    let places = (size.flows * 2).next_power_of_two().max(4096);
    let mut text = format!(
        "[node]\nid = 1\npin_dir = \"PINS\"\n[cluster]\nkey = \"000102030405060708090a0b0c0d0e0f\"\n\
         ca = \"ca.crt\"\ncertificate = \"node.crt\"\nprivate_key = \"node.key\"\n\
         [map_sizes]\nflows4 = {places}\nflows6 = 4096\n[[interface]]\nname = \"eth0\"\n[[vip]]\naddress = \"198.51.100.1\"\n"
    );
    for id in 1..=size.nodes {
        text += &format!("[[member]]\nname = \"n{id}\"\naddress = \"10.0.0.{id}\"\ninterface = \"eth0\"\n");
    }
    let mut service = |port: u64, stateful: bool| {
        text += &format!(
            "[[service]]\nname = \"s{port}\"\nvip = \"198.51.100.1\"\nprotocol = \"tcp\"\nports = {port}\npool = \"pool\"\n\
             stateful = {stateful}\n"
        );
    };
    service(81, false);
    service(84, true);
    (0..size.services).for_each(|number| service(1_000 + number, false));
    text += "[[pool]]\nname = \"pool\"\nmode = \"ipip\"\n";
    for number in 0..size.backends {
        let high = number / 250;
        let low = number % 250 + 1;
        text += &format!(
            "[[pool.backend]]\nname = \"b{number}\"\naddress = \"10.1.{high}.{low}\"\n\
             [[pool.backend.path]]\ninterface = \"eth0\"\nnext_hop = \"10.0.0.254\"\n"
        );
    }
    text
}

/// Memory in bytes of all maps that are pinned in a directory, as accounted by the kernel.
fn memory(directory: &Path) -> Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PIN_PREFIX) {
            continue;
        }
        let Ok(map) = MapData::from_pin(entry.path()) else { continue };
        let text = fs::read_to_string(format!("/proc/self/fdinfo/{}", map.fd().as_fd().as_raw_fd()))?;
        let bytes = text.lines().find_map(|line| line.strip_prefix("memlock:")?.trim().parse::<u64>().ok());
        sum += bytes.context("the kernel reports no memory for a map")?;
    }
    Ok(sum)
}
