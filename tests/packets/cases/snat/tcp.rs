//! What TCP segments do to a connection and its port.

use fixtures::packet::too_big;
use redirector_ebpf::packet::protocol;
use redirector_ebpf::tables::snat::SequenceNumbers;
use redirector_ebpf::tables::{BackendState, NatKey, NatSource};
use redirector_policy::backend::BackendId;
use redirector_tables::address::address;

use super::*;

const NUMBERS: SequenceNumbers = SequenceNumbers { client: CLIENT_NEXT, backend: BACKEND_NEXT };

impl Node {
    fn set_backend_state(&mut self, state: BackendState) {
        let backend = BackendId(node::backend(&self.0, "v4/b"));
        let mut overlay = self.0.desired.overlay.clone();
        overlay.states.insert(backend, state);
        self.0.desired.set_overlay(overlay);
    }
}

#[test]
fn only_the_acknowledgement_of_the_syn_ack_assures_a_flow() {
    let node = Node::new(1);
    let source = node.source_of(syn(client(1))).unwrap();
    node.send(syn_ack(source));
    node.wait_s(5);
    node.send(numbered(request(client(1)), CLIENT_NEXT, 77));
    // A backend resets a wrong acknowledgement with the same number.
    node.send(numbered(reply(source), 77, 0).rst());
    node.send(numbered(request(client(1)), CLIENT_NEXT, 77));
    assert!(!node.is_assured(client(1)) && node.0.flow_events.borrow().is_empty());

    node.send(request(client(1)));
    assert!(node.is_assured(client(1)) && node.0.flow_events.borrow().len() == 1);
}

#[test]
fn new_flow_gets_only_the_response_to_its_own_syn() {
    let node = Node::new(1);
    let source = node.source_of(syn(client(1))).unwrap();
    let leftover = |packet: Packet| numbered(packet, 5_000, 6_000);
    for segment in [reply(source).sized(100), reply(source).fin(), syn_ack(source)] {
        assert_eq!(node.reset_for(leftover(segment)).unwrap().sequence_number, 6_000);
    }
    assert!(node.reset_for(reply(source).sized(1)).is_some(), "a segment without a SYN does not accept one");
    assert_eq!(node.reason(leftover(reply(source).rst())), Reason::SnatOutOfState);
    assert_eq!(node.reason(leftover(request(client(1)).sized(100))), Reason::SnatOutOfState);

    let error_about = |sequence| too_big("10.0.0.254", &numbered(tcp_between(source, BACKEND), sequence, 0));
    assert_eq!(node.client_of(error_about(6_000)), None);
    assert_eq!(node.client_of(error_about(CLIENT_NEXT - 1)), Some(client(1)));
    assert_eq!(node.reason(reply(source).rst()), Reason::ConnectionQueued);
    node.wait_s(3);
    assert_eq!(node.client_of(reply(source).rst()), Some(client(1)));
    assert!(node.reset_for(leftover(reply(source).sized(1))).is_some(), "a refused flow is still new");
    assert_eq!(node.connect(client(1)), Some(source));
}

#[test]
fn syn_after_an_abandoned_handshake_gets_another_port() {
    for is_answered in [false, true] {
        let node = Node::new(1);
        let abandoned = node.source_of(syn(client(1))).unwrap();
        if is_answered {
            node.send(syn_ack(abandoned));
        }
        assert_eq!(node.source_of(syn(client(1))), Some(abandoned), "a retransmission");

        let next = || numbered(syn(client(1)), CLIENT_NEXT.wrapping_add(1 << 20), 0);
        let source = node.source_of(next()).unwrap();
        assert_ne!(source, abandoned);
        assert_eq!(node.source_of(next()), Some(source));
        assert_eq!(node.client_of(syn_ack(abandoned)), None);
    }
}

