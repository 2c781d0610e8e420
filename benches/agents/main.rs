//! Benchmarks of agents in a real cluster: `replicate` measures flow replication, `cpu` CPU time and memory, `sites`
//! how one node copes with many services, and `dead-backends` with their death.
//!
//! Agents run in the network namespaces of a lab, as users run them. The benchmark creates flows with
//! `BPF_PROG_TEST_RUN` on the node's loaded program. So flow entries, flow events and replication are real, and no time
//! goes into the transport of packets to the node.

mod cpu;
mod dead_backends;
mod flows;
mod process;
mod replicate;
mod sites;

use anyhow::{Context as _, Result, bail};
use lab::bench::rows::Rows;

fn main() -> Result<()> {
    // `--short` runs fewer and shorter steps.
    let mut short = false;
    let mut json = None;
    let mut name = None;
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--short" => short = true,
            "--json" => json = Some(arguments.next().context("--json needs a file")?.into()),
            // Cargo adds this argument to every bench.
            "--bench" => {}
            _ if name.is_none() && !argument.starts_with('-') => name = Some(argument),
            other => {
                bail!("unknown argument {other}; usage: replicate|cpu|sites|dead-backends [--short] [--json FILE]")
            }
        }
    }
    let mut rows = Rows::new(json, None);
    match name.as_deref() {
        Some("replicate") => replicate::run(short, &mut rows),
        Some("cpu") => cpu::run(short, &mut rows),
        Some("sites") => sites::run(short, &mut rows),
        Some("dead-backends") => dead_backends::run(short, &mut rows),
        _ => bail!("no benchmark given: name replicate, cpu, sites or dead-backends"),
    }
}
