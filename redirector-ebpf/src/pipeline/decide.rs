//! The admission, owner and flow stages, which both packet paths share. [`decide`] finds out where a packet goes, and
//! changes nothing. [`commit`] then admits the packet and updates the flow table.

use super::admission;
use super::context::PacketContext;
use super::flow::{self, FlowLocation, FoundFlow};
use super::maglev::MaglevLookup;
use super::old_flow::{self, OldFlow, PacketOf};
use super::owner::{Cause, OwnerDecision, Owners, choose_node};
use crate::flow_hash::FlowHash;
use crate::packet::{Packet, PacketKind, protocol};
use crate::tables::{BackendState, DenyReason, ForwardedBy, LocalNode, Service, Tables};
use crate::verifier::barrier_var;

/// Where a packet goes.
#[derive(Clone, Copy)]
pub(super) enum Decision<'a> {
    /// To this backend. The flow is not tracked.
    Untracked(u16),
    /// To the backend of a known flow.
    Known(FlowLocation<'a>, FoundFlow),
    /// To this backend, since the packet opens a known flow again.
    Reopened(FlowLocation<'a>, FoundFlow, u16),
    /// To this backend, as a new flow. The last value is the slot's version to record; 0 if no owner is alive.
    New(FlowLocation<'a>, u16, u64),
    /// To this node.
    Forward(u8),
    /// To this node, which must serve it.
    ForwardFinal(u8),
    /// Back to the client, as a reset: the flow's backend is down. With the flow's entry, if it has one.
    Reset(Option<(FlowLocation<'a>, FoundFlow)>),
}

/// Decides where a packet goes. `forwarded_by` returns the node that forwarded the packet. It is called only if that
/// matters, which is rare for flows in this node's own slots. `is_valid` returns whether an entry of the flow table may
/// be used.
///
/// Returns `None` if a table is missing or `forwarded_by` returns `None`.
#[inline(always)]
pub(super) fn decide<'a, T: Tables>(
    tables: &'a T,
    node: &LocalNode,
    lookup: &MaglevLookup,
    hash: FlowHash,
    packet: &Packet,
    forwarded_by: impl Fn() -> Option<ForwardedBy>,
    is_valid: impl Fn(&FlowLocation<'_>, FoundFlow) -> bool,
) -> Option<Decision<'a>> {
    if !lookup.needs_owner {
        return Some(Decision::Untracked(lookup.maglev_entry.backend()));
    }
    let me = node.id;
    let slot = tables.slot(hash.slot(node.slot_mask))?;
    let owners = Owners::of(slot, tables.alive()?, me);
    let is_owner = owners.is_own();
    // Hidden from the verifier, which would otherwise check all following code twice.
    let version = barrier_var(hash.position_bits(), if owners.owner == 0 { 0 } else { slot.version });
    let route = if is_owner {
        OwnerDecision::Serve
    } else if matches!(packet.kind, PacketKind::FirstFragment) {
        choose_node(Cause::FirstFragment, &owners, forwarded_by()?)
    } else {
        choose_node(Cause::Tracked, &owners, forwarded_by()?)
    };
    // After an ownership change, this node still knows the old flows. The new owner would only send them back.
    if slot.previous != me
        && let Some(forward) = forward(route)
    {
        return Some(forward);
    }

    let location = flow::locate(tables, packet, hash).ok()?;
    if let Some(found) = flow::find(tables, &location, packet)
        && is_valid(&location, found)
    {
        // The client may have reused its port since, and only the owner has seen that connection.
        if found.entry.is_closed()
            && let Some(forward) = forward(route)
            && !reopens_at_once(tables, found, packet)
        {
            return Some(forward);
        }
        return Some(if found.is_reopened_by(packet) {
            Decision::Reopened(location, found, lookup.maglev_entry.backend())
        } else {
            Decision::Known(location, found)
        });
    }
    if let Some(forward) = forward(route) {
        return Some(forward);
    }
    if !packet.is_syn() && (!is_owner || slot.previous != 0) {
        // The owners are looked up again: this case is rare, and the stack has no room to keep them.
        let owners = Owners::of(tables.slot(hash.slot(node.slot_mask))?, tables.alive()?, me);
        if let Some(forward) = forward(choose_node(Cause::UnknownFlow, &owners, forwarded_by()?)) {
            return Some(forward);
        }
    }
    let is_new = lookup.opens_flow(tables, packet);
    Some(Decision::New(location, lookup.maglev_entry.backend_for(is_new, version), version))
}

/// Whether a SYN follows its flow's FIN so closely that it may reach the owner before the replica of that FIN, which
/// would then close the new connection.
#[inline(always)]
fn reopens_at_once<T: Tables>(tables: &T, found: FoundFlow, packet: &Packet) -> bool {
    found.is_reopened_by(packet) && found.entry.idle_s(tables.timestamp()) < old_flow::MIN_IDLE_S
}

#[inline(always)]
fn forward<'a>(route: OwnerDecision) -> Option<Decision<'a>> {
    match route {
        OwnerDecision::Serve => None,
        OwnerDecision::Forward(to) => Some(Decision::Forward(to)),
        OwnerDecision::ForwardFinal(to) => Some(Decision::ForwardFinal(to)),
    }
}

/// Adjusts a decision to the state of the flow's backend, see [`old_flow`]. Also returns whether the flow is new, and
/// so may still get another backend. The fast path needs none of this: see [`old_flow::may_leave`].
#[inline(always)]
pub(super) fn follow_backend_state<'a, T: Tables>(
    tables: &T,
    service: &Service,
    lookup: &MaglevLookup,
    context: &PacketContext,
    decision: Decision<'a>,
) -> (Decision<'a>, bool) {
    let packet = &context.packet;
    let is_tcp = packet.tuple.protocol == protocol::TCP;
    // Only TCP shows the start of a flow. Other unknown flows count as new unless their Maglev entry is migrating.
    let is_new = || lookup.opens_flow(tables, packet) || !is_tcp && !lookup.maglev_entry.is_migrating();
    let (backend, idle_s) = match decision {
        Decision::Known(_, found) | Decision::Reopened(_, found, _) => {
            // A busy proxy reuses its ports at once, so an ended connection counts as idle. This is a product, since a
            // branch would cost the verifier more.
            let extra_idle_s = u64::from(context.follows_ended_connection) * old_flow::MIN_IDLE_S;
            (found.entry.backend(), Some(found.entry.idle_s(tables.timestamp()) + extra_idle_s))
        }
        Decision::New(..) if is_new() => return (decision, true),
        Decision::New(_, backend, _) => (backend, None),
        _ => return (decision, false),
    };
    let state = match tables.backend(backend) {
        Some(found) if found.state < BackendState::Refusing as u32 && found.is_closed_for(backend, service, tables) => {
            BackendState::Refusing
        }
        // A backend of another pool gets no new flows of this service.
        Some(backend) if backend.state == 0 && backend.pool != service.pool => BackendState::Draining,
        backend => BackendState::from_number(backend.map_or(0, |backend| backend.state)),
    };
    let current = lookup.maglev_entry.backend();
    match (old_flow::rule(state, PacketOf::of(packet), idle_s), decision) {
        // A fenced database keeps its locks until it learns that the client has gone.
        (OldFlow::Reset, Decision::Known(..)) if state == BackendState::Fenced && packet.is_rst() => (decision, false),
        (OldFlow::Reset, Decision::Known(location, found)) => (Decision::Reset(Some((location, found))), false),
        // The connection may have begun on the current backend, and lack an entry only because its bucket is full. If
        // it began elsewhere, the current backend resets it.
        (OldFlow::Reset, Decision::New(location, _, version)) if location.is_full() && current != backend => {
            (Decision::New(location, current, version), false)
        }
        (OldFlow::Reset, _) => (Decision::Reset(None), false),
        (OldFlow::Moves, Decision::New(location, _, version)) => (Decision::New(location, current, version), true),
        (OldFlow::Moves, Decision::Known(location, found) | Decision::Reopened(location, found, _)) => {
            (Decision::Reopened(location, found, current), true)
        }
        // A closed flow could move, but its FIN or RST may be forged. So it keeps its backend until it has been idle.
        (OldFlow::Stays, Decision::Reopened(location, found, _)) if idle_s < Some(old_flow::MIN_IDLE_S) => {
            (Decision::Reopened(location, found, backend), true)
        }
        _ => (decision, packet.is_syn()),
    }
}

/// Admits the packet, and updates the flow table. `is_forwarded` returns whether another node forwarded the packet.
/// `yields_to` is as for [`flow::insert`]. Returns false if a new flow cannot be recorded.
///
/// # Errors
/// Why the packet is denied.
#[inline(always)]
pub(super) fn commit<T: Tables>(
    tables: &T,
    node: &LocalNode,
    service: &Service,
    packet: &Packet,
    decision: &Decision<'_>,
    is_forwarded: impl Fn() -> bool,
    yields_to: impl Fn(u32) -> bool,
) -> Result<bool, DenyReason> {
    // Refreshed before admission, so that a flow does not time out while its packets are denied.
    if let Decision::Known(location, found) = *decision {
        flow::refresh_entry(tables, &location, found, node, packet);
    }
    if node.limits_new_flows() {
        admit(tables, node, service, packet, decision, is_forwarded)?;
    }
    match *decision {
        Decision::New(location, backend, version) => {
            return Ok(flow::insert(tables, node, &location, packet, service, (backend, version), yields_to));
        }
        Decision::Reopened(location, found, backend) => {
            flow::reopen(tables, &location, found, node, packet, backend);
        }
        Decision::Reset(Some((location, found))) => flow::close(tables, &location, found, node, packet),
        _ => {}
    }
    Ok(true)
}

/// Runs the admission stage.
#[inline(always)]
fn admit<T: Tables>(
    tables: &T,
    node: &LocalNode,
    service: &Service,
    packet: &Packet,
    decision: &Decision<'_>,
    is_forwarded: impl Fn() -> bool,
) -> Result<(), DenyReason> {
    let is_syn = packet.is_syn();
    let is_new_flow = match decision {
        // An ICMP error about an unknown flow does not open one.
        Decision::New(..) => {
            is_syn || packet.tuple.protocol != protocol::TCP && !matches!(packet.kind, PacketKind::Error)
        }
        _ => is_syn,
    };
    // The node that forwards a SYN has admitted it.
    if is_new_flow && !(is_syn && is_forwarded()) {
        admission::new_flow(tables, node, service, packet)?;
    }
    match decision {
        Decision::Untracked(_) | Decision::Known(..) | Decision::Reopened(..) => {
            admission::any(tables, node, service, packet)
        }
        Decision::New(..) | Decision::Forward(_) | Decision::ForwardFinal(_) | Decision::Reset(_) => Ok(()),
    }
}
