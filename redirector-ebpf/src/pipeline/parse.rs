//! Parses the packet in two steps, so that packets for other hosts cost little. [`network`] finds the
//! addresses. If the packet is for a VIP, [`transport`] finds the flow.

use crate::abi::EXTENSION_HEADERS_MAX;
use crate::packet::headers::{Ethernet, Extension, Icmp, Ipv4, Ipv6, Ports, Tcp, Udp, Vlan, ethertype, icmp, icmpv6};
use crate::packet::{Address, Frame, Packet, PacketKind, Tuple, protocol};
use crate::reason::{Reason, StageResult};
use crate::tables::XdpInterface;

/// The parts of [`Ipv4::fragment`], in host order.
pub(super) const MORE_FRAGMENTS: u16 = 0x2000;
pub(super) const FRAGMENT_OFFSET: u16 = 0x1fff;

/// Largest offset of a header: behind two tags, IPv6, and the maximum number of extension headers of maximum length.
const OFFSET_MAX: usize = 22 + 40 + EXTENSION_HEADERS_MAX * 2048;

/// Parses the link and network layer: everything but ports, TCP flags and the kind of ICMP.
///
/// # Errors
/// Frames for other MAC addresses or protocols, and IP headers that are inconsistent or do not match the frame.
#[inline(always)]
pub fn network<F: Frame>(frame: &F, interface: &XdpInterface) -> StageResult<Packet> {
    let ethernet: Ethernet = frame.read(0).ok_or(Reason::MalformedEthernet)?;
    // A switch floods unknown unicast to all nodes. Each of them would forward a copy.
    if ethernet.dst.word() != interface.mac {
        return Err(Reason::OtherHost);
    }
    let source_mac = ethernet.src.word();
    let (kind, l3) = skip_tags(frame, ethernet.ethertype)?;
    let (packet, malformed) = if kind == ethertype::IPV4.to_be() {
        let ip = frame.read(l3).ok_or(Reason::MalformedIpv4)?;
        (ipv4(&ip, l3 as u16, source_mac), Reason::MalformedIpv4)
    } else if kind == ethertype::IPV6.to_be() {
        let ip = frame.read(l3).ok_or(Reason::MalformedIpv6)?;
        (ipv6(&ip, l3 as u16, source_mac), Reason::MalformedIpv6)
    } else {
        return Err(Reason::NotIp);
    };
    match packet {
        Some(packet) if frame.has_length(l3 + usize::from(packet.l3_len)) => Ok(packet),
        _ => Err(malformed),
    }
}

/// Corrects the reason for a frame that [`network`] could not parse. Some drivers put a whole frame into XDP fragments
/// (multi-buffer), such as mlx5 with a large MTU. Such a frame is not malformed, and may be for this host.
#[inline(always)]
pub(super) fn unless_fragmented<F: Frame>(frame: &F, reason: Reason) -> Reason {
    /// Ethernet, two tags and IPv6.
    const HEADERS_MAX: usize = 22 + 40;
    let is_malformed = matches!(reason, Reason::MalformedEthernet | Reason::MalformedIpv4 | Reason::MalformedIpv6);
    let linear = frame.linear_length();
    if is_malformed && linear < HEADERS_MAX && frame.length() > linear { Reason::NotLinear } else { reason }
}

/// Skips up to two VLAN tags. Returns the ethertype behind them and the offset of its header.
#[inline(always)]
pub(super) fn skip_tags<F: Frame>(frame: &F, first: u16) -> StageResult<(u16, usize)> {
    if !is_tag(first) {
        return Ok((first, 14));
    }
    let outer: Vlan = frame.read(14).ok_or(Reason::MalformedEthernet)?;
    if !is_tag(outer.ethertype) {
        return Ok((outer.ethertype, 18));
    }
    let inner: Vlan = frame.read(18).ok_or(Reason::MalformedEthernet)?;
    Ok((inner.ethertype, 22))
}

#[inline(always)]
fn is_tag(kind: u16) -> bool {
    kind == ethertype::VLAN.to_be() || kind == ethertype::SERVICE_VLAN.to_be()
}

