//! Transmit: sends the packet over its path. Next hop, interface, TTL and length are checked before anything is
//! written. A frame that cannot be resized is dropped, and never sent half-rewritten.
//!
//! Headers are written with few wide stores at fixed offsets. These are the offsets in an untagged frame.

use super::mark::{self, Mark};
use crate::flow_hash::FlowHash;
use crate::forward_header::ForwardHeader;
use crate::packet::headers::{DONT_FRAGMENT, Gue, Vlan, ethertype};
use crate::packet::{Frame, HeadMut, Packet, checksum, protocol};
use crate::reason::{Reason, StageResult};
use crate::tables::path::{RESOLVED, kind};
use crate::tables::{Path, Tables};

/// Length of a link-layer header without tags.
const ETHERNET: u16 = 14;

const MAC_MASK: u64 = 0xffff_ffff_ffff;

/// Maximum length of an IP packet on this path. Its sender gets it as the MTU.
#[inline(always)]
pub fn max_packet_len(path: &Path) -> u16 {
    path.mtu.saturating_sub(path.overhead)
}

/// Destination and source MAC address of the outgoing frame, in the lower 48 bits.
pub(super) struct Link {
    dst: u64,
    src: u64,
}

impl Link {
    /// `neighbour` is the next hop's MAC address, which may have flags in its upper bits. `own` is the interface's.
    #[inline(always)]
    pub(super) fn new(neighbour: u64, own: u64) -> Self {
        Self { dst: neighbour & MAC_MASK, src: own }
    }

    /// Returns the addresses for a path, if the packet can take it.
    ///
    /// # Errors
    /// [`Reason::NextHopUnresolved`], [`Reason::NoInterface`], [`Reason::TtlExceeded`] and [`Reason::MtuExceeded`].
    #[inline(always)]
    pub(super) fn of<T: Tables>(tables: &T, packet: &Packet, path: &Path) -> StageResult<Self> {
        let neighbour = tables.neighbour(path.neighbour);
        if neighbour & RESOLVED == 0 {
            return Err(Reason::NextHopUnresolved);
        }
        let interface = tables.interface(path.interface).ok_or(Reason::NoInterface)?;
        if interface.ifindex == 0 {
            return Err(Reason::NoInterface);
        }
        // A backend without the VIP may route the packet back. Only the TTL ends that loop.
        if packet.ttl <= 1 {
            return Err(Reason::TtlExceeded);
        }
        // XDP cannot fragment, and the link would drop the frame without an ICMP error.
        if usize::from(packet.l3_len) + usize::from(path.overhead) > usize::from(path.mtu) {
            return Err(Reason::MtuExceeded);
        }
        Ok(Self::new(neighbour, interface.mac))
    }

    /// Writes the link-layer header for an IP packet. `vlan` is 0 for an untagged frame.
    #[inline(always)]
    fn write<F: Frame>(&self, frame: &mut F, vlan: u16, v6: bool) -> Option<()> {
        let kind = ethertype::of_ip(v6);
        // The first and the last eight bytes of an untagged header. They overlap by two bytes.
        let first = (self.dst | self.src << 48).to_le();
        let last = |kind: u16| (self.src | u64::from(kind.to_be().to_le()) << 48).to_le();
        if vlan == 0 {
            let mut head = frame.head_mut::<14>(0)?;
            head.put::<0, _>(first);
            head.put::<6, _>(last(kind));
        } else {
            let mut head = frame.head_mut::<18>(0)?;
            head.put::<0, _>(first);
            head.put::<6, _>(last(ethertype::VLAN));
            head.put::<14, _>(pack_2x16([vlan.to_be(), kind.to_be()]));
        }
        Some(())
    }

    /// Replaces the link-layer header of a packet. None if the frame cannot be resized.
    #[inline(always)]
    pub(super) fn replace<F: Frame>(&self, frame: &mut F, packet: &Packet, vlan: u16, v6: bool) -> Option<()> {
        make_room(frame, packet, tag_len(vlan).into())?;
        self.write(frame, vlan, v6)
    }
}

/// Returns the bytes that a frame in this VLAN has more than an untagged one.
#[inline(always)]
fn tag_len(vlan: u16) -> u8 {
    if vlan == 0 { 0 } else { Vlan::LEN }
}

/// Updates the offsets of a packet that has got the link-layer header for this VLAN.
#[inline(always)]
pub(super) fn move_offsets(packet: &mut Packet, vlan: u16) {
    let l3 = ETHERNET + u16::from(tag_len(vlan));
    packet.l4 = packet.l4 - packet.l3 + l3;
    packet.l3 = l3;
}

