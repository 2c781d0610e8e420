//! The schedule stage: chooses a new flow's backend by round robin or least connections, in place of the hash, and
//! enforces `max_connections`.
//!
//! One node sees each connection begin and end, and so has exact counts: the VIP's holder, or else the owner of the slot
//! that all flows of a VIP's scheduled services share. After a failover, the next one has the counts from its copies.
//!
//! Only established connections count against a limit, or a SYN flood would fill all backends. So the limit is checked
//! again when a handshake ends, before the backend accepts the connection. In both cases, a TCP client
//! without room waits: its packet is dropped, and it retransmits.
//!
//! This stage runs between the slow path's decision and source NAT, and only for packets that may change a count.

use super::connection_count::{self, entry_word};
use super::context::PacketContext;
use super::destination::{Destination, reject};
use super::old_flow::MIN_IDLE_S;
use super::subprograms::Subprograms;
use super::{backend_search, flow, path, route, snat, syn_data, verdict};
use crate::packet::{Frame, Packet, PacketKind, protocol, tcp};
use crate::reason::{Reason, StageResult, Verdict};
use crate::tables::Tables;
use crate::tables::flow::{FlowEntry, FlowState};
use crate::tables::service::option;
use crate::verifier::barrier_ref;

/// How long the end of a handshake may wait for room, in nanoseconds. Linux repeats its SYN-ACK for the last time after
/// 31 s. Without a reset then, a client that expects the server's greeting would hang forever.
const HANDSHAKE_WAIT_NS: u64 = 30_000_000_000;

/// Whether the packet needs this stage on the way to the destination in its context.
#[inline(always)]
pub(super) fn is_needed(context: &PacketContext) -> bool {
    context.service.as_ref().is_some_and(|service| service.has(option::SCHEDULED | option::PER_DATAGRAM))
        && context.destination == Destination::BACKEND.word()
        && !matches!(context.packet.kind, PacketKind::Error | PacketKind::LaterFragment)
        && (context.is_new_flow || !keeps_open(&context.packet, FlowEntry(context.entry_before)))
}

/// Whether a flow with this entry is open before the packet and after it.
#[inline(always)]
pub(super) fn keeps_open(packet: &Packet, entry: FlowEntry) -> bool {
    entry.is_open() && packet.tcp_flags & (tcp::FIN | tcp::RST) == 0
}

/// Schedules and counts the packet's flow. Then sends the packet, and counts the verdict.
#[inline(always)]
pub fn run<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Verdict {
    if syn_data::remove(frame, context).is_none() {
        context.verdict = Verdict { reason: Reason::ResizeFailed, interface: 0 };
        return verdict::finish(tables, context);
    }
    match schedule(tables, barrier_ref(context)) {
        Err(Reason::BackendsFull) => {
            tables.count(Reason::BackendsFull);
            context.backend = 0;
        }
        // A peer may have an entry of the port's last connection, and would send the next segments to its backend.
        Err(Reason::FlowBucketFull) if context.packet.is_syn() && !snat::is_needed(tables, context) => {
            if let Some(peer) = route::leave_to_next_opener(tables, barrier_ref(context)) {
                context.destination = peer.word();
                return tables.transmit(frame, context);
            }
        }
        _ => {}
    }
    let context = barrier_ref(context);
    if context.backend == 0 {
        match queue_or_reject(tables, context) {
            Ok(reply) => context.destination = reply.word(),
            Err(reason) => {
                context.verdict = Verdict { reason, interface: 0 };
                return verdict::finish(tables, context);
            }
        }
    }
    let context = barrier_ref(context);
    if snat::is_needed(tables, context) { tables.snat(frame, context) } else { tables.transmit(frame, context) }
}