/// Interprets an IPv4 header at offset `l3`. `None` if it is inconsistent. The caller checks the frame's length.
#[inline(always)]
pub(super) fn ipv4(ip: &Ipv4, l3: u16, source_mac: u64) -> Option<Packet> {
    let header = u16::from(ip.version_ihl & 0xf) * 4;
    let total = u16::from_be(ip.total_len);
    if ip.version_ihl >> 4 != 4 || header < 20 || total < header {
        return None;
    }
    let fragment_offset = u16::from_be(ip.fragment) & FRAGMENT_OFFSET;
    let (kind, is_fragment) = fragment_kind(fragment_offset, MORE_FRAGMENTS.to_be() & ip.fragment != 0);
    Some(Packet {
        v6: false,
        kind,
        tcp_flags: 0,
        ttl: ip.ttl,
        tos: ip.tos,
        l3,
        l4: l3 + header,
        l3_len: total,
        fragment_offset,
        fragment_id: if is_fragment { u32::from(ip.id) } else { 0 },
        sequence: 0,
        source_mac,
        tuple: Tuple { src: Address::v4(ip.src), dst: Address::v4(ip.dst), sport: 0, dport: 0, protocol: ip.protocol },
    })
}

/// Returns the kind of a packet with this fragment offset, in any unit, and whether it is a fragment. `more`: the
/// fragment is not the last.
#[inline(always)]
fn fragment_kind(offset: u16, more: bool) -> (PacketKind, bool) {
    match (offset, more) {
        (0, false) => (PacketKind::Unfragmented, false),
        (0, true) => (PacketKind::FirstFragment, true),
        _ => (PacketKind::LaterFragment, true),
    }
}

/// Interprets an IPv6 header at offset `l3`, as [`ipv4`].
#[inline(always)]
pub(super) fn ipv6(ip: &Ipv6, l3: u16, source_mac: u64) -> Option<Packet> {
    let payload = u16::from_be(ip.payload_len);
    // The length of the whole packet must not wrap around in 16 bits.
    if u32::from_be(ip.version_class_label) >> 28 != 6 || payload > u16::MAX - 40 {
        return None;
    }
    Some(Packet {
        v6: true,
        kind: PacketKind::Unfragmented,
        tcp_flags: 0,
        ttl: ip.hop_limit,
        tos: ip.class(),
        l3,
        l4: l3 + 40,
        l3_len: 40 + payload,
        fragment_offset: 0,
        fragment_id: 0,
        sequence: 0,
        source_mac,
        tuple: Tuple {
            src: Address { words: ip.src },
            dst: Address { words: ip.dst },
            sport: 0,
            dport: 0,
            protocol: ip.next,
        },
    })
}

/// Takes ports, flags and sequence number from a TCP header. `l4_len` is the length of the IP payload. `None` if the
/// header is inconsistent.
#[inline(always)]
pub(super) fn tcp(packet: &mut Packet, tcp: &Tcp, l4_len: u16) -> Option<()> {
    if l4_len < 20 || tcp.data_offset >> 4 < 5 {
        return None;
    }
    packet.tuple.sport = tcp.ports.src;
    packet.tuple.dport = tcp.ports.dst;
    packet.tcp_flags = tcp.flags;
    packet.sequence = tcp.seq;
    Some(())
}

/// Takes the ports from a UDP header, as [`tcp`]. Only a first fragment may be shorter than its UDP length.
#[inline(always)]
pub(super) fn udp(packet: &mut Packet, udp: &Udp, l4_len: u16) -> Option<()> {
    let len = u16::from_be(udp.len);
    if l4_len < 8 || len < 8 || len > l4_len && matches!(packet.kind, PacketKind::Unfragmented) {
        return None;
    }
    packet.tuple.sport = udp.ports.src;
    packet.tuple.dport = udp.ports.dst;
    Some(())
}

/// Parses the transport layer: skips IPv6 extension headers, then fills in kind, ports and TCP flags. For an ICMP error
/// the tuple is that of the quoted packet, with source and destination swapped.
///
/// # Errors
/// Headers that are truncated, inconsistent or not supported. Offsets are bounded by the packet's own length.
#[inline(always)]
pub fn transport<F: Frame>(frame: &F, packet: &mut Packet) -> StageResult<()> {
    if packet.v6 {
        skip_extensions(frame, packet)?;
    }
    // It has no transport header: its payload would be read as ports.
    if matches!(packet.kind, PacketKind::LaterFragment) {
        return Ok(());
    }
    let l4 = usize::from(packet.l4);
    let l4_len = (usize::from(packet.l3) + usize::from(packet.l3_len)).saturating_sub(l4);
    match packet.tuple.protocol {
        protocol::TCP => {
            let header = frame.read(l4).ok_or(Reason::MalformedTransport)?;
            tcp(packet, &header, l4_len as u16).ok_or(Reason::MalformedTransport)
        }
        protocol::UDP => {
            let header = frame.read(l4).ok_or(Reason::MalformedTransport)?;
            udp(packet, &header, l4_len as u16).ok_or(Reason::MalformedTransport)
        }
        protocol::ICMP if !packet.v6 => icmp4(frame, packet, l4, l4_len),
        protocol::ICMPV6 if packet.v6 => icmp6(frame, packet, l4, l4_len),
        _ => Ok(()),
    }
}

