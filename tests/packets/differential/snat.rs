//! Source NAT rewrites packets as an independent builder makes them, in the kernel and on the host.

use std::net::SocketAddr;

use fixtures::node::{self, mac, mac_of};
use fixtures::packet::{Packet, tcp, too_big, udp};
use redirector_dataplane::maps::address::ip;
use redirector_ebpf::reason::Reason;

use super::routes::{GATEWAY, TAGGED_CLIENT};
use super::sites::{ENDS, Site, error, sent, socket, unfinished};

type Build = fn(&str, &str) -> Packet;

fn site() -> Site {
    Site::of(&node::snat_configuration(1))
}

/// Returns the ends of a flow for each family and protocol.
fn flows() -> impl Iterator<Item = ([&'static str; 4], Build)> {
    ENDS.into_iter().flat_map(|ends| [(ends, tcp as Build), (ends, udp)])
}

/// Opens the flow of a packet, and returns the source that its backend sees.
fn open(site: &Site, packet: Packet) -> String {
    let v6 = packet.src.is_ipv6();
    let tuple = site.run(&packet.syn_if_tcp().bytes(), Reason::Served).context.translated;
    let source = SocketAddr::new(ip(&tuple.src, v6), u16::from_be(tuple.sport));
    assert_eq!(source.ip().to_string(), if v6 { "2001:db8::101" } else { "10.0.0.101" });
    source.to_string()
}

/// Returns the identification of an untagged fragment.
fn fragment_id(frame: &[u8]) -> u32 {
    let bytes = if frame[14] >> 4 == 4 { &frame[18..20] } else { &frame[58..62] };
    bytes.iter().fold(0, |id, byte| id << 8 | u32::from(*byte))
}

#[test]
fn snat_translates_both_directions_with_right_checksums() {
    let site = site();
    for ([client, vip, backend, _], build) in flows() {
        let source = open(&site, build(client, vip));
        for (input, output, reason) in [
            (build(client, vip), sent(build(&source, backend), mac_of(socket(backend).ip())), Reason::Served),
            (build(backend, &source), sent(build(vip, client), GATEWAY), Reason::NatReply),
        ] {
            for len in [0, 1, 33, 1_400] {
                let input = input.clone().sized(len);
                let expected = output.clone().sized(len).bytes();
                assert_eq!(site.send(&input.bytes(), reason), expected, "{len} bytes");
                assert_eq!(site.send(&unfinished(&input), reason), expected, "{len} bytes, unfinished");
                assert_eq!(site.send(&input.tags(&[7]).bytes(), reason), expected, "{len} bytes, tagged");
            }
            let fragments = input.sized(3_000).fragments(9, 1_200);
            let translated: Vec<_> = fragments.iter().map(|fragment| site.send(fragment, reason)).collect();
            assert_eq!(translated, output.sized(3_000).fragments(fragment_id(&translated[0]), 1_200));
        }
    }
}

#[test]
fn snat_keeps_the_fragments_of_two_clients_apart() {
    let site = site();
    let ids = ["192.0.2.7:9", "192.0.2.8:9"].map(|client| {
        let fragments = udp(client, "198.51.100.1:80").sized(2_000).fragments(9, 1_200);
        fragment_id(&site.send(&fragments[0], Reason::Served))
    });
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn snat_translates_icmp_errors_and_their_quotes() {
    let site = site();
    let host = |end: &str| socket(end).ip().to_string();
    for ([client, vip, backend, router], build) in flows() {
        let source = open(&site, build(client, vip));
        for error in [too_big, error] {
            let expected = sent(error(&host(&source), &build(backend, &source)), mac_of(socket(backend).ip()));
            assert_eq!(site.send(&error(router, &build(vip, client)).bytes(), Reason::Served), expected.bytes());
            let expected = sent(error(&host(vip), &build(client, vip)), GATEWAY);
            assert_eq!(site.send(&error(router, &build(&source, backend)).bytes(), Reason::NatReply), expected.bytes());
        }
        // The node's own errors quote what each side has sent.
        for long in [build(client, vip).sized(1_600), build(backend, &source).sized(1_600)] {
            let quote = &long.ip_bytes()[..if long.src.is_ipv4() { 28 } else { 1_232 }];
            assert!(site.send(&long.bytes(), Reason::IcmpTooBigSent).ends_with(quote));
        }
    }
}

#[test]
fn snat_reply_follows_the_route_to_its_client() {
    let site = site();
    let [_, vip, backend, _] = ENDS[0];
    let client = format!("{TAGGED_CLIENT}:9");
    let reply = udp(backend, &open(&site, udp(&client, vip)));
    assert_eq!(site.send(&reply.bytes(), Reason::NatReply), sent(udp(vip, &client), GATEWAY).tags(&[12]).bytes());

    for (client, reason) in [("10.0.0.99:9", Reason::NatReplyUnresolved), ("10.0.0.1:9", Reason::NatReplyViaKernel)] {
        let reply = udp(backend, &open(&site, udp(client, vip)));
        assert_eq!(site.send(&reply.bytes(), reason), udp(vip, client).bytes());
        assert_eq!(site.send(&unfinished(&reply), reason), unfinished(&udp(vip, client)));
    }
}

#[test]
fn packet_to_a_source_address_without_a_flow_reaches_no_client() {
    let site = site();
    let [client, vip, backend, _] = ENDS[0];
    let source = open(&site, tcp(client, vip));
    // The first two are in the backend's row.
    for stranger in [tcp("10.0.0.19:8080", &source), tcp("10.0.0.11:8088", &source), udp(backend, &source)] {
        site.send(&stranger.bytes(), Reason::SnatUnknownReply);
    }
    site.send(&tcp(backend, "10.0.0.101:1024").bytes(), Reason::SnatCheckReply);
    for of_peer in [tcp(backend, "10.0.0.102:1024"), tcp(backend, "10.0.0.102:5000")] {
        assert_eq!(site.send(&of_peer.bytes(), Reason::Forwarded), sent(of_peer, mac(2, 0)).bytes());
    }
}
