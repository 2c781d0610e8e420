//! Replies to echo requests, and to packets that have no service, are too long, or whose TTL ends here.
//!
//! A reply follows the kernel's route: a router with HSRP or VRRP may accept only its virtual MAC address, and send
//! from another one. If XDP cannot send on that route, the reply goes back to the frame's source. If that is another
//! node, the agent sends the reply. XDP gets no routes while forwarding is off, so that is the usual case.
//!
//! Replies are rate limited, except those that a backend would send too.

use super::admission;
use super::context::{PacketContext, Summation};
use super::summation;
use super::transmit::{self, Link};
use crate::packet::headers::{DONT_FRAGMENT, Ethernet, Icmp, Ipv4, Ipv6, Mac, Ports, Tcp, icmp, icmpv6};
use crate::packet::{Frame, Packet, PacketKind, checksum, protocol, tcp};
use crate::reason::{Reason, StageResult, Verdict};
use crate::tables::{LocalNode, RateLimit, Tables};
use crate::verifier::barrier_ref;

/// Kinds of replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// An echo reply.
    Echo,
    /// A TCP reset, or port unreachable for UDP.
    Reject,
    /// A TCP reset in place of a backend that is down. All its clients need one at once.
    FlowReset,
    /// A TCP reset to a backend, for a connection that has lost its source port.
    BackendReset,
    /// Fragmentation needed (IPv4) or packet too big (IPv6), with the MTU.
    TooBig(u16),
    /// Time exceeded, for traceroute.
    TimeExceeded,
}

/// TTL of replies.
pub(super) const TTL: u8 = 64;

/// Maximum length of an ICMPv6 error, so that its packet fits the minimum MTU (RFC 4443, section 2.4).
const ERROR_MAX: u32 = 1280 - 40;

/// The codes for "port unreachable" (RFC 792; RFC 4443, section 3.1).
const PORT_UNREACHABLE4: u8 = 3;
const PORT_UNREACHABLE6: u8 = 4;

impl Reply {
    /// Encodes it as a number; the inverse of [`Reply::from_word`].
    #[inline(always)]
    pub fn word(self) -> u32 {
        match self {
            Self::Echo => 0,
            Self::Reject => 1,
            Self::FlowReset => 3,
            Self::TimeExceeded => 4,
            Self::BackendReset => 5,
            Self::TooBig(mtu) => 2 | u32::from(mtu) << 16,
        }
    }

    /// Decodes the result of [`Reply::word`].
    #[inline(always)]
    pub fn from_word(word: u32) -> Self {
        match word & 7 {
            0 => Self::Echo,
            1 => Self::Reject,
            3 => Self::FlowReset,
            4 => Self::TimeExceeded,
            5 => Self::BackendReset,
            _ => Self::TooBig((word >> 16) as u16),
        }
    }
}

/// Turns the packet into its reply.
///
/// # Errors
/// - [`Reason::ReplyLimit`], [`Reason::MtuExceeded`] or [`Reason::TtlExceeded`] if the rate limit is reached.
/// - [`Reason::NoServiceDrop`] if the packet must not get a reply.
/// - Another reason if the reply cannot be addressed or written into the frame.
#[inline(always)]
pub fn send<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
    reply: Reply,
) -> StageResult<Verdict> {
    if !matches!(reply, Reply::Echo | Reply::FlowReset | Reply::BackendReset)
        && !admission::is_within_limit(tables, context.service_id(), RateLimit::Replies, node.replies)
    {
        return Err(match reply {
            Reply::TooBig(_) => Reason::MtuExceeded,
            Reply::TimeExceeded => Reason::TtlExceeded,
            _ => Reason::ReplyLimit,
        });
    }

    context.verdict.reason = match (reply, context.packet.tuple.protocol) {
        (Reply::Echo, _) => Reason::IcmpEchoReplySent,
        (Reply::Reject | Reply::FlowReset | Reply::BackendReset, protocol::TCP) => Reason::TcpResetSent,
        (Reply::Reject, protocol::UDP) => Reason::IcmpUnreachableSent,
        (Reply::Reject | Reply::FlowReset | Reply::BackendReset, _) => return Err(Reason::NoServiceDrop),
        (Reply::TooBig(_), _) => Reason::IcmpTooBigSent,
        (Reply::TimeExceeded, _) => Reason::IcmpTimeExceededSent,
    };

    address_frame(frame, tables, context)?;
    let context = barrier_ref(context);
    match reply {
        Reply::Echo => echo(frame, &context.packet)?,
        Reply::Reject | Reply::FlowReset | Reply::BackendReset if context.packet.tuple.protocol == protocol::TCP => {
            reset(frame, &context.packet)?;
            if reply == Reply::FlowReset {
                tables.count(Reason::FlowReset);
            }
        }
        _ => error(frame, context, reply).ok_or(Reason::ResizeFailed)?,
    }
    Ok(barrier_ref(context).verdict)
}

/// Gives the frame the link-layer header of its reply. Updates the packet's offsets and the verdict in the context.
#[inline(always)]
fn address_frame<F: Frame, T: Tables>(frame: &mut F, tables: &T, context: &mut PacketContext) -> StageResult<()> {
    let route = tables.route_back(&context.packet.tuple, context.packet.v6);
    if route.is_direct() {
        let own = tables.interface(route.interface()).ok_or(Reason::NoInterface)?;
        let packet = &mut context.packet;
        Link::new(route.mac(), own.mac).replace(frame, packet, route.vlan(), packet.v6).ok_or(Reason::ResizeFailed)?;
        transmit::move_offsets(packet, route.vlan());
        context.verdict.interface = route.interface();
        return Ok(());
    }

    let (ingress, own) = tables.ingress().ok_or(Reason::NoInterface)?;
    context.verdict.interface = ingress;
    let mut to = context.packet.source_mac;
    // The frame came from another node and not from the client's router, so the agent sends the reply.
    if !context.forwarded_by(tables).is_none() {
        to = own.mac;
        context.verdict.reason = Reason::ReplyViaKernel;
    }
    let readdress =
        |ethernet: &mut Ethernet| (ethernet.dst, ethernet.src) = (Mac::from_word(to), Mac::from_word(own.mac));
    frame.update(0, readdress).ok_or(Reason::ResizeFailed)
}

