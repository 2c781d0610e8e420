use std::sync::Arc;

use clap::Parser;
use redirector_config::Protocol;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::packet::headers::Ipv6;
use redirector_ebpf::packet::{Frame as _, protocol};
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, FlowState};
use redirector_ebpf::tables::names::{NameKey, kind};
use redirector_ebpf::tables::path::{self, RESOLVED, alive};
use redirector_ebpf::tables::service::option;
use redirector_ebpf::tables::snat::{Binding, ReplyKey};
use redirector_ebpf::tables::{
    Backend, LocalNode, MaglevEntry, NodeSet, Path, Pool, Service, ServiceKey, Slot, Vip, XdpInterface,
};
use redirector_tables::address::address;
use redirector_tables::desired::DesiredTables;
use redirector_tables::desired::ids::Registry;
use redirector_types::node::NodeId;

use super::{Why, one_flow, parse};
use crate::api::view::DeniedPackets;
use crate::api::view::names::Names;
use crate::api::why::query::{FlowEnd, Query};
use crate::api::why::{ClientReport, Explanation};
use crate::cli::output::Output;

const MAC: u64 = 0x0605_0403_0202;

fn request(kind: Protocol, client: &str, vip: &str, syn: bool) -> Query {
    Query::new(kind, client.parse().unwrap(), vip.parse().unwrap(), syn).unwrap()
}

fn web(syn: bool) -> Query {
    request(Protocol::Tcp, "10.0.0.1:1234", "10.77.0.1:80", syn)
}

/// Creates the tables of node 1 of two, with a stateful and a stateless service on one pool of two backends. All slots
/// are equal to `slot`.
fn tables(slot: Slot, row: MaglevEntry) -> MemoryTables {
    let mut alive = NodeSet::default();
    alive.set(1, true);
    alive.set(2, true);
    let mut interfaces = vec![XdpInterface::default(); 16];
    interfaces[0] = XdpInterface { mac: MAC, ifindex: 7, mtu: 1500 };
    let path = |neighbour| Path { neighbour, mtu: 1500, ..Path::default() };
    let key = |port: u16| ServiceKey { vip: 1, protocol: protocol::TCP, pad: 0, port: port.to_be() };
    let desired = DesiredTables {
        node: LocalNode {
            id: 1,
            slot_mask: 15,
            hash_key: std::array::from_fn(|i| 0x9e37_79b9_7f4a_7c15u64.wrapping_mul(i as u64 + 1)),
            idle: [60; 8],
            ..LocalNode::default()
        },
        interfaces,
        vips: [("10.77.0.1".parse().unwrap(), Vip { id: 1, ..Vip::default() })].into(),
        services: [
            (key(80), Service { id: 1, pool: 1, tracking: 1, ..Service::default() }),
            (key(81), Service { id: 2, pool: 1, tracking: 0, ..Service::default() }),
        ]
        .into(),
        backends: Arc::new(
            [
                (1, Backend { pool: 1, paths: [1, 2, 0], ..Backend::default() }),
                (2, Backend { pool: 1, paths: [3, 0, 0], ..Backend::default() }),
            ]
            .into(),
        ),
        paths: Arc::new([(1, path(1)), (2, path(2)), (3, path(3))].into()),
        peers: [(NodeId(2), path(4))].into(),
        slots: vec![slot; 16],
        alive,
        ..DesiredTables::default()
    };
    let mut tables = MemoryTables::new(desired, 1);
    tables.pools.insert(1, Pool { table: 2, maglev_entries: 1, ..Pool::default() });
    tables.tables.insert(2, vec![row]);
    tables.neighbours.borrow_mut().extend((1..=4).map(|id| (id, id as u64 | RESOLVED)));
    tables
}

