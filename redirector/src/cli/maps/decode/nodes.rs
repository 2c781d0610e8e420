//! Decoders for `maps dump`, one for each BPF map of this node, slot ownership and heartbeats. Secrets are left out.

use anyhow::Result;
use redirector_ebpf::abi::{INTERFACES_MAX, NODES};
use redirector_ebpf::peer_liveness::ROUND;
use redirector_ebpf::pipeline::owner::NodeList;
use redirector_ebpf::tables::liveness::{NodeStatus, TrackedPeer, state};
use redirector_ebpf::tables::{ForwardedBy, NodeSet, Path, Slot};
use redirector_tables::address::ip;
use redirector_tables::desired::ids::word;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;

use super::{Contents, Decoder, Fill, age_us, entries_of, nonzero};
use crate::api::view::names::{Names, mac};
use crate::cli::maps::entry::entry;

/// The timer counts as stopped if its last round is older than this. It has a round each millisecond.
const TIMER_STOPPED_US: u64 = 1_000_000;

pub(in crate::cli::maps) fn local(Decoder { names, node, .. }: &Decoder) -> Result<Contents<'_>> {
    let sources = |v6| node.snat_sources.addresses_of(node.id, v6).iter().map(move |address| ip(address, v6));
    Ok(Contents::of([entry!(=>
        name: names.node(NodeId(node.id)), node_id: node.id, cluster: node.cluster, slots: node.slot_mask + 1,
        forward_address4: nonzero(node.hop4).map(|address| ip(&address, false)),
        forward_address6: nonzero(node.hop6).map(|address| ip(&address, true)),
        snat_sources: sources(false).chain(sources(true)).collect::<Vec<_>>(),
        shed_level: node.shed_level, min_shed_level: node.min_shed_level, replies_to_denied: node.reply_to_denied != 0,
        new_flow_limit: nonzero(node.new_flows), source_limit: nonzero(node.new_flows_per_source),
        insert_limit: nonzero(node.flow_inserts_per_s), reply_limit: node.replies, idle_timeouts_seconds: node.idle,
        is_stale: node.is_stale != 0, is_in_drill: node.is_in_drill != 0,
        is_tracing: node.trace != 0, has_nat: node.has_nat != 0, has_vip_prefixes: node.prefixes != 0)]))
}

pub(in crate::cli::maps) fn names(decoder: &Decoder) -> Result<Contents<'_>> {
    let names = decoder.names.registry.names();
    Ok(Contents::of(names.map(|(key, name)| entry!(kind: word(key.kind), number: key.id => name: name))))
}

pub(in crate::cli::maps) fn slots(decoder: &Decoder) -> Result<Contents<'_>> {
    let Decoder { maps, names, .. } = decoder;
    let (alive, unfit) = (maps.liveness.alive(), maps.liveness.unfit());
    let slots = maps.slots()?;
    let fill = Fill { used: Some(slots.len()), capacity: Some(slots.len()), inner_bytes: size_of_val(&slots[..]) };
    let values = (0..).zip(slots.iter().map(|slot| (slot.ranks, slot.previous, slot.version))).collect();
    let contents = decoder.runs(values, move |index, (ranks, previous, version)| {
        let owner = NodeList::of(&Slot { ranks, previous, ..Slot::default() }, &alive, &unfit).owner();
        let ranks: Vec<_> = ranks.into_iter().filter_map(|node| names.node_if(NodeId(node))).collect();
        entry!(slot: index =>
            owner: names.node_if(NodeId(owner)), ranks: ranks, previous: names.node_if(NodeId(previous)),
            version: version)
    });
    Ok(Contents { fill, ..contents })
}

pub(in crate::cli::maps) fn alive(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let alive = maps.liveness.alive();
    let known = NodeId::all().filter(|node| alive.is_alive(node.0) || maps.liveness.find_tracked_peer(*node).is_some());
    let contents = Contents::of(known.map(|node| entry!(node: names.node(node) => alive: alive.is_alive(node.0))));
    let fill = Fill { used: Some(members(names, &alive).len()), capacity: Some(NodeId::all().count()), inner_bytes: 0 };
    Ok(Contents { fill, ..contents })
}

pub(in crate::cli::maps) fn unfit(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let unfit = members(names, &maps.liveness.unfit());
    Ok(Contents::of(unfit.into_iter().map(|node| entry!(node: node => fit: false))))
}

pub(in crate::cli::maps) fn egress(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let mut entries = Vec::new();
    for node in NodeId::all() {
        let path = maps.peer(node)?;
        if path != Path::default() {
            let entry = entry!(node: names.node(node) => interface: names.interface(path.interface));
            entries.push(entry.at(node.0.into()));
        }
    }
    Ok(Contents::of(entries))
}

pub(in crate::cli::maps) fn macs(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(entries_of(maps.peer_macs.iter(), "PEER_MACS")?.into_iter().map(
        |(word, forwarded_by)| entry!(mac: mac(word) => node: names.node(NodeId(ForwardedBy(forwarded_by).sender()))),
    )))
}

