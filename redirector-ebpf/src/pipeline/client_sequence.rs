//! Tracks the [sequence numbers](crate::tables::client_sequence) of connections whose backend drains or has failed.
//!
//! Only in-order segments count, as in RFC 5961. So an off-path attacker cannot end a connection that is in use.

use super::context::PacketContext;
use super::destination::Destination;
use super::flow;
use super::old_flow::MIN_IDLE_S;
use super::reply::Reply;
use crate::flow_hash::FlowHash;
use crate::packet::headers::Tcp;
use crate::packet::{Frame, Packet, PacketKind, protocol, tcp};
use crate::tables::client_sequence::{ClientSequence, SequenceCell};
use crate::tables::path::alive;
use crate::tables::{BackendState, Tables};

/// A retransmission begins at most so many bytes before the client's next sequence number.
const WINDOW: u32 = 1 << 24;

/// Records a packet that is about to be sent or reset. `None` if it does not count.
#[inline(always)]
pub(super) fn record<F: Frame, T: Tables>(frame: &F, tables: &T, context: &PacketContext) -> Option<()> {
    let packet = &context.packet;
    let is_segment = packet.tuple.protocol == protocol::TCP && matches!(packet.kind, PacketKind::Unfragmented);
    if !is_segment || !is_leaving_backend(tables, context) {
        return None;
    }
    let header: Tcp = frame.read(packet.l4.into())?;
    let segment = ClientSequence {
        last_data: u32::from_be(header.seq),
        next: packet.next_sequence(&header),
        seen_at_s: tables.timestamp().seconds as u32,
        has_ended: header.flags & (tcp::FIN | tcp::RST) != 0,
    };
    let (flow, cell) = find_cell(tables, packet)?;
    let next = match cell.load(flow) {
        Some(known) if !(known.has_ended && packet.is_syn()) => advance(known, segment)?,
        _ => ClientSequence { has_ended: false, ..segment },
    };
    cell.store(flow, next);
    Some(())
}

/// Records the FIN of a backend with source NAT. Another node may get the client's FIN, so this one would see no other
/// end.
#[inline(always)]
pub(super) fn record_backend_fin<T: Tables>(tables: &T, flow_bits: u64) {
    if let Some(cell) = tables.sequence_cell(SequenceCell::index_of_bits(flow_bits)) {
        cell.mark_as_ended(flow_bits);
    }
}

/// Returns whether the packet is a SYN whose tuple's last connection has certainly ended, on a backend that is no
/// longer active.
#[inline(always)]
pub fn follows_ended_connection<T: Tables>(tables: &T, packet: &Packet) -> Option<bool> {
    if !packet.is_syn() {
        return Some(false);
    }
    let (hash, cell) = find_cell(tables, packet)?;
    let known = cell.load(hash)?;
    if !known.has_ended || !is_recent(known, tables.timestamp().seconds as u32) {
        return Some(false);
    }
    // An active backend may just be unreachable from here. A peer that gets the SYN would keep that backend.
    let found = flow::find(tables, &flow::locate(tables, packet, hash).ok()?, packet)?;
    Some(tables.backend(found.entry.backend())?.state != BackendState::Active as u32)
}

#[inline(always)]
fn is_leaving_backend<T: Tables>(tables: &T, context: &PacketContext) -> bool {
    match Destination::from_word(context.destination) {
        destination if destination == Destination::reply(Reply::FlowReset) => !context.packet.is_syn(),
        Destination::BACKEND => {
            tables.backend(context.backend).is_some_and(|backend| backend.state != 0)
                || tables.path_alive(context.path) != alive::ON
        }
        _ => false,
    }
}

#[inline(always)]
fn find_cell<'a, T: Tables>(tables: &'a T, packet: &Packet) -> Option<(FlowHash, &'a SequenceCell)> {
    let flow = FlowHash::of(&tables.node()?.hash_key, &packet.tuple, packet.v6);
    Some((flow, tables.sequence_cell(SequenceCell::index(flow))?))
}

/// Returns the numbers after a segment. `None` if it does not fit them.
#[inline(always)]
fn advance(known: ClientSequence, segment: ClientSequence) -> Option<ClientSequence> {
    let behind = known.next.wrapping_sub(segment.last_data);
    let length = segment.next.wrapping_sub(segment.last_data);
    let last_data = if length == 0 { known.last_data } else { segment.last_data };
    if behind <= length {
        // The segment contains the next expected byte, or ends just before it.
        Some(ClientSequence { last_data, has_ended: known.has_ended || segment.has_ended, ..segment })
    } else if behind < WINDOW && length != 0 {
        // A retransmission of earlier data.
        Some(ClientSequence { last_data, ..known })
    } else if is_recent(known, segment.seen_at_s) {
        // A stray or forged segment must not replace the numbers of an active connection.
        None
    } else {
        // Segments were missed, or this is another connection.
        Some(ClientSequence { has_ended: false, ..segment })
    }
}

#[inline(always)]
fn is_recent(known: ClientSequence, now_s: u32) -> bool {
    u64::from(now_s.wrapping_sub(known.seen_at_s)) <= MIN_IDLE_S
}
