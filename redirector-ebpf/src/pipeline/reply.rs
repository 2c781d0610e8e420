//! Replies to echo requests, to packets for ports without a service, and to packets that are too long.
//!
//! A reply goes back to the frame's source MAC address. If another node forwarded the packet, that address is the
//! node's, so the kernel's routing table is used instead. If the kernel does not know the next hop yet, it gets the
//! reply: it resolves the next hop, and forwards if forwarding is enabled. Replies are rate limited,
//! except those that a backend would send too.

use super::admission;
use super::context::PacketContext;
use crate::packet::headers::{DONT_FRAGMENT, Ethernet, Icmp, Ipv4, Ipv6, Mac, Ports, Tcp, Vlan, icmp, icmpv6};
use crate::packet::{Frame, Packet, checksum, protocol, tcp};
use crate::reason::{Reason, StageResult, Verdict};
use crate::tables::path::RESOLVED;
use crate::tables::{LocalNode, RateLimit, Tables};

/// Kinds of replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// An echo reply.
    Echo,
    /// A TCP reset, or port unreachable for UDP.
    Reject,
    /// A TCP reset in place of a backend that is down. All its clients need one at once.
    FlowReset,
    /// Fragmentation needed (IPv4) or packet too big (IPv6), with the MTU.
    TooBig(u16),
}

/// TTL of replies.
const TTL: u8 = 64;

/// Maximum length of the packet quoted in an ICMP error: its headers and eight bytes of transport (RFC 792).
const QUOTE_MAX: usize = 96;

impl Reply {
    /// As a number for [`Reply::from_word`].
    #[inline(always)]
    pub fn word(self) -> u32 {
        match self {
            Self::Echo => 0,
            Self::Reject => 1,
            Self::FlowReset => 3,
            Self::TooBig(mtu) => 2 | u32::from(mtu) << 16,
        }
    }

    /// From a number of [`Reply::word`].
    #[inline(always)]
    pub fn from_word(word: u32) -> Self {
        match word & 3 {
            0 => Self::Echo,
            1 => Self::Reject,
            3 => Self::FlowReset,
            _ => Self::TooBig((word >> 16) as u16),
        }
    }
}

/// Turns the packet into its reply.
///
/// # Errors
/// [`Reason::ReplyLimit`] or [`Reason::MtuExceeded`] if the rate limit is reached, [`Reason::ReplyTooLong`], and
/// [`Reason::NoServiceDrop`] for packets that must not get a reply.
#[inline(always)]
pub fn send<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    node: &LocalNode,
    context: &PacketContext,
    reply: Reply,
) -> StageResult<Verdict> {
    let packet = &context.packet;
    if !matches!(reply, Reply::Echo | Reply::FlowReset)
        && !admission::try_acquire(tables.rate_limit(RateLimit::Replies), node.replies, tables.now())
    {
        return Err(if matches!(reply, Reply::TooBig(_)) { Reason::MtuExceeded } else { Reason::ReplyLimit });
    }
    let (ingress, own) = tables.ingress().ok_or(Reason::NoInterface)?;
    let (interface, to, has_next_hop) = if context.forwarded_by(tables).is_none() {
        (ingress, packet.source_mac, true)
    } else {
        match tables.route(&packet.tuple.src, packet.v6) {
            Some((interface, to)) => (interface, to, true),
            None => (ingress, own.mac, false),
        }
    };
    let from = tables.interface(interface).ok_or(Reason::NoInterface)?.mac;
    let link = Link::read(frame, packet, to & (RESOLVED - 1), from)?;
    let reason = match reply {
        Reply::Echo => {
            echo(frame, packet)?;
            link.write(frame)?;
            Reason::IcmpEchoReplySent
        }
        Reply::Reject | Reply::FlowReset if packet.tuple.protocol == protocol::TCP => {
            reset(frame, packet)?;
            link.write(frame)?;
            if reply == Reply::FlowReset {
                tables.count(Reason::FlowReset);
            }
            Reason::TcpResetSent
        }
        Reply::Reject if packet.tuple.protocol == protocol::UDP => {
            let (kind, code) = if packet.v6 { (icmpv6::UNREACHABLE, 4) } else { (icmp::UNREACHABLE, 3) };
            error(frame, packet, &link, kind, code, 0)?;
            Reason::IcmpUnreachableSent
        }
        Reply::Reject | Reply::FlowReset => return Err(Reason::NoServiceDrop),
        Reply::TooBig(mtu) => {
            let (kind, code) = if packet.v6 { (icmpv6::TOO_BIG, 0) } else { (icmp::UNREACHABLE, 4) };
            error(frame, packet, &link, kind, code, mtu)?;
            Reason::IcmpTooBigSent
        }
    };
    Ok(Verdict { reason: if has_next_hop { reason } else { Reason::ReplyViaKernel }, interface })
}

