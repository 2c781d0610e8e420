//! Decoders for `maps dump`, one for each BPF map of counters, errors and tracing.

use anyhow::Result;
use aya::util::nr_cpus;
use redirector_config::Prefix;
use redirector_dataplane::maps::read;
use redirector_ebpf::packet::Address;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::Traffic;
use redirector_ebpf::tables::names::kind;
use redirector_tables::address::ip;

use super::{Contents, Decoder, nonzero};
use crate::api::view::names::{priority_name, protocol};
use crate::cli::maps::entry::entry;

/// The kinds of errors that XDP records, by their index in `ERRORS`.
const ERRORS: [&str; 6] = [
    "program-missing",
    "slot-table-missing",
    "maglev-table-missing",
    "interface-missing",
    "adjust-head-failed",
    "adjust-tail-failed",
];

pub(in crate::cli::maps) fn reasons(decoder: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::of(Reason::ALL.iter().filter_map(|reason| {
        let cpus: Vec<u64> = decoder.maps.counters.cpus().map(|cpu| cpu.reasons[*reason as usize].load()).collect();
        let packets: u64 = nonzero(cpus.iter().sum())?;
        let verdict = (!reason.is_note()).then(|| format!("{:?}", reason.action()).to_lowercase());
        let entry = entry!(reason: reason.name() => verdict: verdict, packets: packets, per_cpu: &cpus[..]);
        Some(entry.at(*reason as u32))
    })))
}

pub(in crate::cli::maps) fn services(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let counters = names.registry.of(kind::SERVICE).into_iter().map(|(id, _)| (id, maps.counters.service(id as u16)));
    Ok(Contents::sorted(counters.filter(|(_, traffic)| traffic.packets != 0).map(|(id, traffic)| {
        entry!(service: names.service(id as u16) =>
            connections: traffic.connections, packets: traffic.packets, bytes: traffic.bytes)
        .at(id)
    })))
}

pub(in crate::cli::maps) fn backends(decoder: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(decoder.names.registry.backends.keys().filter_map(|&id| {
        let [by_rank @ .., replies] = nonzero(decoder.maps.counters.backend(id))?;
        let sent = Traffic::sum(by_rank);
        let entry = entry!(backend: decoder.names.backend_if(id) =>
            connections: sent.connections, packets: sent.packets, bytes: sent.bytes,
            packets_by_path: by_rank.map(|path| path.packets), reply_packets: nonzero(replies.packets),
            reply_bytes: nonzero(replies.bytes), bytes_by_path: by_rank.map(|path| path.bytes));
        Some(entry.at(id.into()))
    })))
}

pub(in crate::cli::maps) fn denied(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(maps.denied()?.into_iter().map(|(key, packets)| {
        let (service, priority, why) = key.parts();
        entry!(service: names.service(service), priority: priority_name(priority), reason: why.reason().name() =>
            packets: packets)
    })))
}

/// Decodes the kinds of errors that have occurred. The timer moves their counts to the agent's log.
pub(in crate::cli::maps) fn errors(decoder: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::of(decoder.array::<[u64; 3]>("ERRORS")?.into_iter().map(|(id, [count, detail, _next_line_ns])| {
        entry!(error: ERRORS.get(id as usize) => not_logged_yet: count, last_detail: detail as i64).at(id)
    })))
}

/// Describes the scratch space. Its content is invalid between packets.
pub(in crate::cli::maps) fn packet_context(decoder: &Decoder) -> Result<Contents<'_>> {
    let size = decoder.pin("PACKET_CONTEXT")?.info()?.value_size();
    Ok(Contents::of([entry!(=> cpus: nr_cpus().ok(), bytes_per_cpu: size)]))
}

pub(in crate::cli::maps) fn trace_filter(Decoder { maps, node, .. }: &Decoder) -> Result<Contents<'_>> {
    let filter = maps.trace.get(&0, 0).map_err(read("TRACE_FILTER"))?;
    let v6 = filter.version == 6;
    Ok(Contents::of([entry!(=>
        is_tracing: node.trace != 0, protocol: nonzero(filter.protocol).map(protocol),
        client: prefix(&filter.src, &filter.src_mask, v6), client_port: nonzero(u16::from_be(filter.sport)),
        vip: prefix(&filter.dst, &filter.dst_mask, v6), vip_port: nonzero(u16::from_be(filter.dport)),
        ip_version: nonzero(filter.version))]))
}

/// Formats an address and its mask. `None` if the mask matches all addresses.
fn prefix(address: &Address, mask: &Address, v6: bool) -> Option<String> {
    let length = nonzero(mask.words.iter().map(|word| word.count_ones()).sum::<u32>())?;
    Some(Prefix::around(ip(address, v6), length as u8).to_string())
}
