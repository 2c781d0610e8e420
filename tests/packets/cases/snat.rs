//! Source NAT: which flows keep a port, and which node translates.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use fixtures::node::{self, Done, mac};
use fixtures::packet::{Packet, tcp_between, udp_between};
use redirector_dataplane::flows::scan::{FlowScan, ScanTask};
use redirector_dataplane::flows::{Flow, FlowInsert};
use redirector_dataplane::maps::address::ip;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::liveness::{NodeStatus, link, state};
use redirector_ebpf::tables::snat::FLOW_PORTS;

const VIP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1)), 80);
const BACKEND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 11)), 8080);
/// The sequence number of the backend's SYN-ACK.
const SEQUENCE: u32 = 0x1234_5678;

fn client(number: u32) -> SocketAddr {
    SocketAddr::new(Ipv4Addr::from(0x6440_0000 + number).into(), 40_000)
}

fn syn(client: SocketAddr) -> Packet {
    tcp_between(client, VIP).syn()
}

fn syn_ack(source: SocketAddr) -> Packet {
    tcp_between(BACKEND, source).syn().flags(|tcp| {
        tcp.ack = true;
        tcp.sequence_number = SEQUENCE;
    })
}

fn ack(client: SocketAddr, number: u32) -> Packet {
    tcp_between(client, VIP).flags(|tcp| tcp.acknowledgment_number = number)
}

/// A node of two. Node 1 owns all slots.
struct Node(MemoryTables);

impl Node {
    fn new(id: u8) -> Self {
        let mut tables = node::tables(&node::snat_configuration(id));
        tables.desired.slots.iter_mut().for_each(|slot| slot.ranks = [1, 2, 0, 0]);
        Self(tables)
    }

    fn send(&self, packet: Packet) -> Done {
        node::send(&self.0, &packet.to(mac(self.0.desired.node.id, 0)).bytes())
    }

    fn reason(&self, packet: Packet) -> Reason {
        self.send(packet).verdict.reason
    }

    /// Sends a request, and returns the source that the backend sees.
    fn source_of(&self, packet: Packet) -> Option<SocketAddr> {
        let Done { verdict, context, .. } = self.send(packet);
        let source = SocketAddr::new(ip(&context.translated.src, false), u16::from_be(context.translated.sport));
        (verdict.reason == Reason::Served).then_some(source)
    }

    /// Sends a reply, and returns the client that gets it.
    fn client_of(&self, packet: Packet) -> Option<SocketAddr> {
        let context = self.send(packet).context;
        let client = SocketAddr::new(ip(&context.translated.dst, false), u16::from_be(context.translated.dport));
        context.binding.is_bound().then_some(client)
    }

    /// Makes a handshake, and returns the source that the backend sees.
    fn connect(&self, client: SocketAddr) -> Option<SocketAddr> {
        let source = self.source_of(syn(client))?;
        assert_eq!(self.client_of(syn_ack(source)), Some(client));
        assert_eq!(self.source_of(ack(client, SEQUENCE + 1)), Some(source));
        Some(source)
    }

    fn close(&self, client: SocketAddr, source: SocketAddr) {
        self.send(tcp_between(client, VIP).flags(|tcp| tcp.fin = true));
        self.send(tcp_between(BACKEND, source).flags(|tcp| tcp.fin = true));
    }

    /// Lets time pass, and deletes the expired flows.
    fn wait_s(&self, seconds: u64) {
        self.0.now.update(|now| now + seconds * 1_000_000_000);
        FlowScan::run(ScanTask::new(&self.0.desired, BTreeSet::new(), Vec::new()), &self.0, &self.0.flows).unwrap();
    }

    fn flow(&self, client: SocketAddr) -> Option<Flow> {
        self.0.flows.iter(&self.0.desired.node.hash_key).find(|flow| flow.source() == client)
    }

    fn is_assured(&self, client: SocketAddr) -> bool {
        self.flow(client).unwrap().entry.is_assured()
    }

    fn store_replica(&self, flow: &Flow) {
        let node = &self.0.desired.node;
        let copy = FlowInsert { record: &flow.record, v6: false, idle: &node.idle, now: self.0.now.get() };
        self.0.flows.insert(&node.hash_key, &copy, |_| flow.entry, |_| true);
        assert!(self.0.flows.claim_port(&node.hash_key, &self.flow(flow.source()).unwrap(), 0));
    }

