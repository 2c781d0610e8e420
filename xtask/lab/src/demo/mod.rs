//! `cargo xtask demo`: sends requests through a cluster, shows their routes, and kills a node while clients use it.
//!
//! It compares three sources for every flow: the reply at the client, the sniffer on the network, and the nodes' maps.
//!
//! ```text
//! requests ── replies ──┐
//!         └── sniffer ──┴─ routes ── checks ── diagram, JSON, exit status
//!                 maps ─────────────┘
//! users ── node killed ── node back ── checks ── terminal, JSON, exit status
//! ```

mod diagram;
mod failover;
mod flow_routes;
pub mod kubernetes;
mod maps;
pub mod standby;

use std::io::{IsTerminal, Write, stdout};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use failover::FailoverReport;
use flow_routes::{Check, FlowRoutes};
use maps::Maps;
use parking_lot::Mutex;
use serde_json::json;
use xtask::user;

use crate::testbed::{self, Config, Lab, Topology};
use crate::traffic::{HTTP_PORT, Load, LoadReport, Response};

const LAB: &str = "demo";
/// Requests to each of the four services.
const REQUESTS_EACH: u32 = 300;
const PER_SECOND: u32 = 400;
const REQUESTS_MIN: u64 = 1000;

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
    let started = Instant::now();
    match args.other {
        Some(Other::Standby) => return run_step("two call servers and a witness in network namespaces", standby::run),
        Some(Other::Kubernetes { keep: false }) => return kubernetes::run(),
        Some(Other::Kubernetes { keep: true }) => return kubernetes::start_and_keep(),
        None => {}
    }
    let topology = Topology::new(LAB);
    let config = Config::standard(&topology).with_echo().with_holders();
    let mut lab = run_step("lab: a client, 3 nodes and 3 backends in network namespaces", || {
        testbed::bring_up(&topology, &config, false)
    })?;
    if args.keep {
        lab.keep()?;
    }
    let sniffer = lab.watch()?;
    let (load, replies) = run_step("requests from real sockets through the VIPs", || send(&lab, &config))?;
    let routes = FlowRoutes::new(&config, replies, &sniffer.finish()?);
    let maps = run_step("reading the nodes' maps", || Maps::read(&lab, &routes))?;

    let mut checks = routes.checks();
    let what = format!("every request got a reply, and there were at least {REQUESTS_MIN}");
    checks.insert(0, Check::new(what, load.ok == load.sent && load.sent >= REQUESTS_MIN, &load));
    checks.extend(maps.checks(&routes));
    println!();
    diagram::draw(&routes, &maps);
    let death =
        run_step("killing the node that holds a VIP while clients use it", || FailoverReport::run(&lab, &config))?;
    checks.extend(death.checks());
    println!();
    diagram::checks(&checks);

    if let Some(path) = &args.json {
        let seconds = started.elapsed().as_secs_f32();
        let outcome =
            json!({ "load": load, "routes": routes.totals(), "death": death, "checks": checks, "seconds": seconds });
        user::write(path, &format!("{outcome:#}\n"))?;
    }
    if args.keep {
        diagram::examples(&lab)?;
    } else {
        lab.down()?;
    }
    match checks.iter().filter(|check| !check.wrong.is_empty()).count() {
        0 => Ok(()),
        failed => bail!("{failed} of {} checks failed", checks.len()),
    }
}

/// Runs a step, and prints its name and time.
fn run_step<T>(what: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    println!("── {what}");
    let started = Instant::now();
    let result = work().with_context(|| what.to_owned())?;
    println!("   done in {:.1} s", started.elapsed().as_secs_f32());
    Ok(result)
}

/// Sends requests to all services in turn, and returns the replies.
fn send(lab: &Lab, config: &Config) -> Result<(LoadReport, Vec<Response>)> {
    let targets = config.targets(HTTP_PORT);
    let total = REQUESTS_EACH * targets.len() as u32;
    let duration = Duration::from_secs_f64(f64::from(total) / f64::from(PER_SECOND));
    let load = Load::new(targets, PER_SECOND, duration);
    let replies = Mutex::new(Vec::new());
    let received = AtomicU64::new(0);
    let record_reply = |_, response: &Response| {
        replies.lock().push(response.clone());
        progress(received.fetch_add(1, Ordering::Relaxed) + 1, u64::from(total));
    };
    let report = lab.client().run(|| load.run_until(&AtomicBool::new(false), record_reply))?;
    if stdout().is_terminal() {
        println!();
    }
    Ok((report, replies.into_inner()))
}

fn progress(received: u64, total: u64) {
    const WIDTH: u64 = 40;
    if stdout().is_terminal() && (received.is_multiple_of(20) || received == total) {
        let full = "█".repeat((received * WIDTH / total) as usize);
        print!("\r   {full:░<40} {received} of {total}");
        let _ = stdout().flush();
    }
}
