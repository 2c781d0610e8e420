//! Translates the replies of backends, and routes them to their clients.
//!
//! A node is the backends' gateway, so it also gets their other packets. These go to the kernel unchanged. So do
//! replies to the node's own checks, and those that need an ICMP error.

use super::rewrite::{self, Side};
use super::unfinished;
use crate::flow_hash::FlowHash;
use crate::packet::headers::{DONT_FRAGMENT, Tcp};
use crate::packet::tcp::ACK;
use crate::packet::{Frame, Packet, PacketKind, Tuple};
use crate::pipeline::context::PacketContext;
use crate::pipeline::transmit::{self, Link};
use crate::pipeline::{drill, parse, passive_check, queue};
use crate::reason::{Reason, Verdict};
use crate::tables::nat::REPLY_COUNTER;
use crate::tables::service::unmatched;
use crate::tables::{FragmentKey, NatKey, NatSource, Route, Tables};
use crate::verifier::barrier_ref;

/// Marks a value in the fragment table that has a reply's source port (bits 0 to 15) and protocol (16 to 23).
const FIRST_FRAGMENT: u64 = 1 << 63;

/// Translates and sends a reply. `None`: the packet is not a backend's reply, and is unchanged.
#[inline(always)]
pub fn run<F: Frame, T: Tables>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Option<Verdict> {
    let (_, interface) = tables.ingress()?;
    context.packet = parse::network(frame, interface).ok()?;
    parse::transport(frame, &mut barrier_ref(context).packet).ok()?;
    // The same port of a backend may also be in a pool with source NAT.
    if is_for_source_address(tables, &barrier_ref(context).packet)? {
        return None;
    }
    let source = find_source(tables, barrier_ref(context))?;
    context.reply_service = source.service;
    context.destination = route(frame, tables, &barrier_ref(context).packet)?.0;

    if drill::is_in_drill(tables) {
        tables.count(Reason::Drill);
        return Some(Verdict { reason: drill::lose_packet(tables), interface: 0 });
    }
    if let Some(connection) = refused_connection(frame, tables, &barrier_ref(context).packet)
        && queue::holds_refusal(tables, source.service, connection)
    {
        let request = Tuple { dport: source.port, ..barrier_ref(context).packet.tuple.reversed() };
        passive_check::record_refusal(tables, &request, source.backend);
        tables.count(Reason::ConnectionQueued);
        return Some(Verdict { reason: Reason::ConnectionQueued, interface: 0 });
    }

    let packet = &barrier_ref(context).packet;
    if passive_check::is_response(packet) {
        let request = Tuple { dport: source.port, ..packet.tuple.reversed() };
        passive_check::record_response(tables, &request, source.backend, packet.tcp_flags);
    }
    let verdict = send(frame, tables, barrier_ref(context), source);
    let verdict = verdict.unwrap_or(Verdict { reason: Reason::MalformedTransport, interface: 0 });
    tables.count(verdict.reason);
    tables.count_backend(source.backend, REPLY_COUNTER, context.packet.l3_len.into());
    Some(verdict)
}

/// Whether the packet goes to a member's address for source NAT. If this node has no such address, it skips the lookup.
#[inline(always)]
fn is_for_source_address<T: Tables>(tables: &T, packet: &Packet) -> Option<bool> {
    let [[v4, ..], [v6, ..]] = &tables.node()?.own_sources;
    let has_source = v4.words[0] | v6.words[0] != 0;
    Some(has_source && tables.vip(&packet.tuple.dst, packet.v6).is_some_and(|vip| vip.unmatched == unmatched::SNAT))
}

