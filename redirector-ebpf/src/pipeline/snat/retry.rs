//! Gives a connection another backend if its first one refuses the SYN, as `option redispatch` of HAProxy does. Gives
//! it another source port if the backend still has an old connection on this one, as after a reboot of the node.
//!
//! XDP cannot hold a packet, so it saves the SYN's header. It turns the backend's refusal into that SYN, which passes
//! the pipeline again. If the header is lost, the client's own retransmission takes its place.

use super::bound_flow::BoundFlow;
use crate::packet::headers::{Icmp, Tcp, icmp, icmpv6};
use crate::packet::tcp::{ACK, RST};
use crate::packet::{Frame, Packet, PacketKind, protocol};
use crate::pipeline::context::PacketContext;
use crate::pipeline::snat_context::Action;
use crate::pipeline::subprograms::Subprograms;
use crate::pipeline::{backend_search, connection_count, passive_check, queue, reply, service};
use crate::reason::Reason;
use crate::tables::Tables;
use crate::tables::snat::{Phase, SAVED_SYNS, SavedSyn};
use crate::verifier::{barrier_ref, store_volatile};

/// Maximum retries for one SYN of a client.
const RETRIES: u32 = 3;
/// A refusal grows by this many bytes, so that all words of a saved header fit.
const ROOM: usize = 44;

/// Returns the cell of the packet's connection, and the number that identifies the connection there.
#[inline(always)]
fn find_cell<'a, T: Tables>(tables: &'a T, context: &PacketContext) -> Option<(&'a SavedSyn, u64)> {
    let flow = context.snat.fingerprint;
    let cell = tables.saved_syn(flow as u32 % SAVED_SYNS as u32)?;
    Some((cell, flow ^ u64::from(context.snat.update.numbers.client) << 32))
}

/// Saves the header of a client's SYN.
#[inline(always)]
pub(super) fn save_syn<F: Frame, T: Tables>(frame: &F, tables: &T, context: &PacketContext) -> Option<()> {
    let (cell, connection) = find_cell(tables, context)?;
    if cell.connection.load() != connection {
        cell.connection.store(connection);
        cell.refused_by.store(0);
    }
    let mut index = 0;
    while index < cell.header.len() {
        // The frame may end after either half of a word.
        let at = usize::from(context.packet.l4) + index * size_of::<u64>();
        let low = u64::from(frame.read::<u32>(at)?);
        cell.header[index].store(low);
        cell.header[index].store(low | u64::from(frame.read::<u32>(at + size_of::<u32>())?) << 32);
        index += 1;
    }
    Some(())
}

/// Whether a backend's packet refuses the SYN of its flow: by a reset, or by the ICMP error of a firewall or a router.
#[inline(always)]
pub(super) fn is_refusal<F: Frame>(frame: &F, context: &PacketContext) -> bool {
    let packet = &context.packet;
    let update = &context.snat.update;
    if update.phase != Phase::SYN_SENT || update.action != Action::Pass {
        return false;
    }
    if !matches!(packet.kind, PacketKind::Error) {
        return packet.tcp_flags & RST != 0;
    }
    let Some(header) = frame.read::<Icmp>(packet.l4.into()) else { return false };
    if packet.v6 {
        header.kind == icmpv6::UNREACHABLE
    } else {
        header.kind == icmp::UNREACHABLE && header.code != icmp::FRAGMENTATION_NEEDED
    }
}

/// Gives a refused connection another backend, or lets it [wait](queue). Returns why the refusal is dropped. `None`:
/// the client gets it.
#[inline(always)]
pub(super) fn handle_refusal<T: Subprograms>(tables: &T, context: &mut PacketContext) -> Option<Reason> {
    passive_check::record_refusal(tables, &context.translated.reversed(), context.snat.backend);
    if redispatch(tables, barrier_ref(context)).is_some() {
        return Some(Reason::SnatSynRefused);
    }
    let context = barrier_ref(context);
    let (cell, connection) = find_cell(tables, context)?;
    if cell.connection.load() == connection {
        // Any of the backends may be back when the client retransmits.
        cell.refused_by.store(0);
    }
    queue::holds_refusal(tables, context.reply_service, connection).then_some(Reason::ConnectionQueued)
}

