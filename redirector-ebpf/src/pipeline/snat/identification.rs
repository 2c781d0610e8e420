//! Rewrites the IP identification of fragmented packets with source NAT (RFC 7857, section 10).
//!
//! A backend reassembles all fragments with the same addresses and identification, and all clients share a source
//! address. So an identification belongs to one client address for as long as the backend may keep a fragment with it.
//! That holds for complete packets too, since a client can make the backend drop a fragment that this node has passed.
//!
//! An identification is allocated like a [source port](super::ports), as a claim without a flow: with a share for each
//! service, a reserve for each client, and a boot range after a restart. Any node may translate a flow, so the lowest
//! bits identify the node.

use super::fragments;
use super::ports::{self, GOLDEN_RATIO, TRIES};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, PacketKind, protocol};
use crate::pipeline::context::PacketContext;
use crate::pipeline::destination::Destination;
use crate::pipeline::snat_context::Availability;
use crate::pipeline::subprograms::Subprograms;
use crate::reason::{Reason, StageResult};
use crate::tables::snat::{ClaimState, Phase, PortRange, ReplyKey, SOURCES};
use crate::tables::{LocalNode, Tables};
use crate::verifier::barrier_ref;

/// How long a backend may keep a fragment (RFC 8200, section 4.5), in seconds.
const REASSEMBLY_S: u64 = 60;

/// The phases of a claim before and after the packet's last fragment. In the latter, the same client may use it again.
const INCOMPLETE: Phase = Phase::OPEN;
const COMPLETE: Phase = Phase::CLIENT_FIN;

/// A client's packets start their search at this many positions. With only one, a fragment that is lost behind the node
/// would corrupt all following packets (RFC 4963).
const ROTATION: u32 = 64;

/// This many tries start at the rotating position, and use half of the range. The later tries are the same for all
/// packets of a client, so that a busy client needs only one identification when that half is full.
const ROTATING_TRIES: u32 = 16;

