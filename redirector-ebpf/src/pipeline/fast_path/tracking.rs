//! The fast path for packets of tracked flows that the [short rule](crate::pipeline::established) for established flows
//! does not cover. A flow's owner opens and closes it, and the other nodes forward these packets to the owner.

use super::{deliver, deny, link_to, parse};
use crate::flow_hash::FlowHash;
use crate::packet::headers::ethertype;
use crate::packet::{Frame, Packet};
use crate::pipeline::decide::{Decision, commit, decide};
use crate::pipeline::maglev::{self, MaglevLookup};
use crate::pipeline::path::{self, Target, select_target};
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::{canary, established, flow, old_flow, schedule};
use crate::reason::Verdict;
use crate::tables::service::{option, tracking};
use crate::tables::{ForwardedBy, Service, Tables};

/// Processes a packet for this service. `None`: the slow path must process it.
#[inline(always)]
pub fn run<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, service: &Service) -> Option<Verdict> {
    let link = parse::any_link(frame)?;
    if link.ethertype == ethertype::IPV4.to_be() {
        let packet = parse::ipv4(frame, &link)?;
        serve(frame, tables, service, &packet)
    } else {
        let packet = parse::ipv6(frame, &link)?;
        serve(frame, tables, service, &packet)
    }
}

#[inline(always)]
fn serve<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, service: &Service, packet: &Packet) -> Option<Verdict> {
    let node = tables.node()?;
    let hash = FlowHash::of(&node.hash_key, &packet.tuple, packet.v6);
    let hash = service.slot_hash(hash, &node.hash_key, &packet.tuple, packet.v6);
    let entry_hash = maglev::entry_hash(service, &node.hash_key, &packet.tuple, packet.v6, hash);
    let lookup = MaglevLookup { needs_owner: true, ..maglev::find(tables, service, entry_hash).ok()? };

    let is_forwarded = || super::is_forwarded(tables, packet);
    let from_client = || (!is_forwarded()).then_some(ForwardedBy::NONE);
    // Any flow entry is accepted here. `select_target` checks below whether its backend is in the right pool.
    let mut decision = decide(tables, node, &lookup, hash, packet, from_client, |_, _| true)?;
    if let Decision::New(location, backend, version) = &mut decision {
        // While this node was headless, a peer may have served the flow.
        if node.was_headless != 0 && !packet.is_syn() {
            return None;
        }
        // Only the slow path schedules flows and binds source ports.
        if service.has(option::SCHEDULED) || service.tracking & tracking::SNAT != 0 {
            return None;
        }
        // Only the slow path handles a bucket that overflows, or finds a backend for a connection that gets no entry.
        if location.overflows()
            || needs_entry(service, &lookup, packet) && !flow::has_room(tables, node, service.id, location)
        {
            return None;
        }
        if service.has_override() {
            let pool = canary::canary_pool(tables, service, entry_hash, &packet.tuple.src).unwrap_or(service.pool);
            let lookup = maglev::find_with_previous_pool(tables, service, pool, entry_hash).ok()?;
            *backend = lookup.maglev_entry.backend_for(lookup.opens_flow(tables, packet), *version);
        }
    }

    let target = target_of(tables, service, packet, &decision)?;
    let link = link_to(frame, tables, packet, target.path)?;
    if super::may_reply_to_denial(node) {
        return None;
    }

    // From here on, packet and tables are changed, so the fast path must finish the packet.
    let is_recorded = match commit(tables, node, service, packet, &decision, is_forwarded, |_| false) {
        Ok(is_recorded) => is_recorded,
        Err(deny_reason) => return deny(tables, service, packet, deny_reason),
    };
    match decision {
        // Another CPU has filled the bucket since `has_room`. Nothing has changed, but the SYN counts twice against the
        // rate limits.
        Decision::New(..) if !is_recorded && needs_entry(service, &lookup, packet) => return None,
        Decision::New(..) if is_recorded && path::counts_flows(service, packet) => {
            tables.count_connection(service.id, target.backend);
        }
        Decision::Forward(_) => _ = established::distrust_replica(tables, packet, hash),
        _ => {}
    }
    Some(deliver(frame, tables, service, packet, &target, &link, hash))
}

/// Returns the backend or node of a decision. `None` if the decision needs a stage of the slow path.
#[inline(always)]
fn target_of<'a, T: Tables>(
    tables: &'a T,
    service: &Service,
    packet: &Packet,
    decision: &Decision<'_>,
) -> Option<Target<'a>> {
    match *decision {
        Decision::Forward(node) => Some(Target { path: tables.peer(node)?, backend: 0, rank: 0 }),
        Decision::New(_, backend, _) => select_target(tables, service, packet, backend, |_| service.has_override()),
        Decision::Known(_, found) if !service.has(option::SCHEDULED) || schedule::keeps_open(packet, found.entry) => {
            // A backend of another pool counts as draining, so a SYN may leave it.
            let stays = |pool| !packet.is_syn() && old_flow::stays_in_pool(tables, service, packet, pool);
            select_target(tables, service, packet, found.entry.backend(), stays)
        }
        _ => None,
    }
}

/// Whether the packet opens a connection whose later packets find its backend only by a flow entry.
#[inline(always)]
fn needs_entry(service: &Service, lookup: &MaglevLookup, packet: &Packet) -> bool {
    packet.is_syn() && (lookup.maglev_entry.is_migrating() || service.has_override())
}
