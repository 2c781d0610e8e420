//! Decoders for `maps dump`: shed levels and rate limits. A limit (GCRA) is stored as the time at which its whole
//! burst is available again.

use anyhow::Result;
use aya::maps::{Map, PerCpuArray};
use redirector_base::clock::now;
use redirector_ebpf::pipeline::admission::LEVEL_MAX;
use redirector_ebpf::pipeline::route::ROUNDS_PER_S;
use redirector_ebpf::tables::{RATE_LIMITS, UNSENT_REPLIES_PER_S};

use super::{Contents, Decoder, entries_of, nonzero};
use crate::cli::maps::entry::entry;

/// The names of [`redirector_ebpf::tables::RateLimit`], by number.
const NAMES: [&str; RATE_LIMITS] = ["new-flows", "inserts", "replies", "unsent-replies", "rounds"];

/// Decodes each limit, with the service that has used most of it.
pub(in crate::cli::maps) fn per_cpu(decoder: &Decoder) -> Result<Contents<'_>> {
    let node = &decoder.node;
    let rates = [node.new_flows, node.flow_inserts_per_s, node.replies, UNSENT_REPLIES_PER_S, ROUNDS_PER_S];
    let map = PerCpuArray::<_, [u64; RATE_LIMITS]>::try_from(Map::PerCpuArray(decoder.pin("RATE_LIMITS")?))?;
    let services = entries_of(map.iter(), "RATE_LIMITS")?;
    Ok(Contents::of(NAMES.into_iter().zip(rates).enumerate().map(|(limit, (name, rate))| {
        let times = services.iter().enumerate().flat_map(|(id, cpus)| cpus.iter().map(move |cpu| (cpu[limit], id)));
        let (time, id) = times.max().filter(|(time, _)| left_us(*time) > 0).unwrap_or_default();
        entry!(limit: name => is_on: rate != 0, per_second_and_cpu: rate, refilled_in_us: left_us(time),
            busiest_service: nonzero(id as u16).map(|id| decoder.names.service(id)))
    })))
}

pub(in crate::cli::maps) fn shed_levels(decoder: &Decoder) -> Result<Contents<'_>> {
    let map = PerCpuArray::<_, u64>::try_from(Map::PerCpuArray(decoder.pin("SHED_RELIEF")?))?;
    let reliefs = map.get(&0, 0)?.to_vec();
    let levels = reliefs.into_iter().map(|relief| decoder.node.shed_level.min(LEVEL_MAX.saturating_sub(relief as u8)));
    Ok(Contents::of(levels.enumerate().map(|(cpu, level)| entry!(cpu: cpu => shed_level: level))))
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
