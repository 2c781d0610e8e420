//! Fragments: all fragments of a packet go to one node. It applies the first fragment's decision to the others.

use fixtures::decode::{Body, decode};
use fixtures::node;
use fixtures::node::{mac, send, tuple};
use fixtures::packet::{Extension, Packet, ROUTER, echo, tcp, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::pipeline::mark::Mark;
use redirector_ebpf::reason::Reason;

/// Three fragments of a packet with 1,000 bytes of payload.
fn in_fragments(packet: Packet) -> Vec<Vec<u8>> {
    packet.sized(1_000).fragments(0x77, 400)
}

fn sip() -> Packet {
    udp("192.0.2.7:40000", "198.51.100.1:5060")
}

#[test]
fn later_fragments_follow_the_first() {
    for (label, packet) in [
        ("UDP, stateful service", sip()),
        ("TCP, stateless service", tcp("192.0.2.7:40000", "198.51.100.1:80")),
        ("UDP over IPv6", udp("[2001:db8:7::7]:40000", "[2001:db8:100::1]:5060")),
        ("tagged", sip().tags(&[4, 5])),
        ("IPv4 options", sip().options(12)),
        (
            "IPv6 extension header",
            udp("[2001:db8:7::7]:1", "[2001:db8:100::1]:5060").extensions(&[Extension::HopByHop]),
        ),
    ] {
        let tables = node::with_ranks([1, 0, 0, 0]);
        let fragments = in_fragments(packet);
        assert_eq!(
            send(&tables, &fragments[1]).verdict.reason,
            Reason::FragmentWithoutFirst,
            "{label}: later fragment before the first"
        );
        let first = send(&tables, &fragments[0]);
        assert_eq!(first.verdict.reason, Reason::Served, "{label}: {first:?}");
        for later in &fragments[1..] {
            let done = send(&tables, later);
            assert_eq!((done.verdict.reason, done.context.backend), (Reason::Served, first.context.backend), "{label}");
            let one = decode(&first.bytes);
            let other = decode(&done.bytes);
            assert_eq!((one.to, one.from, &one.tags), (other.to, other.from, &other.tags), "{label}");
            assert!(other.outer().fragment);
        }
    }
}

#[test]
fn fragments_with_options_after_fragment_header_are_served() {
    let tables = node::with_ranks([1, 0, 0, 0]);
    // The fragmented part starts with a destination options header. UDP follows it.
    let whole = udp("[2001:db8:7::7]:40000", "[2001:db8:100::1]:5060").sized(800);
    let body = whole.clone().extensions(&[Extension::Destination(0)]).ip_bytes()[40..].to_vec();
    let packet = fixtures::packet::raw(whole.src, whole.dst, 60, body);
    let [first, second, third] = &packet.fragments(5, 400)[..] else { panic!("three fragments") };
    let served = send(&tables, first);
    assert_eq!(served.verdict.reason, Reason::Served);
    for later in [second, third] {
        let done = send(&tables, later);
        assert_eq!((done.verdict.reason, done.context.backend), (Reason::Served, served.context.backend));
    }
}

#[test]
fn fragment_of_another_packet_does_not_match() {
    let tables = node::with_ranks([1, 0, 0, 0]);
    send(&tables, &sip().sized(1_000).fragments(1, 400)[0]);
    for (label, later) in [
        ("another fragment id", sip().sized(1_000).fragments(2, 400)[1].clone()),
        ("another protocol", tcp("192.0.2.7:40000", "198.51.100.1:80").sized(1_000).fragments(1, 400)[1].clone()),
        ("another client", udp("192.0.2.8:40000", "198.51.100.1:5060").sized(1_000).fragments(1, 400)[1].clone()),
    ] {
        assert_eq!(send(&tables, &later).verdict.reason, Reason::FragmentWithoutFirst, "{label}");
    }
    assert_eq!(send(&tables, &sip().sized(1_000).fragments(1, 400)[2]).verdict.reason, Reason::Served);
}

#[test]
fn fragments_are_encapsulated_with_one_source_port() {
    let tables = node::with_ranks([1, 0, 0, 0]);
    let fragments = in_fragments(tcp("192.0.2.7:40000", "198.51.100.10:3"));
    let port = |frame: &[u8]| {
        let done = send(&tables, frame);
        assert_eq!(done.verdict.reason, Reason::Served);
        let seen = decode(&done.bytes);
        let Body::Tunnel(Some(udp)) = &seen.outer().body else { panic!("{seen:?}") };
        assert!(seen.inner().fragment && seen.outer().dont_fragment);
        udp.source_port
    };
    let first = port(&fragments[0]);
    assert!(
        fragments[1..].iter().all(|later| port(later) == first),
        "fragments of one packet have different outer source ports"
    );
}

/// A packet whose flow and fragments hash to different slots, with both slots.
fn slots(tables: &MemoryTables) -> (Packet, usize, usize) {
    let node = &tables.desired.node;
    (40_000..u16::MAX)
        .map(|client| {
            let packet = udp(&format!("192.0.2.7:{client}"), "198.51.100.1:5060");
            let tuple = tuple((packet.src, client), (packet.dst, 5_060), 17);
            let flow = FlowHash::of(&node.hash_key, &tuple, false).slot(node.slot_mask);
            let fragments = FlowHash::of_fragment(&node.hash_key, &tuple, false).slot(node.slot_mask);
            (packet, flow as usize, fragments as usize)
        })
        .find(|(_, flow, fragments)| flow != fragments)
        .expect("some client port gives two different slots")
}

/// A node, with these owners for the flow's slot and for the fragments' slot.
fn node_with_owners(me: u8, flow_owner: u8, fragment_owner: u8) -> (MemoryTables, Packet) {
    let mut tables = node::node(me);
    node::set_only_backend(&mut tables, "l2/a");
    let (packet, flow, fragments) = slots(&tables);
    tables.desired.slots[flow].ranks = [flow_owner, 0, 0, 0];
    tables.desired.slots[fragments].ranks = [fragment_owner, 0, 0, 0];
    (tables, packet)
}

#[test]
fn fragments_go_through_owner_of_their_slot_to_owner_of_the_flow() {
    let (entry, packet) = node_with_owners(1, 2, 3);
    for fragment in in_fragments(packet.clone()) {
        let done = send(&entry, &fragment);
        assert_eq!((done.verdict.reason, done.context.owner), (Reason::Forwarded, 3));
    }
    // Node 1 owns the fragments' slot. It forwards all of them to the flow's owner.
    let (middle, packet) = node_with_owners(1, 2, 1);
    for fragment in in_fragments(packet) {
        let done = send(&middle, &fragment);
        assert_eq!(done.context.owner, 2);
        let seen = decode(&done.bytes);
        assert_eq!((seen.to, seen.from, seen.mark), (mac(2, 0), mac(1, 0), Some(Mark::open(0))));
    }
}

/// The decision may be that for an older packet with this identification.
#[test]
fn node_uses_its_decision_only_for_fragments_from_the_owner_of_their_slot() {
    let (tables, packet) = node_with_owners(1, 1, 2);
    let passed_on = in_fragments(packet.clone().marked(2, Mark::open(0)));
    assert_eq!(send(&tables, &passed_on[0]).verdict.reason, Reason::Served);
    assert_eq!(send(&tables, &in_fragments(packet)[1]).verdict.reason, Reason::Forwarded);
    assert_eq!(send(&tables, &passed_on[1]).verdict.reason, Reason::Served);
}

#[test]
fn later_fragment_is_not_passed_on_without_a_greater_mark() {
    // With inconsistent slot tables, each of the two nodes forwards the first fragment to the other.
    let (tables, packet) = node_with_owners(1, 2, 1);
    assert_eq!(send(&tables, &in_fragments(packet.clone())[0]).verdict.reason, Reason::ForwardedFinal);
    for forwarded in [packet.clone().final_from(2), packet.marked(2, Mark::open(0))] {
        assert_eq!(send(&tables, &in_fragments(forwarded)[1]).verdict.reason, Reason::FragmentWithoutFirst);
    }
}

#[test]
fn each_fragment_of_an_echo_request_gets_its_reply_once() {
    for request in [echo("192.0.2.7", "198.51.100.1", 7), echo("2001:db8:7::7", "2001:db8:100::10", 7)] {
        let tables = node::with_ranks([2, 0, 0, 0]);
        let reply = request.clone().reversed().ttl(64).from(mac(1, 0)).to(ROUTER);
        let fragments = in_fragments(request);
        for (fragment, expected) in fragments.iter().zip(in_fragments(reply)) {
            let done = send(&tables, fragment);
            assert_eq!((done.verdict.reason, done.bytes), (Reason::IcmpEchoReplySent, expected));
        }
        // Another VIP may have returned it.
        assert_eq!(send(&tables, &fragments[1]).verdict.reason, Reason::FragmentWithoutFirst);
    }
}

/// A floating VIP has no service, and only its holder's kernel accepts it.
#[test]
fn fragments_without_a_service_pass_to_the_kernel_of_their_first_node() {
    let tables = node::with_ranks([2, 0, 0, 0]);
    for (packet, reason) in [
        (udp("192.0.2.7:40000", "198.51.100.3:53"), Reason::NoServicePass),
        (echo("192.0.2.7", "198.51.100.4", 7), Reason::IcmpEchoPass),
    ] {
        for fragment in in_fragments(packet) {
            let done = send(&tables, &fragment);
            assert_eq!((done.verdict.reason, done.bytes), (reason, fragment));
        }
    }
}
