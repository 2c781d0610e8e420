//! Choice of the service by address and port, and the default action for packets without one.

use etherparse::{Icmpv4Type, Icmpv6Type};
use fixtures::decode::{Body, Ip, Seen, decode};
use fixtures::node;
use fixtures::node::mac;
use fixtures::packet::{Extension, ROUTER, echo, raw, tcp, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::{MaglevEntry, Route};
use redirector_tables::address::{address, mac_word};

use super::{case, only};

const CLIENT: &str = "192.0.2.7:40000";
const CLIENT6: &str = "[2001:db8:7::7]:40000";

#[test]
fn service_matches_exact_port_range_or_all_ports() {
    for (label, port) in [
        ("exact port", 80),
        ("first port of a range", 8_000),
        ("middle of a range", 8_005),
        ("last port of a range", 8_010),
    ] {
        case(label, &tcp(CLIENT, &format!("198.51.100.1:{port}"))).with(only("l2/a")).leaves(Reason::Served, 0);
    }
    for (label, port) in [("port before a range", 7_999), ("port after a range", 8_011), ("port without a service", 81)]
    {
        case(label, &tcp(CLIENT, &format!("198.51.100.1:{port}"))).ends(Reason::NoServiceDrop);
    }
    case("port of a TCP service, but UDP", &udp(CLIENT, "198.51.100.1:80")).ends(Reason::NoServiceDrop);
    for port in [0, 1, 53, 65_535] {
        let input = udp(CLIENT, &format!("198.51.100.4:{port}"));
        let out = case("service for all ports", &input).leaves(Reason::Served, 0);
        assert_eq!(out.ips.len(), 2);
    }
}

#[test]
fn most_specific_vip_prefix_wins() {
    // A packet for a pool with tunnels leaves with two IP headers.
    for (label, input, ip_headers) in [
        ("address in a VIP prefix", tcp(CLIENT, "203.0.113.9:80"), 1),
        ("single VIP inside the prefix", tcp(CLIENT, "203.0.113.5:80"), 2),
        ("address in an IPv6 VIP prefix", tcp(CLIENT6, "[2001:db8:200::abcd]:1"), 2),
    ] {
        assert_eq!(case(label, &input).with(only("l2/a")).leaves(Reason::Served, 0).ips.len(), ip_headers);
    }
    case("first address after the prefix", &tcp(CLIENT, "203.0.113.16:80")).ends(Reason::NotVip);
    case("address outside the IPv6 prefix", &tcp(CLIENT6, "[2001:db8:201::]:1")).ends(Reason::NotVip);
}

#[test]
fn nodes_own_address_is_served_by_the_kernel_although_a_vip_covers_it() {
    let config = node::parse(
        "[cluster]\nkey = \"000102030405060708090a0b0c0d0e0f\"\n[[interface]]\nname = \"eth0\"\n\
         [[interface]]\nname = \"eth1\"\n[[vip]]\naddress = \"10.0.0.0/24\"\n[[vip]]\naddress = \"10.50.0.1\"\n\
         [[service]]\nname = \"web\"\nvip = \"10.50.0.1\"\nprotocol = \"tcp\"\nports = 22\npool = \"web\"\n\
         [[pool]]\nname = \"web\"\n[[pool.backend]]\nname = \"b1\"\naddress = \"10.0.2.1\"\n\
         [[pool.backend.path]]\ninterface = \"eth0\"\n",
    );
    for (to, reason) in
        [("10.0.0.1:22", Reason::NotVip), ("10.0.0.2:22", Reason::NoServiceDrop), ("10.50.0.1:22", Reason::NotVip)]
    {
        case(to, &tcp(CLIENT, to)).with(|tables| *tables = node::tables(&config)).ends(reason);
    }
}

#[test]
fn packet_without_service_gets_default_action_of_vip() {
    case("drop", &tcp(CLIENT, "198.51.100.1:22")).ends(Reason::NoServiceDrop);
    case("pass", &tcp(CLIENT, "198.51.100.3:22")).ends(Reason::NoServicePass);
    let src = "192.0.2.7".parse().unwrap();
    let dst = "198.51.100.2".parse().unwrap();
    case("GRE gets no reply", &raw(src, dst, 47, vec![0; 20])).ends(Reason::NoServiceDrop);
    let reset = tcp(CLIENT, "198.51.100.2:22").rst();
    case("reset gets no reset", &reset).ends(Reason::NoServiceDrop);
    let limit_reached = |tables: &mut MemoryTables| {
        tables.desired.node.replies = 1;
        let first = node::send(tables, &tcp(CLIENT, "198.51.100.2:22").bytes());
        assert_eq!(first.verdict.reason, Reason::TcpResetSent);
    };
    case("reply limit reached", &tcp(CLIENT, "198.51.100.2:22")).with(limit_reached).ends(Reason::ReplyLimit);
}

/// Asserts that the reply returns to the router with the same VLAN tags, and gives its IP packet.
fn assert_returned<'a>(out: &'a Seen, dst: &str, tags: &[u16]) -> &'a Ip {
    assert_eq!((out.to, out.from, &out.tags[..]), (ROUTER, mac(1, 0), tags));
    assert_eq!(out.outer().dst, dst.parse::<std::net::SocketAddr>().unwrap().ip());
    out.outer()
}

