//! Source NAT for replies: finds the flow of a backend's packet to a source address, and routes it to the client.
//!
//! Each source address belongs to a member, which allocates its ports. A node that has taken the address over gets its
//! replies, and handles them like this:
//!
//! | the member | this node has | the reply |
//! |---|---|---|
//! | serves | anything | goes to the member, which may have given the port to another client by now |
//! | is dead, syncs or drains | an open flow | is translated here |
//! | is dead, syncs or drains | no flow, or a finished one | goes to the member: it may answer a new flow or a check |
//! | is dead | a finished flow | is translated here if it has no data, as the last ACK |
//!
//! A SYN-ACK goes to the member, which needs it to assure the flow. If the member is dead, the SYN-ACK of an open flow
//! is translated here: its client has reconnected from the same port, after a RST that no node could verify.
//!
//! A stale member cannot tell its peers that a connection has ended. So it lets one of them translate the FIN or RST.

use super::bound_flow::{self, BoundFlow};
use super::{fragments, has_transport_header, lacks_flows, mtu, path_to, retry, tcp, udp};
use crate::flow_hash::FlowHash;
use crate::packet::tcp::{FIN, RST, SYN};
use crate::packet::{Frame, Packet, PacketKind, Tuple, protocol};
use crate::pipeline::context::PacketContext;
use crate::pipeline::destination::Destination;
use crate::pipeline::mark::Mark;
use crate::pipeline::reply::Reply;
use crate::pipeline::route::Hop;
use crate::pipeline::snat_context::Action;
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::transmit::{self, Link};
use crate::pipeline::{client_sequence, connection_count, drill, passive_check};
use crate::reason::{Reason, StageResult, Verdict};
use crate::tables::liveness::{NodeStatus, link, state};
use crate::tables::nat::REPLY_COUNTER;
use crate::tables::service::SNAT_BACKENDS;
use crate::tables::snat::{
    Binding, CHECK_MAC_PREFIX, CHECK_PORTS, Claim, ClaimState, ONE_WAY_PORTS, Phase, PortRange, ReplyKey,
};
use crate::tables::{LocalNode, Route, Tables};
use crate::verifier::barrier_ref;

/// Writes the new tuple and the verdict of a reply to its context, unless the reply gets another destination.
#[inline(always)]
pub(super) fn choose_destination<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    if fragments::is_reassembly_timeout(frame, &context.packet) {
        return Err(Reason::SnatUnknownReply);
    }
    let context = barrier_ref(context);
    let Packet { tuple, v6, .. } = &context.packet;
    context.snat.member = node.snat_sources.member_of(&tuple.dst, *v6).ok_or(Reason::SnatUnknownReply)?;
    let context = barrier_ref(context);
    if ONE_WAY_PORTS.contains(&u16::from_be(context.packet.tuple.dport)) {
        return Err(Reason::SnatOneWayReply);
    }
    let is_check = CHECK_PORTS.contains(&u16::from_be(context.packet.tuple.dport));
    if is_check && context.snat.member == node.id {
        return Err(pass_to_checks(frame));
    }
    if !is_check && node.is_in_drill != 0 {
        return Err(drill::lose_packet(tables));
    }

    let has_flow = find_flow(tables, node, barrier_ref(context)).is_some();
    let context = barrier_ref(context);
    let is_for_member = context.snat.member != node.id && context.forwarded_by.mark() < Mark::FINAL;
    if is_for_member && !(has_flow && may_translate_replica(tables, context)) {
        return Ok(Destination::node(context, Hop::to(context.snat.member, context.forwarded_by.mark().next())));
    }
    if !has_flow {
        return reject_unknown_reply(tables, node, context);
    }

    track(tables, &BoundFlow::read(tables, barrier_ref(context))?, context);
    if retry::is_refusal(frame, barrier_ref(context))
        && let Some(reason) = retry::handle_refusal(tables, barrier_ref(context))
    {
        return Err(reason);
    }
    let context = barrier_ref(context);
    match context.snat.update.action {
        Action::Drop => return Err(Reason::SnatOutOfState),
        Action::Reset if retry::leave_port(tables, context).is_some() => return Err(Reason::SnatSynRefused),
        Action::Reset => return reset_backend(tables, &context.packet),
        _ => commit(tables, node, bound_flow::claim(tables, context).ok_or(Reason::SnatContention)?, context)?,
    }
    let context = barrier_ref(context);
    let update = &context.snat.update;
    // A reset after the client's FIN is only a quick way to close.
    if context.packet.is_rst() && update.old_state.phase() == Phase::OPEN && update.phase == Phase::CLOSED {
        connection_count::record_reset(tables, context.packet.v6, context.snat.flow_index, context.snat.backend);
    }
    if must_show_end(node, barrier_ref(context))
        && let Some(peer) = leave_to_peer(tables, node, context, Mark::relay(0))
    {
        return Ok(peer);
    }
    let context = barrier_ref(context);
    context.binding = context.snat.update.binding;
    context.backend = context.snat.backend;
    route_to_client(frame, tables, context)
}

