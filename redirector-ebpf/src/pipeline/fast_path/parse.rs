//! Reads headers on the fast path: one length check, then fixed offsets.
//!
//! A packet first gets the offsets of an untagged frame. [`with_offsets`] adds the VLAN tag before the frame is
//! written. So the stages in between need no stack for the tag, and the verifier checks them once.

use crate::packet::headers::{Ipv4, Ipv6, Tcp, Udp, Vlan, ethertype};
use crate::packet::{Address, Frame, Head, Packet, protocol};
use crate::pipeline::parse::{self, FRAGMENT_OFFSET, MORE_FRAGMENTS};
use crate::verifier::barrier_var;

/// Ethernet, IPv4 and TCP without options.
const HEAD4: usize = 14 + 20 + 20;
/// Ethernet, IPv6 and TCP without options.
const HEAD6: usize = 14 + 40 + 20;

const MAC_MASK: u64 = 0xffff_ffff_ffff;

/// The link-layer header of a frame to this node.
pub(super) struct Ingress {
    /// In network order.
    pub(super) ethertype: u16,
    source_mac: u64,
    /// Bytes of its VLAN tag.
    tag: u8,
}

#[inline(always)]
pub(super) fn link<F: Frame>(frame: &F, own_mac: u64) -> Option<Ingress> {
    let head = frame.head::<HEAD4>(0)?;
    if head.get::<0, u64>().to_le() & MAC_MASK == own_mac { Some(ingress(&head)) } else { None }
}

/// As [`link`], for a frame whose destination has been checked.
#[inline(always)]
pub(super) fn any_link<F: Frame>(frame: &F) -> Option<Ingress> {
    Some(ingress(&frame.head::<HEAD4>(0)?))
}

#[inline(always)]
fn ingress(head: &Head<'_, HEAD4>) -> Ingress {
    // The source MAC address, followed by the ethertype.
    let source_and_type = head.get::<6, u64>().to_le();
    let (ethertype, tag) = match (source_and_type >> 48) as u16 {
        kind if kind == ethertype::VLAN.to_be() => (head.get::<16, u16>(), Vlan::LEN),
        kind => (kind, 0),
    };
    Ingress { ethertype, source_mac: source_and_type & MAC_MASK, tag }
}

/// Returns the packet with the offsets that it has in its frame.
#[inline(always)]
pub(super) fn with_offsets<F: Frame>(frame: &F, packet: &Packet) -> Packet {
    let is_tagged = frame.head::<14>(0).is_some_and(|head| head.get::<12, u16>() == ethertype::VLAN.to_be());
    let tag = if is_tagged { Vlan::LEN.into() } else { 0 };
    Packet { l3: packet.l3 + tag, l4: packet.l4 + tag, ..*packet }
}

/// As [`with_offsets`], but hides from the verifier whether there is a tag. It would check all following code twice.
#[inline(always)]
pub(super) fn with_hidden_offsets<F: Frame>(frame: &F, packet: &Packet) -> Packet {
    let tag = with_offsets(frame, packet).l3 - packet.l3;
    let tag = barrier_var(packet.l3_len.into(), tag.into()) as u16 & u16::from(Vlan::LEN);
    Packet { l3: packet.l3 + tag, l4: packet.l4 + tag, ..*packet }
}

#[inline(always)]
pub(super) fn ipv4<F: Frame>(frame: &F, &Ingress { source_mac, tag, .. }: &Ingress) -> Option<Packet> {
    let head = frame.head::<HEAD4>(tag)?;
    let ip: Ipv4 = head.get::<14, _>();
    // No options, not a fragment, and a TTL that does not expire here.
    if ip.version_ihl != 0x45 || ip.fragment & (MORE_FRAGMENTS | FRAGMENT_OFFSET).to_be() != 0 || ip.ttl <= 1 {
        return None;
    }
    let mut packet = parse::ipv4(&ip, 14, source_mac)?;
    // Read again in halves, see `Head::word`. The same for IPv6.
    packet.tuple.dst = Address::v4(head.word::<30>());
    if !frame.has_length(14 + usize::from(tag) + usize::from(packet.l3_len)) {
        return None;
    }
    let l4_len = packet.l3_len - 20;
    transport::<34, HEAD4>(&head, &mut packet, l4_len)?;
    Some(packet)
}

#[inline(always)]
pub(super) fn ipv6<F: Frame>(frame: &F, &Ingress { source_mac, tag, .. }: &Ingress) -> Option<Packet> {
    let head = frame.head::<HEAD6>(tag)?;
    let ip: Ipv6 = head.get::<14, _>();
    if ip.hop_limit <= 1 {
        return None;
    }
    let mut packet = parse::ipv6(&ip, 14, source_mac)?;
    packet.tuple.dst = Address { words: [head.word::<38>(), ip.dst[1], head.word::<46>(), ip.dst[3]] };
    if !frame.has_length(14 + usize::from(tag) + usize::from(packet.l3_len)) {
        return None;
    }
    let l4_len = packet.l3_len - 40;
    transport::<54, HEAD6>(&head, &mut packet, l4_len)?;
    Some(packet)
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
