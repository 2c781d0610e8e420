//! Source NAT for requests: finds the *binding* (source address and port) of a client's flow, or allocates one.
//!
//! `barrier_ref` returns its argument unchanged. It only serves the verifier: see the [pipeline](crate::pipeline).

use super::bound_flow::{self, BoundFlow};
use super::{has_transport_header, lacks_flows, mtu, ports, retry, tcp, udp};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet, PacketKind, protocol};
use crate::pipeline::context::PacketContext;
use crate::pipeline::destination::{Destination, reject};
use crate::pipeline::route::{self, Hop};
use crate::pipeline::snat_context::Action;
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::{flow, maglev};
use crate::reason::{Reason, StageResult};
use crate::tables::service::option;
use crate::tables::snat::{Binding, ONE_WAY_PORTS, Phase, ReplyKey, address_index};
use crate::tables::{LocalNode, Tables};
use crate::verifier::{barrier_ref, store_volatile};

/// Writes the new tuple of a client's packet to its context, unless the packet gets another destination.
#[inline(always)]
pub(super) fn choose_destination<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    if context.service.as_ref().is_some_and(|service| service.has(option::PER_DATAGRAM)) {
        return use_shared_port(tables, node, context);
    }
    if let Some(destination) = find_flow(tables, node, context)? {
        return Ok(destination);
    }
    // `use_binding` returns `None` if the flow needs a new binding. `bind` and `find_flow` return `None` on success,
    // and `Some` if the packet goes elsewhere.
    if use_binding(tables, node, barrier_ref(context)).is_none()
        && let Some(destination) = bind(tables, node, barrier_ref(context))?
    {
        return Ok(destination);
    }

    let context = barrier_ref(context);
    if let Some(destination) = leave_foreign_segment(tables, node, context)? {
        return Ok(destination);
    }
    track(tables, &BoundFlow::read(tables, barrier_ref(context))?, context);
    let context = barrier_ref(context);
    match context.snat.update.action {
        Action::Drop => return Err(Reason::SnatOutOfState),
        Action::Reset => return reject(&context.packet),
        _ => bound_flow::commit(
            tables,
            node,
            bound_flow::claim(tables, context).ok_or(Reason::SnatContention)?,
            context,
        )?,
    }
    let context = barrier_ref(context);
    context.binding = context.snat.update.binding;
    context.translated.sport = context.binding.port().to_be();
    if context.snat.update.phase == Phase::SYN_SENT {
        retry::save_syn(frame, tables, context);
    }
    mtu::limit_reported_mtu(frame, &barrier_ref(context).packet);
    Ok(Destination::BACKEND)
}

/// Writes the new tuple of a datagram that has no flow.
#[inline(always)]
fn use_shared_port<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> StageResult<Destination> {
    // Several ports let a backend spread its clients over receive queues and sockets.
    let hash = FlowHash::of(&node.hash_key, &context.packet.tuple, context.packet.v6);
    let port = ONE_WAY_PORTS.start + hash.entropy() % (ONE_WAY_PORTS.end - ONE_WAY_PORTS.start);
    context.binding = Binding::new(node.id, 0, port);
    context.translated.sport = port.to_be();
    set_addresses(tables, node, barrier_ref(context)).ok_or(Reason::SnatNotReady)?;
    Ok(Destination::BACKEND)
}

/// Writes the flow's index and fingerprint to the context. Returns another destination if the flow has no entry.
#[inline(always)]
fn find_flow<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> StageResult<Option<Destination>> {
    let packet = &context.packet;
    // The context of a later fragment has a hash without ports.
    let hash = FlowHash::of(&node.hash_key, &packet.tuple, packet.v6);
    context.snat.fingerprint = hash.flow_bits();
    let location = flow::locate(tables, packet, hash)?;
    if let Some(index) = flow::find_exactly(tables, &location, packet) {
        context.snat.flow_index = index;
        return Ok(None);
    }

    if !opens_flow(packet) {
        return handle_unknown_packet(tables, barrier_ref(context)).map(Some);
    }
    // Another CPU has taken or evicted the new entry. The client's next try finds room.
    if flow::has_room(tables, node, context.service_id(), &location) {
        return Err(Reason::SnatContention);
    }
    if let Some(peer) = route::leave_to_next_opener(tables, barrier_ref(context)) {
        return Ok(Some(peer));
    }
    tables.count(Reason::SnatNoFlowEntry);
    reject(&context.packet).map(Some)
}

