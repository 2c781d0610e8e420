//! Which identification a fragmented request gets.

use super::*;

/// Sends the first `count` of a datagram's two fragments. Returns the identification that the backend sees.
fn send(node: &Node, client: SocketAddr, identification: u32, count: usize) -> Option<u16> {
    let id = node.0.desired.node.id;
    let fragments = udp_between(client, VIP).to(mac(id, 0)).sized(2_000).fragments(identification, 1_200);
    let mut seen = BTreeSet::new();
    for fragment in &fragments[..count] {
        let Done { verdict, bytes, .. } = node::send(&node.0, fragment);
        seen.insert((verdict.reason == Reason::Served).then(|| u16::from_be_bytes([bytes[18], bytes[19]])));
    }
    assert_eq!(seen.len(), 1, "the fragments of one datagram differ");
    seen.pop_first().flatten()
}

/// Returns the identifications that more clients get than there are.
fn use_up(node: &Node) -> BTreeSet<u16> {
    (1..2_000).filter_map(|number| send(node, client(number << 8), number, 1)).collect()
}

#[test]
fn identification_stays_with_its_client_while_the_backend_may_have_a_fragment() {
    for count in [1, 2] {
        for (pause_s, is_reused) in [(60, false), (62, true)] {
            let node = Node::new(1);
            let identification = send(&node, client(0), 9, count).unwrap();
            node.wait_s(pause_s);
            assert_eq!(use_up(&node).contains(&identification), is_reused, "{count} fragments, {pause_s} s");
        }
    }
}

#[test]
fn client_reuses_only_the_identifications_of_complete_datagrams() {
    let node = Node::new(1);
    let incomplete = send(&node, client(0), 0, 1).unwrap();
    let used: BTreeSet<u16> = (1..5_000).map(|number| send(&node, client(0), number, 2).unwrap()).collect();
    assert!(used.len() <= 64 && !used.contains(&incomplete));
}

#[test]
fn client_that_sends_only_first_fragments_leaves_identifications_to_others() {
    let node = Node::new(1);
    assert!((0..5_000).filter_map(|number| send(&node, client(0), number, 1)).count() < 5_000);
    assert!((1..100).all(|number| send(&node, client(number), 9, 2).is_some()));
}

#[test]
fn nodes_and_incarnations_have_their_own_identifications() {
    let mut used = BTreeSet::new();
    for (id, incarnation) in [(1, 7), (1, 8), (2, 7)] {
        let mut node = Node::new(id);
        node::set_ranks(&mut node.0, [id, 0, 0, 0]);
        node.0.heartbeat_config.incarnation = incarnation;
        let own = use_up(&node);
        assert!(own.len() > 900 && own.is_disjoint(&used));
        used.extend(own);
    }
}
