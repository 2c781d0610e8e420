//! The passive health check: tracks [sampled flows](crate::tables::passive_check) until their server has responded.
//!
//! ```text
//! SYN ─► OPENED ─ data ─► REQUESTED ─ acknowledges more ─► ANSWERED ◄─ reply ─ DATAGRAM ◄─ datagram
//!          ├─ the same SYN ─► SYN_REPEATED    ├─ FIN or RST ─► ABANDONED
//!          └─ FIN, or a dropped refusal ─► UNUSED └─ the server closes ─► DISMISSED
//! ```
//!
//! The client's acknowledgement number shows a response even with direct server return. Where replies pass the node,
//! they show it sooner, and for UDP too. Plain ACKs and segments without PSH are most packets, and are not looked at.

use super::context::PacketContext;
use super::destination::Destination;
use super::subprograms::Subprograms;
use crate::packet::headers::Tcp;
use crate::packet::tcp::{ACK, FIN, PSH, RST, SYN};
use crate::packet::{Frame, Packet, PacketKind, Tuple, protocol};
use crate::tables::passive_check::{SampleKey, SampleProgress, SampleTarget, state};
use crate::tables::{Path, Tables};

/// A SYN that comes again sooner was duplicated by the network. Clients wait a second (RFC 6298, section 2.1).
const RETRANSMIT_DELAY_MIN_MS: u64 = 400;

/// Whether a client's packet on this path may begin or change a sample.
#[inline(always)]
pub(super) fn is_relevant(packet: &Packet, path: &Path) -> bool {
    packet.tcp_flags & (SYN | PSH | FIN | RST) != 0 || packet.tuple.protocol == protocol::UDP && path.is_translated()
}

/// Records a packet of the slow path, if it goes to a backend and is [relevant](is_relevant).
///
/// Flows with a peer's source NAT address are not sampled: that peer gets their replies, so they would look unanswered.
#[inline(always)]
pub(super) fn record_packet<F: Frame, T: Subprograms>(frame: &F, tables: &T, context: &PacketContext) {
    if context.destination == Destination::BACKEND.word()
        && tables.path(context.path).is_some_and(|path| is_relevant(&context.packet, path))
        && (!context.binding.is_bound() || tables.node().is_some_and(|node| node.id == context.binding.member()))
    {
        let target = SampleTarget::new(context.service_id(), context.backend, context.rank);
        record_request(frame, tables, &context.packet, target);
    }
}

/// Records a [relevant](is_relevant) packet, before its frame is rewritten.
#[inline(always)]
pub(super) fn record_request<F: Frame, T: Subprograms>(frame: &F, tables: &T, packet: &Packet, target: SampleTarget) {
    if !matches!(packet.kind, PacketKind::Unfragmented) {
        return;
    }
    // Most flows have no sample.
    let key = SampleKey::new(&packet.tuple, target.backend());
    if !is_first(packet.tcp_flags) && tables.flow_sample(key.cell()).is_none_or(|sample| sample.key() != key) {
        return;
    }
    let number = match frame.read::<Tcp>(packet.l4.into()) {
        Some(header) if packet.tcp_flags & SYN != 0 => header.seq,
        Some(header) => header.ack,
        // A short datagram. Its number is not used.
        None => 0,
    };
    tables.update_sample(key, target, packet.tcp_flags, number);
}

/// Whether a packet with these flags may begin a sample: it is a SYN or a datagram.
#[inline(always)]
fn is_first(tcp_flags: u8) -> bool {
    tcp_flags & (SYN | ACK) == SYN || tcp_flags == 0
}

