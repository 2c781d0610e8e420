//! Packets of backends to a source address: finds their flow, and routes them to its client.
//!
//! The address's member knows its ports best. Another node gets replies while it holds that address:
//!
//! | the member | this node has | the reply |
//! |---|---|---|
//! | serves | anything | goes to the member, which may have given the port to another client by now |
//! | is dead, syncs or drains | an open flow | is translated here |
//! | is dead, syncs or drains | no flow, or a finished one | goes to the member: it may answer a new flow or a check |
//! | is dead | a finished flow | is translated here if it has no data, as the last ACK |
//!
//! A SYN-ACK always goes to the member, which needs it to assure the flow.

use super::bound_flow::BoundFlow;
use super::{lacks_flows, leave_to_peer, path_to};
use crate::packet::headers::Tcp;
use crate::packet::{Frame, Packet, PacketKind, Tuple, tcp};
use crate::pipeline::context::PacketContext;
use crate::pipeline::destination::Destination;
use crate::pipeline::drill;
use crate::pipeline::reply::Reply;
use crate::pipeline::transmit::{self, Link};
use crate::reason::{Reason, StageResult, Verdict};
use crate::tables::liveness::{NodeStatus, link, state};
use crate::tables::nat::REPLY_COUNTER;
use crate::tables::snat::{self, Binding, CHECK_PORTS, Claim};
use crate::tables::{ForwardedBy, LocalNode, Route, Tables};
use crate::verifier::barrier_ref;

/// Writes the new tuple and the verdict of a reply to its context, unless the reply gets another destination.
#[inline(always)]
pub(super) fn choose_destination<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    let packet = &context.packet;
    let member = node.snat_sources.member_of(&packet.tuple.dst, packet.v6).ok_or(Reason::SnatUnknownReply)?;
    let is_check = CHECK_PORTS.contains(&u16::from_be(packet.tuple.dport));
    if is_check && member == node.id {
        return Err(pass_to_checks(frame));
    }
    if !is_check && node.is_in_drill != 0 {
        return Err(drill::lose_packet(tables));
    }

    let flow = find_flow(tables, context, member);
    if member != node.id && !context.forwarded_by.is_final() {
        let may_translate = flow.is_some_and(|flow| may_translate_replica(frame, tables, &context.packet, &flow));
        if !may_translate {
            context.owner = member;
            return Ok(Destination::Node(ForwardedBy::forwarded(node.id), Reason::Forwarded));
        }
    }
    let Some(flow) = flow else {
        let peer = if lacks_flows(tables) { leave_to_peer(tables, node, context) } else { None };
        return peer.ok_or(Reason::SnatUnknownReply);
    };

    context.binding = flow.binding;
    context.backend = flow.entry.backend();
    flow.track_reply(frame, tables, &context.packet);
    route_to_client(frame, tables, barrier_ref(context))
}

/// Gives the frame a foreign MAC address. The checks' packet sockets still get it, but a host that forwards does not
/// route it back to the source address.
#[inline(always)]
fn pass_to_checks<F: Frame>(frame: &mut F) -> Reason {
    frame.update(4, |last_bytes: &mut u16| *last_bytes = !*last_bytes);
    Reason::SnatCheckReply
}

/// Returns the flow of a reply to this member's address, and writes the reply's new tuple to the context.
#[inline(always)]
fn find_flow<'a, T: Tables>(tables: &'a T, context: &mut PacketContext, member: u8) -> Option<BoundFlow<'a>> {
    let Packet { tuple, v6, .. } = &context.packet;
    let port = Binding::new(member, snat::row(&tuple.src, tuple.sport, tuple.protocol), u16::from_be(tuple.dport));
    let claim = Claim(tables.port_claims(port.index())?.of(member)?.load());
    let flow = BoundFlow::of_claim(tables, claim, port)?;
    context.translated = tables.record(flow.v6, flow.index)?.tuple.reversed();
    // Another CPU may have evicted the flow meanwhile. The tuple would then be that of another client.
    barrier_ref(&mut context.translated);
    if !tables.record(flow.v6, flow.index)?.binding.has_port_of(port) {
        return None;
    }

    // Any other host of this row could otherwise send to the client.
    let Tuple { sport: vip_port, protocol, .. } = context.translated;
    let path = path_to(tables, flow.entry.backend())?;
    let is_from_backend = path.remote.same(&tuple.src) && path.backend_port(vip_port) == tuple.sport;
    (is_from_backend && flow.v6 == *v6 && protocol == tuple.protocol).then_some(flow)
}

/// Whether this node may translate a reply in place of the member that has bound its flow.
#[inline(always)]
fn may_translate_replica<F: Frame, T: Tables>(frame: &F, tables: &T, packet: &Packet, flow: &BoundFlow<'_>) -> bool {
    let member = flow.binding.member();
    if packet.tcp_flags & tcp::SYN != 0 {
        return false;
    }
    if !flow.binding.is_finished(flow.entry) {
        return is_serving(tables, member) != Some(true);
    }
    // Behind a partition, the member may have given the port away. That client's data must not reach this one.
    let is_dead = tables.alive().is_some_and(|alive| !alive.is_alive(member));
    is_dead && is_empty_segment(frame, packet)
}

#[inline(always)]
fn is_empty_segment<F: Frame>(frame: &F, packet: &Packet) -> bool {
    let Some(segment) = frame.read::<Tcp>(packet.l4.into()) else { return false };
    let data_start = u32::from(packet.l4) + u32::from(segment.data_offset >> 4) * 4;
    matches!(packet.kind, PacketKind::Unfragmented) && data_start == u32::from(packet.l3) + u32::from(packet.l3_len)
}

/// Whether a peer is alive, and neither syncs nor drains.
#[inline(always)]
fn is_serving<T: Tables>(tables: &T, peer: u8) -> Option<bool> {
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
    let route = tables.client_route(&context.translated.dst, context.packet.v6);
    let packet = &mut context.packet;
    // No errors about error messages and later fragments (RFC 1812, section 4.3.2.7).
    let may_report = !matches!(packet.kind, PacketKind::Error | PacketKind::LaterFragment);
    if packet.ttl <= 1 {
        return if may_report { Ok(Destination::Reply(Reply::TimeExceeded)) } else { Err(Reason::TtlExceeded) };
    }
    if route.has_interface() {
        let mtu = tables.segment(route.interface(), route.vlan()).ok_or(Reason::NoInterface)?.mtu;
        if u32::from(packet.l3_len) > mtu {
            return if may_report {
                Ok(Destination::Reply(Reply::TooBig(mtu as u16)))
            } else {
                Err(Reason::MtuExceeded)
            };
        }
    }
    tables.count_backend(context.backend, REPLY_COUNTER, packet.l3_len.into());

    if !route.is_direct() {
        // Without a route, the client may be this host. The agent sends the other replies, since forwarding may be off.
        let reason = if route == Route::NONE { Reason::NatReplyViaKernel } else { Reason::NatReplyUnresolved };
        context.verdict = Verdict { reason, interface: 0 };
        return Ok(Destination::Client);
    }
    let interface = route.interface();
    let link = Link::new(route.mac(), tables.interface(interface).ok_or(Reason::NoInterface)?.mac);
    transmit::send_without_tunnel(frame, packet, &link, route.vlan(), packet.v6).ok_or(Reason::ResizeFailed)?;
    transmit::move_offsets(packet, route.vlan());
    context.verdict = Verdict { reason: Reason::NatReply, interface };
    Ok(Destination::Client)
}