/// If the packet is a RST that refuses a SYN, returns a hash of that connection. Such a RST has the sequence number 0
/// (RFC 9293, section 3.10.7.1).
#[inline(always)]
fn refused_connection<F: Frame, T: Tables>(frame: &F, tables: &T, packet: &Packet) -> Option<u64> {
    if !packet.is_rst() || packet.tcp_flags & ACK == 0 || packet.sequence != 0 {
        return None;
    }
    let header: Tcp = frame.read(packet.l4.into())?;
    Some(FlowHash::of(&tables.node()?.hash_key, &packet.tuple, packet.v6).flow_bits() ^ u64::from(header.ack) << 32)
}

/// Returns the source that the packet must get. Later fragments follow the first one.
#[inline(always)]
fn find_source<'a, T: Tables>(tables: &'a T, context: &PacketContext) -> Option<&'a NatSource> {
    let Packet { tuple, v6, kind, .. } = &context.packet;
    let mut key = NatKey { address: tuple.src, port: tuple.sport, protocol: tuple.protocol, v6: u8::from(*v6) };
    if matches!(kind, PacketKind::LaterFragment) {
        let word = tables.fragment(fragment_key(tables, &context.packet)?);
        // Only the first fragment has the port that identifies the service.
        if word & FIRST_FRAGMENT == 0 {
            return None;
        }
        key.port = word as u16;
        key.protocol = (word >> 16) as u8;
    }
    let source = tables.nat_source(&key)?;
    if matches!(kind, PacketKind::FirstFragment) {
        let word = FIRST_FRAGMENT | u64::from(tuple.protocol) << 16 | u64::from(tuple.sport);
        tables.store_fragment(fragment_key(tables, &context.packet)?, word, source.service);
    }
    Some(source)
}

#[inline(always)]
fn fragment_key<T: Tables>(tables: &T, packet: &Packet) -> Option<FragmentKey> {
    let hash = FlowHash::of_fragment(&tables.node()?.hash_key, &packet.tuple, packet.v6);
    Some(FragmentKey::new(hash, packet.fragment_id))
}

/// Returns the [route](Tables::client_route) of a reply. `None` if it has none, or needs an ICMP error.
#[inline(always)]
fn route<F: Frame, T: Tables>(frame: &F, tables: &T, packet: &Packet) -> Option<Route> {
    let route = tables.client_route(&packet.tuple.dst, packet.v6);
    if route == Route::NONE || packet.ttl <= 1 {
        return None;
    }
    if !route.has_interface() || u32::from(packet.l3_len) <= tables.segment(route.interface(), route.vlan())?.mtu {
        return Some(route);
    }
    let may_fragment = !packet.v6 && frame.read::<u16>(usize::from(packet.l3) + 6)? & DONT_FRAGMENT == 0;
    may_fragment.then_some(Route::BY_KERNEL)
}

#[inline(always)]
fn send<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
    source: &NatSource,
) -> Option<Verdict> {
    if unfinished::finish_or_defer(frame, context, |context| !Route(context.destination).is_direct())? {
        rewrite::packet(frame, &context.packet, Side::Source, &source.vip, source.port)?;
        unfinished::restart(frame, &context.packet, &source.vip, &context.packet.tuple.dst)?;
        return Some(leave_to_host(Route(context.destination)));
    }
    rewrite::packet(frame, &barrier_ref(context).packet, Side::Source, &source.vip, source.port)?;
    let PacketContext { packet, destination, .. } = &*barrier_ref(context);
    let route = Route(*destination);
    if !route.is_direct() {
        return Some(leave_to_host(route));
    }
    let interface = route.interface();
    let link = Link::new(route.mac(), tables.interface(interface)?.mac);
    transmit::send_without_tunnel(frame, packet, &link, route.vlan(), packet.v6)?;
    Some(Verdict { reason: Reason::NatReply, interface })
}

/// Returns the verdict for a translated reply that XDP cannot send.
#[inline(always)]
fn leave_to_host(route: Route) -> Verdict {
    let reason = if route.has_interface() { Reason::NatReplyUnresolved } else { Reason::NatReplyViaKernel };
    Verdict { reason, interface: 0 }
}
