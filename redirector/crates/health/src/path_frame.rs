//! Builds the Ethernet frames that the agent sends through packet sockets: heartbeats, health checks and TCP resets.
//! They get the same VLAN tag and tunnel headers as clients' packets on their path.

use std::net::IpAddr;

use etherparse::UdpHeader;
use etherparse::checksum::Sum16BitWords;
use redirector_dataplane::maps::Table;
use redirector_ebpf::abi::HEARTBEAT_PORT;
use redirector_ebpf::heartbeat::{BYTES, Heartbeat};
use redirector_ebpf::packet::headers::ethertype;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::pipeline::mark::Mark;
use redirector_ebpf::tables::Path;
use redirector_ebpf::tables::path::{RESOLVED, kind};
use redirector_tables::address::{ip, mac_bytes};

/// The addresses of a frame.
#[derive(Clone, Copy, Debug)]
pub struct FrameAddresses {
    /// The sender's MAC address.
    pub source_mac: [u8; 6],
    /// The next hop's MAC address.
    pub target_mac: [u8; 6],
    /// VLAN id; 0 means untagged.
    pub vlan: u16,
    /// The sender's IP address.
    pub source: IpAddr,
    /// The receiver's IP address.
    pub target: IpAddr,
    /// The tunnel around the packet, if any.
    pub tunnel: Option<Tunnel>,
    /// Whether the receiver is a backend on another node. Then the frame gets [`Mark::DELIVER`], so that the
    /// receiver does not balance it again.
    pub is_for_node: bool,
}

/// The outer header of a frame on a path with a tunnel.
#[derive(Clone, Copy, Debug)]
pub struct Tunnel {
    /// The outer source address.
    pub source: IpAddr,
    /// The outer destination address.
    pub target: IpAddr,
    /// UDP port of GUE, in network order; `None` for IP in IP.
    pub gue: Option<u16>,
}

/// What follows the IP header, and the header's fields that depend on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Payload<'a> {
    /// TCP or UDP.
    pub(crate) protocol: u8,
    /// The traffic class, also of the tunnel.
    pub(crate) traffic_class: u8,
    /// TTL or hop limit. A tunnel has its own.
    pub(crate) ttl: u8,
    /// Identification (IPv4) or flow label (IPv6). ICMP errors quote it.
    pub(crate) identification: u16,
    /// The transport header with a checksum of zero, and its data.
    pub(crate) bytes: &'a [u8],
}

impl<'a> Payload<'a> {
    /// Returns a payload with the IP header fields of an ordinary client.
    pub(crate) fn new(protocol: u8, bytes: &'a [u8]) -> Self {
        Self { protocol, traffic_class: 0, ttl: TTL, identification: 0, bytes }
    }
}

impl FrameAddresses {
    /// Returns the addresses of frames from `source` to `target` over a path. `mac` is that of the interface. The next
    /// hop's MAC address is missing.
    pub(crate) fn over(path: &Path, mac: u64, source: IpAddr, target: IpAddr) -> Self {
        let v6 = path.outer_v6 != 0;
        let tunnel = Tunnel {
            source: ip(&path.local, v6),
            target: ip(&path.remote, v6),
            gue: (path.kind == kind::GUE).then_some(path.remote_port),
        };
        let tunnel = path.is_tunnel().then_some(tunnel);
        let is_for_node = path.kind == kind::NODE;
        Self { source_mac: mac_bytes(mac), target_mac: [0; 6], vlan: path.vlan, source, target, tunnel, is_for_node }
    }
}

const TTL: u8 = 64;
/// DSCP CS6, for network control (RFC 4594).
const NETWORK_CONTROL: u8 = 0xc0;
const UDP_BYTES: u16 = 8 + BYTES as u16;
/// Bytes of UDP and GUE before the inner packet.
const GUE_BYTES: u16 = 12;
/// The source port of everything through GUE. It is fixed so that routers with ECMP send it over one path.
const GUE_SOURCE: u16 = 0xc000;

/// Returns the MAC address of the next hop with this index, if it is resolved.
pub(crate) fn next_hop_mac(neighbours: &Table<u64>, index: u32) -> Option<[u8; 6]> {
    let word = neighbours.get(index);
    (word & RESOLVED != 0).then(|| mac_bytes(word))
}

/// Writes the frame of a heartbeat into `frame` and replaces its contents. Returns false if the addresses are of
/// different families.
pub fn write(frame: &mut Vec<u8>, addresses: &FrameAddresses, heartbeat: &Heartbeat) -> bool {
    let mut bytes = [0; UDP_BYTES as usize];
    let udp =
        UdpHeader { source_port: HEARTBEAT_PORT, destination_port: HEARTBEAT_PORT, length: UDP_BYTES, checksum: 0 };
    bytes[..UdpHeader::LEN].copy_from_slice(&udp.to_bytes());
    for (to, word) in bytes[UdpHeader::LEN..].chunks_exact_mut(8).zip(heartbeat.words) {
        to.copy_from_slice(&word.to_le_bytes());
    }
    write_payload(frame, addresses, &Payload { traffic_class: NETWORK_CONTROL, ..Payload::new(protocol::UDP, &bytes) })
}

/// Writes a frame into `frame` and replaces its contents. Returns false if the addresses are of different families.
pub(crate) fn write_payload(frame: &mut Vec<u8>, addresses: &FrameAddresses, payload: &Payload<'_>) -> bool {
    let Payload { protocol, traffic_class, ttl, identification, bytes } = *payload;
    let length = bytes.len() as u16;
    let ip_header = if addresses.source.is_ipv4() { 20 } else { 40 };
    let ip = IpFields { protocol, traffic_class, ttl, identification, length };
    if !write_outer_headers(frame, addresses, ip_header + length, traffic_class)
        || !write_ip(frame, addresses.source, addresses.target, &ip)
    {
        return false;
    }

    // The IP header ends with the two addresses, which the checksum's pseudo header needs.
    let addresses_start = frame.len() - if addresses.source.is_ipv4() { 8 } else { 32 };
    let start = frame.len();
    frame.extend(payload.bytes);
    let checksum = checksum(&frame[addresses_start..start], payload.protocol, payload.bytes);
    frame[start + checksum_offset(protocol)..][..2].copy_from_slice(&checksum);
    mark(frame, addresses);
    true
}

