//! `bench failover`: measures how long each fault interrupts a stream through a real cluster, and what else it breaks.
//!
//! Each run of a fault chooses a random victim, and another node as ingress. It streams a flow that the victim owns,
//! beside long TCP connections, and injects the fault at a random time. When replies come again or a time limit ends,
//! it heals the cluster. [`host_death`] has the comparison with keepalived.

mod cluster;
mod figures;
pub(super) mod host_death;
mod keepalived;
mod scenario;
mod site;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum as _;
use cluster::Cluster;
use fastrand::Rng;
use figures::{Kill, Outcome};
use scenario::Scenario;

use super::name_of;
use super::rows::{ROUNDS_MIN, Rows};

/// Rate of the stream that measures a gap. It has one flow, so the precision is 0.5 ms.
const DATAGRAMS_PER_SECOND: u32 = 2_000;

/// Options of `bench failover`.
#[derive(clap::Args, Debug)]
#[group(id = "failover")]
#[command(next_help_heading = "Options of failover")]
pub(super) struct Args {
    /// Heartbeat profile: `standard` (100 ms × 3), `fast` (10 ms × 3) or `extreme` (3 ms × 3)
    #[arg(long, value_enum, default_value = "fast")]
    profile: Profile,
    /// Runs of each fault. Default: 50, or 3 in a short version
    #[arg(long)]
    kills: Option<u32>,
    /// Faults to inject. Default: all
    #[arg(long = "fault", value_enum, value_name = "NAME")]
    scenarios: Vec<Scenario>,
    /// Seed of an earlier run, to repeat its random choices
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Profile {
    Standard,
    Fast,
    Extreme,
}

/// Runs all faults, and prints the results.
pub(super) fn run(args: &Args, short: bool, rows: &mut Rows) -> Result<()> {
    let kills = args.kills.unwrap_or(if short { ROUNDS_MIN as u32 } else { 50 });
    ensure!(kills > 0, "--kills 0 measures nothing");
    let seed = args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
    println!("failover: profile {}, {kills} kills each, seed {seed}", name_of(args.profile));
    let scenarios =
        if args.scenarios.is_empty() { Scenario::value_variants().to_vec() } else { args.scenarios.clone() };
    let mut failed = Vec::new();
    let mut up = None;
    for scenario in scenarios {
        let name = name_of(scenario);
        let description = scenario.to_possible_value().and_then(|value| value.get_help().map(ToString::to_string));
        println!("\n{name}: {}", description.unwrap_or_default());
        let mut results = Vec::new();
        if let Err(error) = run_scenario(args, scenario, kills, seed, &mut up, &mut results) {
            println!("  FAILED: {error:#}");
            failed.push(name);
        }
        if !results.is_empty() {
            rows.push(&Outcome::of(scenario, args.profile, results))?;
        }
    }
    ensure!(failed.is_empty(), "not all runs of {} succeeded", failed.join(", "));
    Ok(())
}

/// Number of faults for which one cluster is used. After more, flap damping delays the return of nodes and paths.
const MAX_FAULTS_PER_SYSTEM: u32 = 5;

/// Runs a scenario `kills` times. `up` keeps the cluster for the next run, unless a failure leaves its state unknown.
fn run_scenario(
    args: &Args,
    scenario: Scenario,
    kills: u32,
    seed: u64,
    up: &mut Option<Cluster>,
    results: &mut Vec<Kill>,
) -> Result<()> {
    let mut random = Rng::with_seed(seed);
    for number in 1..=kills {
        let is_worn = scenario.is_death() && kills > MAX_FAULTS_PER_SYSTEM && number % MAX_FAULTS_PER_SYSTEM == 1;
        let cluster = match up.take().filter(|cluster| cluster.testbed == scenario.testbed() && !is_worn) {
            Some(cluster) => cluster,
            None => Cluster::up(args.profile, scenario.testbed())?,
        };
        let kill = cluster.run(scenario, number, &mut random).with_context(|| format!("run {number} of {kills}"))?;
        println!("  {number:>3} of {kills}: {}, gap {:.1} ms", kill.node, kill.during.gap_max_us as f64 / 1e3);
        results.push(kill);
        *up = Some(cluster);
    }
    Ok(())
}