#[inline(always)]
fn skip_extensions<F: Frame>(frame: &F, packet: &mut Packet) -> StageResult<()> {
    let end = usize::from(packet.l3) + usize::from(packet.l3_len);
    let mut at = usize::from(packet.l4);
    let mut next = packet.tuple.protocol;
    let mut count = 0;
    while count < EXTENSION_HEADERS_MAX {
        let extension = match next {
            protocol::HOP_BY_HOP
            | protocol::ROUTING
            | protocol::FRAGMENT
            | protocol::DESTINATION
            | protocol::AUTHENTICATION => read_within::<F, Extension>(frame, at, end)?,
            _ => break,
        };
        let mut len = 8;
        match next {
            protocol::FRAGMENT => {
                let detail = u16::from_be(extension.detail);
                let (kind, is_fragment) = fragment_kind(detail >> 3, detail & 1 == 1);
                // An atomic fragment header (RFC 6946) must not hide a real one before it from source NAT.
                if is_fragment {
                    packet.kind = kind;
                    packet.fragment_offset = detail >> 3;
                    packet.fragment_id = extension.id;
                }
            }
            protocol::AUTHENTICATION => len = (usize::from(extension.len) + 2) * 4,
            // With segments left, the VIP is not the packet's final destination (RFC 8200, section 4.4).
            protocol::ROUTING if u16::from_be(extension.detail) & 0xff != 0 => return Err(Reason::RoutingHeader),
            _ => len = (usize::from(extension.len) + 1) * 8,
        }
        next = extension.next;
        at += len;
        count += 1;
        if matches!(packet.kind, PacketKind::LaterFragment) {
            break;
        }
    }

    packet.l4 = at as u16;
    packet.tuple.protocol = next;
    let is_extension = matches!(
        next,
        protocol::HOP_BY_HOP
            | protocol::ROUTING
            | protocol::FRAGMENT
            | protocol::DESTINATION
            | protocol::AUTHENTICATION
    );
    if at > end {
        Err(Reason::MalformedTransport)
    } else if is_extension && !matches!(packet.kind, PacketKind::LaterFragment) {
        Err(Reason::TooManyExtHeaders)
    } else {
        Ok(())
    }
}

/// Reads a header that ends within the IP packet. Limits the offset, as the verifier requires.
#[inline(always)]
fn read_within<F: Frame, T: crate::packet::Wire>(frame: &F, at: usize, end: usize) -> StageResult<T> {
    // Behind the IP packet there may be Ethernet padding, which is no header.
    if at > OFFSET_MAX || at + core::mem::size_of::<T>() > end {
        return Err(Reason::MalformedTransport);
    }
    frame.read(at).ok_or(Reason::MalformedTransport)
}

#[inline(always)]
fn icmp4<F: Frame>(frame: &F, packet: &mut Packet, l4: usize, l4_len: usize) -> StageResult<()> {
    let header: Icmp = frame.read(l4).ok_or(Reason::MalformedTransport)?;
    if l4_len < 8 {
        return Err(Reason::MalformedTransport);
    }
    match header.kind {
        icmp::ECHO => {
            if matches!(packet.kind, PacketKind::Unfragmented) {
                packet.kind = PacketKind::Echo;
            }
            packet.tuple.sport = header.id;
            Ok(())
        }
        icmp::UNREACHABLE | icmp::TIME_EXCEEDED | icmp::PARAMETER => {
            // Without an IP header and 8 bytes of the quoted packet (RFC 792), the flow is unknown.
            if l4_len < 8 + 20 + 8 || !matches!(packet.kind, PacketKind::Unfragmented) {
                return Err(Reason::IcmpBadQuote);
            }
            quoted4(frame, packet, l4 + 8, l4_len - 8)
        }
        _ => Err(Reason::IcmpUnsupported),
    }
}

