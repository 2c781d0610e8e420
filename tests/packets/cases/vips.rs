//! ARP and neighbour discovery for VIPs: only the VIP's holder replies.

use std::net::{Ipv4Addr, Ipv6Addr};

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{ArpOperation, ArpPacketSlice, EtherType, Ethernet2Header, Icmpv6Type};
use fixtures::decode::Body;
use fixtures::neighbour::{BROADCAST, arp, group_mac, solicitation, solicited_node, source_option, tagged, who_has};
use fixtures::node::{mac, send};
use fixtures::packet::{Mac, Packet};
use redirector_base::net::arp_nd::packet::{marked_probe, probe};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::held_vip::{EVICTION_MARK, HeldVip};

use super::{Case, VIP4, VIP6, case_of};

const NEIGHBOUR: Mac = [2, 0xaa, 0, 0, 0, 7];
const NEIGHBOUR4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 77);
const NEIGHBOUR6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 7);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// A frame for node 1, which holds both VIPs on its first interface.
fn held(label: &'static str, input: Vec<u8>) -> Case {
    case_of(label, input).with(|tables| {
        let interface = tables.desired.interfaces[0].ifindex;
        tables.held.extend([(VIP4.into(), interface), (VIP6.into(), interface)]);
    })
}

/// Asserts that the frame gets an ARP reply for this sender address.
fn assert_arp_reply(label: &'static str, request: Vec<u8>, sender: Ipv4Addr) {
    let case = held(label, request);
    let done = send(&case.tables, &case.input);
    assert_eq!((done.verdict.reason, done.verdict.interface), (Reason::ArpReplySent, 0), "{label}");
    let (link, rest) = Ethernet2Header::from_slice(&done.bytes).expect("an Ethernet header");
    assert_eq!((link.destination, link.source, link.ether_type), (NEIGHBOUR, mac(1, 0), EtherType::ARP), "{label}");
    let reply = ArpPacketSlice::from_slice(rest).expect("an ARP packet");
    assert_eq!(reply.operation(), ArpOperation::REPLY, "{label}");
    assert_eq!((reply.sender_hw_addr(), reply.sender_protocol_addr()), (&mac(1, 0)[..], &VIP4.octets()[..]));
    assert_eq!((reply.target_hw_addr(), reply.target_protocol_addr()), (&NEIGHBOUR[..], &sender.octets()[..]));
}

/// Asserts that the frame gets a neighbour advertisement to this address, with this solicited flag.
fn assert_advertisement(case: Case, to: (Mac, Ipv6Addr), solicited: bool) {
    let label = case.label;
    let seen = case.leaves(Reason::NdReplySent, 0);
    let ip = seen.outer();
    assert_eq!((seen.to, seen.from), (to.0, mac(1, 0)), "{label}");
    assert_eq!((ip.src, ip.dst, ip.ttl, ip.len), (VIP6.into(), to.1.into(), 255, 72), "{label}");
    let Body::Icmp6(header, rest) = &ip.body else { panic!("{label}: no ICMPv6") };
    let flags = NeighborAdvertisementHeader { router: false, solicited, r#override: true };
    assert_eq!(header.icmp_type, Icmpv6Type::NeighborAdvertisement(flags), "{label}");
    assert_eq!(rest[..], [&VIP6.octets()[..], &[2, 1], &mac(1, 0)].concat(), "{label}: target and option");
}

#[test]
fn arp_request_for_held_vip_gets_reply() {
    let broadcast = who_has(VIP4, (NEIGHBOUR, NEIGHBOUR4));
    let unicast = arp(ArpOperation::REQUEST, mac(1, 0), (NEIGHBOUR, NEIGHBOUR4), (mac(1, 0), VIP4));
    assert_arp_reply("broadcast", broadcast.clone(), NEIGHBOUR4);
    assert_arp_reply("unicast request", unicast, NEIGHBOUR4);
    assert_arp_reply("ARP probe (RFC 5227)", who_has(VIP4, (NEIGHBOUR, Ipv4Addr::UNSPECIFIED)), Ipv4Addr::UNSPECIFIED);
    assert_arp_reply("padded to the minimum frame size", [broadcast, vec![0; 18]].concat(), NEIGHBOUR4);
}

#[test]
fn other_arp_packets_pass_to_kernel() {
    let request = who_has(VIP4, (NEIGHBOUR, NEIGHBOUR4));
    case_of("VIP not held", request.clone()).ends(Reason::OtherHost);
    held("VIP held on another interface", request.clone()).with(|tables| tables.ingress = 1).ends(Reason::OtherHost);
    held("request for another address", who_has(Ipv4Addr::new(198, 51, 100, 2), (NEIGHBOUR, NEIGHBOUR4)))
        .ends(Reason::OtherHost);
    held("ARP announcement", who_has(VIP4, (NEIGHBOUR, VIP4))).ends(Reason::OtherHost);
    let reply = |to| arp(ArpOperation::REPLY, to, (NEIGHBOUR, NEIGHBOUR4), (mac(1, 0), VIP4));
    held("ARP reply", reply(mac(1, 0))).ends(Reason::NotIp);
    held("ARP reply by broadcast", reply(BROADCAST)).ends(Reason::OtherHost);
    let to_another = arp(ArpOperation::REQUEST, mac(2, 0), (NEIGHBOUR, NEIGHBOUR4), ([0; 6], VIP4));
    held("request to the MAC address of another host", to_another).ends(Reason::OtherHost);
    held("request in a VLAN that the host lacks", tagged(&request, 100)).ends(Reason::OtherHost);
    held("sender MAC address is a multicast address", who_has(VIP4, (BROADCAST, NEIGHBOUR4))).ends(Reason::OtherHost);
    // Hardware type, protocol type and address lengths.
    for at in [14, 15, 16, 17, 18, 19] {
        let mut odd = request.clone();
        odd[at] ^= 0x10;
        held("other hardware type, protocol or address length", odd).ends(Reason::OtherHost);
    }
    for len in 14..request.len() {
        held("truncated request", request[..len].to_vec()).ends(Reason::OtherHost);
    }
}

#[test]
fn solicitation_for_held_vip_gets_advertisement() {
    let request = solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &source_option(NEIGHBOUR));
    let nonce = [&source_option(NEIGHBOUR)[..], &[14, 1, 1, 2, 3, 4, 5, 6]].concat();
    let long = [&[14, 2][..], &[7; 14]].concat();
    for (label, frame) in [
        ("with the source link-layer address option", request.bytes()),
        ("without options", solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &[]).bytes()),
        ("with a nonce", solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &nonce).bytes()),
        ("with a 16-byte option", solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &long).bytes()),
        ("with padding", [request.bytes(), vec![0; 5]].concat()),
        ("unicast solicitation", Packet { dst: VIP6.into(), ..request.to(mac(1, 0)) }.bytes()),
    ] {
        assert_advertisement(held(label, frame), (NEIGHBOUR, NEIGHBOUR6), true);
    }
}

