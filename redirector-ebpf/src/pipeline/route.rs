//! Chooses the node that serves a packet. **A node serves what it can, and passes on the rest.**
//!
//! A fit node on the slot's [list](super::owner) opens a connection where its SYN arrives, and serves any packet for which
//! it has an entry and a path. So most packets take no hop. Any other packet goes to the slot's owner first. If that
//! cannot serve it either, the packet makes a *round* through the list, which its [mark](super::mark) bounds:
//!
//! | this node | the round | its end |
//! |---|---|---|
//! | does not know the flow | asks each node | it returns, and the owner guesses the backend by the hash |
//! | cannot open the flow, or lacks the path to a backend that the hash finds | offers it to each node | the last one serves it |
//! | lacks the path to another backend | offers it to the nodes with a copy | it returns, and takes the fallback path |
//!
//! So no TCP segment is guessed while a live node on the list knows its flow.
//!
//! Some choices need one node. The owner opens the flows that [`opens_here`] leaves to it, and some packets of known
//! flows go to their [`keeper`].
//!
//! A node is *stale* while it has no agent or outdated tables, and hears a fit peer. It then chooses no backend, and
//! serves only the TCP segments that it knows.

use super::context::PacketContext;
use super::destination::Destination;
use super::flow::{self, FlowLocation, FoundFlow};
use super::maglev::MaglevLookup;
use super::mark::Mark;
use super::old_flow::{self, MIN_IDLE_S};
use super::owner::{NodeList, first_alive};
use super::subprograms::Subprograms;
use super::transmit::Link;
use super::{admission, connection_count, path, schedule};
use crate::packet::{Packet, protocol};
use crate::tables::flow::FlowEntry;
use crate::tables::path::alive;
use crate::tables::service::option;
use crate::tables::snat::Binding;
use crate::tables::{BackendState, LocalNode, NodeSet, RateLimit, Service, Slot, Tables};

/// Rounds that one CPU starts in a second for a service's unknown segments. Each costs a hop for each node, so without
/// a limit a flood of ACKs would multiply.
pub const ROUNDS_PER_S: u32 = 10_000;

/// The node that gets a packet next, and its mark. In one word, so that a BPF subprogram can return it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hop(pub u32);

impl Hop {
    /// This node serves the packet.
    pub const NONE: Self = Self(0);
    /// The packet is dropped, since its round would exceed [`ROUNDS_PER_S`].
    pub const OVER_LIMIT: Self = Self(1 << 16);

    #[inline(always)]
    pub(super) fn to(node: u8, mark: Mark) -> Self {
        if node == 0 { Self::NONE } else { Self(u32::from(node) | u32::from(mark.0) << 8) }
    }

    #[inline(always)]
    pub(super) fn node(self) -> u8 {
        self.0 as u8
    }

    #[inline(always)]
    pub(super) fn mark(self) -> Mark {
        Mark((self.0 >> 8) as u8)
    }
}

/// Returns the node to which a packet goes before a backend is chosen.
#[inline(always)]
pub(super) fn first_hop<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<Hop> {
    let hop = if !context.lookup.is_tracked {
        untracked_hop(tables, context)?
    } else if let Some(hop) = tables.hop_by_entry(context) {
        hop
    } else {
        tables.hop_without_entry(context)
    };
    if hop == Hop::NONE {
        return Some(hop);
    }

    // Tracking must not fail a client that a stateless service would serve. The packet may be too long for the forward
    // header, or the peer's MAC address may be unknown.
    let is_sendable = hop != Hop::OVER_LIMIT
        && tables.peer(hop.node()).is_some_and(|path| Link::of(tables, &context.packet, path).is_ok());
    let service = context.service.as_ref()?;
    let follows_hash = !service.is_stateful() || service.has_hash_fallback(context.packet.tuple.protocol);
    // Only the owner opens the flows of an entry that is not settled, and a round begins after it.
    let is_settled = !context.lookup.maglev_entry.is_migrating() && !service.has_override();
    let is_round = hop == Hop::OVER_LIMIT || hop.mark() > Mark::FIRST;
    if !is_sendable && follows_hash && (is_settled || is_round) {
        return Some(Hop::NONE);
    }
    Some(hop)
}

