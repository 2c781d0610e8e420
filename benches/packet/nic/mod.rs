//! `nic`: the nodes' CPU time for a frame, in a model of a NIC.
//!
//! ```text
//!                              ┌─────────── measured ───────────┐
//!  UDP segments ─► nic_receive ─► receive ring ─► node ─► sink ─┼─► headers, which this process checks
//!                                      ▲───────── hop ──────┘
//! ```
//!
//! A veth copies each packet of a local sender before XDP sees it, and passes merged packets to the kernel's path for
//! free. A NIC does neither. Here every system gets the same wire-sized XDP frames, and the clock starts when they are
//! in the ring. Each system has its own lab, and Redirector's nodes run real agents.

mod contender;
mod device;
mod flows;
mod frame;
mod site;

use std::collections::{BTreeMap, HashMap};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use contender::{Contender, System};
use flows::{Cost, Flows, SMALL_PAYLOAD};
use frame::FULL_PAYLOAD;
use lab::bench::machine::{Disturbance, DisturbanceMeter};
use lab::bench::percentiles::{Ratios, median};
use lab::bench::rows::Rows;
use serde::Serialize;
use serde_json::json;
use site::Site;

use crate::Options;
use crate::cells::SOME_FLOWS;
use crate::flows::Side;
use crate::shared::POLL_FRAMES;

/// After this time, a flow has its replicas.
const REPLICA_AGE: Duration = Duration::from_secs(3);
/// Flows that send trains.
const BULK_FLOWS: usize = 2 * POLL_FRAMES;
/// Connections that open and close in each round.
const SHORT_FLOWS: usize = 15 * POLL_FRAMES;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Workload {
    Request,
    Reply,
    /// Trains of an upload. If replies pass the balancer, trains of a download and an ACK for each.
    Bulk,
    /// A veth does not vouch for checksums, so GRO sums each payload. This is bulk without most of that work.
    #[serde(rename = "small bulk")]
    SmallBulk,
    Connection,
}

impl Workload {
    const ALL: [Self; 5] = [Self::Request, Self::Reply, Self::Bulk, Self::SmallBulk, Self::Connection];

    fn applies_to(self, contender: Contender) -> bool {
        self != Self::Reply || contender.method.has_replies()
    }
}

#[derive(Serialize)]
struct Row {
    balancer: &'static str,
    workload: Workload,
    peer: &'static str,
    samples: usize,
    ns: f64,
    /// The peer's time divided by its own.
    lead: Ratios,
    /// Passes through a second node, for each frame or connection.
    hops: f64,
    /// Frames that were lost or wrong, in all rounds.
    faults: u32,
    #[serde(flatten)]
    disturbance: Disturbance,
}

/// A contender's open flows, and its costs in each round so far.
struct Series {
    contender: Contender,
    small: Flows,
    bulk: Flows,
    costs: BTreeMap<Workload, Vec<Cost>>,
}

/// Measures the selected contenders and their peers.
pub(crate) fn run(options: &Options, rows: &mut Rows) -> Result<()> {
    let selected = contender::ALL.iter().filter(|one| options.selects(one.name) || **one == one.method.peer());
    let selected: Vec<Contender> = selected.copied().collect();
    let mut sites = HashMap::new();
    let mut all = Vec::new();
    for (at, &Contender { system, name, .. }) in selected.iter().enumerate() {
        if selected[..at].iter().any(|earlier| earlier.system == system) {
            continue;
        }
        let Some(mut site) = Site::start(system).with_context(|| format!("cannot start {name}"))? else {
            let feature = if system == System::Ipvs { "IPVS" } else { "flowtables" };
            rows.push(&json!({"balancer": name, "not_measured": format!("this kernel has no {feature}")}))?;
            continue;
        };
        for &contender in selected.iter().filter(|one| one.system == system) {
            all.push(Series::open(&mut site, contender)?);
        }
        sites.insert(system, site);
    }
    all.sort_by_key(|series| selected.iter().position(|one| *one == series.contender));
    thread::sleep(REPLICA_AGE);

    let meter = DisturbanceMeter::start();
    for _ in 0..options.rounds.get() {
        // The machine's speed varies, so the figures that are compared must be close in time.
        for workload in Workload::ALL {
            for series in all.iter_mut().filter(|series| workload.applies_to(series.contender)) {
                series.measure(sites.get_mut(&series.contender.system).context("no lab")?, workload)?;
            }
        }
    }
    let disturbance = meter.disturbance();
    for series in &all {
        let peer = all.iter().find(|peer| peer.contender == series.contender.method.peer()).context("no peer")?;
        series.costs.keys().try_for_each(|workload| rows.push(&series.row(*workload, peer, disturbance)))?;
    }
    Ok(())
}

impl Series {
    fn open(site: &mut Site, contender: Contender) -> Result<Self> {
        let mut small = Flows::new(site, contender, SOME_FLOWS);
        let mut bulk = Flows::new(site, contender, BULK_FLOWS);
        let faults = (small.open(site)? + bulk.open(site)?).faults;
        ensure!(faults == 0, "{}: cannot open the flows: {faults} frames were lost or wrong", contender.name);
        Ok(Self { contender, small, bulk, costs: BTreeMap::new() })
    }

    fn measure(&mut self, site: &mut Site, workload: Workload) -> Result<()> {
        // The other contenders have displaced the flows from the caches.
        let warm_up = match workload {
            Workload::Request => self.small.send_small(site, Side::Client)?,
            Workload::Reply => self.small.send_small(site, Side::Backend)?,
            _ => self.bulk.send_bulk(site, 1, SMALL_PAYLOAD)?,
        };
        let cost = match workload {
            Workload::Request => self.small.send_small(site, Side::Client)?,
            Workload::Reply => self.small.send_small(site, Side::Backend)?,
            Workload::Bulk => self.bulk.send_bulk(site, POLL_FRAMES as u32, FULL_PAYLOAD)?,
            Workload::SmallBulk => self.bulk.send_bulk(site, POLL_FRAMES as u32, SMALL_PAYLOAD)?,
            Workload::Connection => {
                let mut short = Flows::new(site, self.contender, SHORT_FLOWS);
                short.open(site)? + short.close(site)?
            }
        };
        self.costs.entry(workload).or_default().push(Cost { faults: warm_up.faults + cost.faults, ..cost });
        Ok(())
    }

    /// Returns the whole nanoseconds of each round.
    fn times(&self, workload: Workload) -> Vec<f64> {
        self.costs[&workload].iter().map(|cost| cost.ns.round()).collect()
    }

    fn row(&self, workload: Workload, peer: &Self, disturbance: Disturbance) -> Row {
        let costs = &self.costs[&workload];
        Row {
            balancer: self.contender.name,
            workload,
            peer: peer.contender.name,
            samples: costs.len(),
            ns: median(self.times(workload)),
            lead: Ratios::between(&peer.times(workload), &self.times(workload)),
            hops: median(costs.iter().map(|cost| cost.hops)),
            faults: costs.iter().map(|cost| cost.faults).sum(),
            disturbance,
        }
    }
}
