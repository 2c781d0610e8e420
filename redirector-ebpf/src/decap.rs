//! The XDP program for backends: decapsulates IPIP and GUE packets from configured sources to configured VIPs, and
//! replies to path heartbeats. These arrive like the path's other packets: tunnelled or plain.
//!
//! The host may have other tunnels, so the kernel gets all packets that are not for a VIP or not for this host.

use crate::abi::HEARTBEAT_PORT;
use crate::heartbeat::{Heartbeat, HeartbeatKind};
use crate::packet::headers::{Ethernet, Gue, Ipv4, Ipv6, Udp, ethertype};
use crate::packet::{Address, Frame, Packet, protocol, unwrap_to};
use crate::pipeline::heartbeat;
use crate::reason::{Reason, StageResult};

/// Configuration of the decap program.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DecapParams {
    /// The MAC address of the interface, as a word.
    pub mac: u64,
    /// The key of path heartbeats.
    pub key: [u64; 2],
    /// Random; drawn again when the host boots.
    pub boot_id: u64,
    /// The cluster whose heartbeats get a reply.
    pub cluster: u32,
    /// UDP port of GUE, in network order.
    pub gue_port: u16,
    /// Id of the key; 0: no heartbeat gets a reply.
    pub key_id: u8,
    /// Zero.
    pub pad: u8,
}

crate::tables::no_padding! { DecapParams = 8 + 16 + 8 + 4 + 2 + 1 + 1 }

/// The tables of the decap program.
pub trait DecapTables {
    /// Whether tunnel packets from this address are accepted.
    fn is_source(&self, address: &Address, v6: bool) -> bool;
    /// Whether this host serves the VIP.
    fn is_vip(&self, address: &Address, v6: bool) -> bool;
    /// Whether this host has the address.
    fn is_own(&self, address: &Address, v6: bool) -> bool;
    /// The configuration.
    fn config(&self) -> Option<&DecapParams>;
    /// Monotonic time in nanoseconds.
    fn now(&self) -> u64;
}

/// Decapsulates a tunnel packet or replies to a heartbeat. All other packets pass unchanged. `heartbeat` is scratch
/// space.
#[inline(always)]
pub fn run<F: Frame, S: DecapTables>(frame: &mut F, tables: &S, heartbeat: &mut Heartbeat) -> Reason {
    let Some(config) = tables.config() else { return Reason::TablesMissing };
    match unwrap(frame, tables, config) {
        Ok(Found::Packet) => Reason::Decapsulated,
        Ok(Found::Heartbeat { v6 }) => send_reply(frame, config, tables.now(), heartbeat, v6),
        Err(reason) => reason,
    }
}

/// Content of a packet.
enum Found {
    /// A client's packet, now without its tunnel.
    Packet,
    /// A possible heartbeat, now without its tunnel.
    Heartbeat { v6: bool },
}

/// Reads the outer headers, and removes the tunnel if the packet is for this program.
#[inline(always)]
fn unwrap<F: Frame, S: DecapTables>(frame: &mut F, tables: &S, config: &DecapParams) -> StageResult<Found> {
    let ethernet: Ethernet = frame.read(0).ok_or(Reason::NotIp)?;
    if ethernet.dst.word() != config.mac {
        return Err(Reason::OtherHost);
    }

    if ethernet.ethertype == ethertype::IPV4.to_be() {
        let ip: Ipv4 = frame.read(14).ok_or(Reason::NotVip)?;
        let header = usize::from(ip.version_ihl & 0xf) * 4;
        // Fragments of a tunnel packet are passed to the kernel, which has no tunnel for them.
        if ip.version_ihl >> 4 != 4 || header < 20 || u16::from_be(ip.fragment) & 0x3fff != 0 {
            return Err(Reason::NotVip);
        }
        let outer = Outer { src: Address::v4(ip.src), dst: Address::v4(ip.dst), v6: false, tos: ip.tos };
        payload(frame, tables, config, &outer, ip.protocol, 14 + header)
    } else if ethernet.ethertype == ethertype::IPV6.to_be() {
        let ip: Ipv6 = frame.read(14).ok_or(Reason::NotVip)?;
        let src = Address { words: ip.src };
        let dst = Address { words: ip.dst };
        payload(frame, tables, config, &Outer { src, dst, v6: true, tos: ip.class() }, ip.next, 54)
    } else {
        Err(Reason::NotIp)
    }
}

