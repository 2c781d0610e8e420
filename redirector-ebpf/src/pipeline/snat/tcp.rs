//! TCP connection tracking for source NAT. Its phase decides when the source port may be reused.
//!
//! ```text
//!  SYN ─► SYN_SENT ─ its SYN-ACK ─► SYN_RECEIVED ─ its ACK ─► OPEN ─ client's FIN ─► CLIENT_FIN
//!                                                              │ RST                    │ backend's FIN
//!                                                              └────► CLOSED ◄──────────┴──► TIME_WAIT
//! ```
//!
//! In `SYN_SENT`, the backend may still have the connection of the port's previous client. So nothing passes but the
//! SYN and the response to it. After any other segment of the backend, the SYN [gets another port](super::retry).
//!
//! Later, all segments pass, and the endpoints validate them. But a FIN or RST changes the phase only with the sequence
//! number that the other end expects (RFC 5961, section 3.2). A node learns the numbers from the backend's segments.
//! With only a replica, it ignores a client's FIN or RST until it has seen such a segment.
//!
//! A backend that gives up on a vanished client may send no FIN or RST: its FIN waits behind unacknowledged data. So
//! its retransmissions mark the connection as [unanswered](Phase::is_unanswered), and the agent ends one that stays so.

use crate::packet::headers::Tcp;
use crate::packet::tcp::{ACK, FIN, RST, SYN};
use crate::packet::{Frame, Packet, PacketKind, protocol, quoted_header_length};
use crate::pipeline::snat_context::{Action, Segment, Update};
use crate::tables::snat::{Binding, Phase, SequenceNumbers};

const WINDOW: u32 = SequenceNumbers::WINDOW;

/// A backend's FIN counts even if it follows up to this many bytes that the node has not seen.
const FIN_GAP_MAX: i32 = 1 << 15;

/// A client retransmits at most this many bytes before the end of a finished connection.
const LAST_BYTES: u32 = 1 << 16;

/// Kind and length of the timestamps option (RFC 7323, section 3.2).
const TIMESTAMPS: u16 = 0x080a_u16.to_be();

impl Segment {
    #[inline(always)]
    fn has(&self, flags: u8) -> bool {
        self.flags & flags != 0
    }

    /// Whether it has neither data nor a SYN.
    #[inline(always)]
    pub(super) fn is_empty(&self) -> bool {
        self.end.wrapping_sub(self.seq) == u32::from(self.has(FIN))
    }

    /// Whether it has data.
    #[inline(always)]
    pub(super) fn has_data(&self) -> bool {
        !self.is_empty() && !self.has(SYN)
    }

    /// Whether a backend in TIME_WAIT accepts this SYN at once (RFC 6191). Otherwise the client loses a second.
    #[inline(always)]
    pub(super) fn ends_time_wait(&self, old: SequenceNumbers) -> bool {
        let has_older_timestamp = self.timestamp != 0 && old.backend != 0 && !is_after(self.timestamp, old.backend);
        is_after(self.seq, old.client) && !has_older_timestamp
    }
}

/// Reads the packet's segment. For an ICMP error, only the quoted sequence number is read.
#[inline(always)]
pub(super) fn read_segment<F: Frame>(frame: &F, packet: &Packet, segment: &mut Segment) -> Option<()> {
    if packet.tuple.protocol != protocol::TCP || matches!(packet.kind, PacketKind::LaterFragment) {
        return None;
    }
    if matches!(packet.kind, PacketKind::Error) {
        segment.seq = quoted_sequence(frame, packet).unwrap_or(0);
        return Some(());
    }
    let header: Tcp = frame.read(packet.l4.into())?;
    segment.flags = header.flags;
    segment.seq = u32::from_be(header.seq);
    segment.end = packet.next_sequence(&header);
    segment.ack = u32::from_be(header.ack);
    segment.timestamp = 0;
    if header.data_offset >> 4 >= 8 {
        segment.timestamp = read_timestamp(frame, usize::from(packet.l4) + size_of::<Tcp>())?;
    }
    Some(())
}