    /// Sends a SYN for each port, and returns the sources that they got.
    fn flood(&self, first_client: u32) -> HashSet<SocketAddr> {
        (first_client..first_client + FLOW_PORTS).filter_map(|number| self.source_of(syn(client(number)))).collect()
    }
}

#[test]
fn only_the_acknowledgement_of_the_syn_ack_assures_a_flow() {
    let node = Node::new(1);
    let source = node.source_of(syn(client(1))).unwrap();
    node.send(ack(client(1), 0));
    node.send(syn_ack(source));
    node.wait_s(5);
    node.send(ack(client(1), 77));
    // A backend resets a wrong acknowledgement with the same number.
    node.send(tcp_between(BACKEND, source).sized(0).flags(|tcp| {
        tcp.rst = true;
        tcp.sequence_number = 77;
    }));
    node.send(ack(client(1), 77));
    assert!(!node.is_assured(client(1)) && node.0.flow_events.borrow().is_empty());

    node.send(ack(client(1), SEQUENCE + 1));
    assert!(node.is_assured(client(1)) && node.0.flow_events.borrow().len() == 1);
}

#[test]
fn forged_handshakes_do_not_use_up_the_ports() {
    let node = Node::new(1);
    let source = node.connect(client(0)).unwrap();
    for forged in (100..FLOW_PORTS + 5_000).map(client) {
        assert_ne!(node.source_of(syn(forged)).unwrap(), source);
        node.send(ack(forged, 1));
    }
    assert!((1..100).all(|number| node.connect(client(number)).is_some()));
    assert_eq!(node.client_of(tcp_between(BACKEND, source)), Some(client(0)));
}

#[test]
fn new_flows_are_rejected_while_all_ports_are_busy() {
    let node = Node::new(1);
    let sources: Vec<SocketAddr> = (0..FLOW_PORTS).map(|number| node.connect(client(number)).unwrap()).collect();
    assert_eq!(sources.iter().collect::<HashSet<_>>().len(), sources.len());

    let late = client(FLOW_PORTS);
    let rejected = node.send(syn(late));
    assert_eq!(rejected.verdict.reason, Reason::TcpResetSent);
    assert!(rejected.notes.contains(&Reason::SnatPortsExhausted) && node.flow(late).is_none());
    assert!(node.source_of(udp_between(late, VIP)).is_some(), "UDP has ports of its own");

    // The circle comes to this port next.
    node.close(client(1), sources[1]);
    node.wait_s(2);
    assert_eq!(node.connect(late), Some(sources[1]));
    assert_eq!(node.source_of(ack(client(1), 0)), None);
}

#[test]
fn port_rests_while_its_backend_is_in_time_wait() {
    let node = Node::new(1);
    let source = node.connect(client(0)).unwrap();
    (1..FLOW_PORTS).for_each(|number| _ = node.send(syn(client(number))));
    node.wait_s(100);
    node.close(client(0), source);
    node.wait_s(40);
    assert!(node.flow(client(0)).is_none());
    assert_ne!(node.connect(client(1)).unwrap(), source);
}

#[test]
fn flow_keeps_its_port_while_its_client_ends_time_wait() {
    let node = Node::new(1);
    let source = node.source_of(syn(client(1))).unwrap();
    assert_eq!(node.client_of(tcp_between(BACKEND, source)), Some(client(1)));
    assert_eq!(node.source_of(tcp_between(client(1), VIP).flags(|tcp| tcp.rst = true)), Some(source));
    assert_eq!(node.connect(client(1)), Some(source));
    assert!(node.is_assured(client(1)));
}

#[test]
fn next_connection_from_a_port_is_replicated_as_a_new_one() {
    let node = Node::new(1);
    let source = node.connect(client(1)).unwrap();
    node.close(client(1), source);
    let first = node.flow(client(1)).unwrap().record.binding;
    assert_eq!(node.connect(client(1)), Some(source));
    let second = node.flow(client(1)).unwrap().record.binding;
    assert!(first.has_ended() && !second.has_ended() && !second.is_same_connection(first));
}