#[test]
fn duplicate_address_detection_gets_multicast_advertisement() {
    for options in [&[][..], &[14, 1, 1, 2, 3, 4, 5, 6]] {
        let request = solicitation(VIP6, NEIGHBOUR, Ipv6Addr::UNSPECIFIED, options);
        let case = held("duplicate address detection", request.bytes());
        assert_advertisement(case, (group_mac(ALL_NODES), ALL_NODES), false);
    }
}

#[test]
fn other_solicitations_pass_to_kernel() {
    let option = source_option(NEIGHBOUR);
    let request = solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &option);
    let passes = |label, packet: &Packet| held(label, packet.bytes()).ends(Reason::OtherHost);
    case_of("VIP not held", request.bytes()).ends(Reason::OtherHost);
    passes("solicitation for another address", &solicitation(Ipv6Addr::LOCALHOST, NEIGHBOUR, NEIGHBOUR6, &option));
    passes("hop limit 254", &request.clone().ttl(254));
    passes("in a VLAN that the host lacks", &request.clone().tags(&[100]));
    passes("with an extension header", &request.clone().extensions(&[fixtures::packet::Extension::HopByHop]));
    passes("source is a multicast address", &solicitation(VIP6, NEIGHBOUR, ALL_NODES, &option));
    passes("source MAC address is a multicast address", &request.clone().from([3; 6]));
    passes("to the wrong solicited-node group", &Packet { dst: solicited_node(NEIGHBOUR6).into(), ..request.clone() });
    passes(
        "unspecified source with a link-layer address option",
        &solicitation(VIP6, NEIGHBOUR, Ipv6Addr::UNSPECIFIED, &option),
    );
    passes("option with length 0", &solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &[1, 0, 0, 0, 0, 0, 0, 0]));
    passes("option longer than the packet", &solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &[1, 2, 0, 0, 0, 0, 0, 0]));
    passes("truncated option", &solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &[1, 1, 0, 0]));
    passes("three options", &solicitation(VIP6, NEIGHBOUR, NEIGHBOUR6, &[&option[..], &option, &option].concat()));
    let frame = request.bytes();
    for at in 54..frame.len() {
        let mut damaged = frame.clone();
        damaged[at] ^= 0x40;
        held("one bit flipped", damaged).ends(Reason::OtherHost);
    }
    for len in 54..frame.len() {
        held("truncated solicitation", frame[..len].to_vec()).ends(Reason::OtherHost);
    }
    let unicast = Packet { dst: VIP6.into(), ..request.to(mac(1, 0)) };
    case_of("unicast solicitation, VIP not held", unicast.bytes()).ends(Reason::NdPass);
    held("unicast solicitation with hop limit 64", unicast.ttl(64).bytes()).ends(Reason::IcmpUnsupported);
}

#[test]
fn eviction_ends_the_replies_only_of_a_node_without_agent() {
    let cases = [(4, 0, true), (6, 0, false), (29, HeldVip::RESTARTING, true), (31, HeldVip::RESTARTING, false)];
    for vip in [VIP4.into(), VIP6.into()] {
        for (agent_age_s, flags, keeps) in cases {
            let case = held("probe", probe(vip, NEIGHBOUR, 1)).with(|tables| {
                tables.held.values_mut().for_each(|held| *held |= flags);
                tables.local_status.agent.store(tables.now.get() - agent_age_s * 1_000_000_000);
            });
            let is_answered = |frame: &[u8]| send(&case.tables, frame).verdict.reason != Reason::OtherHost;
            assert!(is_answered(&case.input), "a plain probe evicts no holder");
            assert_eq!(is_answered(&marked_probe(vip, NEIGHBOUR, EVICTION_MARK)), keeps, "{vip}, {agent_age_s} s");
            assert_eq!(is_answered(&case.input), keeps, "{vip}, {agent_age_s} s");
        }
    }
}