#[inline(always)]
fn opens_flow(packet: &Packet) -> bool {
    has_transport_header(packet) && (packet.is_syn() || packet.tuple.protocol == protocol::UDP)
}

/// Starts the flow's update. `None` if the flow has no port for its current backend: it is new, moved or expired,
/// or its client has abandoned the handshake.
#[inline(always)]
fn use_binding<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<()> {
    let flow = BoundFlow::read(tables, context).ok()?;
    let binding = flow.binding();
    if !keeps_port(node, &flow, binding) {
        return None;
    }
    context.binding = binding;
    set_addresses(tables, node, barrier_ref(context))?;
    let context = barrier_ref(context);
    let binding = context.binding;
    context.snat.place = context.snat.search.places.of(binding.port());
    context.snat.member = binding.member();
    bound_flow::start_update(tables, barrier_ref(context), binding)?;
    let PacketContext { packet, snat, .. } = barrier_ref(context);
    (!(packet.is_syn() && tcp::replaces_handshake(&snat.update, &snat.segment))).then_some(())
}

/// A flow that opens again keeps its port, unless that is a peer's: the peer may give it to another client.
#[inline(always)]
fn keeps_port(node: &LocalNode, flow: &BoundFlow<'_>, binding: Binding) -> bool {
    flow.entry.is_assured() || binding.member() == node.id
}

/// Writes the new tuple, except its source port, to the context, and where its ports are in the port table. The binding
/// in the context selects the source address.
#[inline(always)]
fn set_addresses<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<()> {
    let Packet { tuple, v6, .. } = &context.packet;
    let path = tables.path(context.path)?;
    let translated = &mut context.translated;
    // A plain copy would be a call to `memmove`.
    store_volatile(&mut translated.src, *node.snat_sources.address_of(context.binding, *v6)?);
    store_volatile(&mut translated.dst, path.remote);
    translated.dport = path.backend_port(tuple.dport);
    translated.protocol = tuple.protocol;

    let context = barrier_ref(context);
    let translated = &context.translated;
    let key = ReplyKey {
        source: translated.src,
        backend: translated.dst,
        backend_port: translated.dport,
        protocol: translated.protocol,
    };
    context.snat.search.places = key.places(&node.hash_key);
    Some(())
}

/// Gives a flow a port, and starts its update. Returns another destination for the packet if it cannot.
#[inline(always)]
fn bind<T: Subprograms>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> StageResult<Option<Destination>> {
    context.binding = Binding::NONE;
    if !opens_flow(&context.packet) {
        // An assured entry may be a copy whose claim the agent is about to write. Its sender would not resend it.
        BoundFlow::read(tables, context)?.remove_unless_assured();
        return handle_unknown_packet(tables, barrier_ref(context)).map(Some);
    }
    let addresses = node.snat_sources.of(node.id).map_or(0, |source| source.count(context.packet.v6));
    let Some(address) = choose_address(tables, node, context, addresses) else {
        return route::leave_to_next_opener(tables, barrier_ref(context)).map(Some).ok_or(Reason::SnatNotReady);
    };
    context.binding = Binding::new(node.id, address, 0);
    set_addresses(tables, node, barrier_ref(context)).ok_or(Reason::SnatNotReady)?;
    let is_tcp = context.packet.tuple.protocol == protocol::TCP;
    let phase = if is_tcp { Phase::SYN_SENT } else { udp::first_phase(has_one_reply(context)) };
    let port = ports::allocate(tables, node, context, phase)?;

    let context = barrier_ref(context);
    let flow = BoundFlow::read(tables, context)?;
    let Some(port) = port else {
        flow.remove();
        if let Some(peer) = route::leave_to_next_opener(tables, context) {
            return Ok(Some(peer));
        }
        tables.count(Reason::SnatPortsExhausted);
        return reject(&context.packet).map(Some);
    };
    let previous = flow.binding();
    let binding = Binding::new(node.id, context.binding.address(), port).succeeding(previous);
    flow.begin(context, previous, binding, tables.timestamp())?;
    bound_flow::start_update(tables, barrier_ref(context), binding).ok_or(Reason::SnatContention)?;
    Ok(None)
}