/// Applies a client's packet to its cell, if it is the first one or the cell has its flow. A datagram has no flags. For `number`, see [`SampleProgress::number`].
#[inline(always)]
pub fn update_sample<T: Tables>(tables: &T, key: SampleKey, target: SampleTarget, tcp_flags: u8, number: u32) {
    let Some(sample) = tables.flow_sample(key.cell()) else { return };
    let is_syn = tcp_flags & (SYN | ACK) == SYN;
    let now_ms = tables.timestamp().milliseconds;
    let delay_ms = now_ms.saturating_sub(sample.began_at_ms());
    let before = sample.progress();
    if !is_first(tcp_flags) {
        let next = next_state(before, tcp_flags, number);
        if next != before.state() {
            sample.set_progress(SampleProgress::new(next, number, delay_ms));
        }
    } else if is_syn && sample.key() == key {
        if before.number() != number || sample.target() != target {
            // The client has reused its port, or its SYN takes another path now.
            sample.begin(key, target, SampleProgress::new(state::OPENED, number, 0), now_ms);
        } else if before.state() == state::OPENED && delay_ms >= RETRANSMIT_DELAY_MIN_MS {
            sample.set_progress(SampleProgress::new(state::SYN_REPEATED, number, delay_ms));
        }
    } else if sample.is_free(now_ms) {
        let first = if is_syn { state::OPENED } else { state::DATAGRAM };
        sample.begin(key, target, SampleProgress::new(first, number, 0), now_ms);
    }
}

/// Returns the state after a later segment of the client.
#[inline(always)]
fn next_state(before: SampleProgress, tcp_flags: u8, ack: u32) -> u8 {
    match before.state() {
        // The segment has no acknowledgement number of an open connection.
        same if tcp_flags & (SYN | ACK) != ACK => same,
        state::OPENED if tcp_flags & (FIN | RST) != 0 => state::UNUSED,
        state::OPENED => state::REQUESTED,
        // The server's FIN takes one sequence number.
        state::REQUESTED
            if tcp_flags & PSH == 0 && u32::from_be(ack).wrapping_sub(u32::from_be(before.number())) == 1 =>
        {
            state::DISMISSED
        }
        state::REQUESTED if ack != before.number() => state::ANSWERED,
        state::REQUESTED if tcp_flags & (FIN | RST) != 0 => state::ABANDONED,
        same => same,
    }
}

/// Whether a backend's packet comes from its application. The kernel of a frozen server still accepts and acknowledges.
#[inline(always)]
pub(super) fn is_response(packet: &Packet) -> bool {
    (packet.tcp_flags & (PSH | FIN | RST) != 0 || packet.tuple.protocol == protocol::UDP)
        && matches!(packet.kind, PacketKind::Unfragmented | PacketKind::FirstFragment)
}

/// Records a [response](is_response) to the flow whose client sends with this tuple.
#[inline(always)]
pub(super) fn record_response<T: Tables>(tables: &T, tuple: &Tuple, backend: u16, tcp_flags: u8) {
    let key = SampleKey::new(tuple, backend);
    let Some(sample) = tables.flow_sample(key.cell()) else { return };
    let before = sample.progress();
    let next = match before.state() {
        _ if sample.key() != key => return,
        state::SYN_REPEATED | state::ANSWERED => return,
        _ if tcp_flags & PSH != 0 => state::ANSWERED,
        state::DATAGRAM => state::ANSWERED,
        state::REQUESTED => state::DISMISSED,
        // A RST in this state refuses the SYN, which the L4 checks see.
        state::OPENED if tcp_flags & FIN != 0 => state::DISMISSED,
        _ => return,
    };
    sample.set_progress(SampleProgress::new(next, before.number(), before.delay_ms()));
}

/// Records a refusal that the node drops. The client then repeats its SYN, although the backend has responded.
#[inline(always)]
pub(super) fn record_refusal<T: Tables>(tables: &T, tuple: &Tuple, backend: u16) {
    let key = SampleKey::new(tuple, backend);
    if let Some(sample) = tables.flow_sample(key.cell()).filter(|sample| sample.key() == key) {
        sample.set_progress(SampleProgress::new(state::UNUSED, sample.progress().number(), 0));
    }
}
