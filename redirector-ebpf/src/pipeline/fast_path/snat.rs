//! The fast path for established flows with source NAT. Most packets find a lease in their flow's
//! [line](crate::pipeline::snat::lines). The others are checked in full, by one program for requests and one for replies.
//! All return `None` for a packet that needs the slow path.

use super::departure::leave;
use super::finish;
use super::parse::{Checked, Framing};
use super::request::{Arrival, Request};
use crate::flow_hash::FlowHash;
use crate::packet::{Address, Frame, Packet, Tuple};
use crate::pipeline::decide::Decision;
use crate::pipeline::established::EstablishedFlow;
use crate::pipeline::nat::{rewrite, unfinished};
use crate::pipeline::path::Target;
use crate::pipeline::snat::lines::{LeasedReply, LeasedRequest};
use crate::pipeline::snat::mtu;
use crate::pipeline::snat::open_claim::OpenClaim;
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::transmit::{self, Link};
use crate::pipeline::{PacketContext, flow, passive_check, route};
use crate::reason::{Reason, Verdict};
use crate::tables::nat::REPLY_COUNTER;
use crate::tables::path::kind;
use crate::tables::{Path, Route, Service, Tables};
use crate::verifier::barrier_ref;

/// Serves a request by its flow's line. `None`: nothing has changed.
#[inline(always)]
pub fn leased_request<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, arrival: Arrival<'_>) -> Option<Verdict> {
    let request = Request::of(frame, tables, arrival)?;
    let flow_bits = request.hash().flow_bits();
    let line = LeasedRequest::line(tables, request.packet().tuple.protocol, flow_bits)?;
    let flow = LeasedRequest::in_line(line, &request.packet())?;
    let target = request.target_of(tables, flow.backend())?;
    let now_s = tables.timestamp().seconds;
    let translated = flow.translated(request.node, &request.packet(), flow_bits, target.path, now_s)?;

    let link = link_to_backend(tables, &request.checked, target.path)?;
    flow.track(&request.checked.headers, &request.packet())?;
    if passive_check::is_relevant(&request.packet(), target.path) {
        request.sample(tables, &target);
    }
    let packet = translate(request.checked, &translated);
    Some(send_request(frame, tables, &packet, arrival.service, &target, &link))
}

/// Serves a reply by its flow's line, likewise.
#[inline(always)]
pub fn leased_reply<F: Frame, T: Tables>(frame: &mut F, tables: &T, framing: Framing) -> Option<Verdict> {
    let checked = framing.open(frame)?;
    let flow = LeasedReply::find(tables, tables.node()?, || checked.packet())?;
    let route = route_to_client(tables, &checked, &flow.translated.dst)?;
    flow.track(&checked.headers, &checked.packet())?;
    let packet = translate_for_client(tables, checked, &flow.translated, flow.backend);
    Some(send_reply(frame, tables, &packet, flow.backend, route))
}

/// Processes a packet for the service in its context. `None`: the slow path must process it.
#[inline(always)]
pub fn request<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Option<Verdict> {
    match Framing::of(frame)? {
        Framing { tag, v6: false } => serve_request(frame, tables, context, Framing { tag, v6: false }),
        Framing { tag, v6: true } => serve_request(frame, tables, context, Framing { tag, v6: true }),
    }
}

/// Processes a packet that may be for a source address. `None`: the slow path must process it.
#[inline(always)]
pub fn reply<F: Frame, T: Tables>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Option<Verdict> {
    match Framing::of(frame)? {
        Framing { tag, v6: false } => translate_reply(frame, tables, context, Framing { tag, v6: false }),
        Framing { tag, v6: true } => translate_reply(frame, tables, context, Framing { tag, v6: true }),
    }
}

#[inline(always)]
fn serve_request<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
    framing: Framing,
) -> Option<Verdict> {
    let node = tables.node()?;
    let service = context.service.as_ref()?;
    let hash = FlowHash::of(&node.hash_key, &framing.open(frame)?.packet().tuple, framing.v6);
    flow::prefetch_record(tables, framing.v6, hash);
    let request = Request::of(frame, tables, Arrival { framing, service, sum: hash.sum() })?;
    let location = flow::locate(tables, &request.packet(), hash).ok()?;
    let peer = 'peer: {
        let Some(found) = flow::find(tables, &location, &request.packet()) else {
            break 'peer Some(request.node_list(tables)).filter(|list| !list.is_owner(node.id))?.owner();
        };
        let flow = EstablishedFlow::of(tables, &location, found)?;
        let target = request.target_of(tables, flow.entry.backend())?;
        let translated = &mut context.translated;
        let claim = OpenClaim::of_request(tables, node, &request.packet(), hash, &flow, target.path, translated)?;
        let member = claim.binding.member();
        if member != node.id && route::keeps_its_ports(request.node_list(tables), tables.unfit()?, member) {
            break 'peer member;
        }

        let link = link_to_backend(tables, &request.checked, target.path)?;
        claim.track_request(&request.checked.headers, tables, &request.packet(), hash)?;

        // The claim has changed, so the fast path must finish the packet.
        flow.stamp(tables, node, framing.v6);
        if member == node.id {
            claim.lease_request(tables, &request.packet(), hash, barrier_ref(translated), &flow);
            if passive_check::is_relevant(&request.packet(), target.path) {
                request.sample(tables, &target);
            }
        }
        let packet = translate(request.checked, barrier_ref(translated));
        return Some(send_request(frame, tables, &packet, service, &target, &link));
    };
    let target = request.first_hop(tables, peer)?;
    let outcome = request.commit(tables, target, &Decision::Forward)?;
    Some(leave(frame, tables, outcome))
}

