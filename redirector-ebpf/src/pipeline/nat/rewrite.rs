//! Replaces one address and port of a packet, and updates its checksums (RFC 3022, section 4).

use crate::packet::checksum::{after_change, difference};
use crate::packet::headers::Ipv4;
use crate::packet::{Address, Frame, Packet, PacketKind, Tuple, protocol, quoted_header_length};

/// The end of a flow that is translated.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Source = 0,
    Destination = 1,
}

impl Side {
    #[inline(always)]
    fn other(self) -> Self {
        match self {
            Self::Source => Self::Destination,
            Self::Destination => Self::Source,
        }
    }
}

/// Translates TCP, UDP, their fragments, and ICMP errors about them.
#[inline(always)]
pub(super) fn packet<F: Frame>(frame: &mut F, packet: &Packet, side: Side, to: &Address, to_port: u16) -> Option<()> {
    let l3 = usize::from(packet.l3);
    let l4 = usize::from(packet.l4);
    let end = l3 + usize::from(packet.l3_len);
    let outer = address(frame, l3, packet.v6, side, to)?;
    match packet.kind {
        PacketKind::LaterFragment => Some(()),
        // The quoted packet went the other way (RFC 5508, section 4.2).
        PacketKind::Error => {
            let quote = l4 + 8;
            let header = quoted_header_length(frame, quote, packet.v6)?;
            let inner = address(frame, quote, packet.v6, side.other(), to)?;
            let transport = port(frame, quote + header, end, packet.tuple.protocol, side.other(), to_port, inner)?;
            // An IPv4 header keeps its sum, and only ICMPv6 has a pseudo-header.
            let change = if packet.v6 { outer + inner + transport } else { transport };
            frame.update(l4 + 2, |checksum: &mut u16| *checksum = after_change(*checksum, change))
        }
        _ => port(frame, l4, end, packet.tuple.protocol, side, to_port, outer).map(drop),
    }
}

/// Replaces both addresses and ports of an unfragmented TCP or UDP packet, and updates each checksum once.
#[inline(always)]
pub(in crate::pipeline) fn tuple<F: Frame>(frame: &mut F, packet: &Packet, to: &Tuple) -> Option<()> {
    let l3 = usize::from(packet.l3);
    let mut change = 0;
    if packet.v6 {
        change =
            address(frame, l3, true, Side::Source, &to.src)? + address(frame, l3, true, Side::Destination, &to.dst)?;
    } else {
        frame.update(l3, |ip: &mut Ipv4| {
            change = difference(ip.src, to.src.words[0]) + difference(ip.dst, to.dst.words[0]);
            ip.src = to.src.words[0];
            ip.dst = to.dst.words[0];
            ip.checksum = after_change(ip.checksum, change);
        })?;
    }
    frame.write(packet.l4.into(), to.sport)?;
    change += difference(packet.tuple.sport.into(), to.sport.into());
    port(frame, packet.l4.into(), usize::MAX, packet.tuple.protocol, Side::Destination, to.dport, change).map(drop)
}

/// Replaces an address of the IP header at `l3`. Returns the [`difference`].
#[inline(always)]
pub(super) fn address<F: Frame>(frame: &mut F, l3: usize, v6: bool, side: Side, to: &Address) -> Option<u32> {
    let mut change = 0;
    let mut replace = |word: &mut u32, new: u32| change += difference(core::mem::replace(word, new), new);
    if v6 {
        frame.update(l3 + 8 + 16 * side as usize, |words: &mut [u32; 4]| {
            replace(&mut words[0], to.words[0]);
            replace(&mut words[1], to.words[1]);
            replace(&mut words[2], to.words[2]);
            replace(&mut words[3], to.words[3]);
        })?;
        return Some(change);
    }
    frame.update(l3 + 12 + 4 * side as usize, |word| replace(word, to.words[0]))?;
    frame.update(l3 + 10, |checksum: &mut u16| *checksum = after_change(*checksum, change))?;
    Some(change)
}

/// Replaces the identification of a fragment. The fragment header of IPv6 must be the last extension header.
#[inline(always)]
pub(super) fn fragment_id<F: Frame>(frame: &mut F, packet: &Packet, to: u32) -> Option<()> {
    if packet.v6 {
        return frame.write(usize::from(packet.l4) - size_of::<u32>(), to);
    }
    let l3 = usize::from(packet.l3);
    frame.write(l3 + 4, to as u16)?;
    let change = difference(packet.fragment_id, to & 0xffff);
    frame.update(l3 + 10, |checksum: &mut u16| *checksum = after_change(*checksum, change))
}

/// Returns the offset of the checksum in a TCP or UDP header.
#[inline(always)]
pub(super) fn checksum_offset(protocol: u8) -> usize {
    if protocol == protocol::TCP { 16 } else { 6 }
}

/// Replaces a port of the TCP or UDP header at `l4`, and returns the [`difference`] of that header. `address_change` is
/// that of the pseudo-header. A header quoted in an ICMP error may `end` before its checksum.
#[inline(always)]
pub(super) fn port<F: Frame>(
    frame: &mut F,
    l4: usize,
    end: usize,
    protocol: u8,
    side: Side,
    to: u16,
    address_change: u32,
) -> Option<u32> {
    let mut change = 0;
    frame.update(l4 + 2 * side as usize, |port: &mut u16| {
        change = difference(core::mem::replace(port, to).into(), to.into());
    })?;
    let at = l4 + checksum_offset(protocol);
    if at + 2 > end {
        return Some(change);
    }
    frame.update(at, |checksum: &mut u16| {
        // In UDP, 0 means that there is no checksum (RFC 768).
        let is_udp = protocol == protocol::UDP;
        if is_udp && *checksum == 0 {
            return;
        }
        let new = after_change(*checksum, address_change + change);
        let new = if is_udp && new == 0 { 0xffff } else { new };
        change += difference(core::mem::replace(checksum, new).into(), new.into());
    })?;
    Some(change)
}
