//! The admission and flow stages, for a packet that this node [serves](super::route). [`decide`] finds out where the
//! packet goes. [`commit`], which both packet paths share, then admits it and updates the flow table.

use super::admission;
use super::context::PacketContext;
use super::flow::{self, FlowLocation, FoundFlow};
use super::old_flow::{self, OldFlow, PacketOf};
use crate::packet::{Packet, PacketKind, protocol};
use crate::tables::{BackendState, DenyReason, LocalNode, Service, Tables};

/// Where a packet goes.
#[derive(Clone, Copy)]
pub(super) enum Decision<'a> {
    /// To this backend. The flow is not tracked.
    Untracked(u16),
    /// To the backend of a known flow.
    Known(FlowLocation<'a>, FoundFlow),
    /// To the backend of a flow that replaces a known one.
    Reopened(FlowLocation<'a>, FoundFlow, NewFlow),
    /// To the backend of a new flow.
    New(FlowLocation<'a>, NewFlow),
    /// To another node.
    Forward,
    /// Back to the client, as a reset: the flow's backend is down. With the flow's entry, if it has one.
    Reset(Option<(FlowLocation<'a>, FoundFlow)>),
}

/// What the entry of a new flow gets.
#[derive(Clone, Copy)]
pub(super) struct NewFlow {
    pub(super) backend: u16,
    /// Whether its copies are [deferred](crate::tables::deferred_flows).
    pub(super) is_deferred: bool,
}

impl NewFlow {
    /// Returns the flow that a packet opens on this backend.
    #[inline(always)]
    fn on(backend: u16, service: &Service, context: &PacketContext) -> Self {
        let PacketContext { packet, lookup, .. } = context;
        let follows_hash = lookup.is_stable(service, packet) && backend == lookup.maglev_entry.backend();
        Self { backend, is_deferred: follows_hash && packet.is_syn() }
    }
}

/// Decides where a packet goes. `None` if a table is missing.
#[inline(always)]
pub(super) fn decide<'a, T: Tables>(tables: &'a T, service: &Service, context: &PacketContext) -> Option<Decision<'a>> {
    let PacketContext { packet, lookup, hash, .. } = context;
    if !lookup.is_tracked {
        return Some(Decision::Untracked(lookup.maglev_entry.backend()));
    }
    let location = flow::locate(tables, packet, *hash).ok()?;
    if let Some(found) = flow::find(tables, &location, packet) {
        let pool = tables.backend(found.entry.backend()).map_or(0, |backend| backend.pool);
        if pool != service.pool && !old_flow::stays_in_pool(tables, service, packet, pool) {
            flow::remove(&location, found);
        } else if found.is_reopened_by(packet) {
            return Some(Decision::Reopened(
                location,
                found,
                NewFlow::on(lookup.maglev_entry.backend(), service, context),
            ));
        } else {
            return Some(Decision::Known(location, found));
        }
    }
    let backend = lookup.maglev_entry.backend_for(lookup.opens_flow(tables, packet), hash.position_bits());
    Some(Decision::New(location, NewFlow::on(backend, service, context)))
}

/// Adjusts a decision to the state of the flow's backend, see [`old_flow`]. Also returns whether the flow is new, and
/// so may still get another backend. The fast path needs none of this, since it serves only active backends.
#[inline(always)]
pub(super) fn follow_backend_state<'a, T: Tables>(
    tables: &T,
    service: &Service,
    context: &PacketContext,
    decision: Decision<'a>,
) -> (Decision<'a>, bool) {
    let PacketContext { packet, lookup, .. } = context;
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
        Decision::New(_, new) => (new.backend, None),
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
    let on = |backend| NewFlow::on(backend, service, context);
    let is_in_use = idle_s.is_some_and(|idle_s| idle_s < old_flow::MIN_IDLE_S);
    match (old_flow::rule(state, PacketOf::of(packet), idle_s), decision) {
        // A fenced database keeps its locks until it learns that the client has gone.
        (OldFlow::Reset, Decision::Known(..)) if state == BackendState::Fenced && packet.is_rst() => (decision, false),
        (OldFlow::Reset, Decision::Known(location, found)) => (Decision::Reset(Some((location, found))), false),
        // The connection may have begun on the current backend, and lack an entry only because its bucket is full. If
        // it began elsewhere, the current backend resets it.
        (OldFlow::Reset, Decision::New(location, _)) if location.is_full() && current != backend => {
            (Decision::New(location, on(current)), false)
        }
        (OldFlow::Reset, _) => (Decision::Reset(None), false),
        (OldFlow::Moves, Decision::New(location, _)) => (Decision::New(location, on(current)), true),
        (OldFlow::Moves, Decision::Known(location, found) | Decision::Reopened(location, found, _)) => {
            (Decision::Reopened(location, found, on(current)), true)
        }
        // A closed flow could move, but its FIN or RST may be forged. So it keeps its backend until it has been idle.
        (OldFlow::Stays, Decision::Reopened(location, found, _)) if is_in_use => {
            (Decision::Reopened(location, found, on(backend)), true)
        }
        // The backend may have answered the first SYN. If a second one answered too, the client would get a reset.
        (OldFlow::Stays, Decision::Known(..)) if is_in_use => (decision, false),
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
        if packet.is_syn() {
            flow::renew(tables, &location, found, node, packet);
        }
    }
    if node.limits_new_flows() {
        admit(tables, node, service, packet, decision, is_forwarded)?;
    }
    match *decision {
        Decision::New(location, new) => {
            return Ok(flow::insert(tables, node, &location, packet, service, new, yields_to));
        }
        Decision::Reopened(location, found, new) => flow::reopen(tables, &location, found, packet, new),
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
        Decision::New(..) | Decision::Forward | Decision::Reset(_) => Ok(()),
    }
}