/// Writes the update of a reply that passes.
#[inline(always)]
fn commit<T: Tables>(tables: &T, node: &LocalNode, claim: &Claim, context: &mut PacketContext) -> StageResult<()> {
    bound_flow::commit(tables, node, claim, context)?;
    let context = barrier_ref(context);
    if context.snat.update.binding.has(Binding::BACKEND_FIN) && context.packet.tcp_flags & FIN != 0 {
        client_sequence::record_backend_fin(tables, context.snat.fingerprint);
    }
    if passive_check::is_response(&context.packet) {
        let request = context.translated.reversed();
        passive_check::record_response(tables, &request, context.snat.backend, context.packet.tcp_flags);
    }
    Ok(())
}

/// Whether a reply ends a connection of this node's, and no agent will tell its copies.
#[inline(always)]
fn must_show_end(node: &LocalNode, context: &PacketContext) -> bool {
    let PacketContext { packet, snat, .. } = context;
    node.is_stale != 0
        && snat.member == node.id
        && snat.update.binding.end_flags() != 0
        && packet.tcp_flags & (FIN | RST) != 0
        && !packet.is_fragment()
}

/// Passes the response to a health check, with a foreign destination MAC address. The checks' packet sockets still get
/// it, but a host that forwards does not route it back to the source address.
#[inline(always)]
fn pass_to_checks<F: Frame>(frame: &mut F) -> Reason {
    frame.update(0, |prefix: &mut u32| *prefix = u32::from_ne_bytes(CHECK_MAC_PREFIX));
    Reason::SnatCheckReply
}

/// Returns the index in the port table of the source port that replies with this tuple go to.
#[inline(always)]
pub(super) fn place_of(node: &LocalNode, tuple: &Tuple) -> u32 {
    let key = ReplyKey { source: tuple.dst, backend: tuple.src, backend_port: tuple.sport, protocol: tuple.protocol };
    key.places(&node.hash_key).of(u16::from_be(tuple.dport))
}

/// Finds the flow of a reply, starts its update, and writes the reply's new tuple to the context.
#[inline(always)]
fn find_flow<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<()> {
    context.snat.place = place_of(node, &context.packet.tuple);
    let context = barrier_ref(context);
    context.snat.flow_index = bound_flow::claim(tables, context)?.state().index();

    // Another CPU may replace the record during the copy. So the copy is checked, and the record is not read again.
    let context = barrier_ref(context);
    let record = tables.record(context.packet.v6, context.snat.flow_index)?;
    context.translated = record.tuple.reversed();
    context.reply_service = record.service;
    let context = barrier_ref(context);
    context.snat.fingerprint =
        FlowHash::of(&node.hash_key, &context.translated.reversed(), context.packet.v6).flow_bits();

    let context = barrier_ref(context);
    let flow = BoundFlow::read(tables, context).ok()?;
    context.snat.backend = flow.entry.backend();
    bound_flow::start_update(tables, context, flow.binding())?;
    let PacketContext { packet, translated, snat, .. } = barrier_ref(context);
    has_reply_tuple(tables, node, packet, translated, snat.update.binding, snat.backend)?.then_some(())
}