/// A retransmission may open the connection a second time, on another node and another socket.
#[test]
fn syn_loses_its_data() {
    let node = Node::new(1);
    let done = node.send(syn(client(1)).sized(100));
    assert!(matches!(&decode(&done.bytes).inner().body, Body::Tcp(tcp, data) if tcp.syn && data.is_empty()));
    assert_eq!(node.connect(client(1)), Some(done.translated().0));
}

/// After a reboot of the node, the backend still has the connections of its ports.
#[test]
fn challenge_ack_gives_the_syn_another_port_three_times() {
    let node = Node::new(1);
    let challenge = |source| numbered(reply(source), 5_000, 6_000);
    for (client, challenges) in [(client(1), 1), (client(2), 3), (client(3), 4)] {
        let mut sources = vec![node.source_of(syn(client)).unwrap()];
        for _ in 0..challenges.min(3) {
            let seen = decode(&node.send(challenge(sources[0])).bytes);
            let (source, backend) = seen.inner().ends();
            assert!(
                matches!(&seen.inner().body, Body::Tcp(tcp, _) if tcp.syn && tcp.sequence_number == CLIENT_NEXT - 1)
            );
            assert!(backend == BACKEND && !sources.contains(&source));
            sources.insert(0, source);
        }
        if challenges > 3 {
            assert_eq!(node.reset_for(challenge(sources[0])).unwrap().sequence_number, 6_000);
        }
        assert_eq!(node.client_of(syn_ack(sources[1])), None);
        assert_eq!(node.client_of(syn_ack(sources[0])), Some(client));
        assert_eq!(node.source_of(request(client)), Some(sources[0]));
    }
}

#[test]
fn segment_with_a_wrong_number_passes_and_ends_nothing() {
    let node = Node::new(1);
    let source = node.connect(client(1)).unwrap();
    for end in [Packet::fin, Packet::rst] {
        for wrong in [1, u32::MAX - 1, 1 << 31] {
            let forged = numbered(request(client(1)), CLIENT_NEXT.wrapping_add(wrong), BACKEND_NEXT);
            assert_eq!(node.source_of(end(forged)), Some(source));
        }
        assert_eq!(node.client_of(end(numbered(reply(source), BACKEND_NEXT + (1 << 30), 0))), Some(client(1)));
    }
    // A forged segment must not teach the number for a later RST either.
    node.send(numbered(request(client(1)).sized(100), 50_000, BACKEND_NEXT));
    node.send(numbered(request(client(1)), 50_100, BACKEND_NEXT).rst());
    assert_eq!(node.source_of(numbered(syn(client(1)), 9, 0)), Some(source));

    assert!(node.wait_s(3_600).is_empty() && !node.flood(2, syn).contains(&source));
    assert_eq!(node.client_of(reply(source).sized(100)), Some(client(1)));
}

#[test]
fn reset_with_the_expected_number_ends_the_connection() {
    let node = Node::new(1);
    node.connect(client(1));
    node.send(request(client(1)).sized(100));
    node.send(numbered(request(client(1)), CLIENT_NEXT + 100, 0).rst());
    node.send(reply(node.connect(client(2)).unwrap()).rst());
    assert!(node.is_finished(client(1)) && node.is_finished(client(2)));
    assert!(node.wait_s(31).is_empty() && node.flow(client(1)).is_none());
}

#[test]
fn next_connection_from_a_port_is_replicated_as_a_new_one() {
    let node = Node::new(1);
    let source = node.connect(client(1)).unwrap();
    node.close(client(1), source);
    let first = node.flow(client(1)).unwrap().binding();
    assert_eq!(node.connect(client(1)), Some(source));
    let second = node.flow(client(1)).unwrap().binding();
    assert!(first.is_finished() && !second.is_finished() && second.succeeds(first));
}

#[test]
fn half_closed_connection_waits_for_its_response() {
    let node = Node::new(1);
    let source = node.connect(client(1)).unwrap();
    node.send(request(client(1)).fin());
    node.wait_s(600);
    node.send(numbered(syn(client(1)), 9, 0));
    assert_eq!(node.client_of(reply(source).sized(100).fin()), Some(client(1)));
    assert!(node.wait_s(31).is_empty() && node.flow(client(1)).is_none());
}

