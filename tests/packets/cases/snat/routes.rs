//! Which of three nodes gives a flow its port, and how the flow's packets find that node.

use fixtures::cluster::{Cluster, Route};

use super::*;

/// Returns nodes whose slots all rank them by their ids.
fn cluster() -> Cluster {
    let mut cluster = Cluster::with_snat();
    cluster.nodes.iter_mut().for_each(|tables| node::set_ranks(tables, [1, 2, 3, 0]));
    cluster
}

/// Returns the source with which a request has reached the backend.
#[track_caller]
fn source(route: &Route) -> SocketAddr {
    assert_eq!(route.done.verdict.reason, Reason::Served, "{:?}", route.visited);
    route.done.translated().0
}

#[test]
fn ack_finds_the_node_that_got_its_syn_ack_if_two_have_opened_the_connection() {
    let cluster = cluster();
    let [first, second] = [2, 3].map(|id| {
        let route = cluster.send(id, &syn(client(1)).bytes());
        assert_eq!((&route.visited[..], source(&route).ip()), (&[id][..], [10, 0, 0, 100 + id].into()));
        source(&route)
    });
    cluster.send(2, &syn_ack(first).bytes());
    cluster.send(3, &numbered(syn_ack(second), 77, CLIENT_NEXT).bytes());
    for id in [3, 1, 2, 3] {
        assert_eq!(source(&cluster.send(id, &request(client(1)).bytes())), first, "through node {id}");
    }
}

#[test]
fn connection_that_no_node_knows_is_reset_at_once() {
    let mut cluster = cluster();
    let route = cluster.send(2, &request(client(1)).bytes());
    assert_eq!(route.visited, [2, 1, 2, 3, 1]);
    assert!(matches!(&decode(&route.done.bytes).inner().body, Body::Tcp(tcp, _) if tcp.rst));

    // The port's next connection has died with node 1, and node 2 has only a copy of the one before.
    let dead = Node(cluster.nodes.remove(0));
    let second = Node(cluster.nodes.remove(0));
    dead.close(client(2), dead.connect(client(2)).unwrap());
    second.store_replica(&dead.flow(client(2)).unwrap());
    cluster.nodes.splice(0..0, [dead.0, second.0]);
    cluster.nodes.iter_mut().for_each(|tables| tables.desired.alive.set(1, false));
    for id in [2, 3] {
        let route = cluster.send(id, &numbered(request(client(2)).sized(100), 1 << 30, 1 << 30).bytes());
        assert!(matches!(&decode(&route.done.bytes).inner().body, Body::Tcp(tcp, _) if tcp.rst), "{route:?}");
    }
    assert!(cluster.node(3).entries(false).is_empty());
}

#[test]
fn node_that_is_short_of_ports_passes_new_flows_on() {
    let mut cluster = cluster();
    let rebooted = cluster.node_mut(1);
    rebooted.local_status.synced_at.store(u64::MAX / 2);
    rebooted.desired.port_shares.clear();
    let send = |packet: Packet| cluster.send(1, &packet.bytes());

    let datagram = |number| udp_between(client(number << 8), VIP);
    let sources: BTreeSet<SocketAddr> = (0..PORTS.size() + 100).map(|number| source(&send(datagram(number)))).collect();
    assert_eq!(sources.len() as u32, PORTS.size() + 100);
    let [first, second] = [(); 2].map(|()| send(datagram(10_000)));
    assert_eq!((&first.visited[..], source(&first)), (&[1, 2][..], source(&second)));

    let mut handshakes = (0..=PORTS.size()).map(|number| {
        let opened = send(syn(client(number << 8)));
        send(syn_ack(source(&opened)));
        assert_eq!(source(&send(request(client(number << 8)))), source(&opened));
        opened.visited
    });
    assert_eq!(handshakes.find(|visited| *visited != [1]), Some(vec![1, 2]));
}

/// Few identifications, so that each node still has decisions for the datagrams of other flows.
#[test]
fn all_fragments_reach_the_backend_from_the_source_of_their_flow() {
    let cluster = Cluster::with_snat();
    let random = &mut fixtures::random::Random::new(1);
    for number in 0..300 {
        let datagram = udp_between(SocketAddr::new(client(number / 100).ip(), 1_000 + number as u16), VIP);
        let mut send = |frame: &Vec<u8>| source(&cluster.send(random.pick(&[1, 2, 3]), frame));
        let fragments = datagram.clone().sized(4_000).fragments(number % 4, 1_480);
        let sources: BTreeSet<SocketAddr> = fragments.iter().chain([&datagram.bytes()]).map(&mut send).collect();
        assert_eq!(sources.len(), 1, "datagram {number}: {sources:?}");
    }
}