/// Reads a segment without SYN, FIN or RST, whose options do not matter.
#[inline(always)]
pub(super) fn read_without_options<F: Frame>(frame: &F, packet: &Packet) -> Option<Segment> {
    let header: Tcp = frame.read(packet.l4.into())?;
    // Without the other flags, the compiler drops their branches.
    let header = Tcp { flags: header.flags & ACK, ..header };
    Some(Segment {
        flags: header.flags,
        seq: u32::from_be(header.seq),
        end: packet.next_sequence(&header),
        ack: u32::from_be(header.ack),
        ..Segment::default()
    })
}

#[inline(always)]
fn quoted_sequence<F: Frame>(frame: &F, packet: &Packet) -> Option<u32> {
    let quote = usize::from(packet.l4) + 8;
    frame.read(quote + quoted_header_length(frame, quote, packet.v6)? + 4).map(u32::from_be)
}

/// Looks for the timestamp where common stacks put it. One that is missed can only delay a later client's handshake.
#[inline(always)]
fn read_timestamp<F: Frame>(frame: &F, options: usize) -> Option<u32> {
    let at = |offset: usize| {
        let is_there = frame.read::<u16>(options + offset)? == TIMESTAMPS;
        if is_there { frame.read(options + offset + 2).map(u32::from_be) } else { None }
    };
    // Its offset in any segment but a SYN; in a SYN of Linux; in a SYN of Windows, macOS or the BSDs.
    at(2).or_else(|| at(6)).or_else(|| at(10))
}

#[inline(always)]
fn is_after(number: u32, other: u32) -> bool {
    number.wrapping_sub(other) as i32 > 0
}

#[inline(always)]
fn is_near(number: u32, other: u32) -> bool {
    number.wrapping_sub(other).wrapping_add(WINDOW) < 2 * WINDOW
}

#[inline(always)]
fn later(number: u32, other: u32) -> u32 {
    if is_after(number, other) { number } else { other }
}

/// Whether a SYN belongs to another connection than the unfinished handshake of its flow. It then needs another source
/// port: the backend may still wait for that handshake, and would reject the SYN with a challenge ACK.
#[inline(always)]
pub(super) fn replaces_handshake(update: &Update, syn: &Segment) -> bool {
    update.phase.is_handshake() && update.numbers.client != syn.end
}

/// Whether a client's segment may belong to another connection from the same port, which another node has opened.
#[inline(always)]
pub(super) fn is_foreign(update: &Update, segment: &Segment) -> bool {
    if segment.has(SYN) {
        return false;
    }
    if update.phase.is_handshake() {
        return segment.has(ACK) && (update.phase == Phase::SYN_SENT || segment.ack != update.numbers.backend);
    }
    update.phase.is_finished() && update.numbers.client.wrapping_sub(segment.seq) > LAST_BYTES
}

/// Follows a segment of the client. `is_assured` is the state of its flow entry.
#[inline(always)]
pub(super) fn track_request(update: &mut Update, segment: &Segment, is_assured: bool) {
    update.phase = update.phase.answered();
    if segment.flags & (SYN | ACK | RST) == SYN && !is_assured {
        return begin_handshake(update, segment);
    }
    if update.phase == Phase::SYN_SENT {
        update.action = Action::Drop;
        return;
    }
    if update.phase == Phase::SYN_RECEIVED {
        // The sender of a forged handshake has not seen the backend's sequence number.
        if segment.flags & (SYN | ACK | RST) != ACK || segment.ack != update.numbers.backend {
            update.action = Action::Pass;
            return;
        }
        update.phase = Phase::OPEN;
    }

    update.is_assured = true;
    if segment.has(SYN) {
        // It may be forged. If it is not, the backend's SYN-ACK begins the next connection.
        update.action = Action::Pass;
    } else if segment.has(RST) {
        track_client_reset(update, segment);
    } else if update.phase == Phase::TIME_WAIT && segment.end == update.numbers.client {
        // In TIME_WAIT, this field has the client's last timestamp; see `Segment::ends_time_wait`.
        update.numbers.backend = segment.timestamp;
    } else if !update.phase.is_finished() {
        track_client_data(update, segment);
    }
}