/// Whether the flow that was found has the packet's tuple. Other backends and addresses may map to the same claim.
#[inline(always)]
pub(super) fn has_reply_tuple<T: Tables>(
    tables: &T,
    node: &LocalNode,
    packet: &Packet,
    translated: &Tuple,
    binding: Binding,
    backend: u16,
) -> Option<bool> {
    let Packet { tuple, v6, .. } = packet;
    let path = path_to(tables, backend)?;
    Some(
        binding.port().to_be() == tuple.dport
            && translated.protocol == tuple.protocol
            && path.backend_port(translated.sport) == tuple.sport
            && path.remote.same(&tuple.src)
            && node.snat_sources.address_of(binding, *v6)?.same(&tuple.dst),
    )
}

/// Applies the rules of the packet's protocol to the update in its context.
#[inline(always)]
fn track<T: Tables>(tables: &T, flow: &BoundFlow<'_>, context: &mut PacketContext) {
    let packet = &context.packet;
    let segment = &context.snat.segment;
    let update = &mut context.snat.update;
    if !has_transport_header(packet) {
        let is_about_syn = matches!(packet.kind, PacketKind::Error) && tcp::quotes_syn(update, segment);
        update.action = if update.phase == Phase::SYN_SENT && !is_about_syn { Action::Drop } else { Action::Pass };
    } else if packet.tuple.protocol != protocol::TCP {
        udp::track_reply(update, flow, tables.timestamp());
    } else if update.binding.as_of(flow.entry).has(Binding::ABORTED) && packet.tcp_flags & SYN == 0 {
        update.action = Action::Reset;
    } else {
        tcp::track_reply(update, segment);
    }
}

/// Ends the backend's side of a connection that no client has any more.
#[inline(always)]
fn reset_backend<T: Tables>(tables: &T, packet: &Packet) -> StageResult<Destination> {
    if !matches!(packet.kind, PacketKind::Unfragmented) || packet.is_rst() {
        return Err(Reason::SnatOutOfState);
    }
    tables.count(Reason::SnatBackendReset);
    Ok(Destination::reply(Reply::BackendReset))
}

/// Rejects a reply without a flow. Its backend has kept a flow that this node has lost, and should close it.
#[inline(always)]
fn reject_unknown_reply<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    if lacks_flows(tables)
        && let Some(peer) = leave_to_peer(tables, node, context, Mark::FINAL)
    {
        return Ok(peer);
    }
    let context = barrier_ref(context);
    let packet = &context.packet;
    // Only backends may cause a quarantine, or any host could block all ports.
    if context.snat.member != node.id || !tables.lists_client(SNAT_BACKENDS, &packet.tuple.src) {
        return Err(Reason::SnatUnknownReply);
    }
    if packet.tuple.protocol == protocol::UDP && has_transport_header(packet) {
        quarantine_port(tables, node, context);
    }

    if may_peer_have_flow(tables, barrier_ref(context)) != Some(false) {
        // The peers serve by their copies what a stale node passes on. These still have the port of a flow that has moved or
        // ended here without an agent. That port is reserved, so it has no other client.
        let context = barrier_ref(context);
        if node.is_stale == 0 {
            return Err(Reason::SnatUnknownReply);
        }
        return leave_to_peer(tables, node, context, Mark::FINAL).ok_or(Reason::SnatUnknownReply);
    }
    let packet = &barrier_ref(context).packet;
    if matches!(packet.kind, PacketKind::Unfragmented) && !packet.is_rst() {
        return Ok(Destination::reply(Reply::Reject));
    }
    Err(Reason::SnatUnknownReply)
}

/// Leaves a reply to a peer. `None` if none is alive, or a peer has left it to this node.
#[inline(always)]
fn leave_to_peer<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
    mark: Mark,
) -> Option<Destination> {
    // All members have all flows, so any slot will do.
    let list = tables.node_list(0);
    let peer = if list.owner() == node.id { list.after(node.id) } else { list.owner() };
    if peer == 0 || peer == node.id || context.forwarded_by.mark() >= mark {
        return None;
    }
    Some(Destination::node(context, Hop::to(peer, mark)))
}