/// Returns the rejection for a packet whose flow has no room, or why the packet is dropped.
#[inline(always)]
fn queue_or_reject<T: Tables>(tables: &T, context: &PacketContext) -> StageResult<Destination> {
    let packet = &context.packet;
    if packet.is_syn() {
        return Err(Reason::ConnectionQueued);
    }
    if FlowEntry(context.entry_before).state_bits() == FlowState::SynSent as u8
        && let Some(record) = tables.shared_record(packet.v6, context.schedule.flow_index)
        && tables.timestamp().now < record.since.load() + HANDSHAKE_WAIT_NS
    {
        return Err(Reason::ConnectionQueued);
    }
    reject(packet)
}

/// Writes the packet's backend and path to its context.
///
/// # Errors
/// [`Reason::BackendsFull`] if no backend has room for the flow. With any other error, the packet keeps its backend.
#[inline(always)]
fn schedule<T: Subprograms>(tables: &T, context: &mut PacketContext) -> StageResult<()> {
    context.schedule.service = context.service.ok_or(Reason::TablesMissing)?;
    context.schedule.excluded = 0;
    context.schedule.has_full_backend = false;
    if context.schedule.service.has(option::PER_DATAGRAM) {
        let backend = backend_search::choose(tables, context, context.backend).ok_or(Reason::NoBackend)?;
        return use_backend(tables, context, backend);
    }

    let location = flow::locate(tables, &context.packet, context.hash)?;
    let Some(index) = flow::find_exactly(tables, &location, &context.packet) else {
        // Without an entry, its later packets will follow the hash.
        note_unrecorded_flow(tables, barrier_ref(context));
        if !context.is_new_flow {
            return Ok(());
        }
        check_limit(tables, context.backend)?;
        return Err(Reason::FlowBucketFull);
    };
    context.schedule.flow_index = index;
    if opens_flow(tables, barrier_ref(context)) {
        open_flow(tables, barrier_ref(context))?;
    } else {
        admit_handshake(tables, barrier_ref(context))?;
    }
    let context = barrier_ref(context);
    connection_count::update(tables, context.packet.v6, context.schedule.flow_index, FlowEntry(context.entry_before));
    Ok(())
}

/// Records that the backend may have a datagram flow without an entry, until such a flow would time out.
#[inline(always)]
fn note_unrecorded_flow<T: Tables>(tables: &T, context: &PacketContext) -> Option<()> {
    if context.packet.tuple.protocol != protocol::TCP {
        let timeout_s = tables.node()?.idle[FlowState::UdpStream as usize];
        tables.backend_load(context.backend)?.add_unrecorded_flow(tables.timestamp().seconds + u64::from(timeout_s));
    }
    Some(())
}

/// Whether the packet is the first one of its flow, or the first one after its backend has failed.
#[inline(always)]
fn opens_flow<T: Tables>(tables: &T, context: &PacketContext) -> bool {
    let has_left_backend = context.is_new_flow && context.backend != FlowEntry(context.entry_before).backend();
    if !context.has_new_entry {
        return has_left_backend;
    }
    if context.packet.tuple.protocol == protocol::TCP {
        return context.packet.is_syn();
    }
    // The service may just have got its scheduler. Until then, its UDP flows may have had no entries.
    let service = &context.schedule.service;
    let pool_override = tables.pool_override(service.id).filter(|_| service.has_override());
    pool_override.is_none_or(|pool_override| tables.now() >= pool_override.migrating_until)
}

/// Gives a new flow its backend. Removes its entry if all backends are full.
#[inline(always)]
fn open_flow<T: Subprograms>(tables: &T, context: &mut PacketContext) -> StageResult<()> {
    if keeps_backend(tables, context) != Some(true) {
        let backend = choose_backend(tables, barrier_ref(context));
        move_flow(tables, barrier_ref(context), backend)?;
    }
    let context = barrier_ref(context);
    if context.packet.is_syn() {
        connection_count::begin_handshake(tables, context.backend);
    }
    Ok(())
}

