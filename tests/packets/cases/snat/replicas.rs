//! Which node translates a flow, and how its replicas keep its port.

use redirector_ebpf::tables::liveness::{NodeStatus, link, state};

use super::*;

/// The position of node 2 among the members with a source address.
const PEER: usize = 1;

impl Node {
    /// Connects, and records that node 2 has a replica.
    fn connect_with_replica(&self, client: SocketAddr) -> SocketAddr {
        let source = self.connect(client).unwrap();
        let flow = self.flow(client).unwrap();
        assert!(self.ports().add_replica(&flow, self.place(&flow), PEER));
        source
    }

    fn sync_with_peer(&self) {
        self.0.local_status.peers_synced_s[PEER].store(self.0.now.get() / 1_000_000_000);
    }
}

#[test]
fn peer_translates_a_replica_unless_its_member_serves() {
    let first = Node::new(1);
    let mut second = Node::new(2);
    let source = first.connect(client(1)).unwrap();
    second.store_replica(&first.flow(client(1)).unwrap());
    for (state, client) in [(state::DRAINING, Some(client(1))), (state::ACTIVE, None)] {
        second.0.link_rx[link(1, 0) as usize].node_status.store(NodeStatus { state, ..NodeStatus::default() }.word());
        assert_eq!(second.client_of(reply(source)), client);
    }

    second.0.desired.alive.set(1, false);
    assert_eq!(second.client_of(reply(source)), Some(client(1)));
    assert_eq!(second.source_of(request(client(1))), Some(source));
    assert_eq!(second.connect(client(1)), Some(source), "the client has lost its connection, and uses the same port");
    second.close(client(1), source);
    assert_eq!(second.connect(client(1)).unwrap().ip().to_string(), "10.0.0.102");
}

#[test]
fn passive_check_samples_no_flow_whose_replies_pass_a_peer() {
    let first = Node::new(1);
    let mut second = Node::new(2);
    let source = first.query(client(1)).unwrap();
    first.wait_s(2);
    first.query(client(1));
    second.store_replica(&first.flow(client(1)).unwrap());
    second.0.desired.alive.set(1, false);
    assert_eq!(second.query(client(1)), Some(source));

    let has_sample = |node: &Node| node.0.flow_samples.iter().any(|sample| sample.began_at_ms() != 0);
    assert!(has_sample(&first) && !has_sample(&second));
}

#[test]
fn peer_leaves_requests_to_their_member_while_that_is_fit() {
    let first = Node::new(1);
    let mut second = Node::new(2);
    let source = first.connect(client(1)).unwrap();
    second.store_replica(&first.flow(client(1)).unwrap());
    node::set_ranks(&mut second.0, [2, 1, 0, 0]);
    assert_eq!(second.reason(request(client(1))), Reason::Forwarded);
    second.0.unfit.set(1, true);
    assert_eq!(second.source_of(request(client(1))), Some(source));
}

#[test]
fn replica_believes_no_client_before_it_has_seen_the_backend() {
    let first = Node::new(1);
    let mut second = Node::new(2);
    let source = first.connect(client(1)).unwrap();
    second.store_replica(&first.flow(client(1)).unwrap());
    second.0.desired.alive.set(1, false);
    second.send(numbered(request(client(1)), 0, 0));
    assert_eq!(second.source_of(numbered(request(client(1)), 0, 0).rst()), Some(source));
    assert!(!second.is_finished(client(1)));

    second.send(reply(source));
    second.send(request(client(1)).rst());
    assert!(second.is_finished(client(1)));
}

#[test]
fn port_is_reused_only_when_the_replica_knows_of_the_end() {
    let node = Node::new(1);
    let source = node.connect_with_replica(client(0));
    node.close(client(0), source);
    node.wait_s(20);
    node.sync_with_peer();
    assert!(!node.flood(1, syn).contains(&source));

    let flow = node.flow(client(0)).unwrap();
    node.ports().remove_replica(&flow, node.place(&flow), PEER);
    node.wait_s(70);
    assert!(node.flood(100_000, syn).contains(&source));
}

