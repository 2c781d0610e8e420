//! The slow path, for all that the fast path does not handle: two VLAN tags, IP options or extension headers,
//! fragments, ICMP errors, packets with a forward header or a mark, and packets that get a reply.
//!
//! It normalises them, and then runs all stages: [`route`], [`decide`](super::decide) and
//! [`transmit`]. In the kernel it is two programs, since both together need too much stack.

use super::context::PacketContext;
use super::decide::{Decision, commit, decide, follow_backend_state};
use super::destination::{Destination, DestinationKind, select_path};
use super::flow::FoundFlow;
use super::mark::Mark;
use super::reply::{self, Reply};
use super::route::Hop;
use super::subprograms::Subprograms;
use super::verdict::finish;
use super::{
    client_sequence, drill, fragment, hash_fallback, heartbeat, link_echo, maglev, neighbour, parse, passive_check,
    path, queue, route, schedule, service, snat, transmit,
};
use crate::flow_hash::{DestinationHash, FlowHash};
use crate::forward_header;
use crate::packet::{Frame, Packet, PacketKind, Tuple};
use crate::reason::{Reason, StageResult, Verdict};
use crate::tables::path::{alive, kind};
use crate::tables::service::{option, unmatched};
use crate::tables::{
    BackendState, DenyReason, FragmentKey, LocalNode, Path, Service, Vip, XdpInterface, service_cache,
};
use crate::verifier::barrier_ref;

/// Decides where a packet goes, and sends it there. Counts the verdict, and stores the details in `context`.
#[inline(always)]
pub fn process_packet<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Verdict {
    context.reset();
    let destination = match choose_destination(frame, tables, context) {
        Ok(destination) => destination,
        Err(reason @ (Reason::OtherHost | Reason::NotIp | Reason::NdPass | Reason::HeartbeatMalformed)) => {
            Destination::neighbour(reason)
        }
        Err(reason) => {
            // Stages that reply to a frame themselves also return a reason.
            let interface = tables.ingress().map_or(0, |(interface, _)| interface);
            context.verdict = Verdict { reason, interface };
            return finish(tables, context);
        }
    };
    context.destination = destination.word();
    let context = barrier_ref(context);
    if schedule::is_needed(context) {
        return tables.schedule(frame, context);
    }
    if snat::is_needed(tables, context) { tables.snat(frame, context) } else { tables.transmit(frame, context) }
}

/// Sends a packet to the destination in its context, and counts the verdict.
#[inline(always)]
pub fn transmit_packet<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Verdict {
    client_sequence::record(frame, tables, context);
    let context = barrier_ref(context);
    if matches!(context.packet.kind, PacketKind::FirstFragment) {
        fragment::store_decision(tables, context);
    }
    let context = barrier_ref(context);
    if context.service.is_some() && context.lookup.is_tracked && Destination::from_word(context.destination).is_node() {
        tables.leave_flow(context);
    }
    let context = barrier_ref(context);
    context.verdict = match send(frame, tables, context) {
        Ok(verdict) => verdict,
        Err(reason) => Verdict { reason, interface: 0 },
    };
    let verdict = finish(tables, context);
    if verdict.reason == Reason::Served && tables.path(context.path).is_some_and(Path::is_translated) {
        return tables.translate(frame, context);
    }
    verdict
}

