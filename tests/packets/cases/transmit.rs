//! How packets leave: choice of the path, tunnels, TTL and MTU.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use etherparse::icmpv4::DestUnreachableHeader::FragmentationNeeded;
use etherparse::{Icmpv4Type, Icmpv6Type};
use fixtures::decode::{Body, decode};
use fixtures::node;
use fixtures::node::{mac, mac_of};
use fixtures::packet::{Packet, ROUTER, tcp, too_big};
use redirector_dataplane::maps::in_memory::{MemoryFrame, MemoryTables};
use redirector_ebpf::packet::Frame as _;
use redirector_ebpf::pipeline::{PacketContext, process_packet};
use redirector_ebpf::reason::Reason;

use super::case;

fn v4(port: u16) -> Packet {
    tcp("192.0.2.7:40000", &format!("198.51.100.10:{port}")).tos(0xb9)
}

fn v6(port: u16) -> Packet {
    tcp("[2001:db8:7::7]:40000", &format!("[2001:db8:100::10]:{port}")).tos(0xb9)
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn packet_without_headroom_for_its_tunnel_is_dropped() {
    let bytes = v4(1).bytes();
    let mut frame = MemoryFrame::new(&bytes);
    while frame.adjust_head(-1).is_some() {}
    for (index, word) in bytes.as_chunks().0.iter().enumerate() {
        frame.write(4 * index, u32::from_ne_bytes(*word)).unwrap();
    }
    let verdict = process_packet(&mut frame, &node::node(1), &mut PacketContext::default());
    assert_eq!(verdict.reason, Reason::ResizeFailed);
}

#[test]
fn packet_is_encapsulated_for_each_tunnel_and_family() {
    let router4 = (0, mac_of(ip("10.0.0.254")));
    let router6 = (1, mac_of(ip("2001:db8::ffff")));
    let far4 = ("10.0.0.1", "10.9.0.1");
    let far6 = ("2001:db8:1::1", "2001:db8:9::1");
    let gue4 = ("10.0.0.1", "10.9.0.2");
    let gue6 = ("2001:db8:1::1", "2001:db8:9::2");
    for (label, input, (interface, next), (local, remote), tags, over_udp) in [
        ("IPv4 in IPv4", v4(1), router4, far4, &[][..], false),
        ("IPv6 in IPv4", v6(1), router4, far4, &[], false),
        ("IPv4 in IPv6, tagged", v4(2), router6, far6, &[12], false),
        ("IPv6 in IPv6, tagged", v6(2), router6, far6, &[12], false),
        ("IPv4 in GUE over IPv4", v4(3), router4, gue4, &[], true),
        ("IPv6 in GUE over IPv4", v6(3), router4, gue4, &[], true),
        ("IPv4 in GUE over IPv6", v4(4), router6, gue6, &[], true),
        ("IPv6 in GUE over IPv6", v6(4), router6, gue6, &[], true),
        ("two VLAN tags received", v4(1).tags(&[1, 2]), router4, far4, &[], false),
        ("IPv4 options in the inner packet", v4(3).options(40), router4, gue4, &[], true),
    ] {
        let out = case(label, &input).leaves(Reason::Served, interface);
        assert_eq!((out.to, out.from, &out.tags[..]), (next, mac(1, interface), tags));
        let [outer, inner] = &out.ips[..] else { panic!("{out:?}") };
        assert_eq!((outer.src, outer.dst, outer.ttl), (ip(local), ip(remote), 64));
        assert_eq!(
            (outer.tos, outer.dont_fragment),
            (0xb9, true),
            "the outer header copies DSCP and ECN, and forbids fragments"
        );
        let Body::Tunnel(udp) = &outer.body else { panic!("{outer:?}") };
        assert_eq!(udp.is_some(), over_udp);
        if let Some(udp) = udp {
            assert_eq!((udp.destination_port, udp.checksum), (6080, 0));
            assert!(udp.source_port >= 49_152, "source port outside the dynamic range (RFC 6335)");
        }
        assert_eq!((inner.src, inner.dst, inner.ttl, inner.tos), (input.src, input.dst, 62, 0xb9));
        assert_eq!(inner.len, input.ip_bytes().len());
        let Body::Tcp(_, payload) = &inner.body else { panic!("{inner:?}") };
        assert_eq!(payload, &input.payload);
    }
}

/// Outer UDP port, source address and flow label are constant within a flow and differ between flows (ECMP).
#[test]
fn outer_headers_are_constant_within_flow_and_differ_between_flows() {
    let tables = node::node(1);
    let seen = |port: u16, client: u16| {
        let done = node::send(&tables, &tcp(&format!("192.0.2.7:{client}"), &format!("198.51.100.10:{port}")).bytes());
        decode(&done.bytes)
    };
    let mut ports = HashSet::new();
    let mut sources = HashSet::new();
    let mut labels = HashSet::new();
    for client in 1_000..1_256 {
        let source_port = || {
            let seen = seen(3, client);
            let Body::Tunnel(Some(udp)) = &seen.outer().body else { panic!("no GUE") };
            udp.source_port
        };
        assert_eq!(source_port(), source_port());
        ports.insert(source_port());
        let IpAddr::V4(source) = seen(5, client).outer().src else { panic!() };
        assert_eq!(source.octets()[..3], [10, 8, 0], "outer source address outside the configured prefix");
        sources.insert(source);
        labels.insert(seen(2, client).outer().label);
    }
    assert!(ports.len() > 240 && labels.len() > 240, "{} ports, {} labels", ports.len(), labels.len());
    assert!(sources.len() > 128, "{} source addresses of 256", sources.len());
}

#[test]
fn first_alive_path_is_used_or_best_fallback() {
    use redirector_ebpf::tables::path::alive::{OFF, UNPLUGGED};

    let with_down = |ranks: &'static [(usize, u64)]| {
        move |tables: &mut MemoryTables| {
            let paths = tables.desired.backends[&node::backend(tables, "ranked/a")].paths;
            tables.paths_off = ranks.iter().map(|(rank, word)| (paths[*rank], *word)).collect();
        }
    };
    let [first, second, third] = ["10.0.2.1", "10.0.2.252", "10.0.2.253"].map(|hop| mac_of(ip(hop)));
    let none_alive = &[Reason::NoPathAlive][..];
    for (label, ranks, interface, to, tags, notes) in [
        ("all paths alive", &[][..], 0, first, &[][..], &[][..]),
        ("first path down", &[(0, OFF)], 1, second, &[12], &[]),
        ("second path down", &[(1, OFF)], 0, first, &[], &[]),
        ("first two paths down", &[(0, UNPLUGGED), (1, OFF)], 1, third, &[], &[]),
        ("all paths down", &[(0, OFF), (1, OFF), (2, OFF)], 0, first, &[], none_alive),
        ("all down, the first without carrier", &[(0, UNPLUGGED), (1, OFF), (2, OFF)], 1, second, &[12], none_alive),
        ("all down, only the last has carrier", &[(0, UNPLUGGED), (1, UNPLUGGED), (2, OFF)], 1, third, &[], none_alive),
        ("all without carrier", &[(0, UNPLUGGED), (1, UNPLUGGED), (2, UNPLUGGED)], 0, first, &[], none_alive),
    ] {
        // Another node on the slot's list would get the packet.
        let out = case(label, &v4(6))
            .with(super::ranks([1, 0, 0, 0]))
            .with(with_down(ranks))
            .counting(notes)
            .leaves(Reason::Served, interface);
        assert_eq!((out.to, out.from, &out.tags[..]), (to, mac(1, interface), tags));
    }
    let unresolved = |tables: &mut MemoryTables| tables.neighbours.borrow_mut().clear();
    case("next hop unresolved", &v4(6)).with(unresolved).ends(Reason::NextHopUnresolved);
    let detached = |tables: &mut MemoryTables| tables.desired.interfaces[0].ifindex = 0;
    case("interface not attached", &v4(6)).with(detached).ends(Reason::NoInterface);
    let without_paths = |tables: &mut MemoryTables| {
        let id = node::backend(tables, "ranked/a");
        Arc::make_mut(&mut tables.desired.backends).get_mut(&id).unwrap().paths = [0; 3];
    };
    case("backend without paths", &v4(6)).with(without_paths).ends(Reason::NoPath);
}

