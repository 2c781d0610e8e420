//! `bench compare`: real clients and servers behind Redirector, behind other balancers, and without a balancer.
//!
//! ```text
//!  wrk, iperf3, dnsperf ─┬──────────── direct ────────────┬─► nginx, iperf3, NSD
//!                        └─► one host for each balancer ──┘
//! ```
//!
//! In each round, a workload runs once through every balancer. So a slow minute of the machine affects
//! all of them. All hosts share the machine's CPUs.

mod balancer;
mod servers;
mod slow_backend;
mod workload;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
pub(super) use balancer::start_haproxy;
use balancer::{Balancer, NAT_BACKEND};
use serde::Serialize;
use serde_json::json;
use workload::{Sample, Workload};

use super::Scope;
use super::machine::{Disturbance, DisturbanceMeter};
use super::percentiles::{Ratios, median};
use super::rows::Rows;
use crate::testbed::{Lab, Topology};

/// Rounds of the full version, and the seconds of each run.
const FULL: (usize, u32) = (7, 2);
/// The same for shorter versions. The clients take whole seconds.
const SHORT: (usize, u32) = (5, 1);

/// Options of `bench compare`.
#[derive(clap::Args, Debug)]
#[group(id = "comparison")]
#[command(next_help_heading = "Options of compare")]
pub(super) struct Args {
    /// Balancers to measure beside a direct connection
    #[arg(long = "balancer", value_enum, value_name = "NAME", value_delimiter = ',')]
    balancers: Vec<Balancer>,
    /// Workloads to run
    #[arg(long = "workload", value_enum, value_name = "NAME", value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Run only the workload with long connections and one slow backend, beside HAProxy's `leastconn`
    #[arg(long, conflicts_with_all = ["balancers", "workloads"])]
    slow_backend: bool,
}

impl Args {
    /// Returns the selected balancers. The first one is direct.
    fn balancers(&self, scope: Scope) -> Vec<Balancer> {
        let selected: &[Balancer] = match (self.balancers.as_slice(), scope) {
            ([], Scope::Overview) => &Balancer::MAIN,
            ([], _) => &Balancer::ALL,
            (named, _) => named,
        };
        Balancer::ALL.into_iter().filter(|one| *one == Balancer::Direct || selected.contains(one)).collect()
    }

    fn workloads(&self, scope: Scope) -> &[Workload] {
        match (self.workloads.as_slice(), scope) {
            ([], Scope::Overview) => &Workload::MAIN,
            ([], _) => &Workload::ALL,
            (named, _) => named,
        }
    }
}

/// The result of one workload through one balancer.
#[derive(Serialize)]
struct Row {
    workload: &'static str,
    balancer: &'static str,
    samples: usize,
    /// What `rate` counts per second.
    unit: &'static str,
    rate: Figure,
    p99_ms: Option<Figure>,
    /// CPU time of the whole machine per unit.
    cpu_us: Figure,
    /// Requests without a good reply, in all rounds.
    failed: u64,
    /// Ratio of its median rate to that of [`Balancer::peer`].
    rate_to_peer: Option<f64>,
    /// By figure.
    targets: BTreeMap<&'static str, f64>,
    #[serde(flatten)]
    disturbance: Disturbance,
}

/// The median of a value, and its shares of direct.
#[derive(Serialize)]
struct Figure {
    median: f64,
    #[serde(flatten)]
    share: Ratios,
}

impl Figure {
    /// Returns `None` if the samples lack the value.
    fn of(own: &[Sample], direct: &[Sample], value: fn(&Sample) -> Option<f64>) -> Option<Self> {
        let values = |samples: &[Sample]| samples.iter().map(value).collect::<Option<Vec<f64>>>();
        let own = values(own)?;
        let direct = values(direct)?;
        let share = Ratios::between(&own, &direct);
        Some(Self { median: median(own), share })
    }
}

