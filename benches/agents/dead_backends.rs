//! `dead-backends`: the CPU time of an agent whose 10,000 backends have all stopped responding.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use lab::bench::machine::{Disturbance, DisturbanceMeter};
use lab::bench::rows::Rows;
use serde::Serialize;
use xtask::step;

use crate::sites::Site;

const SERVICES: usize = 500;
const BACKENDS_EACH: usize = 20;

/// A timeout counts as certain after 5 s, and the agent then decides about each backend once more.
const SETTLE_TIME: Duration = Duration::from_secs(8);

#[derive(Debug, Serialize)]
struct Measurement {
    services: usize,
    backends_each: usize,
    /// CPU time while all backends are alive, in percent of one core.
    idle_cpu_pct: f64,
    /// The same while all are dead.
    dead_cpu_pct: f64,
    #[serde(flatten)]
    disturbance: Disturbance,
}

/// Measures one agent before and after the death of its backends.
pub(crate) fn run(short: bool, rows: &mut Rows) -> Result<()> {
    // Whole intervals of the agent's periodic repair.
    let seconds = if short { 5 } else { 15 };
    let meter = DisturbanceMeter::start();
    let site = Site::new(1, SERVICES, BACKENDS_EACH)?;
    site.start()?;
    let idle_cpu_pct = measure(&site, "alive", seconds)?;

    site.lab.refuse("b1", "drop")?;
    site.lab.process("n1-agent")?.wait_until("no backend is alive", || {
        let list = step::read(&mut site.lab.redirector("n1", &["get", "backends", "-o", "json"])?)?;
        Ok(list.matches("no path to it is alive").count() >= SERVICES * BACKENDS_EACH)
    })?;
    thread::sleep(SETTLE_TIME);
    let dead_cpu_pct = measure(&site, "dead", seconds)?;

    rows.push(&Measurement {
        services: SERVICES,
        backends_each: BACKENDS_EACH,
        idle_cpu_pct,
        dead_cpu_pct,
        disturbance: meter.disturbance(),
    })
}

/// Prints the agent's CPU time with its busiest threads, and returns it in percent of one core.
fn measure(site: &Site, state: &str, seconds: u64) -> Result<f64> {
    let share = site.cpu_time(seconds)?;
    let threads: Vec<String> = share.threads.iter().take(4).map(|(name, pct)| format!("{name} {pct:.1}")).collect();
    println!("{} backends {state}: {:.1} % of a core ({})", SERVICES * BACKENDS_EACH, share.all, threads.join(", "));
    Ok(share.all)
}
