//! Measures a cell in rounds, and computes its figures.

use std::collections::BTreeMap;

use anyhow::Result;
use lab::bench::machine::{Disturbance, DisturbanceMeter, Slices};
use lab::bench::percentiles::{Ratios, median};
use serde::Serialize;

use crate::cells::Cell;
use crate::measure::Bench;

/// The result of one cell with one number of flows.
#[derive(Debug, Serialize)]
pub(crate) struct Measurement {
    cell: String,
    flows: u64,
    samples: usize,
    ns_median: f64,
    floor_ns_median: f64,
    wrapper_ns_median: f64,
    /// Time without the wrapper, in the round with the median ratio to a stateless packet.
    net_ns_median: f64,
    /// The same for a stateless packet in that round.
    stateless_ns_median: f64,
    /// The ratio of these two.
    packets: Ratios,
    #[serde(flatten)]
    ratios: Ratios,
    #[serde(flatten)]
    disturbance: Disturbance,
    #[serde(flatten)]
    slices: Slices,
    /// By figure.
    targets: BTreeMap<&'static str, f64>,
}

/// Nanoseconds per packet, by round.
#[derive(Default)]
pub(crate) struct Rounds {
    own: Vec<f64>,
    floor: Vec<f64>,
    wrapper: Vec<f64>,
    /// One stateless packet, without the wrapper.
    stateless: Vec<f64>,
    disturbance: Disturbance,
    slices: Slices,
}

impl Rounds {
    pub(crate) fn measure(bench: &mut Bench, cell: &Cell, flows: u64, rounds: usize) -> Result<Self> {
        bench.prepare(cell, flows)?;
        bench.slices();
        let mut measured = Self::default();
        let meter = DisturbanceMeter::start();
        let packets = cell.segments.len() as f64;
        for _ in 0..rounds {
            measured.floor.push(packets * bench.floor(cell, flows)?);
            measured.own.push(bench.cell(cell, flows)?);
            let wrapper = bench.wrapper(cell, flows)?;
            measured.wrapper.push(packets * wrapper);
            measured.stateless.push((bench.stateless(cell)? - wrapper).round());
        }
        measured.disturbance = meter.disturbance();
        measured.slices = bench.slices();
        Ok(measured)
    }

    /// Returns the figures. The target is a number of stateless packets.
    pub(crate) fn row(&self, cell: &str, flows: u64, target: Option<f64>) -> Measurement {
        let net: Vec<f64> =
            self.own.iter().zip(&self.wrapper).map(|(own, wrapper)| (own - wrapper).max(0.0).round()).collect();
        // The machine's speed varies, so two separate medians could be from a slow and from a fast round.
        let mut pairs: Vec<(f64, f64)> = net.iter().copied().zip(self.stateless.iter().copied()).collect();
        pairs.sort_by(|one, other| (one.0 / one.1).total_cmp(&(other.0 / other.1)));
        let (net_ns, stateless_ns) = pairs[(pairs.len() - 1) / 2];

        Measurement {
            cell: cell.to_owned(),
            flows,
            samples: self.own.len(),
            ns_median: median(self.own.clone()),
            floor_ns_median: median(self.floor.clone()),
            wrapper_ns_median: median(self.wrapper.clone()),
            net_ns_median: net_ns,
            stateless_ns_median: stateless_ns,
            packets: Ratios { ratio_median: net_ns / stateless_ns, ..Ratios::between(&net, &self.stateless) },
            ratios: Ratios::between(&self.own, &self.floor),
            disturbance: self.disturbance,
            slices: self.slices,
            targets: target.map(|target| ("packets.ratio_median", target)).into_iter().collect(),
        }
    }
}
