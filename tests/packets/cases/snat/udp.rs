//! How long a UDP flow keeps its port.

use super::*;

fn datagram(client: SocketAddr) -> Packet {
    udp_between(client, VIP)
}

fn with_one_reply() -> Node {
    let mut config = node::snat_configuration(1);
    config.services.iter_mut().for_each(|service| service.one_reply = service.name == "udp4");
    Node::of(&config)
}

#[test]
fn waiting_flow_keeps_its_port_for_the_whole_timeout() {
    for node in [Node::new(1), with_one_reply()] {
        let source = node.query(client(0)).unwrap();
        node.wait_s(30);
        assert!(!node.flood(1, datagram).contains(&source));
        assert_eq!(node.client_of(udp_between(BACKEND, source)), Some(client(0)));
    }
}

#[test]
fn evicted_flow_keeps_its_port_from_other_clients() {
    let mut config = node::snat_configuration(1);
    config.map_sizes.flows4 = 1024;
    let node = Node::of(&config);
    let source = node.query(client(0)).unwrap();
    node.wait_s(5);
    assert!(!node.flood(1, datagram).contains(&source) && node.flow(client(0)).is_none());
    assert_eq!(node.client_of(udp_between(BACKEND, source)), None);
}

#[test]
fn port_is_not_reused_while_its_backend_sends_to_it() {
    let node = Node::new(1);
    let source = node.query(client(0)).unwrap();
    node.wait_s(31);
    assert_eq!(node.reason(udp_between(BACKEND, source)), Reason::IcmpUnreachableSent);
    node.wait_s(180);
    assert!(!node.flood(1, datagram).contains(&source));

    node.wait_s(31);
    assert_eq!(node.reason(udp_between("10.0.0.99:8080".parse().unwrap(), source)), Reason::SnatUnknownReply);
    assert!(node.flood(100_000, datagram).contains(&source));
}

#[test]
fn port_with_one_reply_is_reused_after_all_replies() {
    let node = with_one_reply();
    let [answered, waiting, streaming] = [0, 1, 2].map(|number| node.query(client(number)).unwrap());
    // A resolver asks for A and AAAA from one port.
    [0, 1].iter().for_each(|number| _ = node.query(client(*number)));
    for source in [answered, answered, waiting, streaming, streaming] {
        assert!(node.client_of(udp_between(BACKEND, source)).is_some());
    }
    node.wait_s(2);
    assert_eq!([0, 1].map(|number| node.flow(client(number)).is_some()), [false, true]);
    let reused = node.flood(10, datagram);
    assert_eq!([answered, waiting, streaming].map(|source| reused.contains(&source)), [true, false, false]);
}

#[test]
fn resolver_that_reuses_its_port_has_no_stream() {
    let node = with_one_reply();
    for _ in 0..10 {
        let source = node.query(client(0)).unwrap();
        node.wait_s(10);
        assert_eq!(node.client_of(udp_between(BACKEND, source)), Some(client(0)));
        assert!(!node.is_assured(client(0)));
    }
}

#[test]
fn stream_of_replies_keeps_a_flow_of_one_datagram() {
    let node = Node::new(1);
    let reply = udp_between(BACKEND, node.query(client(1)).unwrap());
    node.send(reply.clone());
    assert!(!node.is_assured(client(1)), "a query and its response need no replica");
    for pause_s in [1, 150, 150, 150] {
        node.wait_s(pause_s);
        assert_eq!(node.client_of(reply.clone()), Some(client(1)));
    }
}

#[test]
fn fragment_does_not_follow_an_earlier_datagram_with_its_identification() {
    let node = Node::new(1);
    let [first, second] = [1, 2].map(|number| {
        udp_between(BACKEND, node.query(client(number)).unwrap()).to(mac(1, 0)).sized(2_000).fragments(9, 1_200)
    });
    let passes = |fragment: &Vec<u8>| node::send(&node.0, fragment).context.binding.is_bound();
    assert!(first.iter().all(passes) && !passes(&second[1]));

    assert!(passes(&first[0]));
    let shorter = udp_between(BACKEND, node.query(client(2)).unwrap()).to(mac(1, 0)).sized(1_600).fragments(9, 1_200);
    assert!(!passes(&shorter[1]));
    node.wait_s(2);
    assert!(!passes(&second[1]), "the earlier datagram has lost its last fragment");
}

#[test]
fn quarantined_address_leaves_udp_flows_to_a_peer() {
    let node = Node::new(1).with_peer();
    node.0.local_status.udp_quarantine_until_s[0].store(node.0.now.get() / 1_000_000_000 + 180);
    node.wait_s(179);
    assert_eq!(node.reason(datagram(client(0))), Reason::ForwardedFinal);
    assert_eq!(node.reason(datagram(client(2)).final_from(2)), Reason::SnatNotReady);
    assert!(node.connect(client(1)).is_some());
    node.wait_s(1);
    assert!(node.query(client(0)).is_some());
}

#[test]
fn new_maps_bind_no_udp_flow_before_their_first_agent() {
    let mut node = Node::new(1);
    node.0.local_status.synced_at.store(0);
    node.0.heartbeat_config.incarnation = 0;
    assert!(node.query(client(0)).is_none() && node.connect(client(1)).is_some());
    node.0.heartbeat_config.incarnation = 7;
    assert!(node.query(client(0)).is_some());
}

#[test]
fn new_maps_use_other_ports_until_the_old_flows_have_expired() {
    let mut used = BTreeSet::new();
    let is_in_main_range =
        |source: SocketAddr| u32::from(source.port()) < PortRange::MAIN.first + PortRange::MAIN.size();
    for incarnation in 7..=10 {
        let mut node = Node::new(1);
        node.0.heartbeat_config.incarnation = incarnation;
        node.0.local_status.synced_at.store(0);
        assert!(!is_in_main_range(node.connect(client(60_000)).unwrap()));
        node.0.local_status.synced_at.store(node.0.now.get());
        node.wait_s(179);
        let booting = node.flood(0, datagram);
        assert!(booting.len() > PORTS.common as usize);
        assert!(booting.is_disjoint(&used) && !booting.iter().copied().any(is_in_main_range));

        node.wait_s(1);
        assert!(is_in_main_range(node.query(client(70_000)).unwrap()));
        used.extend(booting);
    }
}