#[test]
fn half_closed_connection_waits_for_its_response() {
    let node = Node::new(1);
    let source = node.connect(client(1)).unwrap();
    node.send(tcp_between(client(1), VIP).flags(|tcp| tcp.fin = true));
    node.wait_s(600);
    assert_eq!(node.client_of(tcp_between(BACKEND, source).flags(|tcp| tcp.fin = true)), Some(client(1)));
    node.wait_s(31);
    assert!(node.flow(client(1)).is_none());
}

#[test]
fn stream_of_replies_keeps_a_flow_of_one_datagram() {
    let node = Node::new(1);
    let reply = udp_between(BACKEND, node.source_of(udp_between(client(1), VIP)).unwrap());
    node.send(reply.clone());
    assert!(!node.is_assured(client(1)), "a query and its response need no replica");
    for pause_s in [1, 150, 150, 150] {
        node.wait_s(pause_s);
        assert_eq!(node.client_of(reply.clone()), Some(client(1)));
    }
}

#[test]
fn services_share_the_port_of_a_backend() {
    let node = Node::new(1);
    let sources = [80, 81].map(|port| node.source_of(tcp_between(client(1), (VIP.ip(), port).into()).syn()).unwrap());
    assert_eq!(sources.map(|source| u16::from_be(node.send(syn_ack(source)).context.translated.sport)), [80, 81]);
}

#[test]
fn peer_translates_a_replica_unless_its_member_serves() {
    let first = Node::new(1);
    let mut second = Node::new(2);
    let source = first.connect(client(1)).unwrap();
    second.store_replica(&first.flow(client(1)).unwrap());
    let reply = || tcp_between(BACKEND, source);
    for (state, client) in [(state::DRAINING, Some(client(1))), (state::ACTIVE, None)] {
        second.0.heard[link(1, 0) as usize].node_status.store(NodeStatus { state, ..NodeStatus::default() }.word());
        assert_eq!(second.client_of(reply()), client);
    }

    second.0.desired.alive.set(1, false);
    assert_eq!(second.client_of(reply()), Some(client(1)));
    assert_eq!(second.source_of(ack(client(1), 0)), Some(source));
    second.close(client(1), source);
    assert_eq!(second.connect(client(1)).unwrap().ip().to_string(), "10.0.0.102");
}

#[test]
fn reserved_port_is_not_reused_while_a_member_is_lost() {
    let mut node = Node::new(1);
    let source = node.connect(client(0)).unwrap();
    node.0.desired.alive.set(2, false);
    node.0.flows.reserve_port(&node.flow(client(0)).unwrap());
    node.wait_s(7_600);
    assert!(node.flow(client(0)).is_none() && !node.flood(1).contains(&source));
    node.0.desired.alive.set(2, true);
    assert!(node.flood(100_000).contains(&source));
}

#[test]
fn node_without_its_flows_leaves_packets_to_a_peer() {
    let node = Node::new(1);
    node.0.condition.lacks_flows.store(1);
    assert_eq!(node.reason(syn(client(1))), Reason::ForwardedFinal);
    assert_eq!(node.reason(syn(client(1)).final_from(2)), Reason::SnatNotReady);
    assert_eq!(node.reason(tcp_between(BACKEND, "10.0.0.101:5000".parse().unwrap())), Reason::ForwardedFinal);
}

#[test]
fn unknown_connection_is_reset_if_no_replica_comes() {
    assert_eq!(Node::new(1).reason(ack(client(1), 0)), Reason::ForwardedFinal);
    let second = Node::new(2);
    assert_eq!(second.reason(ack(client(1), 0).final_from(1)), Reason::SnatNoBinding);
    second.wait_s(2);
    assert!(second.send(ack(client(1), 0).final_from(1)).notes.contains(&Reason::FlowReset));
}

#[test]
fn fragments_return_to_the_owner_that_binds_their_flow() {
    let second = Node::new(2);
    for fragment in udp_between(client(1), VIP).from(mac(1, 0)).to(mac(2, 0)).sized(3_000).fragments(9, 1_200) {
        let done = node::send(&second.0, &fragment);
        assert_eq!((done.verdict.reason, done.context.owner), (Reason::ForwardedFinal, 1));
    }
}