/// Returns the link-layer addresses for a path. `None` if only the slow path can send the packet there.
#[inline(always)]
fn link_to_backend<T: Tables>(tables: &T, checked: &Checked<'_>, path: &Path) -> Option<Link> {
    if path.kind != kind::SNAT || unfinished::is_unfinished(&checked.headers, &checked.packet()) {
        return None;
    }
    Link::of(tables, &checked.packet(), path).ok()
}

/// Gives a packet its new tuple, and counts the hop. Returns it with its offsets in the frame.
#[inline(always)]
fn translate(mut checked: Checked<'_>, translated: &Tuple) -> Packet {
    let packet = checked.packet();
    rewrite::tuple(&mut checked.headers, &packet, translated);
    transmit::decrement_ttl(&mut checked.headers, &packet);
    checked.in_frame()
}

/// Sends a translated request, and counts it.
#[inline(always)]
fn send_request<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    packet: &Packet,
    service: &Service,
    &Target { path, backend, rank }: &Target<'_>,
    link: &Link,
) -> Verdict {
    if link.replace(frame, packet, path.vlan, packet.v6).is_none() {
        return finish(tables, Reason::ResizeFailed, 0);
    }
    tables.count_sent(Reason::Served, Some(service.id), backend, rank, packet.l3_len.into());
    Verdict { reason: Reason::Served, interface: path.interface }
}

#[inline(always)]
fn translate_reply<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
    framing: Framing,
) -> Option<Verdict> {
    let node = tables.node()?;
    let checked = framing.open(frame)?;
    let (claim, flow) = OpenClaim::of_reply(tables, node, &checked.packet(), &mut context.translated)?;
    let context = barrier_ref(context);
    let route = route_to_client(tables, &checked, &context.translated.dst)?;
    claim.track_reply(&checked.headers, tables, &checked.packet())?;

    // The claim has changed, so the fast path must finish the packet.
    flow.stamp(tables, node, framing.v6);
    if claim.binding.member() == node.id {
        claim.lease_reply(tables, &checked.packet(), &barrier_ref(context).translated, &flow);
    }
    let packet = translate_for_client(tables, checked, &barrier_ref(context).translated, flow.entry.backend());
    Some(send_reply(frame, tables, &packet, flow.entry.backend(), route))
}

/// Returns the route of a reply. `None` if only the slow path can send it.
#[inline(always)]
fn route_to_client<T: Tables>(tables: &T, checked: &Checked<'_>, client: &Address) -> Option<Route> {
    let route = Some(tables.client_route(client, checked.framing.v6)).filter(|route| route.is_direct())?;
    let mtu = tables.segment(route.interface(), route.vlan())?.mtu;
    let packet = checked.packet();
    (u32::from(packet.l3_len) <= mtu && !unfinished::is_unfinished(&checked.headers, &packet)).then_some(route)
}

/// Samples a reply for the passive check, and [translates](translate) it.
#[inline(always)]
fn translate_for_client<T: Tables>(tables: &T, mut checked: Checked<'_>, translated: &Tuple, backend: u16) -> Packet {
    let packet = checked.packet();
    if passive_check::is_response(&packet) {
        passive_check::record_response(tables, &translated.reversed(), backend, packet.tcp_flags);
    }
    mtu::allow_fragmentation(&mut checked.headers, &packet);
    translate(checked, translated)
}

/// Sends a translated reply, and counts it.
#[inline(always)]
fn send_reply<F: Frame, T: Tables>(frame: &mut F, tables: &T, packet: &Packet, backend: u16, route: Route) -> Verdict {
    let link = tables.interface(route.interface()).map(|interface| Link::new(route.mac(), interface.mac));
    if link.and_then(|link| link.replace(frame, packet, route.vlan(), packet.v6)).is_none() {
        return finish(tables, Reason::ResizeFailed, 0);
    }
    tables.count_sent(Reason::NatReply, None, backend, REPLY_COUNTER, packet.l3_len.into());
    Verdict { reason: Reason::NatReply, interface: route.interface() }
}