fn names() -> Names {
    let named = [
        (kind::SERVICE, 1, "web"),
        (kind::SERVICE, 2, "static"),
        (kind::POOL, 1, "l2"),
        (kind::BACKEND, 1, "l2/b1"),
        (kind::BACKEND, 2, "l2/b2"),
        (kind::INTERFACE, 1, "eth0"),
    ];
    Names::new(Registry::new(named.map(|(kind, id, name)| (NameKey { kind, id }, name.to_owned()))))
}

fn ask(tables: &MemoryTables, request: &Query) -> Explanation {
    Explanation::new(tables, &names(), request)
}

fn slot(ranks: [u8; 4]) -> Slot {
    Slot { ranks, version: 9, ..Slot::default() }
}

/// Returns the tables of a node that owns all slots, and sends new flows to b1.
fn at_owner() -> MemoryTables {
    tables(slot([1, 2, 0, 0]), MaglevEntry::new(1, 1, false))
}

/// Adds an entry for the flow of [`web`], which has been idle on b1 for 5 s.
fn track(tables: &mut MemoryTables, binding: Binding) {
    let tuple = web(false).tuple();
    let now = tables.now.get();
    let tag = FlowHash::of(&tables.desired.node.hash_key, &tuple, false).tag();
    let state = FlowState::Established;
    let entry = FlowEntry::first(tag, 1, state, false, now).refreshed(state, true, now - 5_000_000_000);
    tables.set_bucket(false, 0, [entry.0, 0, 0, 0, 0, 0, 0, 0]);
    tables.set_tuple(false, 0, FlowRecord { tuple, service: 1, since: now, serial: Default::default(), binding });
}

fn command(line: &str) -> Why {
    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        why: Why,
    }
    Line::parse_from(["why"].into_iter().chain(line.split(' '))).why
}

fn wide(response: &Explanation) -> String {
    response.text(command("10.0.0.1 -o wide").output)
}

fn first_two_lines(text: &str) -> Vec<&str> {
    text.lines().take(2).collect()
}

#[track_caller]
fn assert_says(response: &Explanation, phrases: &[&str]) {
    let text = wide(response).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(phrases.iter().all(|phrase| text.contains(phrase)), "{phrases:?}:\n{}", wide(response));
}

#[test]
fn stateful_flow_is_served_by_its_owner() {
    let response = ask(&at_owner(), &web(true));
    assert_says(&response, &["service web", "pool l2", "version 9", "owner n1"]);
    assert_says(&response, &["backend b1: by the flow's hash", "path 1", "verdict served"]);
}

#[test]
fn new_flow_of_a_suspect_backend_is_redispatched() {
    let mut tables = at_owner();
    tables.paths_off.extend([(1, alive::OFF), (2, alive::OFF)]);
    assert_says(&ask(&tables, &web(true)), &["backend b1: by the flow's hash"]);
    tables.pools.get_mut(&1).unwrap().maglev_entries = 2;
    tables.tables.insert(2, vec![MaglevEntry::new(1, 1, false), MaglevEntry::new(2, 2, false)]);
    let flow_of_entry = |tables: &MemoryTables| {
        let ask = |port| ask(tables, &request(Protocol::Tcp, &format!("10.0.0.1:{port}"), "10.77.0.1:80", true));
        let is_of = |response: &Explanation| {
            response.maglev_entry.as_ref().is_some_and(|row| row.backend.as_deref() == Some("l2/b1"))
        };
        (1..100).map(ask).find(is_of).unwrap()
    };
    assert_says(&flow_of_entry(&tables), &["b2: instead of l2/b1, which fails its checks path 1"]);
    tables.pools.get_mut(&1).unwrap().is_panic_mode = 1;
    tables.set_bucket(false, 0, [0; 8]);
    assert_says(&flow_of_entry(&tables), &["backend b1: by the flow's hash"]);
}

#[test]
fn other_node_names_owner_and_backend() {
    let response = ask(&tables(slot([2, 1, 0, 0]), MaglevEntry::new(1, 1, false)), &web(false));
    assert_says(&response, &["owner n2", "b1: by the flow's hash path 1", "verdict forwarded:", "is forwarded to n2"]);
}