/// Writes the new identification of a fragment to its context, which has its destination and its new tuple.
///
/// # Errors
/// [`Reason::SnatNoIdentification`] if none is free, or the packet's first fragment has got none.
#[inline(always)]
pub(super) fn translate<F: Frame, T: Subprograms>(
    frame: &F,
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> StageResult<()> {
    let packet = &context.packet;
    context.snat.fingerprint = FlowHash::of_fragment(&node.hash_key, &packet.tuple, packet.v6).flow_bits();
    let context = barrier_ref(context);
    if context.destination != Destination::BACKEND.word() {
        // A reply's identification can collide only with other replies to its client. The fingerprint separates two
        // backends that use the same numbers (RFC 3022, section 6.3).
        context.snat.identification = context.packet.fragment_id ^ context.snat.fingerprint as u32;
        return Ok(());
    }

    select_places(node, context);
    let context = barrier_ref(context);
    let lower_half = match context.packet.kind {
        PacketKind::FirstFragment => allocate(tables, node, context),
        _ => follow_first(frame, tables, node, context),
    };
    context.snat.identification |= u32::from(lower_half.ok_or(Reason::SnatNoIdentification)?.to_be());
    Ok(())
}

/// Writes the upper half of the identification to the context, and the places of the lower one.
#[inline(always)]
fn select_places(node: &LocalNode, context: &mut PacketContext) {
    // IPv6 has 16 more bits to spread the clients over. Its reassembly ignores the protocol, which has its own claims.
    let is_tcp = context.translated.protocol == protocol::TCP;
    let upper_half = if context.packet.v6 { context.snat.fingerprint as u16 & !1 | u16::from(is_tcp) } else { 0 };
    context.snat.identification = u32::from(upper_half) << u16::BITS;

    let PacketContext { translated, snat, .. } = barrier_ref(context);
    let backend_port = (snat.identification >> u16::BITS) as u16;
    let key = ReplyKey { source: translated.src, backend: translated.dst, backend_port, protocol: translated.protocol };
    snat.search.places = key.places(&node.hash_key);
}

/// Claims the identification for a first fragment.
#[inline(always)]
fn allocate<T: Subprograms>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<u16> {
    ports::select_client(tables, node, context);
    let context = barrier_ref(context);
    let search = &mut context.snat.search;
    let is_booting = PortRange::is_booting_for(REASSEMBLY_S, tables.local_status()?, tables.now());
    search.range = if is_booting { PortRange::boot(tables.heartbeat_config()?.incarnation) } else { PortRange::MAIN };
    search.stride = (context.snat.fingerprint >> 32) as u32 | 1;
    let turn = context.fragment_key.0 as u32 % ROTATION;
    search.position = (context.snat.fingerprint as u32).wrapping_add(turn.wrapping_mul(GOLDEN_RATIO));
    barrier_ref(context).snat.search.node_position = node.snat_sources.position_of(node.id)? as u8;

    tables.search_identifications(context);
    let search = &context.snat.search;
    let claimed = (search.best != Availability::Busy).then_some(search.port)?;
    tables.store_fragment(context.fragment_key.for_identification(), claimed.into(), context.service_id());
    Some(claimed)
}

/// Tries to claim one identification. Returns whether the search continues.
#[inline(always)]
pub fn try_next_identification<T: Tables>(tables: &T, context: &mut PacketContext) -> bool {
    let search = &mut context.snat.search;
    if search.tries == ROTATING_TRIES {
        search.position = context.snat.fingerprint as u32;
    }
    let blocks = search.range.blocks();
    search.advance(if search.tries < ROTATING_TRIES { blocks / 2 } else { blocks });
    // The lowest bits are this node's position, so that no two nodes choose the same identification.
    search.port = search.port / SOURCES as u16 * SOURCES as u16 + u16::from(search.node_position);

    let context = barrier_ref(context);
    context.snat.place = context.snat.search.places.of(context.snat.search.port);
    if try_claim(tables, barrier_ref(context)).is_some() {
        context.snat.search.best = Availability::Free;
        return false;
    }
    context.snat.search.tries < TRIES
}

#[inline(always)]
fn try_claim<T: Tables>(tables: &T, context: &PacketContext) -> Option<()> {
    let node = tables.node()?;
    let claim = tables.port_claims(context.snat.place)?.for_member(node.id, node)?;
    let now_s = tables.timestamp().seconds;
    let old = claim.state();
    let unused = ClaimState::new(node.id, now_s);
    let kept = if old.member() != node.id {
        // A peer's replica may just have taken an unused claim.
        node.snat_sources.of(old.member()).is_none().then_some(unused)?
    } else if old.phase() == COMPLETE && !old.has_flow() && claim.has_fingerprint(context.snat.fingerprint) {
        old
    } else {
        let is_handshake = old.phase().is_handshake() && old.remaining_s(now_s) > 0;
        let is_busy = is_handshake || old.is_held(now_s) || old.is_reserved(tables.local_status()?, now_s);
        (!is_busy).then_some(unused)?
    };
    claim.take(old, kept.with_phase(INCOMPLETE).extended(REASSEMBLY_S, now_s), context.snat.fingerprint).then_some(())
}

/// Returns the identification for a later fragment, if its client has it at this backend.
#[inline(always)]
fn follow_first<F: Frame, T: Tables>(frame: &F, tables: &T, node: &LocalNode, context: &PacketContext) -> Option<u16> {
    let claimed = tables.fragment(context.fragment_key.for_identification()) as u16;
    let claim = tables.port_claims(context.snat.search.places.of(claimed))?.of(node.id)?;
    let old = claim.state();
    if claimed == 0 || old.phase() != INCOMPLETE || old.has_flow() || !claim.has_fingerprint(context.snat.fingerprint) {
        return None;
    }
    let phase = if fragments::is_last_fragment(frame, &context.packet) { COMPLETE } else { INCOMPLETE };
    claim
        .replace_state(old, old.with_phase(phase).extended(REASSEMBLY_S, tables.timestamp().seconds))
        .then_some(claimed)
}
