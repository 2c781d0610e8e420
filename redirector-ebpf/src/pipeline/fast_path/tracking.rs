//! The fast path for tracked flows. It serves known flows, opens those that follow a stable Maglev entry, and takes the
//! first hop to a slot's owner.

use super::{deny, is_forwarded, link_to, may_reply_to_denial};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet, protocol};
use crate::pipeline::decide::{Decision, NewFlow, commit};
use crate::pipeline::established::opens_or_closes;
use crate::pipeline::flow::{self, FlowLocation, FoundFlow};
use crate::pipeline::maglev::{self, MaglevLookup};
use crate::pipeline::owner::NodeList;
use crate::pipeline::path::{self, Target, select_target};
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::transmit::Link;
use crate::pipeline::{admission, old_flow, route, schedule};
use crate::reason::Verdict;
use crate::tables::service::option;
use crate::tables::{LocalNode, Service, Tables};

/// Where a packet goes, or the verdict of one that is denied.
pub(super) type Admitted<'a> = Result<(Target<'a>, Link), Verdict>;

/// A packet of a service.
pub(super) struct Request<'a> {
    pub(super) node: &'a LocalNode,
    pub(super) service: &'a Service,
    pub(super) packet: &'a Packet,
    pub(super) hash: FlowHash,
}

impl Request<'_> {
    #[inline(always)]
    pub(super) fn lookup<T: Tables>(&self, tables: &T) -> Option<MaglevLookup> {
        let Self { node, service, packet, hash } = *self;
        maglev::find(tables, service, maglev::entry_hash(service, &node.hash_key, &packet.tuple, packet.v6, hash)).ok()
    }

    #[inline(always)]
    fn slot(&self) -> u32 {
        let Self { node, service, packet, hash } = *self;
        service.slot_hash(hash, &node.hash_key, &packet.tuple, packet.v6).slot(node.slot_mask)
    }

    #[inline(always)]
    pub(super) fn node_list<T: Subprograms>(&self, tables: &T) -> NodeList {
        tables.node_list(self.slot())
    }

    /// Returns the backend of a known flow, if this node serves it and the backend is active.
    #[inline(always)]
    pub(super) fn target_of<'a, T: Tables>(&self, tables: &'a T, backend: u16) -> Option<Target<'a>> {
        let Self { node, service, packet, .. } = *self;
        if node.is_stale != 0 && packet.tuple.protocol != protocol::TCP {
            return None;
        }
        admission::any(tables, node, service, packet).ok()?;
        select_target(tables, service, backend, |pool| old_flow::stays_in_pool(tables, service, packet, pool))
    }

    /// Returns the way to another node, for a packet of a client.
    #[inline(always)]
    pub(super) fn first_hop<'a, F: Frame, T: Tables>(&self, frame: &F, tables: &'a T, to: u8) -> Option<Admitted<'a>> {
        if is_forwarded(tables, self.packet) {
            return None;
        }
        let target = Target { path: tables.peer(to)?, backend: 0, rank: 0 };
        self.admit(frame, tables, target, &Decision::Forward)
    }

    /// Admits the packet, and updates the flow table. After that, the fast path must finish the packet.
    #[inline(always)]
    pub(super) fn admit<'a, F: Frame, T: Tables>(
        &self,
        frame: &F,
        tables: &'a T,
        target: Target<'a>,
        decision: &Decision<'_>,
    ) -> Option<Admitted<'a>> {
        let Self { node, service, packet, .. } = *self;
        let link = link_to(frame, tables, packet, target.path)?;
        if may_reply_to_denial(node) {
            return None;
        }
        match commit(tables, node, service, packet, decision, || is_forwarded(tables, packet), |_| false) {
            Ok(is_recorded) => {
                if is_recorded && matches!(decision, Decision::New(..)) && path::counts_flows(service, packet) {
                    tables.count_connection(service.id, target.backend);
                }
                Some(Ok((target, link)))
            }
            Err(deny_reason) => deny(tables, service, packet, deny_reason).map(Err),
        }
    }
}

/// Finds out where a packet goes, and updates its flow. `None`: the slow path must process it.
#[inline(always)]
pub(super) fn track<'a, F: Frame, T: Subprograms>(
    frame: &F,
    tables: &'a T,
    request: &Request<'_>,
) -> Option<Admitted<'a>> {
    let packet = request.packet;
    let location = flow::locate(tables, packet, request.hash).ok()?;
    match flow::find(tables, &location, packet) {
        Some(found) if !packet.is_syn() => continue_flow(frame, tables, request, &location, found).map(Ok),
        Some(found) if !found.is_reopened_by(packet) => None,
        closed => open_flow(frame, tables, request, location, closed),
    }
}

#[inline(always)]
fn continue_flow<'a, F: Frame, T: Subprograms>(
    frame: &F,
    tables: &'a T,
    request: &Request<'_>,
    location: &FlowLocation<'_>,
    found: FoundFlow,
) -> Option<(Target<'a>, Link)> {
    let Request { node, service, packet, .. } = *request;
    let entry = found.entry;
    let target = request.target_of(tables, entry.backend())?;
    let link = link_to(frame, tables, packet, target.path)?;
    // The stamp shows that the checks below have just passed, and the packet changes nothing.
    if entry.is_established() && entry.has_stamp_of(tables.timestamp()) && !opens_or_closes(packet) {
        return Some((target, link));
    }

    if service.has(option::SCHEDULED) && !schedule::keeps_open(packet, entry) {
        return None;
    }
    if entry.is_replicated() && !route::gets_updates(request.node_list(tables), node.id, entry) {
        return None;
    }
    if entry.is_closed() && !route::is_current(tables, service, &request.lookup(tables)?, packet, entry) {
        return None;
    }
    flow::refresh_entry(tables, location, found, node, packet);
    Some((target, link))
}

/// Opens a flow, or passes its packet to the owner. `closed` is the entry of the last connection from the same port.
#[inline(always)]
fn open_flow<'a, F: Frame, T: Subprograms>(
    frame: &F,
    tables: &'a T,
    request: &Request<'_>,
    location: FlowLocation<'_>,
    closed: Option<FoundFlow>,
) -> Option<Admitted<'a>> {
    let Request { node, service, packet, .. } = *request;
    let lookup = request.lookup(tables)?;
    let list = request.node_list(tables);
    if !list.is_owner(node.id) && !route::opens_here(tables, node, service, &lookup, packet, list)? {
        return if closed.is_some() { None } else { request.first_hop(frame, tables, list.owner()) };
    }

    let follows_hash =
        !lookup.maglev_entry.is_migrating() && !service.has_override() && !service.has(option::SCHEDULED);
    if !follows_hash || node.is_stale != 0 || !begins_flow(tables, request)? {
        return None;
    }
    let new = NewFlow { backend: lookup.maglev_entry.backend(), is_deferred: packet.is_syn() };
    let target = select_target(tables, service, new.backend, |_| false)?;
    match closed {
        Some(found) if found.entry.backend() == new.backend => {
            request.admit(frame, tables, target, &Decision::Reopened(location, found, new))
        }
        None if !location.overflows() => request.admit(frame, tables, target, &Decision::New(location, new)),
        _ => None,
    }
}

/// Whether no other node can know the flow of a packet.
#[inline(always)]
fn begins_flow<T: Tables>(tables: &T, request: &Request<'_>) -> Option<bool> {
    if request.packet.tuple.protocol == protocol::TCP {
        return Some(request.packet.is_syn());
    }
    let slot = tables.slot(request.slot())?;
    Some(slot.ranks[0] == request.node.id && slot.previous == 0)
}
