//! Decoders for `maps dump`: shed levels and rate limits. A limit (GCRA) is stored as the time at which its whole
//! burst is available again.

use anyhow::Result;
use redirector_base::clock::now;
use redirector_ebpf::pipeline::admission::{LEVEL_MAX, clock_of};
use redirector_ebpf::pipeline::route::ROUNDS_PER_S;
use redirector_ebpf::tables::cpu_block::{CpuBlock, SERVICES_PER_CPU};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::{RATE_LIMITS, UNSENT_REPLIES_PER_S};

use super::{Contents, Decoder, nonzero};
use crate::cli::maps::entry::entry;

/// The names of [`redirector_ebpf::tables::RateLimit`], by number.
const NAMES: [&str; RATE_LIMITS] = ["new-flows", "inserts", "replies", "unsent-replies", "rounds"];

/// Decodes each limit, with the service that has used most of it.
pub(in crate::cli::maps) fn per_cpu(decoder: &Decoder) -> Result<Contents<'_>> {
    let node = &decoder.node;
    let rates = [node.new_flows, node.flow_inserts_per_s, node.replies, UNSENT_REPLIES_PER_S, ROUNDS_PER_S];
    let named = decoder.names.registry.of(kind::SERVICE).into_iter().map(|(id, _)| id as u16);
    // Packets without a service use id 0.
    let services: Vec<u16> = named.chain([0]).collect();
    Ok(Contents::of(NAMES.into_iter().zip(rates).enumerate().map(|(limit, (name, rate))| {
        let on_cpus = |id| decoder.maps.counters.cpus().map(move |cpu| (refilled_in_us(cpu, id, limit), id));
        let busiest = services.iter().copied().flat_map(on_cpus).max();
        let (left_us, id) = busiest.filter(|(left_us, _)| *left_us > 0).unwrap_or_default();
        entry!(limit: name => is_on: rate != 0, per_second_and_cpu: rate, refilled_in_us: left_us,
            busiest_service: nonzero(id).map(|id| decoder.names.service(id)))
    })))
}

fn refilled_in_us(cpu: &CpuBlock, service: u16, limit: usize) -> u64 {
    let word = cpu.rate_limits[usize::from(service) % SERVICES_PER_CPU][limit].load();
    // A time in the past wraps around, and one of a service that shares the word is far away.
    u32::try_from(word.wrapping_sub(clock_of(service, now()))).map_or(0, |left_ns| u64::from(left_ns) / 1000)
}

pub(in crate::cli::maps) fn shed_levels(decoder: &Decoder) -> Result<Contents<'_>> {
    let reliefs = decoder.maps.counters.cpus().map(|cpu| cpu.shed_relief.load());
    let levels = reliefs.map(|relief| decoder.node.shed_level.min(LEVEL_MAX.saturating_sub(relief as u8)));
    let contents = Contents::of(levels.enumerate().map(|(cpu, level)| entry!(cpu: cpu => shed_level: level)));
    Ok(contents.with_capacity(decoder.maps.counters.cpus().count()))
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
