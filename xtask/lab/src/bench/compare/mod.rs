//! `bench compare`: real clients and servers behind Redirector, behind other balancers, and without a balancer.
//!
//! ```text
//!  wrk, iperf3 ─┬──────────── direct ────────────┬─► nginx, iperf3
//!               └─► one host for each balancer ──┘
//! ```
//!
//! In each round, a workload runs once through every balancer. So a slow minute of the machine affects all of them. All
//! hosts share the machine's CPUs. The switch segments the packets of hosts with TSO in software, as a NIC would in hardware.

mod balancer;
mod servers;
mod workload;

use anyhow::{Context as _, Result};
use balancer::Balancer;
pub(super) use balancer::start_haproxy;
use clap::ValueEnum as _;
use serde::Serialize;
use serde_json::json;
use workload::{Sample, Workload};

use super::machine::{Disturbance, DisturbanceMeter};
use super::percentiles::{Ratios, median};
use super::rows::{ROUNDS_MIN, Rows};
use crate::testbed::{Lab, Topology};

/// Options of `bench compare`.
#[derive(clap::Args, Debug)]
#[group(id = "comparison")]
#[command(next_help_heading = "Options of compare")]
pub(super) struct Args {
    /// Balancers to measure beside a direct connection
    #[arg(long = "balancer", value_enum, value_name = "NAME", value_delimiter = ',', requires = "names")]
    balancers: Vec<Balancer>,
    /// Workloads to run
    #[arg(long = "workload", value_enum, value_name = "NAME", value_delimiter = ',', requires = "names")]
    workloads: Vec<Workload>,
}

impl Args {
    fn selects(&self, balancer: Balancer) -> bool {
        balancer == Balancer::Direct || self.balancers.is_empty() || self.balancers.contains(&balancer)
    }

    fn workloads(&self) -> &[Workload] {
        if self.workloads.is_empty() { Workload::value_variants() } else { &self.workloads }
    }
}

/// The result of one workload through one balancer.
#[derive(Serialize)]
struct Row {
    workload: &'static str,
    balancer: &'static str,
    /// Number of rounds.
    samples: usize,
    /// What `rate` counts per second.
    unit: &'static str,
    rate: Rate,
    /// Requests without a good reply, in all rounds.
    failed: u64,
    #[serde(flatten)]
    disturbance: Disturbance,
}

#[derive(Serialize)]
struct Rate {
    median: f64,
    /// Its share of direct.
    #[serde(flatten)]
    share: Ratios,
}

/// Measures the selected workloads through the selected balancers.
pub(super) fn run(args: &Args, rounds: Option<usize>, rows: &mut Rows) -> Result<()> {
    // With one backend, direct does the same work as the others.
    let lab = Lab::up(&Topology {
        nodes: *Balancer::SnatCluster.nodes().end(),
        backends: 1,
        ..Topology::for_test("compare")
    })?;
    lab.route_vips_on_link()?;
    lab.enable_offloads("c1")?;
    lab.enable_offloads(servers::HOST)?;
    servers::start(&lab, &Balancer::ALL.map(Balancer::address))?;

    let mut balancers = Vec::new();
    for balancer in Balancer::ALL.into_iter().filter(|balancer| args.selects(*balancer)) {
        if let Some(reason) = balancer.missing_in_kernel(&lab)? {
            rows.push(&json!({"balancer": balancer.name(), "not_measured": reason}))?;
            continue;
        }
        balancer.start(&lab).with_context(|| format!("cannot start {}", balancer.name()))?;
        balancers.push(balancer);
    }
    for &workload in args.workloads() {
        measure(&lab, workload, &balancers, rounds.unwrap_or(ROUNDS_MIN), rows)?;
    }
    lab.down()
}

/// Measures one workload. The first balancer is direct.
fn measure(lab: &Lab, workload: Workload, balancers: &[Balancer], rounds: usize, rows: &mut Rows) -> Result<()> {
    let meter = DisturbanceMeter::start();
    let mut samples = vec![Vec::new(); balancers.len()];
    for round in 0..rounds {
        // Each round starts with another balancer.
        for index in (0..balancers.len()).map(|turn| (round + turn) % balancers.len()) {
            let sample = workload.run(lab, balancers[index].address());
            samples[index].push(sample.with_context(|| format!("{}, {}", workload.name(), balancers[index].name()))?);
        }
    }

    let rates = |samples: &[Sample]| samples.iter().map(Sample::rate).collect::<Vec<f64>>();
    for (balancer, own) in balancers.iter().zip(&samples) {
        rows.push(&Row {
            workload: workload.name(),
            balancer: balancer.name(),
            samples: rounds,
            unit: workload.unit(),
            rate: Rate { median: median(rates(own)), share: Ratios::between(&rates(own), &rates(&samples[0])) },
            failed: own.iter().map(|sample| sample.failed).sum(),
            disturbance: meter.disturbance(),
        })?;
    }
    Ok(())
}
