//! Reads headers on the fast path: one length check, then fixed offsets.
//!
//! A packet is [checked](check) once. BPF has few registers, so later stages [read](Checked::packet) its fields again instead of keeping
//! them. They see the [`Headers`] behind a VLAN tag, where a packet has the offsets of an untagged frame.

use crate::packet::headers::{Ipv4, Ipv6, Tcp, Udp, Vlan, ethertype};
use crate::packet::{Address, Frame, Head, Headers, Packet, protocol};
use crate::pipeline::parse::{self, FRAGMENT_OFFSET, MORE_FRAGMENTS};
use crate::verifier::barrier_var;

/// Ethernet, IPv4 and TCP without options.
const HEAD4: usize = 14 + 20 + 20;
/// Ethernet, IPv6 and TCP without options.
const HEAD6: usize = 14 + 40 + 20;

const MAC_MASK: u64 = 0xffff_ffff_ffff;

/// Where the headers of a packet are.
#[derive(Clone, Copy)]
pub struct Framing {
    /// Bytes of its VLAN tag.
    pub tag: u8,
    /// Whether it is IPv6.
    pub v6: bool,
}

impl Framing {
    /// Returns the framing of an IP packet.
    #[inline(always)]
    pub(super) fn of<F: Frame>(frame: &F) -> Option<Self> {
        let head = frame.head::<HEAD4>(0)?;
        let outer = head.get::<12, u16>();
        let (kind, tag) =
            if outer == ethertype::VLAN.to_be() { (head.get::<16, u16>(), Vlan::LEN) } else { (outer, 0) };
        // Hidden from the verifier, which would check all following code twice.
        let tag = barrier_var(head.get::<0, u64>(), tag.into()) as u8 & Vlan::LEN;
        match u16::from_be(kind) {
            ethertype::IPV4 => Some(Self { tag, v6: false }),
            ethertype::IPV6 => Some(Self { tag, v6: true }),
            _ => None,
        }
    }

    /// Returns the headers of a packet that has been checked.
    #[inline(always)]
    pub(super) fn open<F: Frame>(self, frame: &mut F) -> Option<Checked<'_>> {
        let headers =
            if self.v6 { frame.head_mut::<HEAD6>(self.tag)?.into() } else { frame.head_mut::<HEAD4>(self.tag)?.into() };
        Some(Checked { headers, framing: self })
    }
}

/// Returns the destination MAC address of a frame.
#[inline(always)]
pub(super) fn destination_mac<F: Frame>(frame: &F) -> Option<u64> {
    Some(frame.head::<8>(0)?.get::<0, u64>().to_le() & MAC_MASK)
}

/// Parses a packet. `None` unless it is valid, and of a kind that the fast path handles.
#[inline(always)]
pub(super) fn check<F: Frame>(frame: &F, framing: Framing) -> Option<Packet> {
    let packet = if framing.v6 { ipv6(&frame.head(framing.tag)?)? } else { ipv4(&frame.head(framing.tag)?)? };
    frame.has_length(14 + usize::from(framing.tag) + usize::from(packet.l3_len)).then_some(packet)
}

#[inline(always)]
fn ipv4(head: &Head<'_, HEAD4>) -> Option<Packet> {
    let ip: Ipv4 = head.get::<14, _>();
    // No options, not a fragment, and a TTL that does not expire here.
    if ip.version_ihl != 0x45 || ip.fragment & (MORE_FRAGMENTS | FRAGMENT_OFFSET).to_be() != 0 || ip.ttl <= 1 {
        return None;
    }
    let mut packet = parse::ipv4(&ip, 14, 0)?;
    packet.tuple.dst = destination4(head);
    let l4_len = packet.l3_len - 20;
    transport::<34, HEAD4>(head, &mut packet, l4_len)?;
    Some(packet)
}

