//! `cargo xtask demo`: kills a node of a cluster while clients use it, and checks what they saw.

mod check;
mod failover;
pub mod kubernetes;
pub mod standby;

use std::path::{self, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use check::Check;
use failover::FailoverReport;
use serde_json::json;
use xtask::user;

use crate::testbed::{self, Config, Lab, Topology, vip4};

const LAB: &str = "demo";

/// Options of `cargo xtask demo`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    other: Option<Other>,
    /// Leave the lab up, and print the address of its console
    #[arg(long)]
    keep: bool,
    /// Write the result to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Run this redirector, such as a downloaded release, and compile only the lab
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum Other {
    /// Kill the host of a call server under 100 calls: once with checkpoints, and once without
    Standby,
    /// Install the Helm chart in a real Kubernetes cluster, create a Service, and cut the power of a node
    Kubernetes {
        /// Cut no power, and leave the cluster up
        #[arg(long)]
        keep: bool,
    },
}

pub(crate) fn command(args: Args) -> Result<()> {
    match args.other {
        Some(Other::Standby) => run_step("two call servers and a witness in network namespaces", standby::run),
        Some(Other::Kubernetes { keep: false }) => kubernetes::run(),
        Some(Other::Kubernetes { keep: true }) => kubernetes::start_and_keep(),
        None => run_cluster(&args),
    }
}

fn run_cluster(args: &Args) -> Result<()> {
    let started = Instant::now();
    if let Some(program) = &args.program {
        ensure!(program.is_file(), "--program: there is no file {}", program.display());
        let program = path::absolute(program)?;
        testbed::BUILT_BINARY.get_or_init(|| program);
    }

    let topology = Topology::new(LAB);
    let config = Config::standard(&topology).with_echo().with_holders();
    println!("── Cluster");
    println!("   a client, {} nodes and {} backends, in network namespaces", topology.nodes, topology.backends);
    println!("   {} VIPs: IPv4 and IPv6, with stateless and stateful services", config.vip.len());
    let mut lab = testbed::bring_up(&topology, &config, false).context("cannot start the cluster")?;
    if args.keep {
        lab.keep()?;
    }

    let death = FailoverReport::run(&lab, &config)?;
    death.print_duties(&lab.nodes());
    let checks = death.checks();
    println!("── Result");
    checks.iter().for_each(Check::print);

    if let Some(path) = &args.json {
        let outcome = json!({ "death": death, "checks": checks, "seconds": started.elapsed().as_secs_f32() });
        user::write(path, &format!("{outcome:#}\n"))?;
    }
    if args.keep {
        print_examples(&lab, args.program.is_some())?;
    } else {
        lab.down()?;
    }
    check::ensure_all_hold(&checks)
}

/// Starts the console of a kept lab, and prints commands to try.
fn print_examples(lab: &Lab, has_own_program: bool) -> Result<()> {
    let exec = format!("cargo xtask lab exec --name {LAB}");
    let program = testbed::binary()?;
    println!("── The lab stays up. Watch http://{}/ while you try:", lab.start_console()?);
    if has_own_program {
        // `lab heal` starts the agent again.
        println!("   export REDIRECTOR_BIN={}", program.display());
    }
    println!("   {exec} c1 -- curl http://{}/", vip4(1));
    println!("   {exec} n1 -- {} \\", program.display());
    println!("       maps slots --watch --config {}", lab.config_file("n1").display());
    println!("   cargo xtask lab fault --name {LAB} kill n1; cargo xtask lab heal --name {LAB}");
    println!("   cargo xtask lab down --name {LAB}");
    Ok(())
}

/// Runs a step, and prints its name and time.
fn run_step<T>(what: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    println!("── {what}");
    let started = Instant::now();
    let result = work().with_context(|| what.to_owned())?;
    println!("   done in {:.1} s", started.elapsed().as_secs_f32());
    Ok(result)
}
