//! Decapsulation on a backend.

use fixtures::backend::{Backend, tunnelled};
use fixtures::decode::decode;
use fixtures::node::mac;
use fixtures::packet::{Packet, raw, tcp, udp};
use redirector_ebpf::reason::Reason;

fn run(frame: &[u8]) -> (Reason, Vec<u8>) {
    Backend::default().run(frame)
}

#[test]
fn packet_is_decapsulated_from_each_tunnel() {
    for port in 1..=4 {
        for packet in [
            tcp("192.0.2.7:40000", &format!("198.51.100.10:{port}")).tos(0xb9),
            tcp("[2001:db8:7::7]:40000", &format!("[2001:db8:100::10]:{port}")).tos(0xb9),
        ] {
            let (reason, bytes) = run(&tunnelled(&packet));
            assert_eq!(reason, Reason::Decapsulated, "port {port}");
            let seen = decode(&bytes);
            assert_eq!((seen.to, seen.ips.len()), (mac(9, 0), 1));
            assert_eq!(bytes[14..], packet.clone().ttl(62).ip_bytes()[..], "port {port}");
        }
    }
}

/// A tunnel packet that the test builds itself, not a node.
fn outer(src: &str, protocol: u8, payload: Vec<u8>) -> Packet {
    raw(src.parse().unwrap(), "10.9.0.1".parse().unwrap(), protocol, payload).to(mac(9, 0))
}

/// A datagram to the GUE port.
fn gue(header: &[u8], inner: &Packet) -> Packet {
    Packet { payload: [header, &inner.ip_bytes()].concat(), ..udp("10.0.0.1:50000", "10.9.0.2:6080").to(mac(9, 0)) }
}

#[test]
fn gue_variant_1_is_decapsulated() {
    for inner in [tcp("192.0.2.7:40000", "198.51.100.10:1"), tcp("[2001:db8:7::7]:40000", "[2001:db8:100::10]:1")] {
        let (reason, bytes) = run(&gue(&[], &inner).bytes());
        assert_eq!((reason, &bytes[14..]), (Reason::Decapsulated, &inner.ip_bytes()[..]));
        assert_eq!(decode(&bytes).outer().dst, inner.dst);
    }
}

#[test]
fn packet_for_a_vip_from_an_unknown_source_is_dropped() {
    let inner = tcp("192.0.2.7:40000", "198.51.100.10:1");
    assert_eq!(run(&outer("10.0.0.77", 4, inner.ip_bytes()).bytes()).0, Reason::TunnelUnknownSource);
}

#[test]
fn other_tunnels_and_other_traffic_pass_unchanged() {
    let inner = tcp("192.0.2.7:40000", "198.51.100.10:1");
    let elsewhere = tcp("192.0.2.7:40000", "198.51.100.77:1");
    let routed = |packet| Packet { dst: "10.9.0.77".parse().unwrap(), ..packet };
    for (label, packet) in [
        ("between other hosts' containers", outer("10.0.0.77", 4, elsewhere.ip_bytes())),
        ("from a container on a node", outer("10.0.0.1", 4, elsewhere.ip_bytes())),
        ("GUE for no VIP", gue(&[0, 4, 0, 0], &elsewhere)),
        ("to a host behind this one", routed(outer("10.0.0.1", 4, inner.ip_bytes()))),
        ("the same from an unknown source", routed(outer("10.0.0.77", 4, inner.ip_bytes()))),
        ("the same in GUE", routed(gue(&[0, 4, 0, 0], &inner))),
        ("truncated inner header", outer("10.0.0.1", 4, inner.ip_bytes()[..19].to_vec())),
        ("IPv4 packet with protocol 41", outer("10.0.0.1", 41, inner.ip_bytes())),
        ("truncated inner IPv6 header", outer("10.0.0.1", 41, vec![0x60; 39])),
        ("unknown GUE variant", gue(&[0x80, 4, 0, 0], &inner)),
        ("GUE with flags", gue(&[0, 4, 0x80, 0], &inner)),
        ("GUE with a payload other than IP", gue(&[0, 47, 0, 0], &inner)),
    ] {
        let bytes = packet.bytes();
        assert_eq!(run(&bytes), (Reason::OtherTunnel, bytes), "{label}");
    }
    for (label, packet, reason) in [
        ("UDP to another port", udp("10.0.0.1:50000", "10.9.0.2:53").to(mac(9, 0)), Reason::NotVip),
        ("TCP to the GUE port", tcp("10.0.0.1:50000", "10.9.0.2:6080").to(mac(9, 0)), Reason::NotVip),
        ("MAC address of another host", outer("10.0.0.1", 4, inner.ip_bytes()).to(mac(8, 0)), Reason::OtherHost),
    ] {
        let bytes = packet.bytes();
        assert_eq!(run(&bytes), (reason, bytes), "{label}: not passed unchanged");
    }
    let fragment = outer("10.0.0.1", 4, inner.sized(600).ip_bytes()).fragments(1, 400).swap_remove(0);
    assert_eq!(run(&fragment), (Reason::NotVip, fragment), "a fragment of a tunnel packet was not passed unchanged");
}

#[test]
fn truncated_tunnel_packet_never_grows() {
    for port in 1..=4 {
        let frame = tunnelled(&tcp("192.0.2.7:40000", &format!("198.51.100.10:{port}")));
        for len in 14..frame.len() {
            let (reason, bytes) = run(&frame[..len]);
            assert!(bytes.len() <= len && bytes.len() >= 14, "port {port}, {len} bytes: {reason:?}");
        }
    }
}

/// RFC 6040, figure 4: the ECN field after decapsulation.
#[test]
fn ecn_is_merged_as_in_rfc_6040() {
    const NOT: u8 = 0;
    const ECT1: u8 = 1;
    const ECT0: u8 = 2;
    const CE: u8 = 3;
    let table: [(u8, [Option<u8>; 4]); 4] = [
        // inner, then outer Not-ECT, ECT(1), ECT(0), CE
        (NOT, [Some(NOT), Some(NOT), Some(NOT), None]),
        (ECT1, [Some(ECT1), Some(ECT1), Some(ECT1), Some(CE)]),
        (ECT0, [Some(ECT0), Some(ECT1), Some(ECT0), Some(CE)]),
        (CE, [Some(CE), Some(CE), Some(CE), Some(CE)]),
    ];
    let inners =
        [(4, tcp("192.0.2.7:40000", "198.51.100.10:1")), (41, tcp("[2001:db8:7::7]:40000", "[2001:db8:100::10]:1"))];
    for (protocol, inner) in inners {
        for (inner_ecn, results) in table {
            for (outer_ecn, expected) in results.into_iter().enumerate() {
                // DSCP 46 (expedited forwarding) of the inner packet must not change.
                let inner = inner.clone().tos(46 << 2 | inner_ecn);
                let frame = outer("10.0.0.1", protocol, inner.ip_bytes()).tos(outer_ecn as u8).bytes();
                let (reason, bytes) = run(&frame);
                match expected {
                    None => assert_eq!(reason, Reason::TunnelEcnDrop),
                    Some(ecn) => {
                        assert_eq!(reason, Reason::Decapsulated);
                        assert_eq!(
                            decode(&bytes).outer().tos,
                            46 << 2 | ecn,
                            "inner ECN {inner_ecn}, outer ECN {outer_ecn}"
                        );
                    }
                }
            }
        }
    }
}