/// Runs all stages before transmit.
#[inline(always)]
fn choose_destination<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    let node = tables.node().ok_or(Reason::TablesMissing)?;
    let (_, interface) = tables.ingress().ok_or(Reason::TablesMissing)?;
    context.forwarded_by = tables.remove_mark(frame);
    context.packet = parse::network(frame, interface).map_err(|reason| {
        // A trace must not show the addresses of the last packet.
        context.packet.tuple = Tuple::default();
        parse::unless_fragmented(frame, reason)
    })?;
    let vip = find_vip(frame, tables, node, interface, context)?;
    parse::transport(frame, &mut context.packet)?;
    let context = barrier_ref(context);
    // Replies to health checks come to a source address, and must pass a drill.
    if node.is_in_drill != 0 && vip.unmatched != unmatched::SNAT {
        // Other nodes keep checking a backend on this one.
        let may_be_check = context.forwarded_by.is_delivered();
        return Err(if may_be_check { Reason::Drill } else { drill::lose_packet(tables) });
    }

    if context.packet.is_fragment() {
        context.hash = FlowHash::of_fragment(&node.hash_key, &context.packet.tuple, context.packet.v6);
        context.fragment_key = FragmentKey::new(context.hash, context.packet.fragment_id);
        check_sender(tables, node, &vip, context)?;
        if let Some(destination) = fragment::choose_destination(tables, node, &vip, context)? {
            return Ok(destination);
        }
    }
    let Packet { tuple, v6, .. } = &context.packet;
    let destination_hash = DestinationHash::of(&node.hash_key, tuple, *v6);
    context.hash = FlowHash::from(&node.hash_key, destination_hash, &tuple.src, tuple.sport, *v6);
    if !context.packet.is_fragment() {
        check_sender(tables, node, &vip, context)?;
    }
    let cached = tables
        .service_cache_set(service_cache::set_of(destination_hash))
        .and_then(|set| set.find(&context.packet.tuple, context.packet.v6));
    let Some(service) = cached.copied().or_else(|| service::find(tables, &vip, &context.packet)) else {
        let action = service::default_action(&vip, &context.packet);
        if matches!(context.packet.kind, PacketKind::FirstFragment) {
            fragment::store_default_action(tables, context, action);
        }
        return match action {
            service::DefaultAction::Stop(reason) => Err(reason),
            service::DefaultAction::ReplyEcho => Ok(Destination::reply(Reply::Echo)),
            service::DefaultAction::Translate => Ok(Destination::CLIENT),
            service::DefaultAction::Reject => Ok(Destination::reply(Reply::Reject)),
        };
    };
    context.service = Some(service);
    if service.has(option::RESTRICTED) && !tables.is_client_allowed(context) {
        return Err(Reason::ClientNotAllowed);
    }
    if service.has(option::SHARED_SLOT) {
        tables.select_shared_slot(context);
    }
    serve(tables, node, &service, context)
}

/// Returns the packet's VIP. Removes the forward header of a packet from another node first.
///
/// # Errors
/// The packet is not for a VIP. It may have been a heartbeat, which is handled here.
#[inline(always)]
fn find_vip<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    node: &LocalNode,
    interface: &XdpInterface,
    context: &mut PacketContext,
) -> StageResult<Vip> {
    let reason = match service::find_vip(tables, &context.packet) {
        Ok(vip) => return Ok(vip),
        Err(reason) => reason,
    };
    if !forward_header::is_forwarded(frame, &context.packet, node) {
        if heartbeat::is_heartbeat(frame, &context.packet) {
            return Err(heartbeat::receive(frame, tables, &context.packet, &mut context.heartbeat));
        }
        if node.is_in_drill != 0 && drill::is_bfd(frame, &context.packet) {
            return Err(Reason::Drill);
        }
        neighbour::advertisement(frame, tables, &context.packet);
        return Err(reason);
    }
    context.unverified = Some(forward_header::unwrap(frame, &context.packet, node, tables)?);
    context.packet = parse::network(frame, interface)?;
    // The packet can no longer pass to the kernel unchanged, and its tag is not verified yet.
    service::find_vip(tables, &context.packet).map_err(|_| Reason::TunnelNotVip)
}

/// Verifies the tag of the packet's forward header, if it had one.
///
/// # Errors
/// The tag is wrong, or [`Reason::Delivered`]: another node has balanced the packet.
#[inline(always)]
fn check_sender<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    vip: &Vip,
    context: &mut PacketContext,
) -> StageResult<()> {
    if let Some(unverified) = &context.unverified {
        let keys = tables.heartbeat_config().ok_or(Reason::ForwardBadAuth)?;
        context.forwarded_by = unverified.verify(node, keys, context.hash)?;
    }
    if vip.is_local != 0 && context.forwarded_by.is_delivered() {
        return Err(Reason::Delivered);
    }
    Ok(())
}