/// Sends a packet with any link-layer header over any path, with its [mark](super::mark). `forward` is the header for
/// another node across routers; other paths ignore it.
///
/// # Errors
/// Those of [`Link::of`], and [`Reason::ResizeFailed`].
#[inline(always)]
pub(super) fn send_any<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    packet: &Packet,
    path: &Path,
    hash: FlowHash,
    mark: Mark,
    forward: ForwardHeader,
) -> StageResult<()> {
    let link = Link::of(tables, packet, path)?;
    decrement_ttl(frame, packet).ok_or(Reason::ResizeFailed)?;
    add_headers(frame, packet, path, &link, || hash.entropy(), Some(forward)).ok_or(Reason::ResizeFailed)?;
    let mark = match path.kind {
        kind::L2 if mark > Mark::FIRST => mark,
        kind::NODE => Mark::DELIVER,
        _ => return Ok(()),
    };
    write_mark(frame, path, packet.v6, mark).ok_or(Reason::ResizeFailed)
}

/// Gives a frame that is ready for its path a [mark](super::mark).
#[inline(always)]
pub(super) fn write_mark<F: Frame>(frame: &mut F, path: &Path, v6: bool, mark: Mark) -> Option<()> {
    mark::write(frame, tag_len(path.vlan), v6, mark)
}

/// Gives the packet the headers for its path. `entropy` returns [that](FlowHash::entropy) of its flow, which few paths need.
/// None if the frame cannot be resized.
#[inline(always)]
pub(super) fn add_headers<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    path: &Path,
    link: &Link,
    entropy: impl Fn() -> u16 + Copy,
    forward: Option<ForwardHeader>,
) -> Option<()> {
    if !path.is_tunnel() {
        return link.replace(frame, packet, path.vlan, packet.v6);
    }
    let inner = if packet.v6 { protocol::IPV6 } else { protocol::IPIP };
    // The constants add up the headers: Ethernet 14, IPv4 20 or IPv6 40, UDP 8, and GUE 4 or the forward header 24.
    match (path.kind, path.outer_v6, forward) {
        (kind::IPIP, 0, _) => _ = outer4::<F, 34>(frame, packet, path, entropy, inner)?,
        (kind::IPIP, ..) => _ = outer6::<F, 54>(frame, packet, path, entropy, inner)?,
        (kind::HOP, 0, Some(header)) => {
            let mut head = outer4::<F, 66>(frame, packet, path, entropy, protocol::UDP)?;
            head.put::<34, _>(udp(packet, path, entropy, 32));
            head.put::<42, _>(header);
        }
        (kind::HOP, _, Some(header)) => {
            let mut head = outer6::<F, 86>(frame, packet, path, entropy, protocol::UDP)?;
            head.put::<54, _>(udp(packet, path, entropy, 32));
            head.put::<62, _>(header);
        }
        (_, 0, _) => {
            let mut head = outer4::<F, 46>(frame, packet, path, entropy, protocol::UDP)?;
            head.put::<34, _>(udp(packet, path, entropy, 12));
            head.put::<42, _>(Gue { variant: 0, protocol: inner, flags: 0 });
        }
        _ => {
            let mut head = outer6::<F, 66>(frame, packet, path, entropy, protocol::UDP)?;
            head.put::<54, _>(udp(packet, path, entropy, 12));
            head.put::<62, _>(Gue { variant: 0, protocol: inner, flags: 0 });
        }
    }
    link.write(frame, path.vlan, path.outer_v6 != 0)
}

/// Sends the packet to another next hop. None if the frame cannot be resized.
#[inline(always)]
pub(super) fn send_without_tunnel<F: Frame>(
    frame: &mut F,
    packet: &Packet,
    link: &Link,
    vlan: u16,
    v6: bool,
) -> Option<()> {
    decrement_ttl(frame, packet)?;
    link.replace(frame, packet, vlan, v6)
}

/// Counts this node as a hop.
#[inline(always)]
pub(super) fn decrement_ttl<F: Frame>(frame: &mut F, packet: &Packet) -> Option<()> {
    let l3 = usize::from(packet.l3);
    if packet.v6 {
        return frame.write(l3 + 7, packet.ttl - 1);
    }
    frame.update(l3 + 8, |[ttl_and_protocol, sum]: &mut [u16; 2]| {
        *ttl_and_protocol -= u16::from_ne_bytes([1, 0]);
        *sum = checksum::after_ttl_decrement(*sum);
    })
}

/// Replaces the packet's link-layer header by room for one without tags and `added` bytes.
#[inline(always)]
fn make_room<F: Frame>(frame: &mut F, packet: &Packet, added: u16) -> Option<()> {
    match i32::from(packet.l3) - i32::from(ETHERNET + added) {
        0 => Some(()),
        by => frame.adjust_head(by),
    }
}

