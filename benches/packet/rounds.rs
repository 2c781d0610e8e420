//! Measures a cell in rounds, and computes its figures.

use anyhow::Result;
use lab::bench::machine::{Disturbance, DisturbanceMeter, Slices};
use lab::bench::percentiles::Ratios;
use serde::Serialize;

use crate::cells::Cell;
use crate::measure::Bench;

/// The result of one cell with one number of flows.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    cell: &'static str,
    flows: u64,
    /// Number of rounds.
    samples: usize,
    /// Time without the wrapper, in the round with the median ratio to a stateless packet.
    ns: f64,
    /// The time of a stateless packet in that round.
    stateless_ns: f64,
    /// The ratio of these two.
    packets: Ratios,
    #[serde(flatten)]
    disturbance: Disturbance,
    #[serde(flatten)]
    slices: Slices,
}

pub(crate) fn measure(bench: &mut Bench, cell: &Cell, flows: u64, rounds: usize) -> Result<Row> {
    bench.prepare(cell, flows)?;
    let meter = DisturbanceMeter::start();
    let mut own = Vec::new();
    let mut stateless = Vec::new();
    for _ in 0..rounds {
        let wrapped = bench.cell(cell, flows)?;
        let wrapper = bench.wrapper(cell, flows)?;
        own.push((wrapped - wrapper * cell.segments.len() as f64).max(0.0).round());
        stateless.push((bench.stateless(cell)? - wrapper).round());
    }

    // The machine's speed varies, so two separate medians could be from a slow and from a fast round.
    let mut pairs: Vec<(f64, f64)> = own.iter().copied().zip(stateless.iter().copied()).collect();
    pairs.sort_by(|one, other| (one.0 / one.1).total_cmp(&(other.0 / other.1)));
    let (ns, stateless_ns) = pairs[(rounds - 1) / 2];

    Ok(Row {
        cell: cell.name,
        flows,
        samples: rounds,
        ns,
        stateless_ns,
        packets: Ratios { ratio_median: ns / stateless_ns, ..Ratios::between(&own, &stateless) },
        disturbance: meter.disturbance(),
        slices: bench.slices(),
    })
}
