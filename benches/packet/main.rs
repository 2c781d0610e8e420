//! Time per packet of the loaded program.
//!
//! Each round measures the cell, a stateless packet, and a program that returns at once. All run under the
//! same wrapper (`redirector-bench`), in slices of 100,000 packets on one CPU at real-time priority. So a disturbance
//! of the machine affects all three. A slice is repeated up to four times if the hypervisor took the CPU away (`steal`
//! grew) or another thread did (involuntary switches grew). The last slice counts in any case. Results are medians over
//! the rounds, and their ratios. The `connection` lines have the time for all six packets of a short connection.
//!
//! All times come from `BPF_PROG_TEST_RUN`: no driver, no DMA, warm instruction cache.
//!
//! The first argument `nic` selects the other benchmark. See its module.

mod cells;
mod measure;
mod nic;
mod node;
mod programs;
mod rounds;

use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use cells::Cell;
use clap::Parser;
use lab::bench::rows::Rows;
use measure::Bench;
use redirector_dataplane::maps::route_ranges::RangeWatch;
use xtask::step;

/// Measure the XDP program. `cargo xtask bench` runs this.
#[derive(Parser)]
struct Options {
    #[arg(value_parser = ["packet", "nic"])]
    name: String,
    /// Write the rows to this file
    #[arg(long)]
    json: PathBuf,
    /// Only cells whose name starts with this. May be repeated
    #[arg(long = "cell")]
    cells: Vec<String>,
    /// Only this number of flows
    #[arg(long)]
    flows: Option<u64>,
    /// Number of rounds. `nic` needs fewer, since each of its rounds is a median of many polls
    #[arg(long, default_value = "11", default_value_if("name", "nic", "7"))]
    rounds: NonZeroUsize,
}

impl Options {
    fn selects(&self, cell: &str) -> bool {
        self.cells.is_empty() || self.cells.iter().any(|name| cell.starts_with(name.as_str()))
    }
}

fn main() -> Result<()> {
    let options = Options::parse();
    ensure!(redirector_base::process::is_root(), "BPF needs root: `cargo xtask bench packet` runs this with sudo");
    let mut rows = Rows::new(options.json.clone());
    let result = match options.name.as_str() {
        "nic" => nic::run(&options, &mut rows),
        _ => cells(&options, &mut rows),
    };
    rows.finish(result)
}

fn cells(options: &Options, rows: &mut Rows) -> Result<()> {
    // Translated replies need a route.
    redirector_base::namespace::create_network().context("cannot create a network namespace")?;
    for line in [
        format!("link add eth0 index {} type veth peer name eth1", node::IFINDEX).as_str(),
        "link set eth0 up",
        "link set eth1 up",
        "address add 10.0.0.1/16 dev eth0",
        "route add default via 10.0.0.254",
        "neighbour add 10.0.0.254 lladdr 02:00:00:00:09:09 dev eth0",
    ] {
        step::run(Command::new("ip").args(line.split(' ')))?;
    }
    fs::write("/proc/sys/net/ipv4/ip_forward", "1").context("cannot switch forwarding on")?;

    let selected = cells::ALL.iter().copied().filter(|cell| options.selects(cell.name));
    let (before_growth, others): (Vec<Cell>, Vec<Cell>) = selected.partition(|cell| cell.opens_before_growth);
    measure_on_new_node(&others, options, rows)?;
    // A table never shrinks.
    before_growth.into_iter().try_for_each(|cell| measure_on_new_node(&[cell], options, rows))
}

fn measure_on_new_node(cells: &[Cell], options: &Options, rows: &mut Rows) -> Result<()> {
    let mut bench = Bench::of(node::Node::new()?)?;
    let _route_ranges = RangeWatch::start(bench.directory())?;
    for cell in cells {
        for &flows in cell.flows.iter().filter(|flows| options.flows.is_none_or(|only| only == **flows)) {
            rows.push(&rounds::measure(&mut bench, cell, flows, options.rounds.get())?)?;
        }
    }
    Ok(())
}
