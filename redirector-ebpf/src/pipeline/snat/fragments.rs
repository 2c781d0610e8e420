//! Gives later fragments the protocol and the ports of the first one, so that they find the same flow.
//!
//! All clients share a source address, so a backend's next packet with the same identification is for another client.
//! If that packet's first fragment is late or lost, the others must not get the old ports. So the ports are valid only
//! briefly, and only for fragments that fit the packet's own length.

use crate::packet::headers::{Extension, Icmp, Ipv6, Udp, icmp, icmpv6};
use crate::packet::{Frame, Packet, PacketKind, protocol};
use crate::pipeline::context::PacketContext;
use crate::pipeline::parse::MORE_FRAGMENTS;
use crate::reason::{Reason, StageResult};
use crate::tables::Tables;

/// Later fragments must arrive within this many whole seconds after the first one.
const LIFETIME_S: u16 = 1;

/// What is known about a fragmented packet.
#[derive(Clone, Copy)]
struct FirstFragment {
    sport: u16,
    dport: u16,
    is_tcp: bool,
    /// The time in seconds, modulo 2^15.
    time_s: u16,
    /// Bytes of its later fragments that have not passed yet.
    missing: u16,
}

impl FirstFragment {
    const TIME_MASK: u16 = 0x7fff;

    #[inline(always)]
    fn word(self) -> u64 {
        u64::from(self.sport)
            | u64::from(self.dport) << 16
            | u64::from(self.missing) << 32
            | u64::from(self.time_s & Self::TIME_MASK) << 48
            | u64::from(self.is_tcp) << 63
    }

    #[inline(always)]
    fn from_word(word: u64) -> Self {
        Self {
            sport: word as u16,
            dport: (word >> 16) as u16,
            missing: (word >> 32) as u16,
            time_s: (word >> 48) as u16 & Self::TIME_MASK,
            is_tcp: word >> 63 != 0,
        }
    }
}

/// Notes the ports of a first fragment in its context, or writes them to the tuple of a later one.
#[inline(always)]
pub(super) fn share_ports<F: Frame, T: Tables>(frame: &F, tables: &T, context: &mut PacketContext) -> StageResult<()> {
    let packet = &mut context.packet;
    // Another extension header could pose as the fragment header, and keep the identification from being replaced.
    if packet.v6 && usize::from(packet.l4.wrapping_sub(packet.l3)) != size_of::<Ipv6>() + size_of::<Extension>() {
        return Err(Reason::TooManyExtHeaders);
    }
    let now_s = tables.timestamp().seconds as u16;
    if matches!(packet.kind, PacketKind::FirstFragment) {
        let first = FirstFragment {
            sport: packet.tuple.sport,
            dport: packet.tuple.dport,
            is_tcp: packet.tuple.protocol == protocol::TCP,
            time_s: now_s,
            missing: whole_length(frame, packet).saturating_sub(payload_length(packet)),
        };
        context.snat.first_fragment = first.word();
        return Ok(());
    }

    let mut first = FirstFragment::from_word(tables.fragment(context.fragment_key.for_ports()));
    let is_recent = now_s.wrapping_sub(first.time_s) & FirstFragment::TIME_MASK <= LIFETIME_S;
    let length = payload_length(packet);
    let is_last = is_last_fragment(frame, packet);
    let fits = if is_last && !first.is_tcp { length == first.missing } else { length < first.missing };
    if !is_recent || !fits || first.missing == 0 {
        return Err(Reason::FragmentWithoutFirst);
    }
    first.missing = if is_last { 0 } else { first.missing - length };
    context.snat.first_fragment = first.word();

    packet.tuple.sport = first.sport;
    packet.tuple.dport = first.dport;
    packet.tuple.protocol = if first.is_tcp { protocol::TCP } else { protocol::UDP };
    Ok(())
}

/// Stores what [`share_ports`] has noted for the next fragments. The service of a reply is known only after its flow.
#[inline(always)]
pub(super) fn store_ports<T: Tables>(tables: &T, context: &PacketContext) {
    tables.store_fragment(context.fragment_key.for_ports(), context.snat.first_fragment, context.service_id());
}

/// Returns the length of the whole datagram. A TCP header does not have it, so a segment ends with its last fragment.
#[inline(always)]
fn whole_length<F: Frame>(frame: &F, packet: &Packet) -> u16 {
    match packet.tuple.protocol {
        protocol::TCP => u16::MAX,
        protocol::UDP => frame.read::<Udp>(packet.l4.into()).map_or(0, |udp| u16::from_be(udp.len)),
        _ => 0,
    }
}

#[inline(always)]
fn payload_length(packet: &Packet) -> u16 {
    packet.l3_len.saturating_sub(packet.l4.wrapping_sub(packet.l3))
}

/// Whether the packet is an ICMP "reassembly time exceeded". It comes up to a minute after the fragment that it quotes,
/// when the source port may have another client.
#[inline(always)]
pub(super) fn is_reassembly_timeout<F: Frame>(frame: &F, packet: &Packet) -> bool {
    const IN_REASSEMBLY: u8 = 1;
    let time_exceeded = if packet.v6 { icmpv6::TIME_EXCEEDED } else { icmp::TIME_EXCEEDED };
    matches!(packet.kind, PacketKind::Error)
        && frame
            .read::<Icmp>(packet.l4.into())
            .is_some_and(|icmp| icmp.kind == time_exceeded && icmp.code == IN_REASSEMBLY)
}

/// Whether a fragment ends its packet.
#[inline(always)]
pub(super) fn is_last_fragment<F: Frame>(frame: &F, packet: &Packet) -> bool {
    // In IPv6, the fragment header of a later fragment is the last one before the payload.
    let (at, more_fragments) = if packet.v6 { (packet.l4.wrapping_sub(6), 1) } else { (packet.l3 + 6, MORE_FRAGMENTS) };
    frame.read::<u16>(at.into()).is_none_or(|field| u16::from_be(field) & more_fragments == 0)
}