/// Whether a new flow stays where the earlier stages have put it.
#[inline(always)]
fn keeps_backend<T: Tables>(tables: &T, context: &PacketContext) -> Option<bool> {
    let id = context.backend;
    if backend_search::is_crowded(tables, &tables.backend(id)?, tables.backend_load(id)?) {
        return Some(false);
    }
    // A forged FIN and SYN must not move a connection that is in use.
    let before = FlowEntry(context.entry_before);
    if before.backend() == id && before.idle_s(tables.timestamp()) < MIN_IDLE_S {
        return Some(true);
    }
    // This may be an old UDP flow for which the table had no room so far. It must stay where the hash has sent it.
    if context.packet.tuple.protocol != protocol::TCP
        && tables.backend_load(id)?.may_have_unrecorded_flows(tables.timestamp().seconds)
    {
        return Some(true);
    }
    Some(!context.schedule.service.has(option::ROUND_ROBIN | option::LEAST_CONNECTIONS))
}

/// Returns the backend for a new flow; 0: all are full.
#[inline(always)]
fn choose_backend<T: Subprograms>(tables: &T, context: &mut PacketContext) -> u16 {
    if let Some(backend) = backend_search::choose(tables, context, context.backend) {
        return backend;
    }
    if let Some(first) = backend_search::in_own_pool(tables, barrier_ref(context))
        && let Some(backend) = backend_search::choose(tables, context, first)
    {
        return backend;
    }
    // The search has found no backend. Unless connection limits are the cause, the flow keeps its Maglev entry's
    // backend.
    if context.schedule.has_full_backend || check_limit(tables, context.backend).is_err() { 0 } else { context.backend }
}

/// Moves a new flow to this backend. Without one, its entry becomes what it was before the packet.
#[inline(always)]
fn move_flow<T: Subprograms>(tables: &T, context: &mut PacketContext, backend: u16) -> StageResult<()> {
    if backend == 0 {
        restore_entry(tables, context);
        return Err(Reason::BackendsFull);
    }
    let word = entry_word(tables, context.packet.v6, context.schedule.flow_index).ok_or(Reason::TablesMissing)?;
    let entry = FlowEntry(word.load());
    // Another CPU may have evicted the entry, or sent the flow's next packet.
    let is_unchanged = entry.tag() == context.hash.tag() && !entry.is_assured();
    if is_unchanged && word.compare_exchange(entry.0, entry.with_backend(backend).0) {
        use_backend(tables, context, backend)?;
    }
    Ok(())
}

/// Holds back the last ACK of a handshake if its backend has become full since the SYN.
#[inline(always)]
fn admit_handshake<T: Tables>(tables: &T, context: &PacketContext) -> StageResult<()> {
    let is_in_handshake = FlowEntry(context.entry_before).state_bits() == FlowState::SynSent as u8;
    if !is_in_handshake || context.packet.tcp_flags & (tcp::SYN | tcp::RST) != 0 {
        return Ok(());
    }
    // The client's request may be right behind this packet, and must not end the handshake either.
    check_limit(tables, context.backend).inspect_err(|_| _ = restore_entry(tables, context))
}

#[inline(always)]
fn check_limit<T: Tables>(tables: &T, id: u16) -> StageResult<()> {
    let open = tables.backend_load(id).ok_or(Reason::TablesMissing)?.open();
    if tables.backend(id).is_some_and(|backend| backend.is_full_with(open)) {
        Err(Reason::BackendsFull)
    } else {
        Ok(())
    }
}

/// Undoes what the flow stage has written for a packet whose flow has no room.
#[inline(always)]
fn restore_entry<T: Tables>(tables: &T, context: &PacketContext) -> Option<()> {
    let word = entry_word(tables, context.packet.v6, context.schedule.flow_index)?;
    let entry = FlowEntry(word.load());
    (entry.tag() == context.hash.tag() && word.compare_exchange(entry.0, context.entry_before)).then_some(())
}

#[inline(always)]
fn use_backend<T: Subprograms>(tables: &T, context: &mut PacketContext, id: u16) -> StageResult<()> {
    let choice = path::choose(tables, &tables.backend(id).ok_or(Reason::NoBackend)?)?;
    context.backend = id;
    context.path = choice.path;
    context.rank = choice.rank;
    Ok(())
}
