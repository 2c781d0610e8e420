//! Benchmarks of agents in a real cluster: `replicate` measures flow replication, `cpu` CPU time and memory, and
//! `soak` the growth of the heap.
//!
//! Agents run in the network namespaces of a lab, as users run them. The benchmark creates flows with
//! `BPF_PROG_TEST_RUN` on the node's loaded program. So flow entries, flow events and replication are real, and no time
//! goes into the transport of packets to the node.

mod cpu;
mod flows;
mod process;
mod replicate;
#[expect(dead_code, reason = "the model of a NIC uses the rest")]
#[path = "../../redirector-ebpf/src/bench.rs"]
mod shared;
mod soak;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use lab::bench::rows::Rows;

/// Measure agents. `cargo xtask bench` runs this.
#[derive(Parser)]
struct Options {
    #[arg(value_parser = ["replicate", "cpu", "soak"])]
    name: String,
    /// Run fewer and shorter steps
    #[arg(long)]
    short: bool,
    /// Write the rows to this file
    #[arg(long)]
    json: PathBuf,
}

fn main() -> Result<()> {
    let Options { name, short, json } = Options::parse();
    let mut rows = Rows::new(json);
    match name.as_str() {
        "replicate" => replicate::run(short, &mut rows),
        "cpu" => cpu::run(short, &mut rows),
        _ => soak::run(short, &mut rows),
    }
}
