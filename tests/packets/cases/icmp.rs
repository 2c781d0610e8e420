//! ICMP echo requests and errors.

use etherparse::{IcmpEchoHeader, Icmpv4Type, Icmpv6Type};
use fixtures::decode::Body;
use fixtures::node;
use fixtures::node::{mac, mac_of};
use fixtures::packet::{Layer, Packet, ROUTER, echo, tcp, too_big, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::LocalNode;

use super::{case, only, sip};

#[test]
fn echo_request_is_handled_as_configured() {
    let input = echo("192.0.2.7", "198.51.100.1", 77).options(8).tags(&[3]).ttl(1);
    let out = case("replied", &input).leaves(Reason::IcmpEchoReplySent, 0);
    assert_eq!((out.to, out.from, &out.tags[..]), (ROUTER, mac(1, 0), &[3][..]));
    assert_eq!((out.outer().src, out.outer().dst, out.outer().ttl), (input.dst, input.src, 64));
    let Body::Icmp4(icmp, payload) = &out.outer().body else { panic!() };
    let Icmpv4Type::EchoReply(header) = &icmp.icmp_type else { panic!() };
    assert_eq!((header.id, header.seq, payload), (77, 1, &input.payload));

    // The standard cluster has an ICMP service on this IPv6 address. Remove it.
    let bare = |tables: &mut MemoryTables| tables.desired.services.retain(|key, _| key.protocol != 1);
    let input6 = echo("2001:db8:7::7", "2001:db8:100::1", 77);
    let out = case("replied, IPv6", &input6).with(bare).leaves(Reason::IcmpEchoReplySent, 0);
    let Body::Icmp6(icmp, _) = &out.outer().body else { panic!() };
    assert!(matches!(icmp.icmp_type, Icmpv6Type::EchoReply(_)));
    assert_eq!((out.outer().src, out.outer().dst, out.outer().ttl), (input6.dst, input6.src, 64));

    case("dropped", &echo("192.0.2.7", "198.51.100.2", 7)).ends(Reason::IcmpEchoDrop);
    case("passed", &echo("192.0.2.7", "198.51.100.4", 7)).ends(Reason::IcmpEchoPass);
    for input in [echo("192.0.2.7", "198.51.100.3", 7), input6] {
        let out = case("served by the ICMP service", &input).with(only("l2/a")).leaves(Reason::Served, 0);
        assert_eq!((out.to, out.outer().dst), (mac_of("10.0.1.1".parse().unwrap()), input.dst));
    }
    let reply = echo("192.0.2.7", "198.51.100.1", 7).reversed();
    let reply = Packet { src: reply.dst, dst: reply.src, ..reply };
    case("echo reply sent to a VIP", &reply).ends(Reason::IcmpUnsupported);
}

#[test]
fn reply_to_an_echo_request_of_zeros_has_a_valid_checksum() {
    let layer = Layer::Icmp4(Icmpv4Type::EchoRequest(IcmpEchoHeader { id: 0, seq: 0 }));
    let input = Packet { layer, payload: vec![0; 16], ..echo("192.0.2.7", "198.51.100.1", 0) };
    let out = case("all words are zero", &input).leaves(Reason::IcmpEchoReplySent, 0);
    assert!(matches!(&out.outer().body, Body::Icmp4(icmp, _) if icmp.checksum == 0xffff));
}

/// Any router may send an ICMP error about a backend's packet. It must reach the backend of the quoted flow.
#[test]
fn icmp_error_reaches_backend_of_quoted_flow() {
    for (label, flow, router) in [
        ("TCP", tcp("192.0.2.7:40000", "198.51.100.1:80"), "203.0.113.200"),
        ("TCP to a port range", tcp("192.0.2.9:40000", "198.51.100.1:8003"), "203.0.113.200"),
        ("TCP with options in the quote", tcp("192.0.2.7:40000", "198.51.100.1:80").options(16), "203.0.113.200"),
        ("TCP over IPv6", tcp("[2001:db8:7::7]:40000", "[2001:db8:100::1]:80"), "2001:db8:66::1"),
        ("echo", echo("192.0.2.7", "198.51.100.3", 99), "203.0.113.200"),
        ("echo over IPv6", echo("2001:db8:7::7", "2001:db8:100::1", 99), "2001:db8:66::1"),
    ] {
        let tables = node::node(1);
        let served = node::send(&tables, &flow.bytes());
        assert_eq!(served.verdict.reason, Reason::Served, "{label}");
        let error = too_big(router, &flow.reversed());
        let out = case(label, &error).leaves(Reason::Served, served.verdict.interface);
        assert_eq!(out.to, node::backend_mac(&tables, served.context.backend), "{label}");
        assert_eq!((out.outer().src, out.outer().dst), (error.src, error.dst));
    }
}

#[test]
fn icmp_error_follows_flow_entry_and_adds_none() {
    let mut tables = node::with_ranks([1, 0, 0, 0]);
    let flow = udp("192.0.2.7:40000", "198.51.100.1:5060");
    let first = node::send(&tables, &flow.bytes());
    assert_eq!(first.notes, [Reason::FlowInserted]);
    // From here on, new flows get another backend.
    let other = if first.context.backend == node::backend(&tables, "l2/a") { "l2/b" } else { "l2/a" };
    node::set_only_backend(&mut tables, other);
    let other = node::backend(&tables, other);
    let error = node::send(&tables, &too_big("203.0.113.200", &flow.reversed()).bytes());
    assert_eq!(
        (error.verdict.reason, error.context.backend, error.notes.len()),
        (Reason::Served, first.context.backend, 0)
    );
    // An error about an unknown flow goes to the backend of its Maglev entry.
    let unknown = too_big("203.0.113.200", &udp("192.0.2.8:40000", "198.51.100.1:5060").reversed());
    let unknown = node::send(&tables, &unknown.bytes());
    assert_eq!((unknown.verdict.reason, unknown.context.backend, unknown.notes.len()), (Reason::Served, other, 0));
}

/// ICMP errors open no flow. So path MTU discovery works also while new flows are denied.
#[test]
fn icmp_errors_are_exempt_from_new_flow_limits() {
    let error = |client| too_big("203.0.113.200", &sip(client).reversed()).bytes();
    let flow = |client| sip(client).bytes();
    for (label, limit, denied) in [
        ("new flows of the node", (|node| node.new_flows = 10) as fn(&mut LocalNode), Reason::NewFlowLimit),
        ("new flows of a source", |node| node.new_flows_per_source = 10, Reason::SourceLimit),
        ("shed level 3", |node| node.shed_level = 3, Reason::ShedNewFlow),
    ] {
        let mut tables = node::with_ranks([1, 0, 0, 0]);
        limit(&mut tables.desired.node);
        if denied == Reason::ShedNewFlow {
            // The service has priority critical, which is never shed. Give it priority high.
            tables.desired.ranges.values_mut().for_each(|service| service.class = 1);
        } else {
            for client in 0..50 {
                assert_eq!(node::send(&tables, &error(client)).verdict.reason, Reason::Served, "{label}");
            }
            assert_eq!(
                node::send(&tables, &flow(100)).verdict.reason,
                Reason::Served,
                "{label}: ICMP errors used up the limit"
            );
        }
        assert_eq!(node::send(&tables, &flow(101)).verdict.reason, denied, "{label}");
        assert_eq!(node::send(&tables, &error(102)).verdict.reason, Reason::Served, "{label}");
    }
}

#[test]
fn icmp_error_without_valid_quote_is_dropped() {
    let response = tcp("192.0.2.7:40000", "198.51.100.1:80").reversed();
    let error = too_big("203.0.113.200", &response);
    let no_vip = too_big("203.0.113.200", &Packet { src: "198.51.100.9".parse().unwrap(), ..response.clone() });
    case("quoted source is no VIP", &Packet { dst: error.dst, ..no_vip }).ends(Reason::IcmpBadQuote);
    let mut short = error.clone();
    short.payload.truncate(27);
    case("truncated quote", &short).ends(Reason::IcmpBadQuote);
    let optioned = too_big("203.0.113.200", &response.clone().options(40));
    let cut = Packet { payload: optioned.payload[..40].to_vec(), ..optioned };
    case("quote truncated within its IPv4 options", &cut).ends(Reason::IcmpBadQuote);
    let mut later = error.clone();
    later.payload[7] = 9;
    case("quote of a later fragment", &later).ends(Reason::IcmpBadQuote);
    let mut gre = error.clone();
    gre.payload[9] = 47;
    case("quote of GRE", &gre).ends(Reason::IcmpBadQuote);
    let layer = Layer::Icmp4(Icmpv4Type::Unknown { type_u8: 13, code_u8: 0, bytes5to8: [0; 4] });
    case("ICMP timestamp request", &Packet { layer, ..error }).ends(Reason::IcmpUnsupported);
    let v6 = too_big("2001:db8:66::1", &tcp("[2001:db8:7::7]:40000", "[2001:db8:100::1]:80").reversed());
    let other_vip = Packet { dst: "2001:db8:100::10".parse().unwrap(), ..v6 };
    case("quoted source is another VIP, IPv6", &other_vip).ends(Reason::IcmpBadQuote);
}