#[test]
fn connection_with_a_replica_behind_a_partition_keeps_its_port_and_is_not_reset() {
    let mut node = Node::new(1);
    let source = node.connect_with_replica(client(0));
    node.sync_with_peer();
    node.0.desired.alive.set(2, false);
    assert!(node.wait_s(7_600).is_empty() && node.flow(client(0)).is_none());
    assert_eq!(node.reason(reply(source)), Reason::SnatUnknownReply);
    for days in [0, 20] {
        node.wait_s(days * 86_400);
        assert!(!node.flood(1, syn).contains(&source));
    }

    node.wait_s(70);
    node.sync_with_peer();
    assert!(node.flood(100_000, syn).contains(&source));
}

#[test]
fn node_without_its_flows_resets_nothing() {
    let node = Node::new(1).with_peer();
    node.0.local_status.lacks_flows.store(1);
    node.0.local_status.synced_at.store(0);
    let unknown = || reply("10.0.0.101:5000".parse().unwrap());
    assert_eq!(node.reason(request(client(1)).final_from(2)), Reason::SnatNoBinding);
    assert_eq!(node.reason(unknown()), Reason::ForwardedFinal);
    assert_eq!(node.reason(unknown().final_from(2)), Reason::SnatUnknownReply);
    assert!(node.source_of(syn(client(1)).final_from(2)).unwrap().port() >= 49_152);
}

#[test]
fn stale_node_leaves_an_unknown_udp_reply_to_the_peer_with_its_replica() {
    let mut node = Node::new(1).with_peer();
    let [replicated, other] = [1, 2].map(|number| node.query(client(number)).unwrap());
    let flow = node.flow(client(1)).unwrap();
    assert!(node.ports().add_replica(&flow, node.place(&flow), PEER));
    node.wait_s(31);
    assert_eq!(node.reason(udp_between(BACKEND, replicated)), Reason::SnatUnknownReply);

    node.0.desired.node.is_stale = 1;
    assert_eq!(node.reason(udp_between(BACKEND, replicated)), Reason::ForwardedFinal);
    assert_eq!(node.reason(udp_between(BACKEND, replicated).final_from(2)), Reason::SnatUnknownReply);
    assert_eq!(node.reason(udp_between(BACKEND, other)), Reason::IcmpUnreachableSent);
    for fragment in udp_between(BACKEND, replicated).sized(3_000).fragments(9, 1_200) {
        assert_eq!(node::send(&node.0, &fragment).verdict.reason, Reason::ForwardedFinal);
    }
}

#[test]
fn stale_member_lets_a_peer_with_a_replica_translate_the_end_of_a_connection() {
    let mut cluster = fixtures::cluster::Cluster::with_snat();
    let [mut first, mut second] = [(); 2].map(|()| Node(cluster.nodes.remove(0)));
    [&mut first, &mut second].into_iter().for_each(|node| node::set_ranks(&mut node.0, [1, 2, 0, 0]));
    let sources = [1, 2, 3].map(|number| first.connect(client(number)).unwrap());
    [1, 2].into_iter().for_each(|number| second.store_replica(&first.flow(client(number)).unwrap()));
    let active = NodeStatus { state: state::ACTIVE, ..NodeStatus::default() };
    second.0.link_rx[link(1, 0) as usize].node_status.store(active.word());
    first.0.desired.node.is_stale = 1;
    cluster.nodes.splice(0..0, [first.0, second.0]);

    for (packet, number, visited) in [
        (reply(sources[0]), 1, &[1][..]),
        (reply(sources[0]).fin(), 1, &[1, 2]),
        (numbered(reply(sources[1]), 7, 0).rst(), 2, &[1]),
        (reply(sources[1]).rst(), 2, &[1, 2]),
        (reply(sources[2]).fin(), 3, &[1, 2, 1]),
    ] {
        let route = cluster.send(1, &packet.bytes());
        assert_eq!((&route.visited[..], route.done.translated().1), (visited, client(number)));
    }
    for tables in &cluster.nodes {
        assert!(tables.flows.iter(&tables.desired.node.hash_key).all(|flow| flow.entry.is_closed()));
    }
}

#[test]
fn replica_survives_a_packet_that_arrives_before_its_claim() {
    let before_reboot = Node::new(1);
    let source = before_reboot.connect(client(1)).unwrap();
    let flow = before_reboot.flow(client(1)).unwrap();

    let node = Node::new(1).with_peer();
    node::store_copy(&node.0, &flow);
    assert_eq!(node.reason(request(client(1))), Reason::ForwardedFinal);
    node.store_claim(&flow);
    assert_eq!(node.client_of(reply(source)), Some(client(1)));
}
