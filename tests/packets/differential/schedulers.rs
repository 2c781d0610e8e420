//! Schedulers, limits and retries give the same packets in the kernel and on the host, and as an independent builder.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::icmpv6::DestUnreachableCode;
use etherparse::{Icmpv4Type, Icmpv6Type};
use fixtures::node::{self, mac_of};
use fixtures::packet::{Layer, Packet, tcp, tcp_between, udp, udp_between};
use redirector_ebpf::reason::Reason;

use super::sites::{ENDS, Site, error, sent, socket, unfinished};

/// The bytes of a frame before its TCP header, by family.
const TCP_OFFSETS: [usize; 2] = [34, 54];

fn site() -> Site {
    Site::of(&node::parse(include_str!("schedulers.toml")))
}

fn syn(source: SocketAddr, destination: SocketAddr, option_bytes: usize) -> Packet {
    tcp_between(source, destination).syn().sized(0).flags(|tcp| tcp.set_options_raw(&vec![1; option_bytes]).unwrap())
}

fn reset(source: SocketAddr, backend: SocketAddr) -> Packet {
    tcp_between(backend, source).sized(0).flags(|tcp| {
        tcp.rst = true;
        tcp.sequence_number = 0;
        tcp.acknowledgment_number = 1_001;
    })
}

fn prohibited(source: SocketAddr, backend: SocketAddr) -> Packet {
    let layer = if source.is_ipv4() {
        Layer::Icmp4(Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::HostProhibited))
    } else {
        Layer::Icmp6(Icmpv6Type::DestinationUnreachable(DestUnreachableCode::Prohibited))
    };
    Packet { layer, ..error(&backend.ip().to_string(), &syn(source, backend, 0)) }
}

#[test]
#[ignore = "needs root"]
fn refusal_becomes_the_syn_for_another_backend() {
    let site = site();
    let mut client_ports = 40_000..;
    for ([client, vip, ..], tcp_offset) in ENDS.into_iter().zip(TCP_OFFSETS) {
        for (option_bytes, refuse) in
            [0, 4, 20, 40].into_iter().flat_map(|bytes| [reset, prohibited].map(|how| (bytes, how)))
        {
            for frame_of in [Packet::bytes, unfinished] {
                let client = SocketAddr::new(socket(client).ip(), client_ports.next().unwrap());
                let first = site.run(&frame_of(&syn(client, socket(vip), option_bytes)), Reason::Served);
                let (source, refusing) = first.translated();

                let second = site.run(&refuse(source, refusing).bytes(), Reason::Served);
                let (source, backend) = second.translated();
                assert_ne!(backend, refusing);
                assert_eq!(second.bytes[..6], mac_of(backend.ip()));
                assert_eq!(second.bytes[tcp_offset..], syn(source, backend, option_bytes).bytes()[tcp_offset..]);

                site.run(&refuse(source, backend).bytes(), Reason::ConnectionQueued);
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn refusal_behind_nat_reaches_its_client_after_three_seconds() {
    let site = Site::of(&node::parse(include_str!("sites.toml")));
    for [client, _, backend, _] in ENDS {
        let refusal = reset(socket(client), socket(backend));
        site.run(&refusal.bytes(), Reason::ConnectionQueued);
        site.run(&refusal.clone().flags(|tcp| tcp.sequence_number = 7).bytes(), Reason::NatReply);

        // Only the host's clock can be set.
        for expected in [Reason::ConnectionQueued, Reason::ConnectionQueued, Reason::NatReply] {
            site.host.now.update(|now| now + 1_000_000_000);
            assert_eq!(node::send(&site.host, &refusal.bytes()).verdict.reason, expected);
        }
        let of_next_connection = refusal.flags(|tcp| tcp.acknowledgment_number += 1);
        site.run(&of_next_connection.bytes(), Reason::ConnectionQueued);
    }
}

#[test]
#[ignore = "needs root"]
fn datagrams_of_one_sender_follow_the_weights() {
    let site = site();
    for [client, vip, ..] in ENDS {
        let mut counts = BTreeMap::new();
        for _ in 0..30 {
            let done = site.run(&udp(client, vip).bytes(), Reason::Served);
            let (source, backend) = done.translated();
            assert_eq!(done.bytes, sent(udp_between(source, backend), mac_of(backend.ip())).bytes());
            site.send(&udp_between(backend, source).bytes(), Reason::SnatOneWayReply);
            *counts.entry(backend).or_insert(0) += 1;
        }
        assert!(counts.values().eq(&[10, 20]), "{counts:?}");

        let fragments = udp(client, vip).sized(4_000).fragments(9, 1_200);
        let frames: Vec<_> = fragments.iter().map(|fragment| site.send(fragment, Reason::Served)).collect();
        assert!(frames.iter().all(|frame| frame[..6] == frames[0][..6]));
    }
}

#[test]
#[ignore = "needs root"]
fn full_pool_queues_clients_until_a_connection_closes() {
    let site = site();
    let segment = |port: u16| tcp(&format!("192.0.2.7:{port}"), "198.51.100.1:5432");
    let connect = |port| {
        let backend = site.run(&segment(port).syn().bytes(), Reason::Served).context.backend;
        assert_eq!(site.run(&segment(port).bytes(), Reason::Served).context.backend, backend);
        backend
    };
    let backends = [1, 2, 3, 4].map(connect);
    assert!(backends[0] != backends[1] && backends[2] != backends[3], "{backends:?}");
    site.send(&segment(5).syn().bytes(), Reason::ConnectionQueued);

    site.send(&segment(2).fin().bytes(), Reason::Served);
    assert_eq!(connect(5), backends[1]);
}
