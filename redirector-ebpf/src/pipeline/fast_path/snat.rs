//! The fast path for established flows with source NAT: one program for requests, and
//! one for replies. Both return `None` for any other packet, before they change anything.

use super::tracking::Request;
use super::{deliver, finish, parse};
use crate::flow_hash::FlowHash;
use crate::packet::headers::ethertype;
use crate::packet::{Frame, Packet, Tuple};
use crate::pipeline::established::{self, EstablishedFlow};
use crate::pipeline::nat::{rewrite, unfinished};
use crate::pipeline::path::Target;
use crate::pipeline::snat::mtu;
use crate::pipeline::snat::open_claim::OpenClaim;
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::transmit::{self, Link};
use crate::pipeline::{PacketContext, flow, passive_check, route};
use crate::reason::{Reason, Verdict};
use crate::tables::Tables;
use crate::tables::nat::REPLY_COUNTER;
use crate::tables::passive_check::SampleTarget;
use crate::tables::path::kind;
use crate::verifier::barrier_ref;

/// Processes a packet for the service in its context. `None`: the slow path must process it.
#[inline(always)]
pub fn request<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Option<Verdict> {
    let link = parse::any_link(frame)?;
    if link.ethertype == ethertype::IPV4.to_be() {
        let packet = parse::ipv4(frame, &link)?;
        serve_request(frame, tables, context, &packet)
    } else {
        let packet = parse::ipv6(frame, &link)?;
        serve_request(frame, tables, context, &packet)
    }
}

/// Processes a packet that may be for a source address. `None`: the slow path must process it.
#[inline(always)]
pub fn reply<F: Frame, T: Tables>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Option<Verdict> {
    let link = parse::any_link(frame)?;
    if link.ethertype == ethertype::IPV4.to_be() {
        let packet = parse::ipv4(frame, &link)?;
        translate_reply(frame, tables, context, &packet)
    } else {
        let packet = parse::ipv6(frame, &link)?;
        translate_reply(frame, tables, context, &packet)
    }
}

#[inline(always)]
fn serve_request<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
    packet: &Packet,
) -> Option<Verdict> {
    let node = tables.node()?;
    let service = context.service.as_ref()?;
    let hash = FlowHash::of(&node.hash_key, &packet.tuple, packet.v6);
    flow::prefetch_record(tables, packet.v6, hash);
    let request = Request { node, service, packet, hash };
    let location = flow::locate(tables, packet, hash).ok()?;
    let Some(found) = flow::find(tables, &location, packet) else {
        let list = request.node_list(tables);
        return if list.is_owner(node.id) { None } else { pass_on(frame, tables, &request, list.owner()) };
    };
    let flow = EstablishedFlow::of(tables, &location, found)?;
    let Target { path, backend, rank } = request.target_of(tables, flow.entry.backend())?;
    let claim = OpenClaim::of_request(tables, node, packet, hash, &flow, path, &mut context.translated)?;
    if claim.member != node.id && route::keeps_its_ports(request.node_list(tables), tables.unfit()?, claim.member) {
        return pass_on(frame, tables, &request, claim.member);
    }

    let link = Link::of(tables, packet, path).ok()?;
    let packet = &parse::with_hidden_offsets(frame, packet);
    if path.kind != kind::SNAT || unfinished::is_unfinished(frame, packet) {
        return None;
    }
    claim.track_request(frame, node, packet, flow.now.seconds)?;

    // The claim has changed, so the fast path must finish the packet.
    flow.stamp(tables, node, packet.v6);
    if passive_check::is_relevant(packet, path) && claim.member == node.id {
        passive_check::record_request(frame, tables, packet, SampleTarget::new(service.id, backend, rank));
    }
    if send(frame, packet, barrier_ref(&mut context.translated), &link, path.vlan).is_none() {
        return Some(finish(tables, Reason::ResizeFailed, 0));
    }
    tables.count_service(service.id, packet.l3_len.into());
    tables.count_backend(backend, rank, packet.l3_len.into());
    Some(finish(tables, Reason::Served, path.interface))
}

#[inline(always)]
fn pass_on<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, request: &Request<'_>, to: u8) -> Option<Verdict> {
    let (target, link) = request.first_hop(frame, tables, to)?.ok()?;
    Some(deliver(frame, tables, request.service, request.packet, &target, &link, request.hash))
}

#[inline(always)]
fn translate_reply<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
    packet: &Packet,
) -> Option<Verdict> {
    if established::opens_or_closes(packet) {
        return None;
    }
    let node = tables.node()?;
    let (claim, flow) = OpenClaim::of_reply(tables, node, packet, &mut context.translated)?;
    let context = barrier_ref(context);
    let packet = &parse::with_hidden_offsets(frame, packet);
    let route = tables.client_route(&context.translated.dst, packet.v6);
    if !route.is_direct()
        || u32::from(packet.l3_len) > tables.segment(route.interface(), route.vlan())?.mtu
        || unfinished::is_unfinished(frame, packet)
    {
        return None;
    }
    let link = Link::new(route.mac(), tables.interface(route.interface())?.mac);
    claim.track_reply(frame, node, packet, flow.now.seconds)?;

    // The claim has changed, so the fast path must finish the packet.
    flow.stamp(tables, node, packet.v6);
    let backend = flow.entry.backend();
    if passive_check::is_response(packet) {
        passive_check::record_response(tables, &barrier_ref(context).translated.reversed(), backend, packet.tcp_flags);
    }
    tables.count_backend(backend, REPLY_COUNTER, packet.l3_len.into());
    mtu::allow_fragmentation(frame, packet);
    if send(frame, packet, barrier_ref(&mut context.translated), &link, route.vlan()).is_none() {
        return Some(finish(tables, Reason::ResizeFailed, 0));
    }
    Some(finish(tables, Reason::NatReply, route.interface()))
}

#[inline(always)]
fn send<F: Frame>(frame: &mut F, packet: &Packet, translated: &Tuple, link: &Link, vlan: u16) -> Option<()> {
    rewrite::tuple(frame, packet, translated)?;
    transmit::send_without_tunnel(frame, packet, link, vlan, packet.v6)
}