#[test]
fn next_rank_owns_the_slots_of_a_failed_primary() {
    let mut tables = tables(slot([2, 1, 0, 0]), MaglevEntry::new(1, 1, false));
    tables.desired.alive.set(2, false);
    assert_says(&ask(&tables, &web(true)), &["n2 (not alive), n1 (alive) owner n1", "rank 2"]);
}

#[test]
fn stateless_flow_has_an_owner_only_while_its_entry_migrates() {
    let shared = request(Protocol::Tcp, "10.0.0.1:1234", "10.77.0.1:81", false);
    let response = ask(&tables(slot([2, 1, 0, 0]), MaglevEntry::new(1, 1, false)), &shared);
    assert_eq!((response.owner, response.backend.as_deref(), response.verdict.as_str()), (None, Some("b1"), "served"));
    let response = ask(&tables(slot([2, 1, 0, 0]), MaglevEntry::new(2, 1, false)), &shared);
    assert_eq!((response.owner.as_deref(), response.backend.as_deref()), (Some("n2"), Some("b2")));
    assert!(response.notes[0].contains("before the pool's change stays on l2/b1"), "{:?}", response.notes);
}

#[test]
fn flow_with_source_nat_shows_what_its_backend_sees() {
    let remote = address([10, 77, 2, 1].into());
    let translating = || {
        let mut tables = at_owner();
        let paths = Arc::make_mut(&mut tables.desired.paths);
        paths.insert(1, Path { kind: path::kind::SNAT, remote, remote_port: 8080u16.to_be(), ..paths[&1] });
        for member in 1..=2 {
            tables.desired.node.snat_sources.add(member, address([10, 77, 3, member].into()), false);
        }
        tables
    };
    assert_says(&ask(&translating(), &web(true)), &["verdict served", "10.77.2.1:8080; a new flow gets"]);

    let mut tables = translating();
    track(&mut tables, Binding::new(2, 0, 40_000));
    let node = &tables.desired.node;
    let source = address([10, 77, 3, 2].into());
    let key = ReplyKey { source, backend: remote, backend_port: 8080u16.to_be(), protocol: protocol::TCP };
    let flow = tables.flows.find(&node.hash_key, &web(false).tuple(), false).unwrap();
    let ports = tables.flows.ports(&node.hash_key, &[3600; 8], tables.now.get());
    assert!(ports.take(&flow, key.places(&node.hash_key).of(40_000), node, None));
    assert_says(
        &ask(&tables, &web(false)),
        &["forwarded to n2", "from the flow table", "source becomes 10.77.3.2:40000"],
    );
}

#[test]
fn tracked_flow_keeps_its_backend() {
    let mut tables = tables(slot([1, 2, 0, 0]), MaglevEntry::new(2, 1, false));
    track(&mut tables, Binding::NONE);
    let response = ask(&tables, &web(false));
    assert_says(&response, &["flow established, assured, idle 5s, on l2/b1", "b1: from the flow table"]);
}

#[test]
fn first_alive_path_is_used() {
    let mut tables = at_owner();
    for (first, second, path, why) in [
        (alive::OFF, alive::ON, 2, "rank 2 is the first that is alive"),
        (alive::OFF, alive::OFF, 1, "no path is alive: the first one is the fallback"),
        (alive::UNPLUGGED, alive::OFF, 2, "no path is alive: rank 2 fails the fewest checks"),
        (alive::UNPLUGGED, alive::UNPLUGGED, 1, "no path is alive: the first one is the fallback"),
    ] {
        tables.paths_off = [(1, first), (2, second)].into();
        let response = ask(&tables, &web(true));
        assert_eq!((response.path, response.path_reason.as_deref()), (Some(path), Some(why)));
    }
}