/// Any node may serve a flow without an entry, if its tables are current.
#[inline(always)]
fn untracked_hop<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<Hop> {
    let node = tables.node()?;
    if node.is_stale == 0 {
        return Some(Hop::NONE);
    }
    let list = tables.node_list(context.slot);
    Some(match context.mark {
        Mark::NONE if !list.is_owner(node.id) => Hop::to(list.owner(), Mark::FIRST),
        mark if mark > Mark::ask(0) => Hop::NONE,
        _ => to_owner(list, node.id),
    })
}

/// Returns where a packet goes by this node's entry of its flow. `None` if there is no entry that counts.
#[inline(always)]
pub fn hop_by_entry<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<Hop> {
    let PacketContext { packet, lookup, .. } = context;
    let location = flow::locate(tables, packet, context.hash).ok()?;
    let found = flow::find(tables, &location, packet)?;
    let entry = found.entry;
    let node = tables.node()?;
    let list = tables.node_list(context.slot);
    let is_in_use = entry.is_established() && entry.has_stamp_of(tables.timestamp());
    if !is_in_use && !gets_updates(list, node.id, entry) || found.is_reopened_by(packet) {
        return None;
    }
    // Without an agent, entries do not expire. A UDP flow or a port's next connection would stay on a failed backend.
    if node.is_stale != 0 && (packet.is_syn() || packet.tuple.protocol != protocol::TCP) && !context.mark.is_relay() {
        return None;
    }

    let service = context.service.as_ref()?;
    let binding = tables.shared_record(packet.v6, location.index_of(found))?.binding();
    if context.mark == Mark::NONE && entry.is_replicated() {
        let keeper = keeper(tables, service, packet, list, entry, binding)?;
        if keeper != 0 && keeper != node.id {
            return Some(Hop::to(keeper, Mark::FIRST));
        }
    }
    // A relay asks for a path. Its first node has already found out which connection the packet belongs to.
    if !entry.is_closed() || context.mark.is_relay() {
        return Some(Hop::NONE);
    }
    let is_current = if binding.is_bound() {
        // The member has the sequence numbers, by which source NAT tells the flow from its successor.
        binding.member() == node.id
    } else {
        // The round would end with the same guess. But a drain may be asking by this entry, which is the only one.
        let is_guess = entry.is_deferred() && lookup.maglev_entry.previous_backend() == entry.backend();
        is_guess && context.mark > Mark::FIRST && node.is_stale == 0
            || is_current(tables, service, lookup, packet, entry)
    };
    is_current.then_some(Hop::NONE)
}

/// Whether an entry is this node's own, or else this node gets the updates of its copy.
#[inline(always)]
pub(super) fn gets_updates(list: NodeList, me: u8, entry: FlowEntry) -> bool {
    !entry.is_replicated() || list.contains(me) || list.owner() == 0
}

/// Whether a closed entry names the right backend, even if another node has opened the port's next connection.
#[inline(always)]
pub(super) fn is_current<T: Tables>(
    tables: &T,
    service: &Service,
    lookup: &MaglevLookup,
    packet: &Packet,
    entry: FlowEntry,
) -> bool {
    let follows_hash = lookup.is_stable(service, packet) && lookup.maglev_entry.backend() == entry.backend();
    if follows_hash && tables.node().is_some_and(|node| node.is_stale == 0) {
        return true;
    }
    // That node has a copy, and lets a port that is reused at once keep its backend.
    entry.is_replicated() && entry.idle_s(tables.timestamp()) < MIN_IDLE_S
}