#[inline(always)]
fn ipv6(head: &Head<'_, HEAD6>) -> Option<Packet> {
    let ip: Ipv6 = head.get::<14, _>();
    if ip.hop_limit <= 1 {
        return None;
    }
    let mut packet = parse::ipv6(&ip, 14, 0)?;
    packet.tuple.dst = destination6(head);
    let l4_len = packet.l3_len - 40;
    transport::<54, HEAD6>(head, &mut packet, l4_len)?;
    Some(packet)
}

/// Reads the address in halves, see [`Head::word`].
#[inline(always)]
fn destination4(head: &Head<'_, HEAD4>) -> Address {
    Address::v4(head.word::<30>())
}

#[inline(always)]
fn destination6(head: &Head<'_, HEAD6>) -> Address {
    Address { words: [head.word::<38>(), head.get::<42, _>(), head.word::<46>(), head.get::<50, _>()] }
}

/// Parses the TCP or UDP header at offset `AT`. `l4_len` is the length of the IP payload.
#[inline(always)]
fn transport<const AT: usize, const N: usize>(head: &Head<'_, N>, packet: &mut Packet, l4_len: u16) -> Option<()> {
    match packet.tuple.protocol {
        protocol::TCP => parse::tcp(packet, &head.get::<AT, Tcp>(), l4_len),
        protocol::UDP => parse::udp(packet, &head.get::<AT, Udp>(), l4_len),
        _ => None,
    }
}

/// A packet that has been checked.
pub(super) struct Checked<'a> {
    pub(super) headers: Headers<'a>,
    pub(super) framing: Framing,
}

impl Checked<'_> {
    /// Reads its fields, with their offsets in the headers. The compiler drops those that are not used.
    #[inline(always)]
    pub(super) fn packet(&self) -> Packet {
        // The headers have the length of their family, so the compiler drops the default too.
        self.read().unwrap_or_default()
    }

    /// The same, with their offsets in the frame.
    #[inline(always)]
    pub(super) fn in_frame(&self) -> Packet {
        let (packet, tag) = (self.packet(), u16::from(self.framing.tag));
        Packet { l3: packet.l3 + tag, l4: packet.l4 + tag, ..packet }
    }

    /// Returns the source MAC address of its frame.
    #[inline(always)]
    pub(super) fn source_mac(&self) -> Option<u64> {
        let word: u64 = if self.framing.tag == 0 { self.headers.read(6) } else { self.headers.read(2) }?;
        Some(word.to_le() & MAC_MASK)
    }

    #[inline(always)]
    fn read(&self) -> Option<Packet> {
        let mut packet = Packet { v6: self.framing.v6, l3: 14, ..Packet::default() };
        if packet.v6 {
            let ip: Ipv6 = self.headers.read(14)?;
            (packet.ttl, packet.tos, packet.tuple.protocol) = (ip.hop_limit, ip.class(), ip.next);
            (packet.l4, packet.l3_len) = (54, u16::from_be(ip.payload_len).wrapping_add(40));
            (packet.tuple.src, packet.tuple.dst) = (Address { words: ip.src }, destination6(&self.headers.head(0)?));
        } else {
            let ip: Ipv4 = self.headers.read(14)?;
            (packet.ttl, packet.tos, packet.tuple.protocol) = (ip.ttl, ip.tos, ip.protocol);
            (packet.l4, packet.l3_len) = (34, u16::from_be(ip.total_len));
            (packet.tuple.src, packet.tuple.dst) = (Address::v4(ip.src), destination4(&self.headers.head(0)?));
        }
        // UDP has its ports at the same place.
        let tcp: Tcp = self.headers.read(packet.l4.into())?;
        (packet.tuple.sport, packet.tuple.dport) = (tcp.ports.src, tcp.ports.dst);
        if packet.tuple.protocol == protocol::TCP {
            (packet.tcp_flags, packet.sequence) = (tcp.flags, tcp.seq);
        }
        Some(packet)
    }
}