pub(in crate::cli::maps) fn heartbeat_config(decoder: &Decoder) -> Result<Contents<'_>> {
    let config = decoder.maps.liveness.heartbeat_config()?;
    Ok(Contents::of([entry!(=>
        interval_us: config.interval / 1000, multiplier: config.multiplier,
        reply_timeout_us: config.reply_timeout_ns / 1000, peers: config.peers, incarnation: config.incarnation,
        boot_id: config.boot_id, key_numbers: config.key_ids)]))
}

pub(in crate::cli::maps) fn local_status(decoder: &Decoder) -> Result<Contents<'_>> {
    let local = decoder.maps.liveness.local_status();
    let status = NodeStatus::of(local.node_status.load());
    Ok(Contents::of([entry!(=>
        state: state_name(status.state), health: status.health, load_percent: status.load, shed_level: status.shed,
        link_grade: status.link_grade, is_behind: status.is_behind,
        agent_age_us: age_us(&local.agent), sent_ago_us: age_us(&local.sender),
        synced_ago_us: age_us(&local.synced_at), applied_index: local.applied.load(),
        slots_digest: digest(local.slots.load()), pools_digest: digest(local.pools.load()))]))
}

/// Returns all links: each node over each interface.
fn links() -> impl Iterator<Item = (NodeId, u8)> {
    NodeId::all().flat_map(|node| (0..INTERFACES_MAX as u8).map(move |interface| (node, interface)))
}

pub(in crate::cli::maps) fn link_tx(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::of(links().filter_map(|(node, interface)| {
        let sent = maps.liveness.link_tx(node, interface);
        let requests = nonzero(sent.sequence.load())?;
        Some(entry!(node: names.node(node), interface: names.interface(interface) =>
            requests: requests, carrier: sent.down.load() == 0))
    })))
}

pub(in crate::cli::maps) fn link_rx(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::of(links().filter_map(|(node, interface)| {
        let rx = maps.liveness.link_rx(node, interface);
        let age_us = age_us(&rx.at)?;
        let status = NodeStatus::of(rx.node_status.load());
        let view = NodeSet { words: rx.view.each_ref().map(|word| word.load()) };
        Some(entry!(node: names.node(node), interface: names.interface(interface) =>
            heard_ago_us: age_us, state: state_name(status.state), health: status.health, load_percent: status.load,
            shed_level: status.shed, agent_age_us: u64::from(status.agent_age) * 1000,
            sees_alive: members(names, &view), link_grade: status.link_grade,
            is_behind: status.is_behind, last_request: rx.last_peer_request.load(),
            last_reply: rx.last_reply.load(), incarnation: rx.incarnation.load(),
            applied_index: rx.applied.load(), slots_digest: digest(rx.slots.load()),
            pools_digest: digest(rx.pools.load())))
    })))
}

pub(in crate::cli::maps) fn tracked(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted((0..NODES).filter_map(|row| {
        let cell = maps.liveness.tracked_peer(row);
        let peer = TrackedPeer::of(cell.word.load());
        let node = names.node_if(NodeId(peer.node))?;
        let used = (0..INTERFACES_MAX as u8).filter(|interface| peer.ports >> interface & 1 == 1);
        let entry = entry!(node: node =>
            interfaces: used.map(|interface| names.interface(interface)).collect::<Vec<_>>(),
            preferred: names.interface(peer.preferred_interface), alive_epoch: peer.alive_epoch,
            incarnation: cell.incarnation.load());
        Some(entry.at(row as u32))
    })))
}

pub(in crate::cli::maps) fn latches(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::of(NodeId::all().filter_map(|node| {
        let latch = maps.liveness.latch(node);
        let epoch = nonzero(latch.alive_epoch.load())?;
        let entry = entry!(node: names.node(node) => suspected_ago_us: age_us(&latch.at), alive_epoch: epoch);
        Some(entry.at(node.0.into()))
    })))
}

/// Describes the timer by its effect, since the kernel hides the content of its map.
pub(in crate::cli::maps) fn timer(decoder: &Decoder) -> Result<Contents<'_>> {
    let is_running = age_us(&decoder.maps.liveness.timer_state().last).is_some_and(|age| age < TIMER_STOPPED_US);
    let interval_ns = ROUND + decoder.maps.liveness.timer_state().pause.load();
    Ok(Contents::of([entry!(=> is_running: is_running, interval_us: interval_ns / 1000)]))
}

pub(in crate::cli::maps) fn timer_state(decoder: &Decoder) -> Result<Contents<'_>> {
    let timer = decoder.maps.liveness.timer_state();
    Ok(Contents::of([entry!(=>
        last_round_ago_us: age_us(&timer.last), rounds: timer.rounds.load(), late_rounds: timer.late.load(),
        paused_rounds: timer.frozen.load(), gap_max_us: timer.gap_max.load() / 1000)]))
}

fn members(names: &Names, set: &NodeSet) -> Vec<String> {
    NodeId::all().filter(|node| set.contains(node.0)).map(|node| names.node(node)).collect()
}

fn state_name(number: u8) -> &'static str {
    match number {
        state::STARTING => "starting",
        state::SYNCING => "syncing",
        state::ACTIVE => "active",
        state::DRAINING => "draining",
        _ => "unknown",
    }
}

fn digest(word: u64) -> String {
    format!("{word:016x}")
}
