//! Truncated and contradictory packets: dropped or passed, never sent.

use fixtures::node;
use fixtures::packet::Extension::{Authentication, Destination, HopByHop};
use fixtures::packet::{Packet, echo, tcp, too_big, udp};
use redirector_ebpf::reason::{Reason, XdpAction};

use super::case_of;

fn kinds() -> Vec<(&'static str, Packet)> {
    let v4 = ("192.0.2.7:40000", "198.51.100.1:80");
    let v6 = ("[2001:db8:7::7]:40000", "[2001:db8:100::1]:80");
    vec![
        ("TCP", tcp(v4.0, v4.1)),
        ("TCP, two tags, options", tcp(v4.0, v4.1).tags(&[1, 2]).options(12)),
        ("UDP", udp(v4.0, "198.51.100.1:5060")),
        ("UDP, IPv6", udp(v6.0, "[2001:db8:100::1]:5060")),
        ("TCP, IPv6", tcp(v6.0, v6.1)),
        ("TCP, extension headers", tcp(v6.0, v6.1).extensions(&[HopByHop, Destination(2), Authentication])),
        ("echo", echo("192.0.2.7", "198.51.100.1", 7)),
        ("echo, IPv6", echo("2001:db8:7::7", "2001:db8:100::1", 7)),
        ("ICMP error", too_big("192.0.2.1", &tcp(v4.0, v4.1).reversed())),
        ("ICMPv6 error", too_big("2001:db8:7::1", &tcp(v6.0, v6.1).reversed())),
    ]
}

#[test]
fn truncated_packet_is_never_sent() {
    let tables = node::node(1);
    for (label, packet) in kinds() {
        let whole = packet.bytes();
        assert_eq!(node::send(&tables, &whole).verdict.reason.action(), XdpAction::Transmit, "{label}, complete");
        for len in 14..whole.len() {
            let done = node::send(&tables, &whole[..len]);
            assert_ne!(done.verdict.reason.action(), XdpAction::Transmit, "{label}, {len} of {} bytes", whole.len());
        }
    }
}

#[test]
fn packet_with_too_short_ip_length_is_never_sent() {
    let tables = node::node(1);
    for (label, packet) in kinds() {
        let whole = packet.bytes();
        let l3 = 14 + 4 * packet.tags.len();
        let field = if packet.src.is_ipv4() { l3 + 2 } else { l3 + 4 };
        let headers = whole.len() - l3 - packet.payload.len() - if packet.src.is_ipv4() { 0 } else { 40 };
        for len in 0..headers {
            let mut bytes = whole.clone();
            bytes[field..field + 2].copy_from_slice(&(len as u16).to_be_bytes());
            let done = node::send(&tables, &bytes);
            assert_ne!(done.verdict.reason.action(), XdpAction::Transmit, "{label}, length {len}");
        }
    }
}

#[test]
fn malformed_packet_is_dropped_with_its_reason() {
    let v4 = tcp("192.0.2.7:40000", "198.51.100.1:80").bytes();
    let v6 = tcp("[2001:db8:7::7]:40000", "[2001:db8:100::1]:80").bytes();
    let udp = udp("192.0.2.7:40000", "198.51.100.1:5060").bytes();
    let changed = |bytes: &[u8], at: usize, value: u8| {
        let mut bytes = bytes.to_vec();
        bytes[at] = value;
        bytes
    };
    for (label, bytes, reason) in [
        ("truncated Ethernet header", v4[..13].to_vec(), Reason::MalformedEthernet),
        ("truncated VLAN tag", [&v4[..12], &[0x81, 0, 0, 1][..]].concat(), Reason::MalformedEthernet),
        ("IPv4 with version 5", changed(&v4, 14, 0x55), Reason::MalformedIpv4),
        ("IPv4 with a header of 16 bytes", changed(&v4, 14, 0x44), Reason::MalformedIpv4),
        ("IPv4 longer than the frame", changed(&v4, 17, 0xff), Reason::MalformedIpv4),
        ("IPv6 with version 4", changed(&v6, 14, 0x40), Reason::MalformedIpv6),
        ("IPv6 longer than the frame", changed(&v6, 18, 0x01), Reason::MalformedIpv6),
        ("TCP with a header of 16 bytes", changed(&v4, 46, 0x40), Reason::MalformedTransport),
        ("UDP longer than the packet", changed(&udp, 39, 0xff), Reason::MalformedTransport),
        ("UDP shorter than its header", changed(&udp, 39, 7), Reason::MalformedTransport),
    ] {
        case_of(label, bytes).ends(reason);
    }
}

#[test]
fn padding_after_ip_packet_is_ignored() {
    let mut bytes = tcp("192.0.2.7:40000", "198.51.100.1:80").syn().bytes();
    bytes.resize(60, 0xee);
    let out = case_of("frame with padding", bytes).leaves(Reason::Served, 0);
    assert_eq!(out.outer().len, 40);
}