#[test]
fn vanished_client_loses_its_port_soon_after_the_fin_of_its_backend() {
    let node = Node::new(1);
    let source = node.connect(client(1)).unwrap();
    for _ in 0..3 {
        assert_eq!(node.client_of(reply(source).fin()), Some(client(1)));
        assert!(node.wait_s(10).is_empty());
    }
    assert_eq!(node.wait_s(1).len(), 1);
    node.wait_s(2);
    assert!(node.flood(2, syn).contains(&source));
}

#[test]
fn raised_timeout_applies_to_a_connection_that_is_already_idle() {
    let mut node = Node::new(1);
    let source = node.connect(client(1));
    let task = |node: &Node| ScanTask::new(&node.0.desired, BTreeSet::new());
    let before = task(&node);
    node.wait_s(5_000);
    node.0.desired.node.idle = [86_400; 8];
    FlowScan::run(task(&node).following(&before), &node.0, &node.0.flows).unwrap();
    assert!(node.wait_s(80_000).is_empty());
    assert_eq!(node.source_of(request(client(1))), source);
}

#[test]
fn both_ends_of_an_expired_connection_are_reset() {
    let node = Node::new(1);
    let source = node.connect(client(1)).unwrap();
    assert!(node.wait_s(7_500).is_empty());
    let numbers: Vec<_> = node.wait_s(1).iter().map(|reset| reset.numbers).collect();
    assert_eq!(numbers, [Some(NUMBERS)]);
    for wait_s in [0, 100] {
        assert!(node.wait_s(wait_s).is_empty());
        assert!(node.reset_for(reply(source).sized(100)).is_some(), "the agent's reset may be lost");
    }
}

#[test]
fn backend_that_was_down_is_reset_when_it_is_back() {
    for state in [BackendState::Unreachable, BackendState::Rehashed] {
        let mut node = Node::new(1);
        let source = node.connect(client(1)).unwrap();
        node.set_backend_state(state);
        assert!(node.reset_for(request(client(1))).is_some());
        assert!(node.wait_s(600).is_empty());

        node.set_backend_state(BackendState::Active);
        assert!(node.reset_for(reply(source).sized(100)).is_some() && node.reset_for(request(client(1))).is_some());
        let numbers: Vec<_> = node.wait_s(1).iter().map(|reset| reset.numbers).collect();
        assert_eq!(numbers, [Some(NUMBERS)]);
    }
}

#[test]
fn services_share_the_port_of_a_backend() {
    let node = Node::new(1);
    let sources = [80, 81].map(|port| node.source_of(tcp_between(client(1), (VIP.ip(), port).into()).syn()).unwrap());
    assert_eq!(sources.map(|source| u16::from_be(node.send(syn_ack(source)).context.translated.sport)), [80, 81]);
}

#[test]
fn fin_of_a_draining_backend_lets_the_next_connection_of_its_port_move() {
    let mut node = Node::new(1);
    let source = node.connect(client(1)).unwrap();
    node.set_backend_state(BackendState::Draining);
    node.send(request(client(1)));
    node.send(numbered(reply(source), 77, 0x7000_0000).fin());
    assert_eq!(node.send(syn(client(1))).context.follows_ended_connection, 0, "a forged FIN");
    node.send(reply(source).fin());
    assert_eq!(node.send(syn(client(1))).context.follows_ended_connection, 1);
}

#[test]
fn port_of_a_backend_may_also_be_in_a_pool_with_mode_nat() {
    let mut node = Node::new(1);
    let key = NatKey { address: address(BACKEND.ip()), port: BACKEND.port().to_be(), protocol: protocol::TCP, v6: 0 };
    node.0.desired.nat_sources.insert(key, NatSource::default());
    node.0.desired.node.has_nat = 1;
    assert!(node.connect(client(1)).is_some());
}
