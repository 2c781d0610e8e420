//! The fast path for packets that change the flow table. It follows known flows, opens those of a stable Maglev entry, and
//! takes the first hop to a slot's owner. `None`: the slow path must process the packet.

use super::departure::leave;
use super::request::{Arrival, Request};
use crate::packet::{Frame, protocol};
use crate::pipeline::decide::{Decision, NewFlow};
use crate::pipeline::path::{Target, select_target};
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::{flow, route, schedule};
use crate::reason::Verdict;
use crate::tables::Slot;
use crate::tables::flow::FlowEntry;
use crate::tables::service::option;

/// Serves a packet that changes the state or the stamp of the flow with this record and entry.
#[inline(always)]
pub fn continue_flow<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    arrival: Arrival<'_>,
    index: u32,
    entry: FlowEntry,
) -> Option<Verdict> {
    let request = Request::of(frame, tables, arrival)?;
    let Request { node, service, .. } = request;
    if service.has(option::SCHEDULED) && !schedule::keeps_open(&request.packet(), entry) {
        return None;
    }
    if entry.is_replicated() && !route::gets_updates(request.node_list(tables), node.id, entry) {
        return None;
    }
    if entry.is_closed() && !route::is_current(tables, service, &request.lookup(tables)?, &request.packet(), entry) {
        return None;
    }

    let (location, found) = flow::found_at(tables, arrival.framing.v6, index, entry)?;
    let target = request.target_of(tables, entry.backend())?;
    let link = request.link_to(tables, target.path)?;
    flow::refresh_entry(tables, &location, found, node, &request.packet());
    let outcome = request.deliver(tables, target, link);
    Some(leave(frame, tables, outcome))
}

/// Admits a packet that may begin a flow, and serves it or passes it on.
#[inline(always)]
pub fn open_flow<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, arrival: Arrival<'_>) -> Option<Verdict> {
    let request = Request::of(frame, tables, arrival)?;
    let (target, decision) = decide(tables, &request)?;
    let outcome = request.commit(tables, target, &decision)?;
    Some(leave(frame, tables, outcome))
}

#[inline(always)]
fn decide<'a, T: Subprograms>(tables: &'a T, request: &Request<'a, '_>) -> Option<(Target<'a>, Decision<'a>)> {
    let Request { node, service, .. } = request;
    let maglev_entry = request.lookup(tables)?.maglev_entry;
    let backend = maglev_entry.backend();
    if service.tracking | node.is_stale == 0 && !maglev_entry.is_migrating() {
        return Some((select_target(tables, service, backend, |_| false)?, Decision::Untracked(backend)));
    }

    let location = flow::locate(tables, &request.packet(), request.hash()).ok()?;
    // The entry of the last connection from the same port.
    let closed = flow::find(tables, &location, &request.packet());
    if closed.is_some_and(|found| !found.is_reopened_by(&request.packet()) || found.entry.backend() != backend) {
        return None;
    }

    let slot = tables.slot(request.slot())?;
    if !route::is_fit_opener(tables, slot, node.id, service, &request.packet())? {
        let list = request.node_list(tables);
        if !list.is_owner(node.id) {
            let may_open_here = closed.is_some() || request.packet().is_syn() && list.contains(node.id);
            let target = request.first_hop(tables, list.owner()).filter(|_| !may_open_here)?;
            return Some((target, Decision::Forward));
        }
    }

    let follows_hash = !maglev_entry.is_migrating() && !service.has_override() && !service.has(option::SCHEDULED);
    if !follows_hash || node.is_stale != 0 || !begins_flow(slot, request) {
        return None;
    }
    let new = NewFlow { backend, is_deferred: request.packet().is_syn() };
    let decision = match closed {
        Some(found) => Decision::Reopened(location, found, new),
        None if location.overflows() => return None,
        None => Decision::New(location, new),
    };
    Some((select_target(tables, service, backend, |_| false)?, decision))
}

/// Whether no other node can know the flow of a packet.
#[inline(always)]
fn begins_flow(slot: &Slot, request: &Request<'_, '_>) -> bool {
    if request.packet().tuple.protocol == protocol::TCP {
        return request.packet().is_syn();
    }
    slot.ranks[0] == request.node.id && slot.previous == 0
}