/// Makes room for the headers of a tunnel, and returns it. `N` is their length with an untagged link-layer header.
#[inline(always)]
fn tunnel_room<'a, F: Frame, const N: usize>(frame: &'a mut F, packet: &Packet, path: &Path) -> Option<HeadMut<'a, N>> {
    let tag = tag_len(path.vlan);
    make_room(frame, packet, N as u16 - ETHERNET + u16::from(tag))?;
    frame.head_mut(tag)
}

/// Writes the IPv4 header of a tunnel into its [room](tunnel_room).
#[inline(always)]
fn outer4<'a, F: Frame, const N: usize>(
    frame: &'a mut F,
    packet: &Packet,
    path: &Path,
    entropy: impl Fn() -> u16,
    protocol: u8,
) -> Option<HeadMut<'a, N>> {
    const VERSION_IHL: u8 = 0x45;
    let mut head = tunnel_room(frame, packet, path)?;
    let len = packet.l3_len + (N as u16 - ETHERNET);
    let varying = varying_bits(path, entropy);
    let src = path.local.words[0] | varying;
    let dst = path.remote.words[0];
    let start = u16::from_ne_bytes([VERSION_IHL, packet.tos]);
    let ttl_and_protocol = u16::from_ne_bytes([Path::OUTER_TTL, protocol]);
    let sum = path.outer_sum
        + u32::from(u16::from_ne_bytes([0, packet.tos]))
        + u32::from(len.to_be())
        + u32::from(u16::from_ne_bytes([0, protocol]))
        + checksum::halves(varying);
    let sum = !checksum::fold(sum);
    head.put::<14, _>(pack_4x16([start, len.to_be(), 0, DONT_FRAGMENT]));
    head.put::<22, _>(pack_2x32([pack_2x16([ttl_and_protocol, sum]), src]));
    head.put::<30, _>(dst);
    Some(head)
}

#[inline(always)]
fn outer6<'a, F: Frame, const N: usize>(
    frame: &'a mut F,
    packet: &Packet,
    path: &Path,
    entropy: impl Fn() -> u16,
    protocol: u8,
) -> Option<HeadMut<'a, N>> {
    let mut head = tunnel_room(frame, packet, path)?;
    let entropy = entropy();
    let label = u32::from(entropy);
    let start = (6 << 28 | u32::from(packet.tos) << 20 | label).to_be();
    let len = packet.l3_len + (N as u16 - 54);
    let rest = pack_2x16([len.to_be(), u16::from_ne_bytes([protocol, Path::OUTER_TTL])]);
    let local = &path.local;
    head.put::<14, _>(pack_2x32([start, rest]));
    head.put::<22, _>(pack_2x32([local.words[0], local.words[1]]));
    head.put::<30, _>(pack_2x32([local.words[2], local.words[3] | varying_bits(path, || entropy)]));
    head.put::<38, _>(pack_2x32([path.remote.words[0], path.remote.words[1]]));
    head.put::<46, _>(pack_2x32([path.remote.words[2], path.remote.words[3]]));
    Some(head)
}

/// The UDP header of a tunnel, as a word. `overhead` is its length with the header that follows.
///
/// It has no checksum, which is also allowed over IPv6 (RFC 6935, RFC 6936): the inner packet has its own.
#[inline(always)]
fn udp(packet: &Packet, path: &Path, entropy: impl Fn() -> u16, overhead: u16) -> u64 {
    // A dynamic port (RFC 6335) that varies by flow, so that ECMP and RSS spread the tunnel's packets.
    let source = (0xc000 | entropy() & 0x3fff).to_be();
    pack_4x16([source, path.remote_port, (packet.l3_len + overhead).to_be(), 0])
}

/// The bits that vary by flow in the last word of the tunnel's source address, in network order.
#[inline(always)]
fn varying_bits(path: &Path, entropy: impl Fn() -> u16) -> u32 {
    if path.source_bits == 0 {
        return 0;
    }
    (u32::from(entropy()) & ((1 << (path.source_bits & 31)) - 1)).to_be()
}

/// Packs four 16-bit values into a word, in the packet's order.
#[inline(always)]
const fn pack_4x16(halves: [u16; 4]) -> u64 {
    pack_2x32([pack_2x16([halves[0], halves[1]]), pack_2x16([halves[2], halves[3]])])
}

#[inline(always)]
const fn pack_2x16(halves: [u16; 2]) -> u32 {
    let (low, high) = if cfg!(target_endian = "little") { (0, 1) } else { (1, 0) };
    halves[low] as u32 | (halves[high] as u32) << 16
}

#[inline(always)]
const fn pack_2x32(words: [u32; 2]) -> u64 {
    let (low, high) = if cfg!(target_endian = "little") { (0, 1) } else { (1, 0) };
    words[low] as u64 | (words[high] as u64) << 32
}
