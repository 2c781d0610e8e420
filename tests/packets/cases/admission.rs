//! Admission control: which packets are denied at each shed level, the reply to the client, and the counters.

use std::net::Ipv4Addr;

use fixtures::decode::Body;
use fixtures::node;
use fixtures::node::send;
use fixtures::packet::{Packet, tcp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::packet::Packet as Parsed;
use redirector_ebpf::pipeline::admission::{class, is_shed};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::service::option;
use redirector_ebpf::tables::{DeniedKey, DenyReason, Service};

use super::{http, https, sip};

const PRIORITIES: [u8; 4] = [class::CRITICAL, class::HIGH, class::NORMAL, class::LOW];

/// Node 1 as the owner of all slots, at this shed level. All services have this priority.
fn node_at(level: u8, class: u8) -> MemoryTables {
    let mut tables = node::with_ranks([1, 2, 0, 0]);
    for service in tables.desired.services.values_mut().chain(tables.desired.ranges.values_mut()) {
        service.class = class;
    }
    tables.service_cache = tables.desired.service_cache();
    tables.desired.node.shed_level = level;
    tables
}

fn reason_of(tables: &MemoryTables, packet: &Packet) -> Reason {
    send(tables, &packet.bytes()).verdict.reason
}

/// Adds the flow of `first` while the shed level is 0.
fn establish(tables: &mut MemoryTables, first: &Packet) {
    let level = std::mem::take(&mut tables.desired.node.shed_level);
    assert_eq!(reason_of(tables, first), Reason::Served);
    tables.desired.node.shed_level = level;
}

#[test]
fn shed_level_denies_its_priorities() {
    for level in 0..=3 {
        for class in PRIORITIES {
            let label = format!("level {level}, priority {class}");
            // Level 1 denies priority low, level 2 also normal, level 3 also high.
            let is_denied = matches!((level, class), (1, 3) | (2, 2..) | (3, 1..));
            assert_eq!(is_shed(class, level), is_denied, "{label}");
            let mut tables = node_at(level, class);
            let new = if is_denied { Reason::ShedNewFlow } else { Reason::Served };
            assert_eq!(reason_of(&tables, &http(1).syn()), new, "{label}: SYN, stateless service");
            assert_eq!(reason_of(&tables, &https(1).syn()), new, "{label}: SYN, stateful service");
            assert_eq!(reason_of(&tables, &sip(1)), new, "{label}: datagram of an unknown flow, stateful service");
            let old = if (level, class) == (3, 3) { Reason::ShedEstablished } else { Reason::Served };
            assert_eq!(reason_of(&tables, &http(2)), old, "{label}: data, stateless service");
            establish(&mut tables, &https(3).syn());
            establish(&mut tables, &sip(3));
            assert_eq!(reason_of(&tables, &https(3)), old, "{label}: data of a known flow");
            assert_eq!(reason_of(&tables, &sip(3)), old, "{label}: datagram of a known flow");
        }
    }
}

#[test]
fn cpu_with_relief_behaves_as_a_node_at_its_own_level() {
    for level in 0..=3 {
        for class in PRIORITIES {
            let mut relieved = node_at(3, class);
            relieved.shed_relief = 3 - level;
            let plain = node_at(level, class);
            for packet in [http(1).syn(), http(2), https(1).syn(), sip(1)] {
                let expected = reason_of(&plain, &packet);
                assert_eq!(reason_of(&relieved, &packet), expected, "level {level}, priority {class}");
            }
        }
    }
}

#[test]
fn denied_packets_are_counted_by_service_priority_and_reason() {
    let mut tables = node_at(3, class::LOW);
    let service = |packet: &Packet| send(&tables, &packet.bytes()).context.service.unwrap().id;
    let web = service(&http(1).syn());
    let secure = service(&https(1).syn());
    let phone = service(&sip(1));
    tables.denied.borrow_mut().clear();
    establish(&mut tables, &sip(2));
    for port in 10..13 {
        assert_eq!(reason_of(&tables, &http(port).syn()), Reason::ShedNewFlow);
    }
    reason_of(&tables, &https(20).syn());
    reason_of(&tables, &sip(2));
    tables.desired.node.shed_level = 0;
    tables.desired.node.new_flows_per_source = 1;
    reason_of(&tables, &http(30).syn());
    assert_eq!(reason_of(&tables, &http(31).syn()), Reason::SourceLimit);
    tables.desired.node.new_flows_per_source = 0;
    tables.desired.node.new_flows = 1;
    reason_of(&tables, &http(32).syn());
    assert_eq!(reason_of(&tables, &http(33).syn()), Reason::NewFlowLimit);
    let expected = [
        (web, DenyReason::Level, 3),
        (secure, DenyReason::Level, 1),
        (phone, DenyReason::Established, 1),
        (web, DenyReason::Source, 1),
        (web, DenyReason::NewFlows, 1),
    ];
    let expected = expected.map(|(service, reason, count)| (DeniedKey::new(service, class::LOW, reason), count));
    assert_eq!(*tables.denied.borrow(), expected.into_iter().collect());
    assert!(expected.iter().all(|(key, _)| {
        let (service, class, reason) = key.parts();
        DeniedKey::new(service, class, reason) == *key
    }));
}

/// With `priority_from_dscp`, the class selector (upper three bits) of the DSCP sets the priority.
/// Lower effort (RFC 8622) is DSCP 1.
#[test]
fn dscp_sets_priority_if_service_allows_it() {
    for (dscps, expected) in [
        (&[1, 8, 10][..], class::LOW),
        (&[16, 18], class::NORMAL),
        (&[0, 2, 24, 26, 32, 34], class::HIGH),
        (&[40, 44, 46, 48, 63], class::CRITICAL),
    ] {
        for &dscp in dscps {
            // The ECN bits must not matter.
            let packet = Parsed { tos: dscp << 2 | 3, ..Parsed::default() };
            let service = |options| Service { class: class::HIGH, options, ..Service::default() };
            assert_eq!(class(&service(option::DSCP), &packet), expected, "{dscp}");
            assert_eq!(class(&service(0), &packet), class::HIGH, "{dscp}");
        }
    }

    let mut tables = node_at(1, class::NORMAL);
    tables.desired.services.values_mut().for_each(|service| service.options = option::DSCP);
    tables.service_cache = tables.desired.service_cache();
    assert_eq!(reason_of(&tables, &http(1).syn()), Reason::Served);
    assert_eq!(reason_of(&tables, &http(1).syn().tos(1 << 2)), Reason::ShedNewFlow);
    let counted = tables.denied.borrow().keys().map(|key| key.parts().1).collect::<Vec<_>>();
    assert_eq!(counted, [class::LOW], "not counted under the packet's own priority");
}

#[test]
fn denied_client_gets_reply_if_configured() {
    let mut tables = node_at(3, class::LOW);
    tables.desired.node.reply_to_denied = 1;
    for packet in [http(1).syn(), http(2), https(1).syn(), tcp("[2001:db8:7::7]:1", "[2001:db8:100::1]:80").syn()] {
        let done = send(&tables, &packet.bytes());
        assert_eq!(done.verdict.reason, Reason::TcpResetSent);
        let reply = fixtures::decode::decode(&done.bytes);
        assert!(matches!(&reply.outer().body, Body::Tcp(tcp, _) if tcp.rst), "{reply:?}");
    }
    assert_eq!(reason_of(&tables, &sip(1)), Reason::IcmpUnreachableSent);
    assert_eq!(tables.denied.borrow().values().sum::<u64>(), 5);
    let reset = http(1).rst();
    assert_eq!(reason_of(&tables, &reset), Reason::NoServiceDrop, "a reset must not get a reset");
    tables.desired.node.replies = 1;
    reason_of(&tables, &http(3).syn());
    assert_eq!(reason_of(&tables, &http(4).syn()), Reason::ReplyLimit, "no reply above the reply limit");
}

#[test]
fn forwarded_packet_is_not_denied_again() {
    let tables = node_at(3, class::NORMAL);
    let forwarded = https(1).syn().from(node::mac(2, 0));
    assert_eq!(reason_of(&tables, &forwarded), Reason::Served);
}

#[test]
fn flood_from_forged_sources_uses_up_no_limit_of_others() {
    let mut tables = node_at(0, class::NORMAL);
    tables.desired.node.new_flows_per_source = 1;
    let syn = |prefix: u32| Packet { src: Ipv4Addr::from(prefix << 8).into(), ..http(1).syn() };
    // The clock stands still, and these prefixes reach over a quarter of the cells.
    for prefix in 0x10_0000..0x10_5000 {
        assert_eq!(reason_of(&tables, &syn(prefix)), Reason::Served, "the first flow of prefix {prefix:x}");
    }
    let user = http(1).syn();
    assert_eq!([(); 2].map(|()| reason_of(&tables, &user)), [Reason::Served, Reason::SourceLimit]);
}