/// Returns the node that must see a packet of a known flow; 0: any node with a copy may serve it.
#[inline(always)]
pub(super) fn keeper<T: Tables>(
    tables: &T,
    service: &Service,
    packet: &Packet,
    list: NodeList,
    entry: FlowEntry,
    binding: Binding,
) -> Option<u8> {
    // It alone sees both directions.
    if binding.is_bound() && keeps_its_ports(list, tables.unfit()?, binding.member()) {
        return Some(binding.member());
    }

    // The owner counts the flows of a backend that drains, and moves or resets those of one that has failed.
    let backend = tables.backend(entry.backend())?;
    let may_stay = backend.pool == service.pool || old_flow::stays_in_pool(tables, service, packet, backend.pool);
    if backend.state != BackendState::Active as u32 || backend.may_be_closed_for(service) || !may_stay {
        return Some(list.owner());
    }
    let changes_count = service.has(option::SCHEDULED) && !schedule::keeps_open(packet, entry);
    Some(if changes_count && service.is_opened_by_owner() { list.owner() } else { 0 })
}

/// Whether a member serves the flows that have its source ports.
#[inline(always)]
pub fn keeps_its_ports(list: NodeList, unfit: &NodeSet, member: u8) -> bool {
    list.owner() == member || list.contains(member) && !unfit.contains(member)
}

/// Whether this node opens the flows of stable Maglev entries, whatever the other nodes do. That is the usual case, and
/// needs no list.
#[inline(always)]
pub(super) fn is_fit_opener<T: Tables>(
    tables: &T,
    slot: &Slot,
    me: u8,
    service: &Service,
    packet: &Packet,
) -> Option<bool> {
    let is_any_rank_enough = packet.is_syn() && !service.is_opened_by_owner();
    let ranks = NodeList(u32::from_le_bytes(slot.ranks).into());
    let is_fit = tables.alive()?.contains(me) && !tables.unfit()?.contains(me);
    Some(is_fit && (ranks.owner() == me || is_any_rank_enough && ranks.contains(me)))
}

/// Whether this node opens the flow of a client's packet that it does not know.
#[inline(always)]
fn opens_here<T: Tables>(
    tables: &T,
    node: &LocalNode,
    service: &Service,
    lookup: &MaglevLookup,
    packet: &Packet,
    list: NodeList,
) -> Option<bool> {
    // No datagram shows the start of a flow, so two nodes could open it.
    if !packet.is_syn() {
        return Some(false);
    }
    if list.is_owner(node.id) {
        return Some(true);
    }
    let unfit = tables.unfit()?;
    let has_fitter_owner = unfit.contains(node.id) && !unfit.contains(list.owner());
    if !list.contains(node.id) || has_fitter_owner || service.is_opened_by_owner() {
        return Some(false);
    }
    // The VIP's holder gets all its connections, and so can count them.
    if service.has(option::SCHEDULED) {
        return Some(true);
    }
    // Any other node must choose the same backend for a retransmitted SYN.
    let backend = lookup.maglev_entry.backend();
    let is_usable = || path::select_target(tables, service, backend, |_| false).is_some();
    Some(!lookup.maglev_entry.is_migrating() && !service.has_override() && is_usable())
}

/// Returns where a packet goes whose flow this node does not know.
#[inline(always)]
pub fn hop_without_entry<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<Hop> {
    let PacketContext { packet, lookup, mark, .. } = context;
    let node = tables.node()?;
    let me = node.id;
    let list = tables.node_list(context.slot);
    if mark.allows_guess() {
        return Some(Hop::NONE);
    }
    if mark.is_relay() {
        return Some(next_in_relay(list, me, *mark));
    }
    if *mark > Mark::FIRST {
        let next = if *mark < Mark::ask(0) { next_to_ask(list, context, me) } else { 0 };
        return Some(if next == 0 { to_owner(list, me) } else { Hop::to(next, mark.next()) });
    }

    if *mark == Mark::NONE && !list.is_owner(me) {
        let opens_here = opens_here(tables, node, context.service.as_ref()?, lookup, packet, list)?;
        return Some(if opens_here { Hop::NONE } else { Hop::to(list.owner(), Mark::FIRST) });
    }

    // This node is the owner, or the sender takes it for that.
    if packet.is_syn() {
        return Some(if tables.unfit()?.contains(me) { to_owner(list, me) } else { Hop::NONE });
    }
    if packet.tuple.protocol != protocol::TCP {
        return ask_former_owner(tables, context, list, me);
    }
    if list.others(me) == 0 {
        return Some(Hop::NONE);
    }
    // The round has a step to spare, for a node that only some hear. Otherwise that step brings the packet back.
    let slot = tables.slot(context.slot)?;
    let listed = NodeList(u32::from_le_bytes(slot.ranks).into()).len() + u8::from(slot.previous != 0);
    let spare = listed.saturating_sub(list.len()).max(1);
    Some(limited(tables, context, Hop::to(list.next_by_id(me), Mark::ask(list.others(me) - 1 + spare))))
}

