//! The time and the instructions that the XDP programs need for each [cell](cells).
//!
//! [`flows`] builds the frames of real connections, and checks each one that leaves the [`node`]. The [`wrapper`] times
//! them by `BPF_PROG_TEST_RUN`: without a driver, and with a warm instruction cache. The [`interpreter`] counts their
//! instructions, which do not depend on the machine or its load.
//!
//! The first argument `nic` selects the other benchmark. See its module.

mod cells;
mod flows;
mod interpreter;
mod nic;
mod node;
mod pinned;
mod programs;
#[path = "../../redirector-ebpf/src/bench.rs"]
mod shared;
mod testbed;
mod wrapper;

use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use cells::Cell;
use clap::Parser;
use lab::bench::machine::{Disturbance, DisturbanceMeter};
use lab::bench::percentiles::median;
use lab::bench::rows::Rows;
use serde::Serialize;
use testbed::Testbed;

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
    flows: Option<usize>,
    /// Number of rounds
    #[arg(long, default_value = "7")]
    rounds: NonZeroUsize,
}

impl Options {
    fn selects(&self, cell: &str) -> bool {
        self.cells.is_empty() || self.cells.iter().any(|name| cell.starts_with(name.as_str()))
    }
}

/// The cost of a cell's packet, or of all packets of its connection.
#[derive(Serialize)]
struct Row {
    cell: &'static str,
    flows: usize,
    /// Number of rounds.
    samples: usize,
    ns: f64,
    instructions: usize,
    #[serde(flatten)]
    disturbance: Disturbance,
}

fn main() -> Result<()> {
    let options = Options::parse();
    ensure!(redirector_base::process::is_root(), "BPF needs root: `cargo xtask bench packet` runs this with sudo");
    let mut rows = Rows::new(options.json.clone());
    let result = match options.name.as_str() {
        "nic" => nic::run(&options, &mut rows),
        _ => measure_cells(&options, &mut rows),
    };
    rows.finish(result)
}

fn measure_cells(options: &Options, rows: &mut Rows) -> Result<()> {
    node::create_network()?;
    for cell in cells::ALL {
        if options.selects(cell.name) && options.flows.is_none_or(|only| only == cell.flows) {
            rows.push(&measure(cell, options.rounds.get()).with_context(|| format!("cell {}", cell.name))?)?;
        }
    }
    Ok(())
}

fn measure(cell: &'static Cell, rounds: usize) -> Result<Row> {
    let mut testbed = Testbed::new(cell, redirector_object::OBJECT)?;
    let meter = DisturbanceMeter::start();
    let times = (0..rounds).map(|_| testbed.time_round()).collect::<Result<Vec<f64>>>()?;
    let disturbance = meter.disturbance();
    let instructions = testbed.trace()?.iter().map(Vec::len).sum();
    Ok(Row {
        cell: cell.name,
        flows: cell.flows,
        samples: rounds,
        ns: median(times).round(),
        instructions,
        disturbance,
    })
}