/// Keeps a UDP port from new flows for as long as its backend sends to it.
#[inline(always)]
fn quarantine_port<T: Tables>(tables: &T, node: &LocalNode, context: &PacketContext) -> Option<()> {
    let claim = tables.port_claims(context.snat.place)?.for_member(node.id, node)?;
    let now_s = tables.timestamp().seconds;
    let old = claim.state();
    let kept = if old.member() != node.id {
        node.snat_sources.of(old.member()).is_none().then_some(ClaimState::new(node.id, now_s))?
    } else if old.remaining_s(now_s) == 0 {
        old.without_flow()
    } else {
        old
    };
    let timeout_s = PortRange::udp_timeout_s(&node.idle);
    claim.replace_state(old, kept.with_phase(Phase::OPEN).extended(timeout_s, now_s)).then_some(())
}

/// Whether a peer may have the flow of an unknown reply. The backend must then keep the flow until the replica arrives.
#[inline(always)]
fn may_peer_have_flow<T: Tables>(tables: &T, context: &PacketContext) -> Option<bool> {
    let status = tables.local_status()?;
    let now_s = tables.timestamp().seconds;
    let is_reserved = bound_flow::claim(tables, context).is_some_and(|claim| claim.state().is_reserved(status, now_s));
    Some(is_reserved || status.synced_at.load() == 0)
}

/// Whether this node may translate a reply in place of the member that has bound its flow.
#[inline(always)]
fn may_translate_replica<T: Tables>(tables: &T, context: &PacketContext) -> bool {
    let packet = &context.packet;
    let member = context.snat.member;
    let is_open = !context.snat.update.binding.is_finished();
    let is_dead = tables.alive().is_some_and(|alive| !alive.is_alive(member));
    if packet.tcp_flags & SYN != 0 {
        return is_open && is_dead;
    }
    if is_open {
        return context.forwarded_by.mark().is_relay() || is_serving(tables, member) != Some(true);
    }
    // Behind a partition, the member may have given the port away. That client's data must not reach this one.
    is_dead && matches!(packet.kind, PacketKind::Unfragmented) && context.snat.segment.is_empty()
}

/// Whether a peer is alive, and neither syncs nor drains.
#[inline(always)]
pub(super) fn is_serving<T: Tables>(tables: &T, peer: u8) -> Option<bool> {
    let heard = tables.link_rx(link(peer, tables.peer(peer)?.interface))?;
    Some(tables.alive()?.is_alive(peer) && NodeStatus::of(heard.node_status.load()).state == state::ACTIVE)
}

/// Gives the frame the link-layer header for its client, if XDP can send there.
#[inline(always)]
fn route_to_client<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    let route = tables.lasting_client_route(&context.translated.dst, context.packet.v6);
    let packet = &mut context.packet;
    // No errors about error messages and later fragments (RFC 1812, section 4.3.2.7).
    let may_report = !matches!(packet.kind, PacketKind::Error | PacketKind::LaterFragment);
    if packet.ttl <= 1 {
        return if may_report { Ok(Destination::reply(Reply::TimeExceeded)) } else { Err(Reason::TtlExceeded) };
    }
    if route.has_interface() {
        let mtu = tables.segment(route.interface(), route.vlan()).ok_or(Reason::NoInterface)?.mtu;
        if u32::from(packet.l3_len) > mtu {
            return if may_report {
                Ok(Destination::reply(Reply::TooBig(mtu as u16)))
            } else {
                Err(Reason::MtuExceeded)
            };
        }
    }
    tables.count_backend(context.backend, REPLY_COUNTER, packet.l3_len.into());
    mtu::allow_fragmentation(frame, packet);

    if !route.is_direct() {
        // Without a route, the client may be this host. The agent sends the other replies, since forwarding may be off.
        let reason = if route == Route::NONE { Reason::NatReplyViaKernel } else { Reason::NatReplyUnresolved };
        context.verdict = Verdict { reason, interface: 0 };
        return Ok(Destination::CLIENT);
    }
    let interface = route.interface();
    let link = Link::new(route.mac(), tables.interface(interface).ok_or(Reason::NoInterface)?.mac);
    transmit::send_without_tunnel(frame, packet, &link, route.vlan(), packet.v6).ok_or(Reason::ResizeFailed)?;
    transmit::move_offsets(packet, route.vlan());
    context.verdict = Verdict { reason: Reason::NatReply, interface };
    Ok(Destination::CLIENT)
}
