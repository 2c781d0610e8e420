//! The steps of this stage for the [fast path](crate::pipeline::fast_path::snat). They apply the same checks and rules, and
//! give up where the stage would bind a port, drop the packet or respond to it.

pub(in crate::pipeline) use super::bound_flow::commit;
use super::bound_flow::{self, BoundFlow};
pub(in crate::pipeline) use super::reply::commit as commit_reply;
use super::{reply, request, tcp};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet, Tuple};
use crate::pipeline::PacketContext;
use crate::pipeline::connection_count::entry_word;
use crate::pipeline::snat_context::Action;
use crate::tables::snat::{CHECK_PORTS, Claim};
use crate::tables::{LocalNode, Path, Tables};
use crate::verifier::{barrier_ref, store_volatile};

/// Writes the new tuple and the update of a request to its context, which names its flow. Returns the flow's claim.
#[inline(always)]
pub(in crate::pipeline) fn track_request<'a, F: Frame, T: Tables>(
    frame: &F,
    tables: &'a T,
    node: &LocalNode,
    context: &mut PacketContext,
    packet: &Packet,
    path: &Path,
) -> Option<&'a Claim> {
    read_packet(frame, context, packet);
    let flow = BoundFlow::read(tables, context).ok()?;
    let binding = flow.binding();
    let translated = Tuple {
        src: node.snat_sources.address_of(binding, packet.v6)?.in_family(packet.v6),
        dst: path.remote.in_family(packet.v6),
        sport: binding.port().to_be(),
        dport: path.backend_port(packet.tuple.dport),
        protocol: packet.tuple.protocol,
    };
    let claim = tables.port_claims(reply::place_of(node, &translated.reversed()))?.of(binding.member())?;
    set_translated(context, &translated);
    if !request::keeps_port(node, &flow, binding) || !tables.is_tuple(packet.v6, context.snat.flow_index, &packet.tuple)
    {
        return None;
    }
    bound_flow::start_update_of(tables, claim, context, binding)?;
    request::track(tables, &flow, barrier_ref(context));
    only_passes(barrier_ref(context)).then_some(claim)
}

/// Finds the flow of a reply, and writes the new tuple and the update to its context. Returns the flow's claim.
#[inline(always)]
pub(in crate::pipeline) fn track_reply<'a, F: Frame, T: Tables>(
    frame: &F,
    tables: &'a T,
    node: &LocalNode,
    context: &mut PacketContext,
    packet: &Packet,
) -> Option<&'a Claim> {
    if packet.is_rst() || u16::from_be(packet.tuple.dport) < CHECK_PORTS.end {
        return None;
    }
    let claims = tables.port_claims(reply::place_of(node, &packet.tuple))?;
    let is_own = node.first_sources[usize::from(packet.v6)].same(&packet.tuple.dst);
    context.snat.member = if is_own { node.id } else { node.snat_sources.member_of(&packet.tuple.dst, packet.v6)? };
    let claim = claims.of(context.snat.member)?;
    let index = claim.state().index();
    // Entry and record are requested together, so that they are waited for only once.
    entry_word(tables, packet.v6, index)?.load();
    set_translated(context, &tables.record(packet.v6, index)?.tuple.reversed());

    // Another CPU may replace the record during the copy. So the copy is checked, and the record is not read again.
    let context = barrier_ref(context);
    read_packet(frame, context, packet);
    context.snat.flow_index = index;
    context.snat.fingerprint = FlowHash::of(&node.hash_key, &context.translated.reversed(), packet.v6).flow_bits();
    let flow = BoundFlow::read(tables, context).ok()?;
    context.snat.backend = flow.entry.backend();
    bound_flow::start_update_of(tables, claim, context, flow.binding())?;

    let context = barrier_ref(context);
    let is_for_member = context.snat.member != node.id && !reply::may_translate_replica(tables, context);
    if is_for_member || !reply::has_reply_tuple(tables, node, context, packet)? {
        return None;
    }
    reply::track(tables, &flow, barrier_ref(context));
    only_passes(barrier_ref(context)).then_some(claim)
}

/// Writes what the rules need to know of a packet to its context.
#[inline(always)]
fn read_packet<F: Frame>(frame: &F, context: &mut PacketContext, packet: &Packet) {
    tcp::read_segment(frame, packet, &mut context.snat.segment);
    context.packet.v6 = packet.v6;
    context.packet.kind = packet.kind;
    context.packet.tcp_flags = packet.tcp_flags;
    context.packet.tuple.protocol = packet.tuple.protocol;
}

#[inline(always)]
fn set_translated(context: &mut PacketContext, tuple: &Tuple) {
    // A plain copy would be a call to `memmove`.
    store_volatile(&mut context.translated.src, tuple.src);
    store_volatile(&mut context.translated.dst, tuple.dst);
    context.translated.sport = tuple.sport;
    context.translated.dport = tuple.dport;
    context.translated.protocol = tuple.protocol;
}

#[inline(always)]
fn only_passes(context: &PacketContext) -> bool {
    matches!(context.snat.update.action, Action::Refresh | Action::Pass)
}
