//! Decoders for `maps dump`, one for each BPF map of flows, source NAT ports and fragments.

use anyhow::Result;
use redirector_base::clock::now;
use redirector_dataplane::maps::fragment_owners;
use redirector_ebpf::tables::snat::{PortRange, PortShare};
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;

use super::{Contents, Decoder, nonzero};
use crate::api::view::names::{protocol, state};
use crate::api::view::{age_s, idle_s};
use crate::cli::maps::entry::{Entry, entry};

pub(in crate::cli::maps) fn snat_ports(decoder: &Decoder) -> Result<Contents<'_>> {
    let (capacity, bytes) = decoder.maps.flows.port_table_size();
    let mut contents = flows(decoder, |flow| flow.record.binding.is_bound(), snat_port);
    contents.fill.capacity = Some(capacity);
    contents.fill.inner_bytes = bytes;
    Ok(contents)
}

/// Decodes the flows of one address family.
pub(in crate::cli::maps) fn table<const V6: bool>(decoder: &Decoder) -> Result<Contents<'_>> {
    let (capacity4, capacity6) = decoder.maps.flows.capacity();
    Ok(flows(decoder, |flow| flow.v6 == V6, flow_entry).with_capacity(if V6 { capacity6 } else { capacity4 }))
}

fn flows(decoder: &Decoder, is_in_map: fn(&Flow) -> bool, decode: fn(&Decoder, &Flow) -> Entry) -> Contents<'_> {
    // The table is scanned twice, since its flows may not fit into memory.
    let count = in_scope(decoder).filter(is_in_map).count();
    Contents::new(count, in_scope(decoder).filter(is_in_map).map(move |flow| decode(decoder, &flow)))
}

/// Returns the flows that have an address in each prefix of the scope.
fn in_scope(Decoder { maps, node, scope, .. }: &Decoder) -> impl Iterator<Item = Flow> {
    maps.flows.iter(&node.hash_key).filter(|flow| {
        scope.prefixes.iter().all(|prefix| {
            let sockets = [Some(flow.source()), Some(flow.destination()), flow.translated_source(&node.snat_sources)];
            sockets.into_iter().flatten().any(|socket| prefix.contains(socket.ip()))
        })
    })
}

fn flow_entry(decoder: &Decoder, flow: &Flow) -> Entry {
    entry!(protocol: protocol(flow.record.tuple.protocol), client: flow.source(), vip: flow.destination() =>
        backend: decoder.names.backend_if(flow.entry.backend()), state: state(flow), idle_s: idle_s(flow, now()),
        assured: flow.entry.is_assured(), ambiguous: flow.entry.ambiguous().then_some(true),
        service: decoder.names.service(flow.record.service), age_s: age_s(flow, now()),
        snat_source: flow.translated_source(&decoder.node.snat_sources),
        deferred: flow.entry.is_deferred().then_some(true), guessed: flow.record.serial.is_guess().then_some(true),
        counted_for: decoder.names.backend_if(decoder.maps.flows.counted_backend(flow.v6, flow.index())))
    .at(flow.index())
}

fn snat_port(Decoder { names, node, .. }: &Decoder, flow: &Flow) -> Entry {
    entry!(protocol: protocol(flow.record.tuple.protocol), source: flow.translated_source(&node.snat_sources) =>
        client: flow.source(), backend: names.backend_if(flow.entry.backend()),
        node: names.node(NodeId(flow.record.binding.member())), vip: flow.destination())
}

pub(in crate::cli::maps) fn deferred(decoder: &Decoder) -> Result<Contents<'_>> {
    let used = decoder.maps.flows.deferred_by_cpu().enumerate().filter(|(_, connections)| *connections != 0);
    let contents = Contents::of(used.map(|(cpu, connections)| entry!(cpu: cpu => connections: connections)));
    Ok(contents.with_capacity(decoder.maps.counters.cpus().count()))
}

/// Counts the entries of the fragment table by service. Their keys are hashes, so the packets cannot be named.
pub(in crate::cli::maps) fn fragments(Decoder { directory, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let mut owners = fragment_owners(directory)?;
    owners.sort_unstable();
    Ok(Contents::of(owners.chunk_by(u16::eq).map(|cells| {
        let service = nonzero(cells[0]).map(|id| names.service(id));
        entry!(service: service => cells: cells.len() as u64)
    })))
}

pub(in crate::cli::maps) fn port_shares(decoder: &Decoder) -> Result<Contents<'_>> {
    let services = decoder.maps.services()?;
    // An entry stays after its service was removed.
    let mut shares = decoder.array::<PortShare>("PORT_SHARES")?;
    shares.retain(|(id, _)| services.iter().any(|service| u32::from(service.id) == *id));
    Ok(Contents::sorted(shares.into_iter().map(|(id, share)| {
        entry!(service: decoder.names.service(id as u16) =>
            own_ports: share.count() * PortRange::MAIN.blocks(), usable_ports: PortRange::MAIN.size_for(share))
    })))
}
