//! Keeps one client's small MTU from affecting the others.
//!
//! A backend remembers one path MTU for each source address, and so for all clients. The nodes never report less than
//! [`MIN_MTU`] to it. Replies up to that size may be fragmented on their way instead, as RFC 7915, section 5.1, has it
//! for translators between IPv6 and IPv4.

use crate::packet::checksum::update;
use crate::packet::headers::{DONT_FRAGMENT, Icmp, Ipv4, icmp, icmpv6};
use crate::packet::{Frame, Packet, PacketKind};

/// The minimum MTU of IPv6, which QUIC needs too.
const MIN_MTU: u16 = 1280;

/// Raises the MTU in a client's ICMP error to [`MIN_MTU`].
#[inline(always)]
pub(super) fn limit_reported_mtu<F: Frame>(frame: &mut F, packet: &Packet) {
    if !matches!(packet.kind, PacketKind::Error) {
        return;
    }
    frame.update(packet.l4.into(), |header: &mut Icmp| {
        let is_too_big = if packet.v6 {
            header.kind == icmpv6::TOO_BIG && header.id == 0
        } else {
            header.kind == icmp::UNREACHABLE && header.code == icmp::FRAGMENTATION_NEEDED
        };
        if is_too_big && u16::from_be(header.sequence) < MIN_MTU {
            header.checksum = update(header.checksum, header.sequence, MIN_MTU.to_be());
            header.sequence = MIN_MTU.to_be();
        }
    });
}

/// Lets routers fragment an IPv4 reply of at most [`MIN_MTU`] bytes.
#[inline(always)]
pub(in crate::pipeline) fn allow_fragmentation<F: Frame>(frame: &mut F, packet: &Packet) {
    if packet.v6 || packet.l3_len > MIN_MTU || !matches!(packet.kind, PacketKind::Unfragmented) {
        return;
    }
    // A value that varies by packet: the UDP checksum, or half of the TCP sequence number.
    let varying: u16 = frame.read(usize::from(packet.l4) + 6).unwrap_or(0);
    frame.update(packet.l3.into(), |header: &mut Ipv4| {
        if header.fragment != DONT_FRAGMENT {
            return;
        }
        // With DF set, a sender may leave the identification at 0 (RFC 6864). Reassembly would then mix its packets.
        let id = if header.id == 0 { varying } else { header.id };
        header.checksum = update(update(header.checksum, DONT_FRAGMENT, 0), header.id, id);
        header.fragment = 0;
        header.id = id;
    });
}