/// Only an owner opens flows of datagrams, so only a former one may have them without a copy.
#[inline(always)]
fn ask_former_owner<T: Tables>(tables: &T, context: &PacketContext, list: NodeList, me: u8) -> Option<Hop> {
    if !list.is_owner(me) {
        // While a slot moves, two nodes may take each other for its owner. A fragment comes for its fragment slot instead.
        let is_from_owner = context.forwarded_by.sender() == list.owner()
            && !context.packet.is_fragment()
            && tables.node()?.is_stale == 0;
        return Some(if is_from_owner { Hop::NONE } else { to_owner(list, me) });
    }
    let slot = tables.slot(context.slot)?;
    let former = match first_alive(slot, tables.alive()?) {
        first if first == me => slot.previous,
        first => first,
    };
    if former == me || !list.contains(former) {
        return Some(Hop::NONE);
    }
    // Most of these datagrams begin a flow, which must not be dropped.
    Some(match limited(tables, context, Hop::to(former, Mark::ask(0))) {
        Hop::OVER_LIMIT => Hop::NONE,
        hop => hop,
    })
}

#[inline(always)]
fn limited<T: Tables>(tables: &T, context: &PacketContext, hop: Hop) -> Hop {
    let is_allowed = admission::is_within_limit(tables, context.service_id(), RateLimit::Rounds, ROUNDS_PER_S);
    if is_allowed { hop } else { Hop::OVER_LIMIT }
}

/// Leaves it to the owner to open a flow or to guess its backend.
#[inline(always)]
fn to_owner(list: NodeList, me: u8) -> Hop {
    if list.is_owner(me) { Hop::NONE } else { Hop::to(list.owner(), Mark::open(list.others(list.owner()))) }
}

/// Returns the next node to ask; 0: none. A question must miss no node, however each one orders the list, and even if the
/// sender does not hear it. So a node that hears no further one returns it.
#[inline(always)]
fn next_to_ask(list: NodeList, context: &PacketContext, me: u8) -> u8 {
    let sender = context.forwarded_by.sender();
    let next = if list.next_by_id(sender) == me { list.next_by_id(me) } else { list.next_by_id(sender) };
    if next == me || next == sender && list.is_owner(me) { 0 } else { next }
}

/// The mark after a relay's last one is final, and the node after its last one has begun it.
#[inline(always)]
fn next_in_relay(list: NodeList, me: u8, mark: Mark) -> Hop {
    if list.others(me) == 0 { Hop::NONE } else { Hop::to(list.after(me), mark.next()) }
}

/// Returns the next node that may open the flow of a packet, or serve it by its hash.
#[inline(always)]
pub fn next_opener<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<Hop> {
    let me = tables.node()?.id;
    let list = tables.node_list(context.slot);
    let mark = context.mark;
    if mark.is_relay() {
        return Some(next_in_relay(list, me, mark));
    }
    if mark >= Mark::open(0) || list.others(me) == 0 {
        return Some(Hop::NONE);
    }
    Some(if mark.allows_guess() {
        // The sender may have failed already, or may only have been asked. So any other node comes first.
        let next = list.after(me);
        let is_put_off = next == context.forwarded_by.sender() && list.others(me) > 1;
        Hop::to(if is_put_off { list.after(next) } else { next }, mark.next())
    } else if list.is_owner(me) {
        Hop::to(list.after(me), Mark::open(list.others(me) - 1))
    } else {
        to_owner(list, me)
    })
}