#[inline(always)]
fn begin_handshake(update: &mut Update, syn: &Segment) {
    // A retransmitted SYN must not undo the backend's SYN-ACK.
    if update.phase == Phase::SYN_RECEIVED && !replaces_handshake(update, syn) {
        return;
    }
    if !update.phase.is_handshake() {
        update.action = Action::Restart;
    }
    update.phase = Phase::SYN_SENT;
    update.numbers = SequenceNumbers { client: syn.end, backend: syn.end };
}

#[inline(always)]
fn track_client_reset(update: &mut Update, segment: &Segment) {
    // After a FIN, some stacks reset with the number of that FIN. Linux accepts it.
    let behind = update.numbers.client.wrapping_sub(segment.seq);
    if update.numbers.are_known() && behind <= u32::from(update.phase == Phase::CLIENT_FIN) {
        return finish(update, Phase::CLOSED);
    }
    update.action = Action::Pass;
}

/// Returns the numbers after a client's segment. `None` if it does not fit them.
#[inline(always)]
pub(super) fn after_client_data(known: SequenceNumbers, segment: &Segment) -> Option<SequenceNumbers> {
    let is_in_order = known.client.wrapping_sub(segment.seq) <= segment.end.wrapping_sub(segment.seq);
    let has_valid_ack = segment.has(ACK) && known.backend.wrapping_sub(segment.ack) < WINDOW;
    (known.are_known() && is_in_order && has_valid_ack).then_some(SequenceNumbers { client: segment.end, ..known })
}

/// As [`after_client_data`], for numbers that the backend's segments do not update. The client's ACKs stand in for those.
#[inline(always)]
pub(super) fn after_client_data_alone(known: SequenceNumbers, segment: &Segment) -> Option<SequenceNumbers> {
    let is_ahead = segment.ack.wrapping_sub(known.backend) < WINDOW && known.are_known();
    after_client_data(SequenceNumbers { backend: if is_ahead { segment.ack } else { known.backend }, ..known }, segment)
}

#[inline(always)]
fn track_client_data(update: &mut Update, segment: &Segment) {
    let Some(numbers) = after_client_data(update.numbers, segment) else { return };
    update.numbers = numbers;
    if segment.has(FIN) {
        update.phase = Phase::CLIENT_FIN;
    }
    if update.phase == Phase::CLIENT_FIN && update.binding.has(Binding::BACKEND_FIN) {
        update.numbers.backend = segment.timestamp;
        finish(update, Phase::TIME_WAIT);
    }
}

/// Follows a segment of the backend.
#[inline(always)]
pub(super) fn track_reply(update: &mut Update, segment: &Segment) {
    if update.phase.is_handshake() {
        return track_handshake_reply(update, segment);
    }
    update.is_assured = true;
    update.phase = update.phase.answered();
    if segment.flags & (SYN | ACK | RST) == SYN | ACK {
        // The client has connected again, perhaps through another node. A replica of its last FIN must not close this.
        update.action = Action::Renew;
        update.phase = Phase::OPEN;
        update.numbers = SequenceNumbers { client: segment.ack, backend: segment.end };
    } else if update.phase.is_finished() {
        // A late segment must not reopen the connection or delay the reuse of its port.
    } else if !segment.has(RST) {
        track_backend_data(update, segment);
    } else if !update.numbers.are_known() || segment.seq == update.numbers.backend {
        finish(update, Phase::CLOSED);
    } else {
        // A client that still has the connection responds with an ACK (RFC 5961, section 3.2).
        update.phase = update.phase.unanswered();
        update.action = Action::Pass;
    }
}