/// The link-layer header of the reply: the packet's own, VLAN tags included, with other addresses.
struct Link {
    ethernet: Ethernet,
    tags: [u32; 2],
    len: u16,
}

impl Link {
    #[inline(always)]
    fn read<F: Frame>(frame: &F, packet: &Packet, to: u64, from: u64) -> StageResult<Self> {
        let mut ethernet: Ethernet = frame.read(0).ok_or(Reason::ResizeFailed)?;
        ethernet.dst = Mac::from_word(to);
        ethernet.src = Mac::from_word(from);
        let mut tags = [0, 0];
        if packet.l3 >= 18 {
            tags[0] = frame.read(14).ok_or(Reason::ResizeFailed)?;
        }
        if packet.l3 >= 22 {
            tags[1] = frame.read(18).ok_or(Reason::ResizeFailed)?;
        }
        Ok(Self { ethernet, tags, len: packet.l3 })
    }

    #[inline(always)]
    fn write<F: Frame>(&self, frame: &mut F) -> StageResult<()> {
        frame.write(0, self.ethernet).ok_or(Reason::ResizeFailed)?;
        if self.len >= 18 {
            frame.write(14, self.tags[0]).ok_or(Reason::ResizeFailed)?;
        }
        if self.len >= 22 {
            frame.write(18, self.tags[1]).ok_or(Reason::ResizeFailed)?;
        }
        Ok(())
    }
}

const _: () = assert!(core::mem::size_of::<Vlan>() == core::mem::size_of::<u32>());

/// Turns an echo request into its reply, in place.
#[inline(always)]
fn echo<F: Frame>(frame: &mut F, packet: &Packet) -> StageResult<()> {
    let (l3, l4) = (usize::from(packet.l3), usize::from(packet.l4));
    let (request, reply) = if packet.v6 { (icmpv6::ECHO, icmpv6::ECHO_REPLY) } else { (icmp::ECHO, icmp::ECHO_REPLY) };
    if packet.v6 {
        let mut ip: Ipv6 = frame.read(l3).ok_or(Reason::ResizeFailed)?;
        (ip.src, ip.dst) = (ip.dst, ip.src);
        ip.hop_limit = TTL;
        frame.write(l3, ip).ok_or(Reason::ResizeFailed)?;
    } else {
        let mut ip: Ipv4 = frame.read(l3).ok_or(Reason::ResizeFailed)?;
        (ip.src, ip.dst) = (ip.dst, ip.src);
        let old = u16::from_ne_bytes([ip.ttl, ip.protocol]);
        ip.ttl = TTL;
        ip.checksum = checksum::update(ip.checksum, old, u16::from_ne_bytes([ip.ttl, ip.protocol]));
        frame.write(l3, ip).ok_or(Reason::ResizeFailed)?;
    }
    let mut header: Icmp = frame.read(l4).ok_or(Reason::ResizeFailed)?;
    header.checksum = checksum::update(
        header.checksum,
        u16::from_ne_bytes([request, header.code]),
        u16::from_ne_bytes([reply, header.code]),
    );
    header.kind = reply;
    frame.write(l4, header).ok_or(Reason::ResizeFailed)
}

/// Writes an IP header from the VIP to the client, for `len` bytes of payload. Returns the header's length.
#[inline(always)]
fn write_ip<F: Frame>(frame: &mut F, packet: &Packet, protocol: u8, len: usize) -> StageResult<usize> {
    let (l3, tuple) = (usize::from(packet.l3), &packet.tuple);
    if packet.v6 {
        let header = Ipv6 {
            version_class_label: (6u32 << 28).to_be(),
            payload_len: (len as u16).to_be(),
            next: protocol,
            hop_limit: TTL,
            src: tuple.dst.words,
            dst: tuple.src.words,
        };
        frame.write(l3, header).ok_or(Reason::ResizeFailed)?;
        Ok(40)
    } else {
        let mut header = Ipv4 {
            version_ihl: 0x45,
            tos: 0,
            total_len: ((20 + len) as u16).to_be(),
            id: 0,
            fragment: DONT_FRAGMENT,
            ttl: TTL,
            protocol,
            checksum: 0,
            src: tuple.dst.words[0],
            dst: tuple.src.words[0],
        };
        header.checksum = checksum::ipv4(&header);
        frame.write(l3, header).ok_or(Reason::ResizeFailed)?;
        Ok(20)
    }
}