/// Takes the source port from a flow whose backend has answered the SYN with a challenge ACK (RFC 5961, section 4.2).
/// Otherwise the client would wait a second. `None` for any other segment, or if the retries are used up.
#[inline(always)]
pub(super) fn leave_port<T: Tables>(tables: &T, context: &PacketContext) -> Option<()> {
    let is_challenge = context.snat.update.phase == Phase::SYN_SENT && context.packet.tcp_flags == ACK;
    if !is_challenge || !context.snat.segment.is_empty() || !matches!(context.packet.kind, PacketKind::Unfragmented) {
        return None;
    }
    let (cell, connection) = find_cell(tables, context)?;
    // No backend has the highest id, so this uses a retry up and excludes none.
    let refused_by = cell.refused_by.load() << u16::BITS | u64::from(u16::MAX);
    if cell.connection.load() != connection || refused_by >> (RETRIES * u16::BITS) != 0 {
        return None;
    }
    cell.refused_by.store(refused_by);
    BoundFlow::read(tables, context).ok()?.unbind(context.snat.update.binding)?;
    tables.count(Reason::SnatSynRetried);
    Some(())
}

/// Moves the flow of a refusal to another backend. `None` if there is none to try.
#[inline(always)]
fn redispatch<T: Subprograms>(tables: &T, context: &mut PacketContext) -> Option<()> {
    exclude_backends(tables, context)?;
    find_service(tables, barrier_ref(context))?;
    let backend = choose_backend(tables, barrier_ref(context))?;
    BoundFlow::read(tables, barrier_ref(context)).ok()?.move_handshake(backend)?;
    connection_count::begin_handshake(tables, backend);
    tables.count(Reason::SnatSynRetried);
    Some(())
}

/// Excludes the backends that have refused this SYN from the search. `None` if the retries are used up.
#[inline(always)]
fn exclude_backends<T: Tables>(tables: &T, context: &mut PacketContext) -> Option<()> {
    let (cell, connection) = find_cell(tables, context)?;
    context.schedule.excluded = context.snat.backend.into();
    if cell.connection.load() == connection {
        context.schedule.excluded |= cell.refused_by.load() << u16::BITS;
        cell.refused_by.store(context.schedule.excluded);
    }
    (context.schedule.excluded >> (RETRIES * u16::BITS) == 0).then_some(())
}

#[inline(always)]
fn find_service<T: Tables>(tables: &T, context: &mut PacketContext) -> Option<()> {
    let vip = tables.vip(&context.translated.src, context.packet.v6)?;
    let request = Packet { tuple: context.translated.reversed(), ..Packet::default() };
    context.schedule.service = service::find(tables, &vip, &request)?;
    Some(())
}

#[inline(always)]
fn choose_backend<T: Subprograms>(tables: &T, context: &mut PacketContext) -> Option<u16> {
    if let Some(backend) = backend_search::choose(tables, context, context.snat.backend) {
        return Some(backend);
    }
    let first = backend_search::in_own_pool(tables, barrier_ref(context)).filter(|id| tables.is_snat_backend(*id))?;
    backend_search::choose(tables, context, first)
}

/// Turns a refusal into the client's SYN. `None` if that is not saved.
#[inline(always)]
pub(super) fn rebuild_syn<F: Frame, T: Tables>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Option<()> {
    let (cell, connection) = find_cell(tables, context)?;
    let numbers = context.snat.update.numbers;
    if cell.connection.load() != connection {
        return None;
    }
    let packet = &mut context.packet;
    packet.l4 = packet.l3 + if packet.v6 { 40 } else { 20 };
    // `write_ip` swaps the addresses, so it gets those of the translated refusal: VIP to client.
    store_volatile(&mut packet.tuple.src, context.translated.src);
    store_volatile(&mut packet.tuple.dst, context.translated.dst);
    reply::insert_room(frame, packet.l3.into(), ROOM)?;

    let context = barrier_ref(context);
    let l4 = usize::from(context.packet.l4);
    let mut index = 0;
    while index < cell.header.len() {
        let word = cell.header[index].load();
        let at = l4 + index * size_of::<u64>();
        frame.write(at, word as u32)?;
        frame.write(at + size_of::<u32>(), (word >> 32) as u32)?;
        index += 1;
    }
    // Another CPU may have saved another client's SYN in the cell during the copy.
    let header: Tcp = frame.read(l4)?;
    if cell.connection.load() != connection || u32::from_be(header.seq).wrapping_add(1) != numbers.client {
        return None;
    }
    let length = usize::from(header.data_offset >> 4) * 4;
    frame.truncate(l4 + length)?;
    reply::write_ip(frame, &context.packet, protocol::TCP, length).ok().map(drop)
}