/// Turns an echo request into its reply, in place. Each fragment becomes the same fragment of the reply.
#[inline(always)]
fn echo<F: Frame>(frame: &mut F, packet: &Packet) -> StageResult<()> {
    let l3 = usize::from(packet.l3);
    let l4 = usize::from(packet.l4);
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
    if matches!(packet.kind, PacketKind::LaterFragment) {
        return Ok(());
    }
    let mut header: Icmp = frame.read(l4).ok_or(Reason::ResizeFailed)?;
    header.checksum = checksum::update(
        header.checksum,
        u16::from_ne_bytes([request, header.code]),
        u16::from_ne_bytes([reply, header.code]),
    );
    // 0 and 0xffff both mean zero in one's complement, but only 0xffff is valid if all other words are zero too.
    if header.checksum == 0 {
        header.checksum = 0xffff;
    }
    header.kind = reply;
    frame.write(l4, header).ok_or(Reason::ResizeFailed)
}

/// Writes an IP header from the VIP to the client, for `len` bytes of payload. Returns the header's length.
#[inline(always)]
pub(super) fn write_ip<F: Frame>(frame: &mut F, packet: &Packet, protocol: u8, len: usize) -> StageResult<usize> {
    let l3 = usize::from(packet.l3);
    let tuple = &packet.tuple;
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
    // A reset never gets a reset, or two hosts could exchange them for ever.
    if segment.flags & tcp::RST != 0 {
        return Err(Reason::NoServiceDrop);
    }
    let has_ack = segment.flags & tcp::ACK != 0;
    let mut reply = Tcp {
        ports: Ports { src: segment.ports.dst, dst: segment.ports.src },
        seq: if has_ack { segment.ack } else { 0 },
        ack: if has_ack { 0 } else { packet.next_sequence(&segment).to_be() },
        data_offset: 5 << 4,
        flags: if has_ack { tcp::RST } else { tcp::RST | tcp::ACK },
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

    let ip_len = if packet.v6 { 40 } else { 20 };
    frame.truncate(usize::from(packet.l3) + ip_len + 20).ok_or(Reason::ResizeFailed)?;
    write_ip(frame, packet, protocol::TCP, 20)?;
    frame.write(usize::from(packet.l3) + ip_len, reply).ok_or(Reason::ResizeFailed)
}

/// Turns a packet into an ICMP error. It quotes the IPv4 header and eight more bytes (RFC 792), or as much of an IPv6
/// packet as fits.
#[inline(always)]
fn error<F: Frame>(frame: &mut F, context: &mut PacketContext, reply: Reply) -> Option<()> {
    let packet = &context.packet;
    let l3 = usize::from(packet.l3);
    let l4 = usize::from(packet.l4);
    let (ip_len, next, quote_max) =
        if packet.v6 { (40, protocol::ICMPV6, ERROR_MAX as usize - 8) } else { (20, protocol::ICMP, l4 - l3 + 8) };
    let quote = quote_max.min(packet.l3_len.into()).min(frame.linear_length().saturating_sub(l3));
    frame.truncate(l3 + quote)?;
    insert_room(frame, l3, ip_len + 8)?;
    write_ip(frame, packet, next, 8 + quote).ok()?;

    // For IPv4, the MTU is the lower half of the field. For IPv6 it is the whole field, but always fits into the lower
    // half.
    let (kind, code, mtu) = match (reply, packet.v6) {
        (Reply::TooBig(mtu), false) => (icmp::UNREACHABLE, icmp::FRAGMENTATION_NEEDED, mtu),
        (Reply::TooBig(mtu), true) => (icmpv6::TOO_BIG, 0, mtu),
        (Reply::TimeExceeded, false) => (icmp::TIME_EXCEEDED, 0, 0),
        (Reply::TimeExceeded, true) => (icmpv6::TIME_EXCEEDED, 0, 0),
        (_, false) => (icmp::UNREACHABLE, PORT_UNREACHABLE4, 0),
        (_, true) => (icmpv6::UNREACHABLE, PORT_UNREACHABLE6, 0),
    };
    let sum =
        if packet.v6 { checksum::pseudo_header(&packet.tuple.dst, &packet.tuple.src, next, 8 + quote) } else { 0 };
    frame.write(l3 + ip_len, Icmp { kind, code, checksum: checksum::fold(sum), id: 0, sequence: mtu.to_be() })?;
    context.summation = Summation::new(l3 + ip_len, 8 + quote, l3 + ip_len + 2);
    summation::finish::<F, ERROR_MAX>(frame, context)
}

/// Inserts `len` bytes behind the link-layer header, which ends at `l3`.
#[inline(always)]
pub(super) fn insert_room<F: Frame>(frame: &mut F, l3: usize, len: usize) -> Option<()> {
    frame.adjust_head(-(len as i32))?;
    frame.write(0, frame.read::<Ethernet>(len)?)?;
    // The header's last eight bytes cover both tags.
    frame.write(l3 - 8, frame.read::<u64>(len + l3 - 8)?)
}