#[test]
fn dscp_that_decides_or_is_ignored_is_named() {
    for (options, denied_for, words) in
        [(option::DSCP, Some("shed-new-flow"), "low by DSCP 8, critical by"), (0, None, "ignores the DSCP")]
    {
        let mut tables = at_owner();
        tables.desired.services.values_mut().for_each(|service| service.options = options);
        tables.service_cache = tables.desired.service_cache();
        tables.desired.node.shed_level = 1;
        let response = ask(&tables, &Query { dscp: 8, ..web(true) });
        assert_eq!(response.denied_for.as_deref(), denied_for);
        assert!(wide(&response).contains(words), "{}", wide(&response));
    }
    let v6 = Query { dscp: 46, ..request(Protocol::Udp, "[2001:db8::1]:1", "[2001:db8:77::1]:7", false) };
    let header: Ipv6 = v6.frame(MAC).read(14).unwrap();
    assert_eq!((header.class() >> 2, u32::from_be(header.version_class_label) >> 28), (46, 6));
}

#[test]
fn denied_packets_are_shown_only_for_this_service() {
    let one = |service: &str, class: &str, reason: &str, packets| DeniedPackets {
        service: service.into(),
        priority: class.into(),
        reason: reason.into(),
        packets,
    };
    let mut response = ask(&at_owner(), &web(true));
    assert!(!wide(&response).contains("denied"));
    response.add_denied(vec![
        one("static", "low", "shed-new-flow", 9),
        one("web", "low", "shed-new-flow", 7),
        one("web", "normal", "over-budget", 0),
        one("web", "low", "shed-established", 3),
    ]);
    assert_eq!(response.denied.len(), 2);
    assert_says(&response, &["7 packets of this service with priority low: shed-new-flow", "shed-established"]);
}

#[test]
fn packets_without_a_backend_have_a_verdict() {
    let tables = tables(slot([1, 0, 0, 0]), MaglevEntry::new(1, 1, false));
    let response = ask(&tables, &request(Protocol::Tcp, "10.0.0.1:1", "10.9.9.9:80", false));
    assert_eq!(
        (response.verdict.as_str(), response.service, response.backend, response.owner),
        ("not-vip", None, None, None)
    );
    let response = ask(&tables, &request(Protocol::Udp, "10.0.0.1:1", "10.77.0.1:80", false));
    assert_eq!(response.verdict.as_str(), "no-service-drop");
    assert!(wide(&response).contains("no-service-drop"));
    let response = ask(&tables, &request(Protocol::Icmp, "10.0.0.1", "10.77.0.1", false));
    assert_eq!(response.verdict.as_str(), "icmp-echo-reply-sent");
    tables.neighbours.borrow_mut().clear();
    assert_eq!(ask(&tables, &web(true)).verdict.as_str(), "next-hop-unresolved");
}

#[test]
fn addresses_are_parsed_with_and_without_ports() {
    for good in ["10.0.0.1:80", "10.0.0.1", "[2001:db8::1]:80", "2001:db8::1", "[2001:db8::1]"] {
        assert!(good.parse::<FlowEnd>().is_ok(), "{good}");
    }
    for wrong in ["", "host:80", "10.0.0.1:99999", "[2001:db8::1]:", "10.0.0:80"] {
        assert!(wrong.parse::<FlowEnd>().is_err(), "{wrong}");
    }
    let new = |kind, client: &str, vip: &str, syn| Query::new(kind, client.parse().unwrap(), vip.parse().unwrap(), syn);
    assert!(new(Protocol::Tcp, "10.0.0.1", "10.77.0.1:80", false).is_err());
    assert!(new(Protocol::Tcp, "10.0.0.1:1", "[2001:db8::1]:80", false).is_err());
    assert!(new(Protocol::Udp, "10.0.0.1:1", "10.77.0.1:80", true).is_err());
    let v6 = new(Protocol::Icmp, "2001:db8::1", "2001:db8:77::1", false).unwrap();
    assert_eq!(v6.protocol, protocol::ICMPV6);
}