/// Passes a new flow on, since a peer may have a port and room for it. `None`: this node is the last one.
#[inline(always)]
pub(super) fn leave_to_next_opener<T: Subprograms>(tables: &T, context: &mut PacketContext) -> Option<Destination> {
    let hop = tables.next_opener(context);
    (hop != Hop::NONE).then(|| Destination::node(context, hop))
}

/// Returns the node that gets a packet because this one cannot reach its backend, or has [paused](BackendState::Paused)
/// it. The cluster takes a backend out only if most nodes cannot reach it. Until then, the fault may be this node's.
#[inline(always)]
pub fn detour<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<Hop> {
    let backend = tables.backend(context.backend)?;
    if backend.state != BackendState::Paused as u32 {
        // The agent writes a backend as draining if only this node cannot reach it.
        let is_in_panic =
            backend.state != BackendState::Draining as u32 && tables.pool(backend.pool)?.is_panic_mode != 0;
        let fails_everywhere = backend.state > BackendState::Orphaned as u32 || is_in_panic;
        if fails_everywhere || tables.path_alive(context.path) == alive::ON {
            return None;
        }
    }

    let packet = &context.packet;
    // No other node has a copy of a handshake.
    let is_handshake = packet.is_syn() && !FlowEntry(context.entry_before).is_assured();
    let is_known = context.has_flow_entry && !context.has_new_entry && !is_handshake;
    let is_guessable = context.service.as_ref()?.has_hash_fallback(packet.tuple.protocol)
        && !packet.is_syn()
        && context.lookup.maglev_entry.previous_backend() == context.backend;
    if !is_known || is_guessable || context.mark > Mark::open(0) {
        return Some(tables.next_opener(context));
    }
    let me = tables.node()?.id;
    let list = tables.node_list(context.slot);
    Some(Hop::to(list.after(me), Mark::relay(list.others(me).checked_sub(1)?)))
}

/// Updates this node's entry of a packet that goes to another node, so that it cannot misdirect the next packets.
#[inline(always)]
pub fn leave_flow<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<()> {
    let packet = &context.packet;
    let location = flow::locate(tables, packet, context.hash).ok()?;
    let found = flow::find(tables, &location, packet)?;
    let index = location.index_of(found);
    let binding = tables.shared_record(packet.v6, index)?.binding();
    if is_obsolete(tables, context, found, binding)? {
        flow::remove(&location, found);
    } else if !binding.is_bound()
        && context.mark == Mark::NONE
        && gets_updates(tables.node_list(context.slot), tables.node()?.id, found.entry)
    {
        refresh(tables, &location, found, packet)?;
    }
    Some(())
}

/// Whether the node that gets a packet will open its flow anew.
#[inline(always)]
fn is_obsolete<T: Tables>(tables: &T, context: &PacketContext, found: FoundFlow, binding: Binding) -> Option<bool> {
    let packet = &context.packet;
    if context.has_new_entry {
        return Some(!found.entry.is_assured());
    }
    if !packet.is_syn() {
        return Some(false);
    }
    if tables.node()?.is_stale != 0 {
        return Some(true);
    }
    // A forged SYN must not end a half-closed connection with source NAT. Its sequence numbers tell it from a successor.
    Some((found.is_reopened_by(packet) || !found.entry.is_assured()) && !binding.is_bound())
}

#[inline(always)]
fn refresh<T: Tables>(tables: &T, location: &FlowLocation<'_>, found: FoundFlow, packet: &Packet) -> Option<()> {
    // A closed entry has counted as a miss, and the packet may be one of the port's next connection.
    if found.entry.is_assured() && !found.entry.is_closed() {
        flow::refresh_entry(tables, location, found, tables.node()?, packet);
        connection_count::update(tables, packet.v6, location.index_of(found), found.entry);
    }
    Some(())
}
