//! Source NAT rewrites packets as an independent builder makes them, in the kernel and on the host.

use etherparse::icmpv4::DestUnreachableHeader::FragmentationNeeded;
use etherparse::{Icmpv4Type, Icmpv6Type, Ipv4Header};
use fixtures::decode::decode;
use fixtures::node::{self, mac, mac_of};
use fixtures::packet::{Layer, Packet, tcp, tcp_between, too_big, udp};
use redirector_ebpf::reason::Reason;
use redirector_tables::liveness::LivenessTables as _;

use super::routes::{GATEWAY, TAGGED_CLIENT};
use super::sites::{ENDS, Site, error, flows, host, sent, socket, unfinished};

fn site() -> Site {
    Site::of(&node::snat_configuration(1))
}

/// Opens the flow of a packet, with a handshake for TCP, and returns the source that its backend sees.
fn open(site: &Site, packet: Packet) -> String {
    let (source, backend) = site.run(&packet.clone().syn_if_tcp().bytes(), Reason::Served).translated();
    assert_eq!(source.ip().to_string(), if packet.src.is_ipv6() { "2001:db8::101" } else { "10.0.0.101" });
    if matches!(packet.layer, Layer::Tcp(_)) {
        let syn_ack = tcp_between(backend, source).sized(0).flags(|tcp| {
            tcp.syn = true;
            tcp.sequence_number = 1_999;
            tcp.acknowledgment_number = 1_001;
        });
        site.send(&syn_ack.bytes(), Reason::NatReply);
        site.send(&packet.bytes(), Reason::Served);
    }
    source.to_string()
}

/// Returns the frame of a reply as it leaves: routers may fragment a short IPv4 packet, so it gets an identification too.
fn fragmentable(packet: &Packet, received: &[u8]) -> Vec<u8> {
    let mut frame = packet.bytes();
    let l3 = 14 + 4 * packet.tags.len();
    if packet.src.is_ipv4() && frame.len() - l3 <= 1_280 {
        let (mut header, _) = Ipv4Header::from_slice(&frame[l3..]).unwrap();
        header.dont_fragment = false;
        if header.identification == 0 {
            header.identification = u16::from_be_bytes([received[l3 + 4], received[l3 + 5]]);
            assert_ne!(header.identification, 0);
        }
        header.header_checksum = header.calc_header_checksum();
        frame[l3..][..20].copy_from_slice(&header.to_bytes());
    }
    frame
}

/// Returns the identification of an untagged fragment.
fn fragment_id(frame: &[u8]) -> u32 {
    let bytes = if frame[14] >> 4 == 4 { &frame[18..20] } else { &frame[58..62] };
    bytes.iter().fold(0, |id, byte| id << 8 | u32::from(*byte))
}