/// Writes a frame with an IP packet into `frame` and replaces its contents. The addresses are those of the packet.
/// Returns false if they are of different families.
pub(crate) fn write_packet(frame: &mut Vec<u8>, addresses: &FrameAddresses, packet: &[u8]) -> bool {
    let is_one_family = write_outer_headers(frame, addresses, packet.len() as u16, 0);
    frame.extend(packet);
    mark(frame, addresses);
    is_one_family
}

/// Marks a finished frame for a backend on another node.
fn mark(frame: &mut [u8], addresses: &FrameAddresses) {
    let l3 = if addresses.vlan == 0 { 14 } else { 18 };
    if let Some(first) = frame.get_mut(l3).filter(|_| addresses.is_for_node) {
        *first = Mark::DELIVER.in_first_byte(*first);
    }
}

/// Returns the position of the checksum in the header of TCP or UDP.
pub(crate) fn checksum_offset(transport: u8) -> usize {
    if transport == protocol::TCP { 16 } else { 6 }
}

/// Returns the checksum of TCP, UDP or ICMPv6. The field in `bytes` must be zero.
pub(crate) fn checksum(addresses: &[u8], protocol: u8, bytes: &[u8]) -> [u8; 2] {
    let length = bytes.len() as u16;
    let pseudo_header =
        Sum16BitWords::new().add_slice(addresses).add_2bytes([0, protocol]).add_2bytes(length.to_be_bytes());
    pseudo_header.add_slice(bytes).to_ones_complement_with_no_zero().to_ne_bytes()
}

/// Writes the headers before an inner packet of `length` bytes: those of the link layer, and of the tunnel if there is
/// one.
fn write_outer_headers(frame: &mut Vec<u8>, addresses: &FrameAddresses, length: u16, traffic_class: u8) -> bool {
    frame.clear();
    frame.extend(addresses.target_mac);
    frame.extend(addresses.source_mac);
    if addresses.vlan != 0 {
        frame.extend(ethertype::VLAN.to_be_bytes());
        frame.extend(addresses.vlan.to_be_bytes());
    }
    let inner_v4 = addresses.source.is_ipv4();
    let v4 = addresses.tunnel.map_or(inner_v4, |tunnel| tunnel.source.is_ipv4());
    let ether_type = if addresses.is_for_node { ethertype::of_marked(!v4) } else { ethertype::of_ip(!v4) };
    frame.extend(ether_type.to_be_bytes());

    addresses.tunnel.is_none_or(|tunnel| write_tunnel(frame, &tunnel, inner_v4, length, traffic_class))
}

/// Writes the outer headers as the data plane does for clients' packets.
fn write_tunnel(frame: &mut Vec<u8>, tunnel: &Tunnel, inner_v4: bool, length: u16, traffic_class: u8) -> bool {
    let inner = if inner_v4 { protocol::IPIP } else { protocol::IPV6 };
    let ipip = IpFields { protocol: inner, traffic_class, ttl: TTL, identification: 0, length };
    let Some(port) = tunnel.gue else {
        return write_ip(frame, tunnel.source, tunnel.target, &ipip);
    };
    let gue = IpFields { protocol: protocol::UDP, length: length + GUE_BYTES, ..ipip };
    if !write_ip(frame, tunnel.source, tunnel.target, &gue) {
        return false;
    }
    frame.extend(GUE_SOURCE.to_be_bytes());
    frame.extend(port.to_ne_bytes());
    frame.extend((length + GUE_BYTES).to_be_bytes());
    // The outer UDP checksum is 0, since the inner packet has its own. Then GUE's variant, protocol and flags.
    frame.extend([0, 0, 0, inner, 0, 0]);
    true
}

/// The fields of an IP header besides the addresses.
struct IpFields {
    protocol: u8,
    traffic_class: u8,
    ttl: u8,
    identification: u16,
    /// Length of what follows the header.
    length: u16,
}

/// Writes an IP header. Returns false if the addresses are of different families.
fn write_ip(frame: &mut Vec<u8>, source: IpAddr, target: IpAddr, ip: &IpFields) -> bool {
    match (source, target) {
        (IpAddr::V4(source), IpAddr::V4(target)) => {
            let start = frame.len();
            frame.extend([0x45, ip.traffic_class]);
            frame.extend((20 + ip.length).to_be_bytes());
            frame.extend(ip.identification.to_be_bytes());
            // The flag "don't fragment", TTL, protocol, and room for the checksum.
            frame.extend([0x40, 0, ip.ttl, ip.protocol, 0, 0]);
            frame.extend(source.octets());
            frame.extend(target.octets());
            let checksum = Sum16BitWords::new().add_slice(&frame[start..]).ones_complement();
            frame[start + 10..start + 12].copy_from_slice(&checksum.to_ne_bytes());
            true
        }
        (IpAddr::V6(source), IpAddr::V6(target)) => {
            let first = 6 << 28 | u32::from(ip.traffic_class) << 20 | u32::from(ip.identification);
            frame.extend(first.to_be_bytes());
            frame.extend(ip.length.to_be_bytes());
            frame.extend([ip.protocol, ip.ttl]);
            frame.extend(source.octets());
            frame.extend(target.octets());
            true
        }
        _ => false,
    }
}