#[inline(always)]
fn quoted4<F: Frame>(frame: &F, packet: &mut Packet, at: usize, quote_len: usize) -> StageResult<()> {
    let ip: Ipv4 = frame.read(at).ok_or(Reason::IcmpBadQuote)?;
    let header = usize::from(ip.version_ihl & 0xf) * 4;
    let is_from_vip = ip.src == packet.tuple.dst.words[0];
    let is_complete = header >= 20 && header + 8 <= quote_len && u16::from_be(ip.fragment) & FRAGMENT_OFFSET == 0;
    // An error about another host's packet must not reach a backend.
    if ip.version_ihl >> 4 != 4 || !is_complete || !is_from_vip {
        return Err(Reason::IcmpBadQuote);
    }
    let quoted = Tuple { src: Address::v4(ip.dst), dst: packet.tuple.dst, sport: 0, dport: 0, protocol: ip.protocol };
    quoted_ports(frame, packet, at + header, quoted)
}

#[inline(always)]
fn icmp6<F: Frame>(frame: &F, packet: &mut Packet, l4: usize, l4_len: usize) -> StageResult<()> {
    if l4 > OFFSET_MAX {
        return Err(Reason::MalformedTransport);
    }
    let header: Icmp = frame.read(l4).ok_or(Reason::MalformedTransport)?;
    if l4_len < 8 {
        return Err(Reason::MalformedTransport);
    }
    match header.kind {
        icmpv6::ECHO => {
            if matches!(packet.kind, PacketKind::Unfragmented) {
                packet.kind = PacketKind::Echo;
            }
            packet.tuple.sport = header.id;
            Ok(())
        }
        icmpv6::UNREACHABLE..=icmpv6::PARAMETER => {
            if l4_len < 8 + 40 + 8 || !matches!(packet.kind, PacketKind::Unfragmented) {
                return Err(Reason::IcmpBadQuote);
            }
            quoted6(frame, packet, l4 + 8)
        }
        // A hop limit of 255 proves that the message was not routed: a neighbour asks for the VIP or claims it.
        icmpv6::SOLICITATION | icmpv6::ADVERTISEMENT if packet.ttl == 255 => Err(Reason::NdPass),
        _ => Err(Reason::IcmpUnsupported),
    }
}

#[inline(always)]
fn quoted6<F: Frame>(frame: &F, packet: &mut Packet, at: usize) -> StageResult<()> {
    let ip: Ipv6 = frame.read(at).ok_or(Reason::IcmpBadQuote)?;
    let src = Address { words: ip.src };
    if u32::from_be(ip.version_class_label) >> 28 != 6 || !src.same(&packet.tuple.dst) {
        return Err(Reason::IcmpBadQuote);
    }
    let client = Address { words: ip.dst };
    let mut quoted = Tuple { src: client, dst: packet.tuple.dst, sport: 0, dport: 0, protocol: ip.next };
    let mut ports_at = at + 40;
    // The quote may be a first fragment. Its sender learns a smaller MTU only from this error, so it must get through.
    if ip.next == protocol::FRAGMENT {
        let fragment: Extension = frame.read(ports_at).ok_or(Reason::IcmpBadQuote)?;
        if u16::from_be(fragment.detail) >> 3 != 0 {
            return Err(Reason::IcmpBadQuote);
        }
        quoted.protocol = fragment.next;
        ports_at += size_of::<Extension>();
    }
    quoted_ports(frame, packet, ports_at, quoted)
}

/// Completes the tuple of a quoted packet, whose transport header is at `at`. Its source port is the service's port.
#[inline(always)]
fn quoted_ports<F: Frame>(frame: &F, packet: &mut Packet, at: usize, mut tuple: Tuple) -> StageResult<()> {
    match tuple.protocol {
        protocol::TCP | protocol::UDP => {
            let ports: Ports = frame.read(at).ok_or(Reason::IcmpBadQuote)?;
            tuple.sport = ports.dst;
            tuple.dport = ports.src;
        }
        protocol::ICMP | protocol::ICMPV6 => {
            let echo: Icmp = frame.read(at).ok_or(Reason::IcmpBadQuote)?;
            tuple.sport = echo.id;
        }
        _ => return Err(Reason::IcmpBadQuote),
    }
    packet.kind = PacketKind::Error;
    packet.tuple = tuple;
    Ok(())
}