/// Runs the stages from admission to path for a packet of a service.
#[inline(always)]
fn serve<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    service: &Service,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    look_up(tables, node, service, context)?;
    let hop = route::first_hop(tables, context).ok_or(Reason::TablesMissing)?;
    if hop != Hop::NONE {
        return pass_on(tables, node, service, context, hop);
    }

    context.owner = if context.lookup.is_tracked { node.id } else { 0 };
    context.follows_ended_connection = tables.follows_ended_connection(&context.packet);
    let context = barrier_ref(context);
    let decision = decide(tables, service, context).ok_or(Reason::TablesMissing)?;
    // Set before `follow_backend_state`, since a flow that leaves its backend is no new connection.
    context.has_new_entry = matches!(decision, Decision::New(..) | Decision::Reopened(..));
    context.entry_before = match decision {
        Decision::Known(_, found) | Decision::Reopened(_, found, _) => found.entry.0,
        _ => 0,
    };
    let (decision, is_new_flow) = follow_backend_state(tables, service, context, decision);
    context.is_new_flow = is_new_flow;
    let is_forwarded = || !context.forwarded_by.is_none();
    let update = match decision {
        // Source NAT sees both directions, and updates the entry by stricter rules.
        Decision::Known(_, FoundFlow { entry, .. }) if tables.is_snat_backend(entry.backend()) => {
            Decision::Untracked(entry.backend())
        }
        _ => decision,
    };
    let yields_to = |index| tables.yields_to_diverted_flow(context, index);
    let is_recorded = match commit(tables, node, service, &context.packet, &update, is_forwarded, yields_to) {
        Ok(is_recorded) => is_recorded,
        Err(deny_reason) => return deny(node, context, deny_reason),
    };
    context.has_new_entry &= is_recorded;
    let backend = match decision {
        Decision::New(..) if !is_recorded && context.is_new_flow => {
            hash_fallback::backend_without_entry(tables, context)
        }
        Decision::Untracked(backend) => backend,
        Decision::Reopened(_, _, new) | Decision::New(_, new) => new.backend,
        Decision::Known(_, found) => found.entry.backend(),
        Decision::Forward | Decision::Reset(_) => return reset_client(context),
    };
    context.has_flow_entry = matches!(decision, Decision::Known(..) | Decision::Reopened(..));
    let destination = select_path(tables, context, service, backend)?;
    if destination == Destination::BACKEND && tables.path_alive(context.path) == alive::ON {
        return Ok(destination);
    }
    match tables.detour(context) {
        Hop::NONE => unless_paused(tables, context, destination),
        hop => Ok(Destination::node(context, hop)),
    }
}

/// Writes the packet's Maglev entry, its slot and its mark to the context.
#[inline(always)]
fn look_up<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    service: &Service,
    context: &mut PacketContext,
) -> StageResult<()> {
    let pool = if service.has_override() { tables.find_pool(context) } else { service.pool };
    let packet = &context.packet;
    let entry_hash = maglev::entry_hash(service, &node.hash_key, &packet.tuple, packet.v6, context.hash);
    context.lookup = maglev::find_with_previous_pool(tables, service, pool, entry_hash)?;
    // A restarted agent inserts copies before it has updated the tables that mark their flows as tracked.
    context.lookup.is_tracked |= node.is_stale != 0;
    context.lookup.is_tracked &= !service.has(option::PER_DATAGRAM);

    let context = barrier_ref(context);
    context.slot = context.hash.slot(node.slot_mask);
    context.forwarded_by = context.forwarded_by(tables);
    context.mark = context.forwarded_by.mark();
    if context.packet.is_fragment() {
        context.mark = context.mark.max(Mark::FIRST);
    }
    barrier_ref(context);
    Ok(())
}

/// Admits a packet, and sends it to another node.
#[inline(always)]
fn pass_on<T: Subprograms>(
    tables: &T,
    node: &LocalNode,
    service: &Service,
    context: &mut PacketContext,
    hop: Hop,
) -> StageResult<Destination> {
    if hop == Hop::OVER_LIMIT {
        return Err(Reason::ForwardLimit);
    }
    let is_forwarded = || !context.forwarded_by.is_none();
    match commit(tables, node, service, &context.packet, &Decision::Forward, is_forwarded, |_| false) {
        Ok(_) => Ok(Destination::node(context, hop)),
        Err(deny_reason) => deny(node, context, deny_reason),
    }
}

/// Drops a packet of a TCP connection whose backend is paused, instead of resetting the connection.
#[inline(always)]
fn unless_paused<T: Subprograms>(
    tables: &T,
    context: &PacketContext,
    destination: Destination,
) -> StageResult<Destination> {
    let is_reset = destination == Destination::reply(Reply::FlowReset) && !context.packet.is_syn();
    if is_reset && tables.backend(context.backend).is_some_and(|backend| backend.state == BackendState::Paused as u32) {
        return Err(Reason::NoBackend);
    }
    Ok(destination)
}

/// Denies a packet. Replies to its sender if configured, but never to fragments or ICMP.
#[inline(always)]
fn deny(node: &LocalNode, context: &mut PacketContext, deny_reason: DenyReason) -> StageResult<Destination> {
    context.deny_reason = deny_reason as u8 + 1;
    if node.reply_to_denied != 0 && matches!(context.packet.kind, PacketKind::Unfragmented) {
        return Ok(Destination::reply(Reply::Reject));
    }
    Err(deny_reason.reason())
}

/// Resets a client whose backend is down, so that it reconnects at once. Fragments get no reply.
#[inline(always)]
fn reset_client(context: &PacketContext) -> StageResult<Destination> {
    if !matches!(context.packet.kind, PacketKind::Unfragmented) {
        return Err(Reason::NoBackend);
    }
    Ok(Destination::reply(Reply::FlowReset))
}

