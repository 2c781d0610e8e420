//! Allocates source ports on this node's address.
//!
//! Ports are used in a circle, so that each rests as long as possible: a backend keeps a closed connection in TIME_WAIT,
//! and may ignore another client's SYN from its port. If the next port is not free, the search tries random ones.

use super::bound_flow::BoundFlow;
use crate::atomic::SharedU64;
use crate::packet::protocol;
use crate::pipeline::context::PacketContext;
use crate::reason::Reason;
use crate::tables::snat::{Binding, CHECK_PORTS, Claim, FLOW_PORTS, find};
use crate::tables::{LocalNode, Tables};
use crate::verifier::barrier_ref;

/// Ports that are tried before a flow is rejected. If 80 % are busy, this happens to one flow in 1,300.
const TRIES: u32 = 32;

/// Ports that are tried before one is taken that is not free. Each costs up to three cache misses.
const TRIES_FOR_FREE: u32 = 4;

/// TIME_WAIT of Linux.
const TIME_WAIT_S: u64 = 60;

/// A finished connection keeps its port this long, until its peers know of the end. A single datagram does too, for its
/// reply.
const MIN_HOLD_S: u64 = 2;

/// How well a port suits a new flow, the worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
enum Availability {
    /// Its flow is open.
    #[default]
    Busy,
    /// Its client may still wait: its handshake is young, or it has closed only its own direction long ago.
    Doubtful,
    /// Its connection has finished within [`TIME_WAIT_S`].
    TimeWait,
    /// Its flow was not assured in time, as in a flood.
    Abandoned,
    /// It has no flow.
    Free,
}

/// The state of a search. It is in a map, so that all iterations look the same to the verifier.
#[derive(Clone, Copy, Debug, Default)]
pub struct PortSearch {
    /// Selects the next port.
    position: u32,
    /// Distance between two ports that are tried.
    stride: u32,
    best: Binding,
    availability: Availability,
    row: u8,
    has_lost_member: bool,
}

/// Gives the packet's flow a port of this row. `None`: all that were tried are busy.
#[inline(always)]
pub(super) fn allocate<T: Tables>(
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
    row: u8,
) -> Option<Binding> {
    context.port_search = PortSearch {
        position: advance_cursor(tables, row)?,
        stride: context.hash.flow_bits() as u32 | 1,
        best: Binding::NONE,
        availability: Availability::Busy,
        row,
        has_lost_member: has_lost_member(tables, node)?,
    };
    let mut tries = 0;
    while tries < TRIES {
        try_next_port(tables, node, barrier_ref(context));
        tries += 1;
        let enough = if tries < TRIES_FOR_FREE { Availability::Free } else { Availability::TimeWait };
        if barrier_ref(context).port_search.availability >= enough {
            break;
        }
    }
    take_best_port(tables, node, barrier_ref(context))
}

/// Returns the position in the circle of a row. It is stored in place of a claim on port 0.
#[inline(always)]
fn advance_cursor<T: Tables>(tables: &T, row: u8) -> Option<u32> {
    let cursor = &tables.port_claims(Binding::new(0, row, 0).index())?.words[0];
    // Backends may still have the connections that this node has lost with its maps. So new maps start elsewhere.
    let start = tables.heartbeat_config()?.incarnation.wrapping_mul(0x9e37_79b9);
    Some((cursor.increment() as u32).wrapping_add(start))
}

#[inline(always)]
fn has_lost_member<T: Tables>(tables: &T, node: &LocalNode) -> Option<bool> {
    let alive = tables.alive()?;
    let is_lost = |member: u8| member != 0 && member != node.id && !alive.is_alive(member);
    Some(find(&node.snat_sources.0, |source| is_lost(source.member)).is_some())
}

#[inline(always)]
fn try_next_port<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<()> {
    let search = &mut context.port_search;
    let port = Binding::new(node.id, search.row, CHECK_PORTS.end + (search.position % FLOW_PORTS) as u16);
    search.position = search.position.wrapping_add(search.stride);

    let claim = Claim(tables.port_claims(port.index())?.of(node.id).map_or(0, SharedU64::load));
    let holder = BoundFlow::of_claim(tables, claim, port);
    let availability = availability(tables, node, context, claim, holder.as_ref());
    if availability > context.port_search.availability {
        context.port_search.availability = availability;
        context.port_search.best = port;
    }
    Some(())
}

#[inline(always)]
fn availability<T: Tables>(
    tables: &T,
    node: &LocalNode,
    context: &PacketContext,
    claim: Claim,
    holder: Option<&BoundFlow<'_>>,
) -> Availability {
    if claim.is_reserved() && context.port_search.has_lost_member {
        return Availability::Busy;
    }
    let now = tables.timestamp();
    let Some(flow) = holder else {
        let is_resting = claim.is_assured() && claim.age_s(now.seconds) < TIME_WAIT_S;
        return if is_resting { Availability::TimeWait } else { Availability::Free };
    };

    if !flow.entry.is_assured() {
        if flow.age_ns(now.now) >= MIN_HOLD_S * 1_000_000_000 {
            return Availability::Abandoned;
        }
        // Otherwise a fast SYN flood would use up the ports. But the reply to a datagram would reach another client.
        let is_tcp = context.packet.tuple.protocol == protocol::TCP;
        return if is_tcp { Availability::Doubtful } else { Availability::Busy };
    }
    if flow.binding.is_finished(flow.entry) && flow.entry.idle(now) >= MIN_HOLD_S {
        return Availability::TimeWait;
    }
    if flow.entry.expired(&node.idle, now) { Availability::Doubtful } else { Availability::Busy }
}

/// Takes the best port from its flow, if it has one. `None` also if another CPU is faster.
#[inline(always)]
fn take_best_port<T: Tables>(tables: &T, node: &LocalNode, context: &PacketContext) -> Option<Binding> {
    let port = context.port_search.best;
    if !port.is_bound() {
        return None;
    }
    let claims = tables.port_claims(port.index())?;
    let is_unused = |word: &SharedU64| !node.snat_sources.has_member(Claim(word.load()).member());
    let word = claims.of(node.id).or_else(|| find(&claims.words, is_unused))?;
    let claim = Claim(word.load());
    if let Some(holder) = BoundFlow::of_claim(tables, claim, port) {
        // Its handshake may have ended since the search.
        if availability(tables, node, context, claim, Some(&holder)) == Availability::Busy || !holder.remove() {
            return None;
        }
        tables.count(Reason::SnatPortReused);
    }

    // The record comes first. Without it, another CPU would take the new claim for an outdated one.
    let v6 = context.packet.v6;
    tables.store_binding(v6, context.flow_index, port);
    word.compare_exchange(claim.0, Claim::new(node.id, v6, context.flow_index).0).then_some(port)
}
