//! Rerouting, after the choice of a path. A node that cannot reach a backend forwards its packets to another node.
//!
//! The cluster marks a backend down only if a majority of the nodes cannot reach it. Until then, the fault may be
//! local. So the packet goes to another owner of its slot, which has a replica of the flow. It goes as final, so it
//! cannot loop. The same holds for a backend that this node has [paused](BackendState::Paused).
//!
//! A final packet is rerouted in one case: the owner has sent it here as part of an unknown flow, and this node has
//! not confirmed that flow, or has paused its backend. The packet returns to the owner. That cannot loop either,
//! since a node returns each flow once.

use super::context::PacketContext;
use super::flow;
use super::owner::{Cause, Owners, choose_node, first_alive};
use super::subprograms::Subprograms;
use crate::packet::protocol;
use crate::tables::flow::FlowEntry;
use crate::tables::path::{REPLICA_DELAY_NS, alive, kind};
use crate::tables::{BackendState, ForwardedBy, Tables};

/// Returns the node to which a packet is rerouted after its path is chosen. 0: the packet takes that path.
#[inline(always)]
pub fn find_reroute_target<T: Subprograms>(tables: &T, context: &PacketContext) -> u8 {
    let target = find(tables, context).unwrap_or(0);
    let is_return = context.forwarded_by.is_final();
    if target == 0 || !(is_return || context.has_new_entry || context.is_new_flow) {
        return target;
    }
    let version = if is_return { 0 } else { (context.version as u32).saturating_sub(1) };
    let had_yielded = yield_to_target(tables, context, version) != Some(true);
    // The owner keeps forwarding a flow for which it has no entry. One returned packet gives it an entry, and a second
    // one could loop.
    let opens_flow = context.is_new_flow && context.has_new_entry;
    if is_return && had_yielded && !opens_flow { 0 } else { target }
}

/// Returns the index of the record of the packet's flow.
#[inline(always)]
pub fn find_flow_index<T: Tables>(tables: &T, context: &PacketContext) -> Option<u32> {
    let packet = &context.packet;
    flow::find_exactly(tables, &flow::locate(tables, packet, context.hash).ok()?, packet)
}

/// Lowers the `version` of a new, rerouted flow, so that its entry loses a conflict with the target's, also after a
/// retransmitted SYN. Returns whether the version has changed.
///
/// This entry only guesses the backend: the target may know that it has failed, and choose another. If the guess
/// replaced that choice, the connection would break.
#[inline(always)]
fn yield_to_target<T: Subprograms>(tables: &T, context: &PacketContext, version: u32) -> Option<bool> {
    Some(tables.shared_record(context.packet.v6, tables.find_flow_index(context)?)?.set_version(version))
}

#[inline(always)]
fn find<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<u8> {
    let backend = tables.backend(context.backend)?;
    let is_paused = backend.state == BackendState::Paused as u32;
    if !is_paused {
        let state = tables.path_alive(context.path);
        if state == alive::ON {
            return None;
        }
        if state == alive::JUST_FAILED && may_overtake_replica(tables, context)? {
            return None;
        }
        // If the backend is down or in use only by panic mode, most other nodes see the same fault. Rerouting would not
        // help. The agent writes a backend as draining if only this node cannot reach it.
        let is_draining = backend.state == BackendState::Draining as u32;
        if backend.state > BackendState::Orphaned as u32
            || !is_draining && tables.pool(backend.pool)?.is_panic_mode != 0
        {
            return None;
        }
    }
    let forwarded_by = context.forwarded_by(tables);
    if !is_paused && needs_binding_here(tables, context, forwarded_by)? {
        return None;
    }
    let node = tables.node()?;
    let owners = Owners::of(tables.slot(context.hash.slot(node.slot_mask))?, tables.alive()?, node.id);
    if is_paused {
        return choose_node(Cause::Paused, &owners, forwarded_by).target();
    }
    let lacks_replica = context.has_new_entry || is_unconfirmed(context);
    // An owner that was headless forwards unknown connections to the next owner, hence `may_be_asked`.
    choose_node(Cause::NoPath { lacks_replica, may_be_asked: !context.is_new_flow }, &owners, forwarded_by).target()
}

/// Whether the packet's flow is a midstream pickup, or has had only one datagram. Such an entry has no replica, so the
/// owner would keep sending the flow here.
#[inline(always)]
fn is_unconfirmed(context: &PacketContext) -> bool {
    let entry = FlowEntry(context.entry_before);
    if context.packet.tuple.protocol == protocol::TCP {
        !context.is_new_flow && entry.needs_minimum_age()
    } else {
        context.has_flow_entry && !entry.is_assured()
    }
}

/// Whether the packet could reach the other node before its flow's replica does. That node would then choose another
/// backend, although a path that only fails a probe may still carry the flow.
#[inline(always)]
fn may_overtake_replica<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<bool> {
    // That includes a SYN from a reused port, which may keep its backend here.
    let needs_replica = (!context.is_new_flow || context.has_flow_entry) && context.backend != context.previous_backend;
    if !needs_replica || tables.path(context.path)?.kind == kind::SNAT {
        return Some(false);
    }
    if !FlowEntry(context.entry_before).is_established() {
        return Some(true);
    }
    let record = tables.shared_record(context.packet.v6, tables.find_flow_index(context)?)?;
    Some(context.is_new_flow || tables.timestamp().now < record.since.load() + REPLICA_DELAY_NS)
}

/// Whether the flow's source port is, or will be, known only on this node.
#[inline(always)]
fn needs_binding_here<T: Subprograms>(tables: &T, context: &PacketContext, forwarded_by: ForwardedBy) -> Option<bool> {
    if forwarded_by.is_final() {
        // The rest of the handshake is rerouted here too, and would not find a source port that the sender has bound.
        return Some(context.packet.is_syn() && tables.path(context.path)?.kind == kind::SNAT);
    }
    // The owner has rerouted this flow's SYN to here, and does not know its source port yet.
    let node = tables.node()?;
    let is_owner = first_alive(tables.slot(context.hash.slot(node.slot_mask))?, tables.alive()?) == node.id;
    Some(!is_owner && has_young_binding(tables, context) == Some(true))
}

/// Whether the packet's flow has a source port of this node that may have no replica yet.
#[inline(always)]
fn has_young_binding<T: Subprograms>(tables: &T, context: &PacketContext) -> Option<bool> {
    let packet = &context.packet;
    if packet.is_syn() || tables.path(context.path)?.kind != kind::SNAT {
        return None;
    }
    let record = tables.record(packet.v6, tables.find_flow_index(context)?)?;
    // A replica is young too, but the node that has sent it knows the port.
    let is_own = record.binding.is_bound() && record.binding.member() == tables.node()?.id;
    Some(is_own && tables.timestamp().now < record.since + REPLICA_DELAY_NS)
}
