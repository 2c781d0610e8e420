//! Decoders for `maps dump`, one for each BPF map of interfaces, programs, next hops and routes.

use anyhow::Result;
use aya::maps::{HashMap, Map};
use redirector_base::clock::now;
use redirector_dataplane::maps::route_ranges::address_at;
use redirector_dataplane::maps::{open, open_array};
use redirector_dataplane::program::shared::ProgramSet;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::PERMANENT;
use redirector_ebpf::tables::{NeighbourKey, NextHopUse, ROUTE_CACHE_BITS, RouteRanges};
use redirector_tables::address::ip;

use super::{Contents, Decoder, entries_of, in_use, nonzero};
use crate::api::view::names::mac;
use crate::cli::maps::entry::entry;

pub(in crate::cli::maps) fn attached(decoder: &Decoder) -> Result<Contents<'_>> {
    let interfaces = (0..).zip(decoder.maps.interfaces.iter()).filter(|(_, row)| row.ifindex != 0);
    Ok(Contents::of(interfaces.map(|(id, row)| {
        entry!(interface: decoder.names.interface(id as u8) => ifindex: row.ifindex, mac: mac(row.mac), mtu: row.mtu)
            .at(id)
    })))
}

pub(in crate::cli::maps) fn redirect_targets(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::of((0..maps.devices.len()).filter_map(|id| {
        let device = maps.devices.get(id, 0).ok()?;
        Some(entry!(interface: names.interface(id as u8) => ifindex: device.if_index).at(id))
    })))
}

pub(in crate::cli::maps) fn vlans(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(entries_of(maps.vlans.iter(), "VLANS")?.into_iter().map(|(segment, row)| {
        entry!(interface: names.interface(segment.interface()), vlan: segment.vlan() =>
            ifindex: row.ifindex, mac: mac(row.mac), mtu: row.mtu)
    })))
}

pub(in crate::cli::maps) fn by_ifindex(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(entries_of(maps.ifindex_to_id.iter(), "IFINDEX_TO_ID")?.into_iter().map(|(ifindex, segment)| {
        entry!(ifindex: ifindex => interface: names.interface(segment.interface()), vlan: nonzero(segment.vlan()))
    })))
}

pub(in crate::cli::maps) fn programs(decoder: &Decoder) -> Result<Contents<'_>> {
    // Reading an entry returns the program's id.
    let programs = open_array::<u32>(&decoder.directory, "PROGRAMS")?;
    Ok(Contents::sorted(ProgramSet::ALL.iter().filter_map(|(index, name)| {
        let id = programs.get(&index, 0).ok()?;
        Some(entry!(program: name => kernel_id: id).at(index))
    })))
}

pub(in crate::cli::maps) fn neighbours(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let contents = Contents::sorted(names.registry.of(kind::NEIGHBOUR).into_iter().filter_map(|(id, _)| {
        let (next_hop, interface) = names.registry.next_hop(id)?;
        let word = maps.neighbours.get(id);
        let entry = entry!(next_hop: next_hop, interface: interface =>
            mac: mac(word).unwrap_or_else(|| "unresolved".to_owned()), permanent: word & PERMANENT != 0);
        Some(entry.at(id))
    }));
    Ok(contents.with_capacity(maps.neighbours.size() as usize))
}

pub(in crate::cli::maps) fn neighbour_ids(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(entries_of(maps.neighbour_ids.iter(), "NEIGHBOUR_IDS")?.into_iter().map(|(key, id)| {
        let interface = names.registry.next_hop(id).map(|(_, interface)| interface);
        entry!(next_hop: ip(&key.address, true).to_canonical(), interface: interface =>
            ifindex: key.ifindex, number: id)
    })))
}

/// Decodes the ranges of both address families, unless they have expired.
pub(in crate::cli::maps) fn route_ranges(decoder: &Decoder) -> Result<Contents<'_>> {
    let mut entries = Vec::new();
    for (family, RouteRanges { until_ns, ranges }) in in_use(decoder.globals()?.route_ranges().iter()) {
        let v6 = family != 0;
        let at = |position| ip(&address_at(position, v6), v6);
        entries.extend(ranges.iter().filter(|range| range.count != 0 && now() < until_ns).map(|range| {
            entry!(from: at(range.first), before: at(range.first.wrapping_add(range.count)) =>
                routed_like: ip(&range.sample, v6))
        }));
    }
    Ok(Contents::of(entries).with_capacity(2 * RouteRanges::default().ranges.len()))
}

/// Describes the cache. Only its own CPU can read an entry consistently.
pub(in crate::cli::maps) fn route_cache(decoder: &Decoder) -> Result<Contents<'_>> {
    let cpus = decoder.maps.counters.cpus().count();
    Ok(Contents::of([entry!(=> cpus: cpus, routes_per_cpu: 1_u32 << ROUTE_CACHE_BITS)]).with_capacity(1))
}

pub(in crate::cli::maps) fn next_hop_use(decoder: &Decoder) -> Result<Contents<'_>> {
    let map: HashMap<_, NeighbourKey, NextHopUse> = open(&decoder.directory, "NEXT_HOP_USE", Map::LruHashMap)?;
    Ok(Contents::sorted(entries_of(map.iter(), "NEXT_HOP_USE")?.into_iter().map(|(key, used)| {
        entry!(next_hop: ip(&key.address, true).to_canonical(), ifindex: key.ifindex =>
            mac: mac(used.mac), used_ago_us: now().saturating_sub(used.at_ns) / 1000)
    })))
}