/// Fields of the outer IP header.
struct Outer {
    src: Address,
    dst: Address,
    v6: bool,
    tos: u8,
}

impl Outer {
    /// Checks that a node has sent the packet to this host.
    #[inline(always)]
    fn check<S: DecapTables>(&self, tables: &S) -> StageResult<()> {
        if !tables.is_own(&self.dst, self.v6) {
            Err(Reason::OtherTunnel)
        } else if !tables.is_source(&self.src, self.v6) {
            Err(Reason::TunnelUnknownSource)
        } else {
            Ok(())
        }
    }
}

/// Continues [`unwrap`] behind the outer IP header, where protocol `next` starts at offset `at`.
#[inline(always)]
fn payload<F: Frame, S: DecapTables>(
    frame: &mut F,
    tables: &S,
    config: &DecapParams,
    outer: &Outer,
    next: u8,
    at: usize,
) -> StageResult<Found> {
    let (inner, inner_protocol) = match next {
        protocol::IPIP | protocol::IPV6 => (at, next),
        protocol::UDP => {
            let udp: Udp = frame.read(at).ok_or(Reason::NotVip)?;
            let without_options = if outer.v6 { 54 } else { 34 };
            if config.key_id != 0 && at == without_options && is_heartbeat(frame, at) {
                outer.check(tables)?;
                return Ok(Found::Heartbeat { v6: outer.v6 });
            }
            if udp.ports.dst != config.gue_port {
                return Err(Reason::NotVip);
            }
            skip_gue(frame, at + 8).ok_or(Reason::OtherTunnel)?
        }
        _ => return Err(Reason::NotVip),
    };

    let v6 = inner_protocol == protocol::IPV6;
    let (destination, udp) = read_inner(frame, inner, inner_protocol).ok_or(Reason::OtherTunnel)?;
    let found = if tables.is_vip(&destination, v6) {
        outer.check(tables)?;
        copy_congestion_mark(frame, inner, v6, outer.tos)?;
        Found::Packet
    } else if config.key_id != 0 && udp != 0 && is_heartbeat(frame, udp) {
        outer.check(tables)?;
        Found::Heartbeat { v6 }
    } else {
        return Err(Reason::OtherTunnel);
    };

    unwrap_to(frame, inner, v6).ok_or(Reason::ResizeFailed)?;
    Ok(found)
}

/// Returns offset and protocol of the packet behind a GUE header. Variant 1 has no header: its first bits are those of
/// IP version 4 or 6.
#[inline(always)]
fn skip_gue<F: Frame>(frame: &F, at: usize) -> Option<(usize, u8)> {
    let gue: Gue = frame.read(at)?;
    match gue.variant >> 4 {
        4 => Some((at, protocol::IPIP)),
        6 => Some((at, protocol::IPV6)),
        _ => (gue.variant == 0 && gue.flags == 0).then_some((at + 4, gue.protocol)),
    }
}

/// Returns the destination of the inner packet, and the offset of its UDP header; 0 if none follows directly.
#[inline(always)]
fn read_inner<F: Frame>(frame: &F, at: usize, inner_protocol: u8) -> Option<(Address, usize)> {
    match inner_protocol {
        protocol::IPV6 => {
            let ip: Ipv6 = frame.read(at)?;
            let udp = if ip.next == protocol::UDP { at + 40 } else { 0 };
            (u32::from_be(ip.version_class_label) >> 28 == 6).then_some((Address { words: ip.dst }, udp))
        }
        protocol::IPIP => {
            let ip: Ipv4 = frame.read(at)?;
            let udp = if ip.version_ihl == 0x45 && ip.protocol == protocol::UDP { at + 20 } else { 0 };
            (ip.version_ihl >> 4 == 4).then_some((Address::v4(ip.dst), udp))
        }
        _ => None,
    }
}

