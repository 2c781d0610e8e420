//! Decoders for `maps dump`, one for each BPF map of paths, path monitors and passive checks. Secrets are left out.

use std::collections::BTreeMap;

use anyhow::Result;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::tables::Path;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::{alive as word, kind as path_kind};
use redirector_ebpf::tables::path_monitor::{MONITORS, NO_MONITOR, TrackedPath};
use redirector_tables::address::ip;
use redirector_tables::paths::PathTables as _;
use redirector_types::node::NodeId;

use super::{Contents, Decoder, age_us, in_use, nonzero};
use crate::api::view::names::{Names, mode};
use crate::cli::maps::backend::far_end;
use crate::cli::maps::entry::{Entry, Field, entry};

pub(in crate::cli::maps) fn to_backends(decoder: &Decoder) -> Result<Contents<'_>> {
    let names = &decoder.names;
    let paths = in_use(decoder.maps.paths.iter()).into_iter();
    let entries = paths.map(|(id, row)| path(names, Field::new("path", names.path(id as u16)), &row).at(id));
    Ok(Contents::sorted(entries).with_capacity(decoder.maps.paths.size() as usize))
}

pub(in crate::cli::maps) fn to_peers(decoder: &Decoder) -> Result<Contents<'_>> {
    let names = &decoder.names;
    Ok(Contents::of(decoder.array::<Path>("PEER_PATHS")?.into_iter().map(|(link, row)| {
        let node = names.node(NodeId((link as usize / INTERFACES_MAX) as u8));
        path(names, Field::new("node", node), &row).at(link)
    })))
}

fn path(names: &Names, key: Field, path: &Path) -> Entry {
    let entry = entry!(=>
        mode: mode(path.kind), address: far_end(names, path), interface: names.interface(path.interface),
        vlan: nonzero(path.vlan), next_hop: nonzero(path.neighbour).map(|id| names.neighbour(id)), mtu: path.mtu,
        tunnel_source: path.is_tunnel().then(|| ip(&path.local, path.outer_v6 != 0)),
        tunnel_port: matches!(path.kind, path_kind::GUE | path_kind::HOP).then(|| u16::from_be(path.remote_port)),
        source_bits: nonzero(path.source_bits));
    Entry { key: vec![key], ..entry }
}

pub(in crate::cli::maps) fn alive(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let contents = Contents::sorted(names.registry.of(kind::PATH).into_iter().map(|(id, name)| {
        let state = maps.path_alive.get(id);
        entry!(path: name => alive: state == word::ON, carrier: state != word::UNPLUGGED).at(id)
    }));
    Ok(contents.with_capacity(maps.path_alive.size() as usize))
}

/// Returns the tracked paths with their positions in the list.
fn tracked_paths(decoder: &Decoder) -> impl Iterator<Item = (u32, TrackedPath)> {
    let maps = &decoder.maps.path_health;
    (0..maps.rows()).map(|row| (row as u32, maps.tracked_path(row))).filter(|(_, tracked)| tracked.path != 0)
}

pub(in crate::cli::maps) fn tracked(decoder: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(tracked_paths(decoder).map(|(row, tracked)| {
        entry!(path: decoder.names.path(tracked.path) =>
            carrier: !tracked.has_no_carrier, alive_epoch: tracked.alive_epoch,
            monitor: (tracked.monitor != NO_MONITOR).then_some(tracked.monitor))
        .at(row)
    })))
}

pub(in crate::cli::maps) fn latches(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(names.registry.of(kind::PATH).into_iter().filter_map(|(id, name)| {
        let latch = maps.path_health.latch(id as u16);
        let epoch = nonzero(latch.alive_epoch.load())?;
        Some(entry!(path: name => suspected_ago_us: age_us(&latch.at), alive_epoch: epoch).at(id))
    })))
}

pub(in crate::cli::maps) fn monitor_config(decoder: &Decoder) -> Result<Contents<'_>> {
    let config = decoder.maps.path_health.monitor_config()?;
    Ok(Contents::of([entry!(=> tracked_paths: config.paths, key_number: nonzero(config.key_id))]))
}

/// Returns the monitors that have sent a request, each with the paths that share it.
fn monitors(decoder: &Decoder) -> BTreeMap<u16, Vec<String>> {
    let used = (0..MONITORS as u16).filter(|id| decoder.maps.path_health.monitor_tx(*id).sequence.load() != 0);
    let mut monitors: BTreeMap<u16, Vec<String>> = used.map(|id| (id, Vec::new())).collect();
    for (_, tracked) in tracked_paths(decoder) {
        if let Some(paths) = monitors.get_mut(&tracked.monitor) {
            paths.push(decoder.names.path(tracked.path));
        }
    }
    monitors
}

pub(in crate::cli::maps) fn monitor_tx(decoder: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::of(monitors(decoder).into_iter().map(|(id, paths)| {
        let sent = decoder.maps.path_health.monitor_tx(id);
        entry!(monitor: id =>
            requests: sent.sequence.load(), interval_us: sent.interval.load() / 1000,
            reply_timeout_us: sent.reply_timeout_ns.load() / 1000, multiplier: sent.multiplier.load(), paths: paths)
        .at(id.into())
    })))
}

pub(in crate::cli::maps) fn monitor_rx(decoder: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::of(monitors(decoder).into_iter().filter_map(|(id, paths)| {
        let rx = decoder.maps.path_health.monitor_rx(id);
        let age_us = age_us(&rx.at)?;
        Some(entry!(monitor: id => last_reply: rx.answered.load(), heard_ago_us: age_us, paths: paths).at(id.into()))
    })))
}

/// Decodes the paths of the sampled flows. A cell is indexed by a hash, so its client cannot be named.
pub(in crate::cli::maps) fn flow_samples(decoder: &Decoder) -> Result<Contents<'_>> {
    let used = (0..).zip(decoder.maps.path_health.flow_samples()).filter(|(_, sample)| sample.began_at_ms() != 0);
    let cells = used.map(|(cell, sample)| (cell, (sample.target().backend(), sample.target().rank()))).collect();
    Ok(decoder.runs(cells, |cell, (backend, rank)| entry!(cell: cell => path: decoder.names.path_of(backend, rank))))
}

/// Decodes the clients' TCP sequence numbers. A cell is indexed by a hash, so its flow cannot be named.
pub(in crate::cli::maps) fn client_sequences(decoder: &Decoder) -> Result<Contents<'_>> {
    let cells = (0u32..).map_while(|index| Some((index, decoder.maps.path_health.sequence_cell(index)?.load_any())));
    let used = cells.filter(|(_, sequence)| sequence.seen_at_s != 0);
    let used: Vec<_> = used.map(|(cell, sequence)| (cell, (sequence.next, sequence.has_ended))).collect();
    Ok(decoder.runs(used, |cell, (next, ended)| entry!(cell: cell => next: next, ended: ended)))
}