#[inline(always)]
fn track_handshake_reply(update: &mut Update, segment: &Segment) {
    let client = update.numbers.client;
    if update.phase == Phase::SYN_SENT {
        let answers_syn = segment.has(ACK) && segment.ack == client;
        if segment.has(RST) {
            update.action = if answers_syn { Action::Pass } else { Action::Drop };
            return;
        }
        if !answers_syn || !segment.has(SYN) {
            update.action = Action::Reset;
            return;
        }
    } else if segment.has(RST) {
        update.action = Action::Pass;
        return;
    } else if !is_near(segment.ack, client) {
        update.action = Action::Drop;
        return;
    }
    update.phase = Phase::SYN_RECEIVED;
    update.numbers = SequenceNumbers { client: segment.ack, backend: segment.end };
}

#[inline(always)]
fn track_backend_data(update: &mut Update, segment: &Segment) {
    let known = update.numbers;
    let Some(numbers) = after_backend_data(known, segment) else {
        // Another node may have translated the connection for a while, so the segment may be genuine.
        let keeps_flow = !segment.has(FIN) && !update.binding.has(Binding::BACKEND_FIN);
        update.action = if keeps_flow { Action::Refresh } else { Action::Pass };
        return;
    };
    update.numbers = numbers;

    if segment.has(FIN) && update.phase == Phase::CLIENT_FIN {
        // A backend that has not seen the client's FIN yet has closed first, as far as it knows.
        let has_closed_first = segment.ack != update.numbers.client;
        update.numbers.backend = 0;
        finish(update, if has_closed_first { Phase::TIME_WAIT } else { Phase::CLOSED });
    } else if update.binding.has(Binding::BACKEND_FIN) {
        // A backend repeats its FIN for minutes if the client has vanished. That must not keep the port.
        update.action = Action::Pass;
    } else if segment.has(FIN) {
        update.binding = update.binding.with(Binding::BACKEND_FIN);
    } else if is_retransmission(known, segment) {
        update.phase = update.phase.unanswered();
    }
}

/// Returns the numbers after a backend's segment. `None` if it does not fit them.
#[inline(always)]
pub(super) fn after_backend_data(known: SequenceNumbers, segment: &Segment) -> Option<SequenceNumbers> {
    if !segment.has(ACK) {
        None
    } else if !known.are_known() {
        Some(SequenceNumbers { client: segment.ack, backend: segment.end })
    } else if is_plausible(segment, known) {
        Some(SequenceNumbers { client: later(known.client, segment.ack), backend: later(known.backend, segment.end) })
    } else {
        None
    }
}

/// Whether a backend's segment is a retransmission or a probe.
#[inline(always)]
pub(super) fn is_retransmission(known: SequenceNumbers, segment: &Segment) -> bool {
    is_after(known.backend, segment.seq) && known.are_known()
}

/// Whether a backend's segment fits the known numbers. A FIN may follow lost data, but the client ignores a FIN that
/// lies before data it has received.
#[inline(always)]
fn is_plausible(segment: &Segment, known: SequenceNumbers) -> bool {
    let gap = segment.seq.wrapping_sub(known.backend) as i32;
    let is_valid_fin = !is_after(known.backend, segment.end) && gap < FIN_GAP_MAX;
    is_near(segment.ack, known.client) && is_near(segment.end, known.backend) && (is_valid_fin || !segment.has(FIN))
}

#[inline(always)]
fn finish(update: &mut Update, phase: Phase) {
    update.phase = phase;
    update.binding = update.binding.with(Binding::ENDED);
}

/// Whether an ICMP error from the backend's side is about the SYN of a flow in `SYN_SENT`. Any other one quotes the
/// previous client.
#[inline(always)]
pub(super) fn quotes_syn(update: &Update, quoted: &Segment) -> bool {
    quoted.seq.wrapping_add(1) == update.numbers.client
}