#[test]
fn command_takes_a_client_or_one_flow() {
    let is_one_flow = |line: &str| {
        let why = command(line);
        parse(&why.words, why.dscp).map(|request| one_flow(&request, why.syn).is_some())
    };
    for line in ["10.0.0.1", "2001:db8::1", "tcp 10.0.0.1 10.77.0.1:80", "10.0.0.1:5 10.77.0.1:80", "UDP 10.0.0.1"] {
        assert!(!is_one_flow(line).unwrap(), "{line}");
    }
    for line in ["tcp 10.0.0.1:5 10.77.0.1:80 --syn", "tcp --syn 10.0.0.1:5 10.77.0.1:80", "icmp 10.0.0.1 10.77.0.1"] {
        assert!(is_one_flow(line).unwrap(), "{line}");
    }
    for line in ["tcp", "example.com", "sctp 10.0.0.1:5 10.77.0.1:80"] {
        assert!(is_one_flow(line).is_err(), "{line}");
    }
}

/// Returns the explanation of a node that serves the flow of [`web`], or forwards it.
fn of_node(node: &str, forwarded_to: Option<&str>, syn: bool) -> Explanation {
    Explanation { node: node.into(), forwarded_to: forwarded_to.map(Into::into), ..ask(&at_owner(), &web(syn)) }
}

#[test]
fn new_connection_is_followed_from_the_holder() {
    let holder = Explanation { vip_holder: Some("n2".into()), ..of_node("n2", Some("n3"), true) };
    let response = Explanation::of_cluster(vec![of_node("n1", None, true), holder, of_node("n3", None, true)]);
    let text = response.text(Output::default());
    let answer = [
        "tcp 10.0.0.1:1234 → 10.77.0.1:80 goes to backend b1 of service web.",
        "It arrives at n2, which holds the VIP, and is forwarded to n3.",
    ];
    assert_eq!(first_two_lines(&text), answer);
    assert!(!text.contains("slot") && !text.to_lowercase().contains("maglev"), "{text}");
}

#[test]
fn tracked_flow_is_explained_by_its_node() {
    let mut tables = at_owner();
    track(&mut tables, Binding::NONE);
    let tracking = Explanation { node: "n3".into(), ..ask(&tables, &web(false)) };
    let unaware = vec![of_node("n1", Some("n2"), false), of_node("n2", Some("n1"), false)];
    assert_says(&Explanation::of_cluster(unaware.clone()), &["No node tracks this connection"]);
    let response = Explanation::of_cluster([unaware, vec![tracking]].concat());
    assert_says(&response, &["n3 tracks this flow, in state established."]);
}

#[test]
fn routed_vip_names_the_nodes_that_fail_or_do_not_respond() {
    let failing = Explanation { failure: Some("it is overloaded".into()), ..of_node("n2", None, true) };
    let mut response = Explanation::of_cluster(vec![of_node("n1", None, true), failing]);
    response.missing_nodes.insert("n3".into(), "timed out".into());
    assert_says(&response, &["arrives at n1. No response from n3.", "it fails if it arrives at n2: it is overloaded"]);
}

#[test]
fn report_of_a_client_starts_with_what_fails() {
    let report = |services| ClientReport {
        client: [10, 0, 0, 1].into(),
        services,
        omitted_services: 0,
        flows: Vec::new(),
        has_more_flows: false,
        missing_nodes: [("n3".to_owned(), "timed out".to_owned())].into(),
    };
    let served = ask(&at_owner(), &web(true));
    let text = report(vec![served.clone(), served.clone()]).text(Output::default());
    let answer = ["10.0.0.1 is accepted by all 2 services.", "It has no tracked flow. No response from n3."];
    assert_eq!(first_two_lines(&text), answer);

    let tables = at_owner();
    tables.neighbours.borrow_mut().clear();
    let text = report(vec![served, ask(&tables, &web(true))]).text(Output::default());
    let failure = "10.0.0.1 cannot reach web: the next hop's MAC address is unknown (next-hop-unresolved).";
    assert_eq!(first_two_lines(&text)[0], failure);
}
