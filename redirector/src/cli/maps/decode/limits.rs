//! Decodes shed levels and rate limits. Each limit is a time: when its burst is wholly available again.

use anyhow::Result;
use aya::maps::{Map, PerCpuArray};
use redirector_base::clock::now;
use redirector_ebpf::pipeline::admission::LEVEL_MAX;

use super::{Contents, Decoder, all};
use crate::cli::maps::entry::entry;

/// The names of [`redirector_ebpf::tables::RateLimit`], by number.
const NAMES: [&str; redirector_ebpf::tables::BUDGETS as usize] = ["new-flows", "inserts", "replies"];

pub(in crate::cli::maps) fn per_cpu(decoder: &Decoder) -> Result<Contents<'_>> {
    let node = &decoder.node;
    let rates = [node.new_flows, node.flow_inserts_per_s, node.replies];
    let map = PerCpuArray::<_, u64>::try_from(Map::PerCpuArray(decoder.pin("RATE_LIMITS")?))?;
    let limits = NAMES.into_iter().zip(rates).zip(all(map.iter(), "RATE_LIMITS")?);
    Ok(Contents::of(limits.map(|((name, rate), cpus)| {
        let busiest = cpus.iter().copied().max().unwrap_or(0);
        entry!(limit: name => is_on: rate != 0, per_second_and_cpu: rate, refilled_in_us: left_us(busiest))
    })))
}

pub(in crate::cli::maps) fn shed_levels(decoder: &Decoder) -> Result<Contents<'_>> {
    let map = PerCpuArray::<_, u64>::try_from(Map::PerCpuArray(decoder.pin("SHED_RELIEF")?))?;
    let reliefs = map.get(&0, 0)?.to_vec();
    Ok(Contents::of((0u32..).zip(reliefs).map(|(cpu, relief)| {
entry!(cpu: cpu => shed_level: decoder.node.shed_level.min(LEVEL_MAX.saturating_sub(relief as u8)))
})))
}

/// Decodes the limits that are not refilled yet. The others are as good as unused.
pub(in crate::cli::maps) fn per_source(decoder: &Decoder) -> Result<Contents<'_>> {
    let cells = decoder.array::<u64>("SOURCE_LIMITS")?.into_iter().map(|(cell, time)| (cell, left_us(time)));
    let in_use = cells.filter(|(_, left_us)| *left_us != 0);
    Ok(Contents::of(in_use.map(|(cell, left_us)| entry!(hash: cell => refilled_in_us: left_us).at(cell))))
}

fn left_us(time_ns: u64) -> u64 {
    time_ns.saturating_sub(now()) / 1000
}
