//! NAT, backends on nodes and allowed clients. The kernel's program must give the host code's result, and that must be
//! the packet that an independent builder makes.

use std::net::SocketAddr;

use fixtures::node;
use fixtures::node::{Done, mac, mac_of};
use fixtures::packet::{Extension, Layer, Packet, tcp, too_big, udp};
use redirector_config::Config;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::packet::checksum::{fold, pseudo_header};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::Route;
use redirector_tables::address::{address, mac_word};

use super::kernel::Kernel;
use super::routes::{GATEWAY, TAGGED_CLIENT, add_vlan, routes};

/// A client, a VIP and its backend in mode `nat`, and a router, in each family.
pub(crate) const ENDS: [[&str; 4]; 2] = [
    ["192.0.2.7:40000", "198.51.100.1:80", "10.0.0.11:8080", "192.0.2.254"],
    ["[2001:db8:7::7]:40000", "[2001:db8:100::1]:80", "[2001:db8::11]:8080", "2001:db8:7::fe"],
];

type Build = fn(&str, &str) -> Packet;

/// Returns the ends of a flow for each family and protocol.
pub(crate) fn flows() -> impl Iterator<Item = ([&'static str; 4], Build)> {
    ENDS.into_iter().flat_map(|ends| [(ends, tcp as Build), (ends, udp)])
}

pub(crate) struct Site {
    pub(crate) host: MemoryTables,
    pub(crate) kernel: Kernel,
}

impl Site {
    fn new() -> Self {
        Self::of(&node::parse(include_str!("sites.toml")))
    }

    pub(crate) fn of(config: &Config) -> Self {
        let host = Self::tables(config);
        let kernel = Kernel::load(config, &host);
        routes();
        Self { host, kernel }
    }

    /// Returns the tables of a node that owns all slots, and has routes to the clients.
    pub(crate) fn tables(config: &Config) -> MemoryTables {
        let mut host = node::tables(config);
        node::set_ranks(&mut host, [1, 2, 0, 0]);
        for [client, ..] in ENDS {
            host.routes.insert(address(socket(client).ip()), Route::new(0, 0, mac_word(GATEWAY)));
        }
        host.routes.insert(address([10, 0, 0, 99].into()), Route::new(0, 0, 0));
        add_vlan(&mut host);
        host
    }

    /// Sends a frame through both, and returns what it has become.
    #[track_caller]
    pub(crate) fn send(&self, frame: &[u8], reason: Reason) -> Vec<u8> {
        self.run(frame, reason).bytes
    }

    /// As [`Self::send`], with the whole result.
    #[track_caller]
    pub(crate) fn run(&self, frame: &[u8], reason: Reason) -> Done {
        let done = node::send(&self.host, frame);
        let before = self.kernel.counted(reason);
        assert_eq!(done.verdict.reason, reason, "{:?}", done.context.packet);
        let (_, bytes) = self.kernel.run(frame);
        assert_eq!(self.kernel.counted(reason), before + 1, "the kernel has another reason than `{}`", reason.name());
        assert_eq!(bytes, done.bytes);
        done
    }
}

pub(crate) fn socket(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

/// Returns the address of an end, without its port.
pub(crate) fn host(end: &str) -> String {
    socket(end).ip().to_string()
}

/// Returns a packet as node 1 sends it to a MAC address.
pub(crate) fn sent(packet: Packet, to: [u8; 6]) -> Packet {
    let ttl = packet.ttl - 1;
    packet.ttl(ttl).from(mac(1, 0)).to(to)
}

/// Returns the frame of a packet without options, with the checksum that a sender leaves to its NIC.
pub(crate) fn unfinished(packet: &Packet) -> Vec<u8> {
    let mut frame = packet.bytes();
    let l4 = if packet.src.is_ipv4() { 34 } else { 54 };
    let (protocol, at) = if matches!(packet.layer, Layer::Tcp(_)) { (6, 16) } else { (17, 6) };
    let sum = fold(pseudo_header(&address(packet.src), &address(packet.dst), protocol, frame.len() - l4));
    frame[l4 + at..][..2].copy_from_slice(&sum.to_ne_bytes());
    frame
}

/// Returns an ICMP error that quotes a whole packet.
pub(crate) fn error(from: &str, about: &Packet) -> Packet {
    Packet { payload: about.ip_bytes(), ..too_big(from, about) }
}

#[test]
#[ignore = "needs root"]
fn nat_translates_both_directions_with_right_checksums() {
    let site = Site::new();
    for ([client, vip, backend, _], build) in flows() {
        let backend_mac = mac_of(socket(backend).ip());
        for (input, output, to, reason) in [
            (build(client, vip), build(client, backend), backend_mac, Reason::Served),
            (build(backend, client), build(vip, client), GATEWAY, Reason::NatReply),
        ] {
            for len in (0..70).chain([1_399, 1_400]) {
                let filled = |packet: &Packet| Packet {
                    payload: (1..=len).map(|at| (at * 37) as u8).collect(),
                    ..packet.clone()
                };
                let expected = sent(filled(&output), to).bytes();
                assert_eq!(site.send(&filled(&input).bytes(), reason), expected, "{len} bytes");
                assert_eq!(site.send(&unfinished(&filled(&input)), reason), expected, "{len} bytes, unfinished");
            }
            assert_eq!(site.send(&input.clone().tags(&[7]).bytes(), reason), sent(output.clone(), to).bytes());
            let longer = |packet: &Packet| {
                if packet.src.is_ipv4() {
                    packet.clone().options(8)
                } else {
                    packet.clone().extensions(&[Extension::Destination(1)])
                }
            };
            assert_eq!(site.send(&longer(&input).bytes(), reason), sent(longer(&output), to).bytes());
            let fragments = |packet: Packet| packet.sized(3_000).fragments(9, 1_200);
            for (fragment, expected) in fragments(input.clone()).iter().zip(fragments(sent(output.clone(), to))) {
                assert_eq!(site.send(fragment, reason), expected);
            }
        }
    }
    let in_range = sent(udp("192.0.2.7:9", "10.0.0.12:5061"), mac_of(socket("10.0.0.12:0").ip())).tags(&[12]);
    assert_eq!(site.send(&udp("192.0.2.7:9", "198.51.100.1:5061").bytes(), Reason::Served), in_range.bytes());
    let reply = site.send(&udp("10.0.0.12:5061", "192.0.2.7:9").tags(&[12]).bytes(), Reason::NatReply);
    assert_eq!(reply, sent(udp("198.51.100.1:5061", "192.0.2.7:9"), GATEWAY).bytes());
}

#[test]
#[ignore = "needs root"]
fn nat_reply_gets_the_tag_of_its_route() {
    let site = Site::new();
    let client = format!("{TAGGED_CLIENT}:9");
    let reply = site.send(&udp("10.0.0.11:8080", &client).bytes(), Reason::NatReply);
    assert_eq!(reply, sent(udp("198.51.100.1:80", &client), GATEWAY).tags(&[12]).bytes());
    // It exceeds the MTU of the VLAN, so the kernel must tell the backend.
    site.send(&udp("10.0.0.11:8080", &client).sized(1_400).bytes(), Reason::NotVip);
}

#[test]
#[ignore = "needs root"]
fn nat_keeps_the_meaning_of_udp_checksums() {
    let site = Site::new();
    let mut without = udp("192.0.2.7:40000", "198.51.100.1:80").bytes();
    without[40..42].fill(0);
    assert_eq!(site.send(&without, Reason::Served)[40..42], [0, 0]);
    // With its own checksum as its last word, a datagram's checksum becomes zero.
    let with = |to, word: &[u8]| Packet { payload: word.to_vec(), ..udp("192.0.2.7:40000", to) }.bytes();
    let word = with("10.0.0.11:8080", &[0, 0])[40..42].to_vec();
    assert_eq!(site.send(&with("198.51.100.1:80", &word), Reason::Served)[40..42], [0xff, 0xff]);
}

#[test]
#[ignore = "needs root"]
fn nat_translates_icmp_errors_and_their_quotes() {
    let site = Site::new();
    for [client, vip, backend, router] in ENDS {
        let backend_mac = mac_of(socket(backend).ip());
        for (build, error) in
            [tcp, udp].into_iter().flat_map(|build| [(build, too_big as fn(&str, &Packet) -> _), (build, error)])
        {
            let to_backend = site.send(&error(router, &build(vip, client)).bytes(), Reason::Served);
            assert_eq!(to_backend, sent(error(router, &build(backend, client)), backend_mac).bytes());
            let from_backend = error(&host(backend), &build(client, backend));
            let expected = sent(error(&host(vip), &build(client, vip)), GATEWAY);
            assert_eq!(site.send(&from_backend.bytes(), Reason::NatReply), expected.bytes());
        }
        // The node's own error quotes what the client has sent.
        let long = tcp(client, vip).sized(1_600);
        let quote = &long.ip_bytes()[..if long.src.is_ipv4() { 28 } else { 1_232 }];
        assert!(site.send(&long.bytes(), Reason::IcmpTooBigSent).ends_with(quote));
    }
}

#[test]
#[ignore = "needs root"]
fn other_packets_of_a_nat_backend_go_to_the_kernel_unchanged() {
    let site = Site::new();
    for packet in [
        tcp("10.0.0.11:8081", "192.0.2.7:40000"),
        tcp("10.0.0.11:8080", "10.0.0.1:40000"),
        tcp("[2001:db8::11]:8080", "[2001:db8::1]:40000"),
        tcp("10.0.0.11:8080", "192.0.2.7:40000").ttl(1),
        tcp("[2001:db8::11]:8080", "[2001:db8:7::7]:40000").sized(1_600),
    ] {
        assert_eq!(site.send(&packet.bytes(), Reason::NotVip), packet.bytes());
    }
    // The kernel has not resolved this client. The agent also finishes the checksum.
    let reply = udp("10.0.0.11:8080", "10.0.0.99:9");
    let translated = udp("198.51.100.1:80", "10.0.0.99:9");
    assert_eq!(site.send(&reply.bytes(), Reason::NatReplyUnresolved), translated.bytes());
    assert_eq!(site.send(&unfinished(&reply), Reason::NatReplyUnresolved), unfinished(&translated));
}

#[test]
#[ignore = "needs root"]
fn packet_for_a_backend_on_a_node_is_balanced_once() {
    let site = Site::new();
    for (here, there) in [
        (tcp("192.0.2.7:9", "198.51.100.2:1"), tcp("192.0.2.7:9", "198.51.100.2:2")),
        (udp("[2001:db8:7::7]:9", "[2001:db8:100::2]:1"), udp("[2001:db8:7::7]:9", "[2001:db8:100::2]:2")),
    ] {
        let here = here.sized(1_450);
        let there = there.sized(1_450);
        assert_eq!(site.send(&here.bytes(), Reason::Delivered), here.bytes());
        let delivered = sent(there.clone(), mac(2, 0)).delivered_from(1);
        assert_eq!(site.send(&there.bytes(), Reason::Served), delivered.bytes());
        // Node 2 has chosen this node, although this node's table names node 2.
        let frames = |packet: Packet| packet.fragments(9, 800).into_iter().rev().chain([packet.bytes()]);
        for packet in [there.clone(), there.clone().tags(&[12])] {
            for (marked, plain) in frames(packet.clone().delivered_from(2)).zip(frames(packet.from(mac(2, 0)))) {
                assert_eq!(site.send(&marked, Reason::Delivered), plain);
            }
        }
        let foreign = there.delivered_from(9).bytes();
        assert_eq!(site.send(&foreign, Reason::NotIp), foreign);
    }
    // No backend on this node serves this VIP, so the mark opens nothing.
    site.send(&tcp("192.0.2.7:9", "198.51.100.1:23").delivered_from(2).bytes(), Reason::NoServiceDrop);
}

#[test]
#[ignore = "needs root"]
fn service_drops_clients_that_it_does_not_list() {
    let site = Site::new();
    for (packet, reason) in [
        (tcp("192.0.2.127:9", "198.51.100.1:22"), Reason::Served),
        (tcp("203.0.113.9:9", "198.51.100.1:22"), Reason::Served),
        (tcp("192.0.2.128:9", "198.51.100.1:22"), Reason::ClientNotAllowed),
        (tcp("203.0.113.8:9", "198.51.100.1:22").syn(), Reason::ClientNotAllowed),
        (tcp("203.0.113.8:9", "198.51.100.1:80"), Reason::Served),
        (udp("[2001:db8:7:ffff::1]:9", "[2001:db8:100::1]:22"), Reason::Served),
        (udp("[2001:db8:8::1]:9", "[2001:db8:100::1]:22"), Reason::ClientNotAllowed),
        (too_big("203.0.113.1", &tcp("198.51.100.1:22", "192.0.2.1:9")), Reason::Served),
    ] {
        site.send(&packet.bytes(), reason);
    }
    let fragments = udp("[2001:db8:8::1]:9", "[2001:db8:100::1]:22").sized(2_000).fragments(9, 1_200);
    site.send(&fragments[0], Reason::ClientNotAllowed);
    site.send(&fragments[1], Reason::FragmentWithoutFirst);
}