#[test]
fn reset_has_numbers_of_rfc_9293() {
    for (client, vip) in [(CLIENT, "198.51.100.2:22"), (CLIENT6, "[2001:db8:100::1]:22")] {
        let check_reset = |label, input: &fixtures::packet::Packet, seq, ack, with_ack| {
            let out = case(label, input).leaves(Reason::TcpResetSent, 0);
            let Body::Tcp(tcp, rest) = &assert_returned(&out, client, &input.tags).body else { panic!() };
            assert_eq!((tcp.rst, tcp.ack, tcp.syn), (true, with_ack, false));
            assert_eq!((tcp.sequence_number, tcp.acknowledgment_number), (seq, ack));
            assert_eq!((tcp.source_port, tcp.destination_port, rest.len()), (22, 40_000, 0));
        };
        check_reset("SYN: the reset acknowledges sequence + 1", &tcp(client, vip).syn(), 0, 1_001, true);
        check_reset("ACK: the reset takes the acknowledgment number as sequence", &tcp(client, vip), 2_000, 0, false);
        let data = tcp(client, vip).tags(&[5, 6]).flags(|tcp| (tcp.ack, tcp.fin) = (false, true));
        check_reset("data and FIN without ACK", &data, 0, 1_000 + 15 + 1, true);
    }
    let input = tcp(CLIENT, "198.51.100.2:22").options(8).syn();
    let out = case("the reset has no IPv4 options", &input).leaves(Reason::TcpResetSent, 0);
    assert_eq!(out.outer().len, 40);
}

#[test]
fn port_unreachable_quotes_the_packet() {
    let input = udp(CLIENT, "198.51.100.2:53").sized(400).options(8).tags(&[9]);
    let out = case("UDP over IPv4", &input).leaves(Reason::IcmpUnreachableSent, 0);
    let Body::Icmp4(icmp, quote) = &assert_returned(&out, CLIENT, &[9]).body else { panic!() };
    use etherparse::icmpv4::DestUnreachableHeader::Port;
    assert_eq!(icmp.icmp_type, Icmpv4Type::DestinationUnreachable(Port));
    assert_eq!(quote[..], input.ip_bytes()[..28 + 8]);
}