/// Whether a UDP datagram looks like a heartbeat.
#[inline(always)]
fn is_heartbeat<F: Frame>(frame: &F, at: usize) -> bool {
    frame.read::<Udp>(at).is_some_and(|udp| udp.ports.dst == HEARTBEAT_PORT.to_be())
        && frame.read::<u64>(at + 8).is_some_and(|word| Heartbeat::is_magic(u64::from_le(word)))
}

/// Replies to a heartbeat. The reply is not tunnelled, like the backend's replies to clients.
#[inline(always)]
fn send_reply<F: Frame>(frame: &mut F, config: &DecapParams, now: u64, heartbeat: &mut Heartbeat, v6: bool) -> Reason {
    let (l4, l3_len) = if v6 {
        let Some(ip) = frame.read::<Ipv6>(14) else { return Reason::HeartbeatMalformed };
        (54, u16::from_be(ip.payload_len).wrapping_add(40))
    } else {
        let Some(ip) = frame.read::<Ipv4>(14) else { return Reason::HeartbeatMalformed };
        (34, u16::from_be(ip.total_len))
    };
    let packet = Packet { v6, l3: 14, l4, l3_len, ..Packet::default() };

    if !heartbeat::has_valid_length(frame, &packet) || !heartbeat::read(frame, usize::from(l4) + 8, heartbeat) {
        return Reason::HeartbeatMalformed;
    }
    if let Err(reason) = heartbeat.check_path(&config.key, config.key_id, config.cluster, HeartbeatKind::PathRequest) {
        return reason;
    }

    heartbeat.make_path_reply(config.boot_id, now);
    heartbeat.seal_with(&config.key);
    match heartbeat::write_reply(frame, &packet, config.mac, heartbeat) {
        Some(()) => Reason::HeartbeatReplied,
        None => Reason::HeartbeatMalformed,
    }
}

/// Returns the ECN field of the inner header after decapsulation (RFC 6040, figure 4).
#[inline(always)]
fn merge_ecn(inner: u8, outer: u8) -> StageResult<u8> {
    const ECT1: u8 = 1;
    const ECT0: u8 = 2;
    const CE: u8 = 3;
    match (inner & CE, outer & CE) {
        // The inner sender does not support ECN: only a lost packet can report the congestion.
        (0, CE) => Err(Reason::TunnelEcnDrop),
        (0, _) => Ok(0),
        (_, CE) => Ok(CE),
        (ECT0, ECT1) => Ok(ECT1),
        (inner, _) => Ok(inner),
    }
}

/// Copies a congestion mark from the outer to the inner header.
#[inline(always)]
fn copy_congestion_mark<F: Frame>(frame: &mut F, inner: usize, v6: bool, outer_tos: u8) -> StageResult<()> {
    use crate::packet::checksum;
    if v6 {
        let first: u32 = frame.read(inner).ok_or(Reason::OtherTunnel)?;
        let class = (u32::from_be(first) >> 20) as u8;
        let ecn = merge_ecn(class, outer_tos)?;
        let first = first & !(3u32 << 20).to_be() | (u32::from(ecn) << 20).to_be();
        frame.write(inner, first).ok_or(Reason::ResizeFailed)
    } else {
        let ip: Ipv4 = frame.read(inner).ok_or(Reason::OtherTunnel)?;
        let tos = ip.tos & !3 | merge_ecn(ip.tos, outer_tos)?;
        if tos == ip.tos {
            return Ok(());
        }
        let old = u16::from_ne_bytes([ip.version_ihl, ip.tos]);
        let new = u16::from_ne_bytes([ip.version_ihl, tos]);
        frame.write(inner, new).ok_or(Reason::ResizeFailed)?;
        frame.write(inner + 10, checksum::update(ip.checksum, old, new)).ok_or(Reason::ResizeFailed)
    }
}