#[test]
fn ttl_is_decremented_and_its_end_is_reported() {
    use etherparse::icmpv4::TimeExceededCode::TtlExceededInTransit;
    use etherparse::icmpv6::TimeExceededCode::HopLimitExceeded;
    for port in [1, 3, 6] {
        let out = case("TTL 2", &v4(port).ttl(2)).leaves(Reason::Served, 0);
        assert_eq!(out.inner().ttl, 1);
        for input in [v4(port).ttl(1), v4(port).ttl(0), v6(port).ttl(1)] {
            let out = case("expired", &input).leaves(Reason::IcmpTimeExceededSent, 0);
            assert_eq!((out.to, out.outer().src, out.outer().dst), (ROUTER, input.dst, input.src));
            let quote = match &out.outer().body {
                Body::Icmp4(icmp, quote) if icmp.icmp_type == Icmpv4Type::TimeExceeded(TtlExceededInTransit) => quote,
                Body::Icmp6(icmp, quote) if icmp.icmp_type == Icmpv6Type::TimeExceeded(HopLimitExceeded) => quote,
                other => panic!("{other:?}"),
            };
            assert!(quote.len() >= 28 && input.ip_bytes().starts_with(quote));
        }
    }
    let limit_reached = |tables: &mut MemoryTables| {
        tables.desired.node.replies = 10;
        node::send(tables, &v4(1).ttl(1).bytes());
    };
    case("reply limit reached", &v4(1).ttl(1)).with(limit_reached).ends(Reason::TtlExceeded);
    let error = too_big("203.0.113.200", &v4(1).reversed()).ttl(1);
    case("no ICMP error about an ICMP error", &error).ends(Reason::TtlExceeded);
}