/// Returns the number of one of this node's source addresses. Flows that get the same backend by the service's hash
/// also get the same address (RFC 4787, REQ-2). `None` if no address may be used now.
#[inline(always)]
fn choose_address<T: Tables>(tables: &T, node: &LocalNode, context: &PacketContext, addresses: u8) -> Option<u8> {
    let Packet { tuple, v6, .. } = &context.packet;
    let hash = maglev::entry_hash(context.service.as_ref()?, &node.hash_key, tuple, *v6, context.hash);
    let chosen = hash.entropy().checked_rem(addresses.into())? as u8;
    if tuple.protocol == protocol::TCP {
        return Some(chosen);
    }
    // Backends may still send to UDP flows that this node does not know, and a new client on the same port would get
    // those replies. So each incarnation starts with another range of ports, which new maps learn only from an agent.
    let status = tables.local_status()?;
    if status.synced_at.load() == 0 && tables.heartbeat_config()?.incarnation == 0 {
        return None;
    }
    let quarantine_until_s = &status.udp_quarantine_until_s;
    let now_s = tables.timestamp().seconds;
    if quarantine_until_s[address_index(chosen, *v6)].load() <= now_s {
        return Some(chosen);
    }
    // The chosen address is in quarantine for the same reason. The first one stands in, unless it is in quarantine too.
    (quarantine_until_s[address_index(0, *v6)].load() <= now_s).then_some(0)
}

/// Passes on a packet that opens no flow, and has no source port here. If no node knows its connection, that is lost, and
/// its client learns it at once.
#[inline(always)]
fn handle_unknown_packet<T: Subprograms>(tables: &T, context: &mut PacketContext) -> StageResult<Destination> {
    if matches!(context.packet.kind, PacketKind::LaterFragment) {
        return Err(Reason::SnatNoBinding);
    }
    match tables.hop_without_entry(context) {
        Hop::OVER_LIMIT => Err(Reason::ForwardLimit),
        Hop::NONE if lacks_flows(tables) || !matches!(context.packet.kind, PacketKind::Unfragmented) => {
            Err(Reason::SnatNoBinding)
        }
        Hop::NONE => reject(&context.packet),
        hop => Ok(Destination::node(context, hop)),
    }
}

/// Passes on a segment that does not fit its flow. `None`: the flow gets it.
#[inline(always)]
fn leave_foreign_segment<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> StageResult<Option<Destination>> {
    let PacketContext { packet, snat, .. } = &*context;
    let is_segment = packet.tuple.protocol == protocol::TCP && has_transport_header(packet);
    if !is_segment || !tcp::is_foreign(&snat.update, &snat.segment) {
        return Ok(None);
    }
    match tables.hop_without_entry(context) {
        Hop::OVER_LIMIT => Err(Reason::ForwardLimit),
        // The port's next connection has died with its node. No reply would ever reach its client.
        Hop::NONE if snat.update.phase.is_finished() && snat.member != node.id && snat.segment.has_data() => {
            reject(packet).map(Some)
        }
        Hop::NONE => Ok(None),
        hop => Ok(Some(Destination::node(context, hop))),
    }
}

#[inline(always)]
fn has_one_reply(context: &PacketContext) -> bool {
    context.service.as_ref().is_some_and(|service| service.has(option::ONE_REPLY))
}

/// Applies the rules of the packet's protocol to the update in its context.
#[inline(always)]
fn track<T: Tables>(tables: &T, flow: &BoundFlow<'_>, context: &mut PacketContext) {
    let has_one_reply = has_one_reply(context);
    let packet = &context.packet;
    let update = &mut context.snat.update;
    if !has_transport_header(packet) {
        update.action = if update.phase == Phase::SYN_SENT { Action::Drop } else { Action::Pass };
    } else if packet.tuple.protocol != protocol::TCP {
        udp::track_request(update, flow, has_one_reply, tables.timestamp());
    } else if update.binding.as_of(flow.entry).has(Binding::ABORTED) && !packet.is_syn() {
        update.action = if packet.is_rst() { Action::Pass } else { Action::Reset };
    } else {
        tcp::track_request(update, &context.snat.segment, flow.entry.is_assured());
    }
}