/// Measures the selected workloads through the selected balancers. `rounds` replaces the number of the scope.
pub(super) fn run(args: &Args, scope: Scope, rounds: Option<usize>, rows: &mut Rows) -> Result<()> {
    let (planned, seconds) = if scope == Scope::Full { FULL } else { SHORT };
    let rounds = rounds.unwrap_or(planned);
    if !args.slow_backend {
        measure_rates(args, scope, (rounds, seconds), rows)?;
    }
    if scope != Scope::Overview && args.balancers.is_empty() && args.workloads.is_empty() {
        slow_backend::run(rounds, rows)?;
    }
    Ok(())
}

fn measure_rates(args: &Args, scope: Scope, length: (usize, u32), rows: &mut Rows) -> Result<()> {
    // With one backend, direct does the same work as the others.
    let lab = Lab::up(&Topology {
        nodes: *Balancer::SnatCluster.nodes().end(),
        backends: 1,
        ..Topology::for_test("compare")
    })?;
    lab.route_vips_on_link()?;
    lab.enable_offloads("c1")?;
    lab.enable_offloads(servers::HOST)?;
    lab.host(servers::HOST)?.ip(&[format!("address add {NAT_BACKEND}/16 dev eth0")])?;
    servers::start(&lab, servers::HOST, &[&Balancer::ALL.map(Balancer::address)[..], &[NAT_BACKEND]].concat())?;
    let mut missing = Vec::new();
    for balancer in args.balancers(scope) {
        match balancer.missing_in_kernel(&lab)? {
            Some(reason) => missing.push((balancer, reason)),
            None => balancer.start(&lab).with_context(|| format!("cannot start {}", balancer.name()))?,
        }
    }
    for &workload in args.workloads(scope) {
        let mut balancers = args.balancers(scope);
        let mut missing = missing.clone();
        if workload == Workload::Dns && balancers.contains(&Balancer::Haproxy) {
            missing.push((Balancer::Haproxy, "HAProxy does not balance UDP"));
        }
        balancers.retain(|balancer| missing.iter().all(|(other, _)| other != balancer));
        measure(&lab, workload, &balancers, length, rows)?;
        for (balancer, reason) in missing {
            rows.push(&json!({"workload": workload.name(), "balancer": balancer.name(), "not_measured": reason}))?;
        }
    }
    lab.down()
}

/// Measures one workload. The first balancer is direct.
fn measure(
    lab: &Lab,
    workload: Workload,
    balancers: &[Balancer],
    (rounds, seconds): (usize, u32),
    rows: &mut Rows,
) -> Result<()> {
    println!("  {}: {rounds} rounds of {seconds} s", workload.name());
    let meter = DisturbanceMeter::start();
    let mut samples = vec![Vec::new(); balancers.len()];
    for round in 0..rounds {
        // Each round starts with another balancer.
        for index in (0..balancers.len()).map(|turn| (round + turn) % balancers.len()) {
            let sample = workload.run(lab, balancers[index].address(), seconds);
            samples[index].push(sample.with_context(|| format!("{}, {}", workload.name(), balancers[index].name()))?);
        }
    }
    for (balancer, own) in balancers.iter().zip(&samples) {
        let figure = |value| Figure::of(own, &samples[0], value);
        let peer = balancers.iter().position(|other| Some(*other) == balancer.peer());
        let rate_to_peer = peer.map(|peer| median_rate(own) / median_rate(&samples[peer]));
        // No XDP program wins a stream on veth, so only `bench nic` has a target for bulk.
        let has_target = peer.is_some() && !matches!(workload, Workload::Upload | Workload::Download);
        let target = if *balancer == Balancer::SnatCluster { 0.95 } else { 1.0 };
        rows.push(&Row {
            workload: workload.name(),
            balancer: balancer.name(),
            samples: rounds,
            unit: workload.unit(),
            rate: figure(|sample| Some(sample.rate)).context("no rate")?,
            p99_ms: figure(|sample| sample.p99_ms),
            cpu_us: figure(|sample| Some(sample.cpu_us)).context("no CPU time")?,
            failed: own.iter().map(|sample| sample.failed).sum(),
            rate_to_peer,
            targets: has_target.then_some(("rate_to_peer", target)).into_iter().collect(),
            disturbance: meter.disturbance(),
        })?;
    }
    Ok(())
}

fn median_rate(samples: &[Sample]) -> f64 {
    median(samples.iter().map(|sample| sample.rate))
}