#[test]
#[ignore = "needs root"]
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
                let output = output.clone().sized(len);
                for (frame, how) in
                    [(input.bytes(), "plain"), (unfinished(&input), "unfinished"), (input.tags(&[7]).bytes(), "tagged")]
                {
                    let received = site.send(&frame, reason);
                    let expected =
                        if reason == Reason::Served { output.bytes() } else { fragmentable(&output, &received) };
                    assert_eq!(received, expected, "{len} bytes, {how}");
                }
            }
            let fragments = input.sized(3_000).fragments(9, 1_200);
            let translated: Vec<_> = fragments.iter().map(|fragment| site.send(fragment, reason)).collect();
            assert_eq!(translated, output.sized(3_000).fragments(fragment_id(&translated[0]), 1_200));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn snat_translates_icmp_errors_and_their_quotes() {
    let site = site();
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
#[ignore = "needs root"]
fn error_about_a_first_fragment_of_ipv6_reaches_its_sender() {
    let site = site();
    let [client, vip, backend, router] = ENDS[1];
    let source = open(&site, udp(client, vip));
    let error = |from: &str, about: Packet| {
        let fragment = &about.clone().sized(3_000).fragments(9, 1_400)[0];
        Packet { payload: fragment[14..][..200].to_vec(), ..too_big(from, &about) }
    };
    let expected = sent(error(&host(&source), udp(backend, &source)), mac_of(socket(backend).ip()));
    assert_eq!(site.send(&error(router, udp(vip, client)).bytes(), Reason::Served), expected.bytes());
    let expected = sent(error(&host(vip), udp(client, vip)), GATEWAY);
    assert_eq!(site.send(&error(router, udp(&source, backend)).bytes(), Reason::NatReply), expected.bytes());
}

#[test]
#[ignore = "needs root"]
fn backend_never_learns_an_mtu_below_1280() {
    let site = site();
    let with_mtu = |error: Packet, mtu: u16| {
        let layer = match error.layer {
            Layer::Icmp4(_) => {
                Layer::Icmp4(Icmpv4Type::DestinationUnreachable(FragmentationNeeded { next_hop_mtu: mtu }))
            }
            _ => Layer::Icmp6(Icmpv6Type::PacketTooBig { mtu: mtu.into() }),
        };
        Packet { layer, ..error }
    };
    for ([client, vip, backend, router], build) in flows() {
        let source = open(&site, build(client, vip));
        for (reported, passed) in [(0, 1_280), (576, 1_280), (1_281, 1_281)] {
            let error = with_mtu(too_big(router, &build(vip, client)), reported);
            let expected = with_mtu(too_big(&host(&source), &build(backend, &source)), passed);
            assert_eq!(site.send(&error.bytes(), Reason::Served), sent(expected, mac_of(socket(backend).ip())).bytes());
        }
    }
}

#[test]
#[ignore = "needs root"]
fn snat_reply_follows_the_route_to_its_client() {
    let site = site();
    let [_, vip, backend, _] = ENDS[0];
    let client = format!("{TAGGED_CLIENT}:9");
    let reply = udp(backend, &open(&site, udp(&client, vip)));
    let expected = sent(udp(vip, &client), GATEWAY).tags(&[12]).sized(1_300);
    assert_eq!(site.send(&reply.sized(1_300).bytes(), Reason::NatReply), expected.bytes());

    // A node without an agent would leave the unresolved client to a peer.
    for status in [&*site.host.local_status, site.kernel.liveness.local_status()] {
        status.agent.store(u64::MAX);
    }
    for (client, reason) in [("10.0.0.99:9", Reason::NatReplyUnresolved), ("10.0.0.1:9", Reason::NatReplyViaKernel)] {
        let reply = udp(backend, &open(&site, udp(client, vip))).sized(1_300);
        let expected = udp(vip, client).sized(1_300);
        assert_eq!(site.send(&reply.bytes(), reason), expected.bytes());
        assert_eq!(site.send(&unfinished(&reply), reason), unfinished(&expected));
        // Decoding verifies the checksum.
        decode(&site.send(&finished_by_chance(&reply), reason));
    }
}

/// Returns the frame of a packet of even length, changed at its end so that its unfinished checksum is also correct.
fn finished_by_chance(packet: &Packet) -> Vec<u8> {
    let sum = |frame: &[u8]| frame.chunks(2).map(|word| i64::from(word[0]) << 8 | i64::from(word[1])).sum::<i64>();
    let mut frame = unfinished(packet);
    frame.truncate(frame.len() - 2);
    let last_word = (sum(&packet.bytes()) - sum(&frame)).rem_euclid(0xffff) as u16;
    [frame, last_word.to_be_bytes().to_vec()].concat()
}

#[test]
#[ignore = "needs root"]
fn packet_to_a_source_address_without_a_flow_reaches_no_client() {
    let site = site();
    let [client, vip, backend, _] = ENDS[0];
    let source = open(&site, tcp(client, vip));
    site.send(&tcp("10.0.0.19:8080", &source).bytes(), Reason::SnatUnknownReply);
    site.send(&tcp("10.0.0.11:8088", &source).bytes(), Reason::TcpResetSent);
    site.send(&udp(backend, &source).bytes(), Reason::IcmpUnreachableSent);
    site.send(&tcp(backend, "10.0.0.101:1280").bytes(), Reason::SnatCheckReply);
    for of_peer in [tcp(backend, "10.0.0.102:1280"), tcp(backend, "10.0.0.102:5000")] {
        assert_eq!(site.send(&of_peer.bytes(), Reason::Forwarded), sent(of_peer, mac(2, 0)).bytes());
    }
}