/// RFC 4443, section 2.4: as much of the packet as fits into 1,280 bytes.
#[test]
fn icmpv6_error_quotes_as_much_as_fits() {
    let tables = node::node(1);
    let datagram = udp(CLIENT6, "[2001:db8:100::1]:53");
    let with_headers = datagram.clone().extensions(&[Extension::Destination(20)]).tags(&[5, 6]);
    for input in (0..40).chain(1_180..1_190).chain([1_452]).map(|len| datagram.clone().sized(len)).chain([with_headers])
    {
        let done = node::send(&tables, &input.bytes());
        let whole = input.ip_bytes();
        tables.now.set(tables.now.get() + 1_000_000_000);
        let out = decode(&done.bytes);
        let Body::Icmp6(icmp, quote) = &assert_returned(&out, CLIENT6, &input.tags).body else { panic!() };
        use etherparse::icmpv6::DestUnreachableCode::Port;
        assert_eq!(icmp.icmp_type, Icmpv6Type::DestinationUnreachable(Port));
        assert_eq!(quote[..], whole[..whole.len().min(1_280 - 48)]);
    }
}

/// With HSRP or VRRP, a router sends from its own MAC address, and may accept only the virtual one.
#[test]
fn reply_goes_to_the_next_hop_and_vlan_of_its_route() {
    const VIRTUAL: [u8; 6] = [0, 0, 0x5e, 0, 1, 7];
    for (input, reason) in [
        (echo("192.0.2.7", "198.51.100.1", 7), Reason::IcmpEchoReplySent),
        (tcp(CLIENT, "198.51.100.2:22"), Reason::TcpResetSent),
        (tcp(CLIENT6, "[2001:db8:100::1]:22"), Reason::TcpResetSent),
        (udp(CLIENT6, "[2001:db8:100::1]:53"), Reason::IcmpUnreachableSent),
        (tcp(CLIENT, "198.51.100.10:7").sized(1_400), Reason::IcmpTooBigSent),
        (tcp(CLIENT, "198.51.100.1:80").ttl(1), Reason::IcmpTimeExceededSent),
    ] {
        for (arrived, vlan, leaves) in [(&[][..], 0, &[][..]), (&[], 12, &[12]), (&[5], 12, &[12]), (&[5, 6], 0, &[])] {
            let route = Route::new(1, vlan, mac_word(VIRTUAL));
            let routed = |tables: &mut MemoryTables| _ = tables.routes.insert(address(input.src), route);
            let out = case(reason.name(), &input.clone().tags(arrived)).with(routed).leaves(reason, 1);
            assert_eq!((out.to, out.from, &out.tags[..]), (VIRTUAL, mac(1, 1), leaves));
            assert_eq!((out.outer().src, out.outer().dst), (input.dst, input.src));
        }
    }
}

#[test]
fn packet_is_dropped_without_backend_of_its_pool() {
    let input = tcp(CLIENT, "198.51.100.1:80");
    case("pool without backends", &input)
        .with(|tables| node::set_maglev_entries(tables, "l2", MaglevEntry::default()))
        .ends(Reason::NoBackend);
    let other_pool = |tables: &mut MemoryTables| {
        let id = node::backend(tables, "in4/a");
        node::set_maglev_entries(tables, "l2", MaglevEntry::new(id, id, false));
    };
    case("backend of another pool", &input).with(other_pool).ends(Reason::NoBackend);
}

#[test]
fn clients_of_one_prefix_share_a_rate_limit() {
    let normal = tcp(CLIENT, "198.51.100.1:80");
    let source_limit_reached = |tables: &mut MemoryTables| {
        node::set_only_backend(tables, "l2/a");
        tables.desired.node.new_flows_per_source = 1;
        node::send(tables, &normal.clone().syn().bytes());
    };
    let neighbour = tcp("192.0.2.200:1", "198.51.100.1:80").syn();
    case("new-flow limit of the source prefix reached", &neighbour)
        .with(source_limit_reached)
        .ends(Reason::SourceLimit);
    let other = tcp("192.0.3.200:1", "198.51.100.1:80").syn();
    case("source in another prefix", &other).with(source_limit_reached).leaves(Reason::Served, 0);
}
