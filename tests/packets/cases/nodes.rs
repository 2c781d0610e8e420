//! Forwarding between nodes: by MAC address within a segment, with a forward header across routers.

use std::sync::Arc;

use fixtures::decode::{Body, decode};
use fixtures::node;
use fixtures::node::{Family, mac, mac_of, send};
use fixtures::packet::{Packet, ROUTER, tcp, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::pipeline::mark::Mark;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::trace::switch;

use super::{case, case_of, ranks};

fn https() -> Packet {
    tcp("192.0.2.7:40000", "198.51.100.1:443")
}

/// A node whose slots all have these owners and this previous owner.
fn at(me: u8, order: [u8; 4], previous: u8) -> MemoryTables {
    at_in(Family::V4, me, order, previous)
}

/// Like [`at`], with this address family between nodes.
fn at_in(family: Family, me: u8, order: [u8; 4], previous: u8) -> MemoryTables {
    let mut tables = node::node_in(family, me);
    node::set_ranks(&mut tables, order);
    node::set_only_backend(&mut tables, "l2/a");
    tables.desired.slots.iter_mut().for_each(|slot| slot.previous = previous);
    tables
}

#[test]
fn first_live_rank_gets_an_unknown_flow() {
    let slot_with = |label, order, down: &[u8]| {
        case(label, &super::sip(40_000)).with(|tables| {
            node::set_ranks(tables, order);
            node::set_only_backend(tables, "l2/a");
            down.iter().for_each(|node| tables.desired.alive.set(*node, false));
        })
    };
    for (label, order, down) in [
        ("primary owner is another node", [2, 1, 0, 0], &[][..]),
        ("primary down, secondary serves", [3, 2, 1, 0], &[3]),
        ("only the fourth owner alive", [3, 0, 4, 2], &[3, 4]),
    ] {
        let out = slot_with(label, order, down).leaves(Reason::Forwarded, 0);
        assert_eq!((out.to, out.from), (mac(2, 0), mac(1, 0)));
        assert_eq!((out.ips.len(), out.outer().ttl), (1, 62));
    }
    for (label, order, down) in [
        ("primary owner is this node", [1, 2, 3, 4], &[][..]),
        ("owners before this node down", [2, 3, 1, 4], &[2, 3]),
        ("no owner alive", [2, 3, 0, 0], &[2, 3]),
        ("slot without owners", [0; 4], &[]),
    ] {
        slot_with(label, order, down).counting(&[Reason::FlowInserted]).leaves(Reason::Served, 0);
    }
    case("owner without a next hop", &super::sip(40_000))
        .with(ranks([200, 0, 0, 0]))
        .with(|tables| tables.desired.alive.set(200, true))
        .ends(Reason::NextHopUnresolved);
}

#[test]
fn packet_across_router_gets_forward_header() {
    for (family, next, (local, remote)) in [
        (Family::V4, "10.0.0.254", ("10.0.0.1", "10.3.0.3")),
        (Family::V6, "2001:db8::fffe", ("2001:db8::1", "2001:db8:3::3")),
    ] {
        let in_family = |tables: &mut MemoryTables| *tables = node::node_in(family, 1);
        let out = case("owner across a router", &https())
            .with(in_family)
            .with(ranks([3, 0, 0, 0]))
            .leaves(Reason::Forwarded, 0);
        assert_eq!(out.to, mac_of(next.parse().unwrap()));
        let [outer, inner] = &out.ips[..] else { panic!("{out:?}") };
        assert_eq!((outer.src, outer.dst), (local.parse().unwrap(), remote.parse().unwrap()));
        assert!(outer.dont_fragment);
        let Body::Tunnel(Some(udp)) = &outer.body else { panic!() };
        assert_eq!((udp.destination_port, udp.checksum), (4199, 0));
        assert_eq!((inner.dst, inner.ttl), ("198.51.100.1".parse().unwrap(), 62));
    }
}

/// Addresses a forwarded frame as the router in front of node 3 does.
fn routed_to_node_3(mut frame: Vec<u8>) -> Vec<u8> {
    frame[..6].copy_from_slice(&mac(3, 0));
    frame[6..12].copy_from_slice(&ROUTER);
    frame
}

/// Sends `packet` to node 1, which forwards it to `receiver`: node 2 in its segment, or node 3 behind the router.
fn forwarded(packet: &Packet, receiver: &MemoryTables) -> node::Done {
    let family = if receiver.desired.node.hop4 == Default::default() { Family::V6 } else { Family::V4 };
    let owner = receiver.desired.node.id;
    let done = send(&at_in(family, 1, [owner, 0, 0, 0], 0), &packet.bytes());
    assert_eq!(done.verdict.reason, Reason::Forwarded);
    send(receiver, &if owner == 3 { routed_to_node_3(done.bytes) } else { done.bytes })
}

#[test]
fn receiver_opens_a_forwarded_connection_of_any_slot() {
    // In the receivers' slot tables, another node owns the slot.
    let segment = forwarded(&https().syn(), &at(2, [1, 0, 0, 0], 0));
    assert_eq!(segment.verdict.reason, Reason::Served);
    for family in [Family::V4, Family::V6] {
        let routed = forwarded(&https().syn(), &at_in(family, 3, [1, 2, 0, 0], 0));
        assert_eq!((routed.verdict.reason, routed.context.forwarded_by.sender()), (Reason::Served, 1), "{family:?}");
        let seen = decode(&routed.bytes);
        assert_eq!((seen.ips.len(), seen.outer().ttl), (1, 61), "no forward header, and one TTL step per node");
    }
}

#[test]
fn trace_names_the_node_that_forwarded_a_packet() {
    let mut receiver = at(2, [1, 0, 0, 0], 0);
    receiver.desired.node.trace = switch::LOG;
    let traced = forwarded(&https().syn(), &receiver);
    assert_eq!((traced.verdict.reason, traced.context.forwarded_by.sender()), (Reason::Served, 1));
}

#[test]
fn unknown_flow_is_forwarded_to_previous_owner() {
    let third = forwarded(&https(), &at(2, [2, 0, 0, 0], 3));
    assert_eq!((third.verdict.reason, third.context.owner), (Reason::ForwardedFinal, 3));
    let asked = send(&at(3, [2, 0, 0, 0], 3), &routed_to_node_3(third.bytes));
    assert_eq!((asked.context.forwarded_by.sender(), asked.context.forwarded_by.mark()), (2, Mark::ask(1)));
    assert_eq!((asked.verdict.reason, asked.context.owner), (Reason::ForwardedFinal, 2));

    let opened = forwarded(&https().syn(), &at(2, [2, 0, 0, 0], 3));
    assert_eq!(opened.verdict.reason, Reason::Served, "a SYN is served by the new owner");
    let mut with_down = at(2, [2, 0, 0, 0], 3);
    with_down.desired.alive.set(3, false);
    let served = forwarded(&https(), &with_down);
    assert_eq!(served.verdict.reason, Reason::Served, "served by the new owner while the previous owner is down");
}

#[test]
fn marked_packet_keeps_its_length_and_has_the_senders_own_mac() {
    for packet in [https(), tcp("[2001:db8:7::7]:1", "[2001:db8:100::1]:443").tos(0xb8)] {
        let done = send(&at(1, [1, 0, 0, 0], 2), &packet.bytes());
        assert_eq!(done.bytes, packet.clone().ttl(62).marked(1, Mark::ask(1)).to(mac(2, 0)).bytes());

        let served = send(&at(1, [3, 0, 0, 0], 3), &packet.clone().final_from(2).bytes());
        assert_eq!(served.bytes, send(&at(1, [1, 0, 0, 0], 0), &packet.bytes()).bytes);
    }
}

#[test]
fn previous_owner_serves_known_flow_and_forwards_unknown() {
    let mut tables = at(1, [1, 0, 0, 0], 0);
    assert_eq!(send(&tables, &https().syn().bytes()).verdict.reason, Reason::Served);
    tables.desired.slots.iter_mut().for_each(|slot| (slot.ranks, slot.previous) = ([2, 0, 0, 0], 1));
    let known = send(&tables, &https().bytes());
    assert_eq!((known.verdict.reason, known.context.has_flow_entry), (Reason::Served, true));
    let unknown = send(&tables, &tcp("192.0.2.7:41111", "198.51.100.1:443").bytes());
    assert_eq!(unknown.verdict.reason, Reason::Forwarded);
}

#[test]
fn invalid_forward_header_is_dropped() {
    let valid = routed_to_node_3(send(&at(1, [3, 0, 0, 0], 0), &https().bytes()).bytes);
    // Offsets: the forward header starts at 42 (Ethernet 14, IPv4 20, UDP 8), the inner packet at 66.
    let changed = |at: usize, value: u8| {
        let mut frame = valid.clone();
        frame[at] = value;
        frame
    };
    let mut without_service = changed(60, 0xff);
    without_service[88] = 0xfe;
    for (label, frame, reason) in [
        ("unknown version", changed(44, 2), Reason::ForwardMalformed),
        ("no mark", changed(45, 0), Reason::ForwardMalformed),
        ("mark of a delivery", changed(45, 15), Reason::ForwardMalformed),
        ("wrong magic", changed(42, 0), Reason::ForwardMalformed),
        ("another cluster", changed(53, 8), Reason::ForwardMalformed),
        ("reserved byte set", changed(48, 1), Reason::ForwardMalformed),
        ("key id changed after authentication", changed(47, 0x55), Reason::ForwardBadAuth),
        ("inner packet neither IPv4 nor IPv6", changed(66, 0x55), Reason::ForwardMalformed),
        ("truncated", valid[..14 + 20 + 8 + 20].to_vec(), Reason::MalformedIpv4),
        ("sender id of no member", changed(46, 99), Reason::ForwardUnknownNode),
        ("sender id of the receiver", changed(46, 3), Reason::ForwardUnknownNode),
        ("sender id of another member", changed(46, 2), Reason::ForwardUnknownNode),
        ("source address of no member", changed(29, 99), Reason::ForwardUnknownNode),
        ("wrong authentication tag", changed(60, 0xff), Reason::ForwardBadAuth),
        ("mark changed after authentication", changed(45, 2), Reason::ForwardBadAuth),
        ("inner flow changed after authentication", changed(87, 0x01), Reason::ForwardBadAuth),
        ("inner destination is no VIP", changed(85, 99), Reason::TunnelNotVip),
        ("wrong authentication tag, port without a service", without_service, Reason::ForwardBadAuth),
        ("UDP to another port", udp("10.0.0.77:5000", "10.3.0.3:4200").to(mac(3, 0)).bytes(), Reason::NotVip),
    ] {
        case_of(label, frame).with(|tables| *tables = at(3, [3, 0, 0, 0], 0)).ends(reason);
    }
}

#[test]
fn reply_to_forwarded_packet_uses_kernel_route() {
    let long = https().sized(1_470).from(mac(1, 0)).to(mac(2, 0));
    let mut tables = at(2, [2, 0, 0, 0], 0);
    Arc::make_mut(&mut tables.desired.paths).values_mut().for_each(|path| path.mtu = 1_400);
    let via_kernel = send(&tables, &long.bytes());
    assert_eq!(via_kernel.verdict.reason, Reason::ReplyViaKernel);
    assert_eq!(decode(&via_kernel.bytes).to, mac(2, 0), "the kernel accepts only frames with its own MAC address");
    let client = redirector_tables::address::address("192.0.2.7".parse().unwrap());
    let next_hop = redirector_tables::address::mac_word([2, 5, 5, 5, 5, 5]);
    tables.routes.insert(client, redirector_ebpf::tables::Route::new(1, 0, next_hop));
    let done = send(&tables, &long.bytes());
    assert_eq!((done.verdict.reason, done.verdict.interface), (Reason::IcmpTooBigSent, 1));
    let seen = decode(&done.bytes);
    assert_eq!((seen.to, seen.from), ([2, 5, 5, 5, 5, 5], mac(2, 1)));
}

/// Switches and hypervisors with spoof checks drop frames from any other address.
#[test]
fn marked_packet_in_a_forward_header_has_the_interfaces_own_mac_address() {
    let mut config = node::configuration(1);
    config.members.iter_mut().for_each(|member| member.forward = redirector_config::Forward::Udp);
    let mut tables = node::tables(&config);
    tables.desired.slots.iter_mut().for_each(|slot| (slot.ranks, slot.previous) = ([1, 0, 0, 0], 2));
    let done = send(&tables, &https().bytes());
    assert_eq!((done.verdict.reason, decode(&done.bytes).from), (Reason::ForwardedFinal, mac(1, 0)));
}
