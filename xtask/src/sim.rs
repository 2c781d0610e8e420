//! Builds the simulation, and runs it.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Args as ClapArgs;

use crate::build::{Profile, SIM};
use crate::setup::{self, Purpose};
use crate::step;

/// So many seeds of sites must reach all states and packet reasons.
const COVERAGE_SEEDS: u64 = 20;

/// Seeds to run.
#[derive(ClapArgs, Debug)]
pub struct Args {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed.
    #[arg(long = "seed", value_name = "FIRST", default_value_t = 1)]
    first: u64,
    /// Simulate a group with hot standby instead: leases, tokens and commits.
    #[arg(long)]
    standby: bool,
    /// Simulate only sites of this kind: tier, tunnels, nat, snat, two-servers, database, floating or cluster.
    #[arg(long, conflicts_with = "standby")]
    kind: Option<String>,
}

/// Runs a site under virtual time and faults, once for each seed. A failed seed prints how to replay it.
pub(crate) fn command(args: &Args) -> Result<()> {
    let built = setup::install_during(Purpose::Build, || Profile::Dev.build(&[SIM]))?;
    let mut sim = seeds(built.program(SIM)?, args.first, args.seeds);
    if let Some(kind) = &args.kind {
        sim.args(["--kind", kind]);
    }
    step::run(sim.args(args.standby.then_some("--standby")))
}

/// Runs all simulations with `count` seeds, starting at `first`.
pub(crate) fn run(program: &Path, first: u64, count: u64) -> Result<()> {
    step::run(seeds(program, first, count).args(["--kind", "cluster"]))?;
    step::run(seeds(program, first, count).args((count >= COVERAGE_SEEDS).then_some("--require-coverage")))?;
    step::run(seeds(program, first, count).arg("--standby"))
}

fn seeds(program: &Path, first: u64, count: u64) -> Command {
    let mut sim = Command::new(program);
    sim.args(["--seeds", &count.to_string(), "--seed", &first.to_string()]);
    sim
}