/// A packet of so many bytes, IP header included.
fn long(packet: Packet, len: usize) -> Packet {
    let headers = packet.ip_bytes().len() - packet.payload.len();
    packet.sized(len - headers)
}

#[test]
fn too_long_packet_gets_icmp_error_with_path_mtu() {
    for (label, port, max_len) in [
        ("L2, path MTU 1280", 7, 1_280),
        ("IP in IPv4", 1, 1_480),
        ("IP in IPv6", 2, 1_460),
        ("GUE over IPv4", 3, 1_468),
        ("GUE over IPv6", 4, 1_448),
    ] {
        for input in [v4(port), v6(port), v4(port).options(20)] {
            let fits = long(input.clone(), max_len);
            let egress = if matches!(port, 2 | 4) { 1 } else { 0 };
            case(label, &fits).leaves(Reason::Served, egress);
            let input = long(input, max_len + 1).tags(&[8]);
            let out = case(label, &input).leaves(Reason::IcmpTooBigSent, 0);
            assert_eq!((out.to, out.from, &out.tags[..]), (ROUTER, mac(1, 0), &[8][..]));
            let ip = out.outer();
            assert_eq!((ip.src, ip.dst, ip.ttl), (input.dst, input.src, 64));
            let mtu = max_len as u16;
            let too_big4 = Icmpv4Type::DestinationUnreachable(FragmentationNeeded { next_hop_mtu: mtu });
            let quote = match &ip.body {
                Body::Icmp4(icmp, quote) if icmp.icmp_type == too_big4 => quote,
                Body::Icmp6(icmp, quote) if icmp.icmp_type == (Icmpv6Type::PacketTooBig { mtu: mtu.into() }) => quote,
                other => panic!("{label}: no error with MTU {mtu}: {other:?}"),
            };
            assert_eq!(quote[..], input.ip_bytes()[..quote.len()]);
            assert!(quote.len() >= if input.src.is_ipv4() { 28 } else { 48 });
        }
    }
}

#[test]
fn too_long_packet_is_dropped_silently_over_limit_or_if_icmp_error() {
    let input = long(v4(1), 1_481);
    let limit_reached = |tables: &mut MemoryTables| {
        tables.desired.node.replies = 10;
        assert_eq!(node::send(tables, &input.bytes()).verdict.reason, Reason::IcmpTooBigSent);
    };
    case("reply limit reached", &input).with(limit_reached).ends(Reason::MtuExceeded);
    let mut error = too_big("203.0.113.200", &v4(1).reversed());
    error.payload.resize(1_481 - 28, 0);
    case("no ICMP error about an ICMP error", &error).ends(Reason::MtuExceeded);
}