/// Turns a TCP segment into a reset (RFC 9293, section 3.5.2).
#[inline(always)]
fn reset<F: Frame>(frame: &mut F, packet: &Packet) -> StageResult<()> {
    let l4 = usize::from(packet.l4);
    let segment: Tcp = frame.read(l4).ok_or(Reason::ResizeFailed)?;
    if segment.flags & tcp::RST != 0 {
        return Err(Reason::NoServiceDrop);
    }
    let acknowledged = segment.flags & tcp::ACK != 0;
    let header_len = usize::from(segment.data_offset >> 4) * 4;
    let data = (usize::from(packet.l3) + usize::from(packet.l3_len)).saturating_sub(l4 + header_len) as u32;
    let controls = u32::from(segment.flags & tcp::SYN != 0) + u32::from(segment.flags & tcp::FIN != 0);
    let mut reply = Tcp {
        ports: Ports { src: segment.ports.dst, dst: segment.ports.src },
        seq: if acknowledged { segment.ack } else { 0 },
        ack: if acknowledged { 0 } else { u32::from_be(segment.seq).wrapping_add(data + controls).to_be() },
        data_offset: 5 << 4,
        flags: if acknowledged { tcp::RST } else { tcp::RST | tcp::ACK },
        window: 0,
        checksum: 0,
        urgent: 0,
    };
    let sum = checksum::pseudo_header(&packet.tuple.dst, &packet.tuple.src, protocol::TCP, 20)
        + u32::from(reply.ports.src)
        + u32::from(reply.ports.dst)
        + checksum::halves(reply.seq)
        + checksum::halves(reply.ack)
        + u32::from(u16::from_ne_bytes([reply.data_offset, reply.flags]));
    reply.checksum = !checksum::fold(sum);
    let ip = if packet.v6 { 40 } else { 20 };
    frame.truncate(usize::from(packet.l3) + ip + 20).ok_or(Reason::ResizeFailed)?;
    write_ip(frame, packet, protocol::TCP, 20)?;
    frame.write(usize::from(packet.l3) + ip, reply).ok_or(Reason::ResizeFailed)
}

/// Turns a packet into an ICMP error that quotes its headers and eight bytes of its transport.
#[inline(always)]
fn error<F: Frame>(frame: &mut F, packet: &Packet, link: &Link, kind: u8, code: u8, mtu: u16) -> StageResult<()> {
    let (l3, l4) = (usize::from(packet.l3), usize::from(packet.l4));
    // A multiple of four, since IP headers are.
    let quote = l4 - l3 + 8;
    if quote > QUOTE_MAX {
        return Err(Reason::ReplyTooLong);
    }
    let ip = if packet.v6 { 40 } else { 20 };
    frame.truncate(l3 + quote).ok_or(Reason::ResizeFailed)?;
    frame.adjust_head(-(ip as i32 + 8)).ok_or(Reason::ResizeFailed)?;
    link.write(frame)?;
    let next = if packet.v6 { protocol::ICMPV6 } else { protocol::ICMP };
    write_ip(frame, packet, next, 8 + quote)?;
    // For IPv4, the MTU is the lower half of the field. For IPv6 it is the whole field, but always fits into the lower
    // half.
    let mut header = Icmp { kind, code, checksum: 0, id: 0, sequence: mtu.to_be() };
    let mut sum =
        if packet.v6 { checksum::pseudo_header(&packet.tuple.dst, &packet.tuple.src, next, 8 + quote) } else { 0 };
    sum += u32::from(u16::from_ne_bytes([kind, code])) + u32::from(header.sequence);
    let mut at = 0;
    while at < QUOTE_MAX {
        if at >= quote {
            break;
        }
        sum += checksum::halves(frame.read(l3 + ip + 8 + at).ok_or(Reason::ResizeFailed)?);
        at += 4;
    }
    header.checksum = !checksum::fold(sum);
    frame.write(l3 + ip, header).ok_or(Reason::ResizeFailed)
}