/// Runs the transmit stage.
#[inline(always)]
fn send<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, context: &mut PacketContext) -> StageResult<Verdict> {
    if queue::holds_packet(tables, context) {
        return Err(Reason::ConnectionQueued);
    }
    passive_check::record_packet(frame, tables, barrier_ref(context));

    let context = barrier_ref(context);
    let node = tables.node().ok_or(Reason::TablesMissing)?;
    let reply = 'reply: {
        let (path, mark) = match Destination::from_word(context.destination).kind() {
            DestinationKind::Backend if is_futile_syn(tables, context) => return Err(Reason::NoBackend),
            DestinationKind::Backend => (tables.path(context.path).ok_or(Reason::NoPath)?, Mark::NONE),
            DestinationKind::Node(mark) => (tables.peer(context.owner).ok_or(Reason::TablesMissing)?, mark),
            DestinationKind::Client => return Err(Reason::SnatUnknownReply),
            DestinationKind::Reply(reply) => break 'reply reply,
            DestinationKind::Neighbour(reason) => {
                let (ingress, interface) = tables.ingress().ok_or(Reason::TablesMissing)?;
                let reason = match reason {
                    Reason::HeartbeatMalformed => link_echo::respond(frame, tables, &context.packet, interface.mac),
                    _ => neighbour::respond(frame, tables, interface, reason),
                };
                return Ok(Verdict { reason, interface: ingress });
            }
        };
        // No errors about error messages and later fragments (RFC 1812, section 4.3.2.7).
        let may_report = !matches!(context.packet.kind, PacketKind::Error | PacketKind::LaterFragment);
        match send_on_path(frame, tables, node, context, path, mark) {
            Err(Reason::MtuExceeded) if may_report => {
                if tables.ingress().is_some_and(|(_, interface)| u32::from(context.packet.l3_len) > interface.mtu) {
                    tables.count(Reason::MergedPacket);
                }
                Reply::TooBig(transmit::max_packet_len(path))
            }
            Err(Reason::TtlExceeded) if may_report => Reply::TimeExceeded,
            result => return result,
        }
    };
    // Read again, so that the verifier checks the following code once for all replies.
    context.destination = reply.word().into();
    let context = barrier_ref(context);
    let reply = Reply::from_word(context.destination as u32);
    reply::send(frame, tables, node, context, reply)
}

/// Whether the packet opens a tracked connection whose next segment [would be reset](old_flow). A backend that has just
/// recovered would accept the SYN. If the SYN is dropped instead, the client retransmits it.
#[inline(always)]
fn is_futile_syn<T: Subprograms>(tables: &T, context: &PacketContext) -> bool {
    context.packet.is_syn()
        && context.owner != 0
        && tables.backend(context.backend).is_some_and(|backend| backend.state == BackendState::Unreachable as u32)
}

/// Sends the packet over a path, with this mark, and counts it.
#[inline(always)]
fn send_on_path<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    node: &LocalNode,
    context: &PacketContext,
    path: &Path,
    mark: Mark,
) -> StageResult<Verdict> {
    let packet = &context.packet;
    // All fragments of a packet need the same hash, for the tunnel's entropy and for the forward header's tag.
    let hash = match packet.kind {
        PacketKind::FirstFragment => FlowHash::of_fragment(&node.hash_key, &packet.tuple, packet.v6),
        // The receiver checks the tag before it knows the service.
        _ if context.service.is_some_and(|service| service.has(option::SHARED_SLOT)) => {
            FlowHash::of(&node.hash_key, &packet.tuple, packet.v6)
        }
        _ => context.hash,
    };
    let forward = if path.kind == kind::HOP {
        let keys = tables.heartbeat_config().ok_or(Reason::ForwardBadAuth)?;
        forward_header::header(node, keys, mark, hash)
    } else {
        // With `None`, LLVM spills registers without a value, which the verifier rejects.
        forward_header::ForwardHeader::default()
    };
    if path.kind != kind::LOCAL {
        transmit::send_any(frame, tables, packet, path, hash, mark, forward)?;
    }
    let reason = match mark {
        Mark::NONE if path.kind == kind::LOCAL => Reason::Delivered,
        Mark::NONE => Reason::Served,
        Mark::FIRST => Reason::Forwarded,
        _ => Reason::ForwardedFinal,
    };
    if let Some(service) = context.service {
        tables.count_service(service.id, u64::from(packet.l3_len));
        if context.backend != 0 && path::opens_connection(&service, context) {
            tables.count_connection(service.id, context.backend);
        }
    }
    if context.backend != 0 {
        tables.count_backend(context.backend, context.rank, u64::from(packet.l3_len));
    }
    Ok(Verdict { reason, interface: path.interface })
}
