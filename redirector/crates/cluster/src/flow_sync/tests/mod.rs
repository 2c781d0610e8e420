//! Tests with whole nodes in virtual time. The simulated network loses, damages and delays messages.

mod rejection;
mod world;

use proptest::prelude::*;
use redirector_ebpf::tables::flow::FlowState;
use redirector_types::node::NodeId;
use world::{MILLISECOND, SECOND, World};

use super::SyncState;

#[test]
fn change_reaches_the_other_owner_within_100_ms() {
    let mut world = World::new(2);
    world.run(500 * MILLISECOND);
    for port in 0..300 {
        world.record(NodeId(1), port, 3, FlowState::Established);
        world.run(7 * MILLISECOND);
    }
    world.close(NodeId(1), 5);
    world.run(100 * MILLISECOND);
    world.assert_same();
    let counters = world.counters(NodeId(1), NodeId(2));
    assert_eq!((counters.state, counters.acknowledged), (SyncState::InSync, 301));
    assert!((1_000..=100_000).contains(&counters.lag.max), "{:?}", counters.lag);
}

#[test]
fn flush_sends_the_waiting_flows_at_once_and_no_later_ones() {
    let mut world = World::new(2);
    world.run(SECOND);
    world.record(NodeId(1), 1, 1, FlowState::Established);
    world.node_mut(NodeId(1)).machine.flush();
    world.run(MILLISECOND);
    assert_eq!(world.counters(NodeId(1), NodeId(2)).sent, 1);
    world.close(NodeId(1), 1);
    world.run(40 * MILLISECOND);
    assert_eq!(world.counters(NodeId(1), NodeId(2)).sent, 1);
}

#[test]
fn reconnected_peer_is_in_sync_only_after_full_sync() {
    let mut world = World::new(2);
    world.connect(NodeId(1), NodeId(2), false);
    for port in 0..4_000 {
        world.record(NodeId(1), port, 1, FlowState::Established);
    }
    world.run(SECOND);
    assert!(world.node(NodeId(2)).flows.is_empty());
    world.connect(NodeId(1), NodeId(2), true);
    world.run(200 * MILLISECOND);
    let some = world.node(NodeId(2)).flows.len();
    assert!(some > 0 && some <= 400, "{some} flows at 1,000 a second");
    assert_eq!(world.counters(NodeId(1), NodeId(2)).state, SyncState::Syncing);
    assert!(!world.complete(NodeId(2)).contains(&NodeId(1)));
    world.run(5 * SECOND);
    assert!(world.complete(NodeId(2)).contains(&NodeId(1)));
    assert_eq!(world.counters(NodeId(1), NodeId(2)).state, SyncState::InSync);
    world.assert_same();
    // After a disconnect, flows may be missing again.
    world.connect(NodeId(1), NodeId(2), false);
    world.run(10 * MILLISECOND);
    assert!(!world.complete(NodeId(2)).contains(&NodeId(1)));
}

#[test]
fn extra_replicas_reach_all_nodes_once() {
    let mut world = World::new(6);
    world.copy_to_all();
    (0..100).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    world.run(2 * SECOND);
    assert!(world.node(NodeId(6)).flows.len() < 100);
    world.give_extra_replicas();
    world.run(2 * SECOND);
    world.record(NodeId(1), 100, 2, FlowState::Established);
    world.run(100 * MILLISECOND);
    assert!(world.nodes.values().all(|node| node.flows.len() == 101));
    world.run(25 * SECOND);
    let sent = world.counters(NodeId(6), NodeId(5)).sent;
    world.run(25 * SECOND);
    assert_eq!(world.counters(NodeId(6), NodeId(5)).sent, sent, "idle flows are sent again");
}

#[test]
fn extra_replicas_leave_room_for_own_slots() {
    let mut world = World::new(6);
    world.copy_to_all();
    world.give_extra_replicas();
    (0..5_500).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    world.run(15 * SECOND);
    world.assert_same();
    assert!(world.node(NodeId(6)).flows.len() < 5_500);
    assert!(world.node(NodeId(6)).receiver.status(0).lacks_extra_replicas);
}

#[test]
fn restarted_peer_gets_all_flows() {
    let mut world = World::new(2);
    (0..200).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    world.run(2 * SECOND);
    // The new agent starts before a node notices the lost connection.
    world.restart(NodeId(2), true);
    assert!(world.complete(NodeId(2)).is_empty());
    world.run(4 * SECOND);
    world.assert_same();
    assert_eq!((world.node(NodeId(2)).flows.len(), world.counters(NodeId(1), NodeId(2)).full_syncs), (200, 2));
    assert!(world.complete(NodeId(2)).contains(&NodeId(1)));
}

#[test]
fn deferred_connection_is_copied_when_its_maglev_entry_migrates_or_a_scan_finds_it_open() {
    let mut world = World::new(2);
    world.run(SECOND);
    for (port, state) in (0..).zip([FlowState::Established, FlowState::Closing].repeat(2)) {
        world.record_deferred(NodeId(1), port, state);
    }
    let are_copied = |world: &World| [0, 1, 2, 3].map(|port| world.node(NodeId(2)).flow(port).is_some());
    world.node_mut(NodeId(1)).flows.migrating = [0, 1].into();
    world.node_mut(NodeId(1)).machine.handle_pool_changes(1);
    world.run(100 * MILLISECOND);
    assert_eq!(are_copied(&world), [true, true, false, false]);
    world.run(20 * SECOND);
    assert_eq!(are_copied(&world), [true, true, true, false]);
}

#[test]
fn deferred_connection_corrects_the_older_connection_of_a_peer() {
    let mut world = World::new(2);
    world.run(SECOND);
    world.record_unheard(NodeId(2), 0, 2);
    world.run(200 * MILLISECOND);
    world.record_deferred(NodeId(1), 0, FlowState::Established);
    world.close(NodeId(2), 0);
    world.run(300 * MILLISECOND);
    assert_eq!([1, 2].map(|node| world.backend(NodeId(node), 0)), [Some("pool/b1"); 2]);
}

#[test]
fn restarted_peer_gets_all_flows_at_once_over_its_new_connection() {
    let mut world = World::new(2);
    (0..200).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    world.run(2 * SECOND);
    world.restart(NodeId(2), true);
    world.node_mut(NodeId(1)).machine.handle_new_connection(NodeId(2));
    // This is shorter than the interval of keepalives.
    world.run(SECOND);
    world.assert_same();
    assert!(world.complete(NodeId(2)).contains(&NodeId(1)));
}

#[test]
fn flows_beyond_the_queue_limit_are_sent_later() {
    let mut world = World::new(2);
    world.run(SECOND);
    world.deaf(NodeId(2), true);
    (0..3_000).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    world.run(SECOND);
    let counters = world.counters(NodeId(1), NodeId(2));
    assert!(counters.overflows > 0 && counters.backlog <= world::PENDING as u64, "{counters:?}");
    world.deaf(NodeId(2), false);
    world.run(8 * SECOND);
    world.assert_same();
    assert!(world.complete(NodeId(2)).contains(&NodeId(1)));
}

#[test]
fn active_flows_are_refreshed_and_ended_flows_expire() {
    let mut world = World::new(2);
    world.run(SECOND);
    world.record(NodeId(1), 1, 1, FlowState::Closing);
    world.record(NodeId(1), 2, 1, FlowState::Closing);
    // Three times the idle timeout of 40 s. Only the first flow stays active, and only on node 1.
    for _ in 0..120 {
        world.touch(NodeId(1), 1);
        world.run(SECOND);
        world.sweep();
        let [here, there] = [1, 2].map(NodeId).map(|id| world.node(id).flow(1));
        assert!(here.is_some() && there.is_some());
    }
    assert!(world.node(NodeId(1)).flow(2).is_none() && world.node(NodeId(2)).flow(2).is_none());
    assert!(world.counters(NodeId(1), NodeId(2)).sent < 20, "{:?}", world.counters(NodeId(1), NodeId(2)));
    assert_eq!([1, 2].map(NodeId).map(|id| world.node(id).replicas.len()), [1, 1]);
    // Replication alone must not keep an ended flow alive.
    world.run(200 * SECOND);
    world.sweep();
    assert!(world.node(NodeId(1)).flow(1).is_none() && world.node(NodeId(2)).flow(1).is_none());
}

#[test]
fn all_nodes_learn_of_the_last_packet_that_a_replica_has_served() {
    let mut world = World::new(3);
    world.copy_to_all();
    (0..20).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    world.run(30 * SECOND);
    (0..20).for_each(|port| world.touch(NodeId(3), port));
    world.run(270 * SECOND);
    for (id, port) in NodeId::up_to(3).flat_map(|id| (0..20).map(move |port| (id, port))) {
        let idle_s = world.node(id).flow(port).unwrap().entry.idle(world.now);
        assert!((270..280).contains(&idle_s), "flow {port} is idle for {idle_s} s at node {id}");
    }
}

#[test]
fn isolated_nodes_agree_on_the_later_connection_after_reconnect() {
    let mut world = World::new(2);
    world.connect(NodeId(1), NodeId(2), false);
    let later = |port: u16| if port < 3 { 1 } else { 2 };
    (0..20).for_each(|port| world.record(NodeId(3 - later(port)), port, 3, FlowState::Established));
    world.run(SECOND);
    (0..20).for_each(|port| world.record(NodeId(later(port)), port, later(port), FlowState::Established));
    world.run(20 * SECOND);
    world.connect(NodeId(1), NodeId(2), true);
    world.run(4 * SECOND);
    world.assert_same();
    for port in 0..20 {
        assert_eq!(world.backend(NodeId(1), port), Some(&*format!("pool/b{}", later(port))), "{port}");
    }
    let lost = [1, 2].map(NodeId).map(|id| world.node(id).receiver.counters.conflicts_lost);
    assert_eq!(lost, [17, 3]);
}

#[test]
fn lost_syn_yields_to_the_connection_that_its_retransmission_has_opened() {
    // The timestamp of a SYN wraps after about 8 s.
    for delay in [SECOND / 5, SECOND, 8 * SECOND + SECOND / 2] {
        let mut world = World::new(2);
        world.record_syn(NodeId(1), 1, 1);
        world.run(delay);
        world.record(NodeId(2), 1, 2, FlowState::Established);
        world.run(4 * SECOND);
        assert_eq!([1, 2].map(|id| world.backend(NodeId(id), 1)), [Some("pool/b2"); 2], "after {delay} ns");
    }
}

#[test]
fn reused_ports_keep_the_backend_of_the_new_connection() {
    let mut world = World::new(2);
    for port in 0..64 {
        world.record(NodeId(1), port, 2, FlowState::Established);
        world.run(MILLISECOND);
        world.close(NodeId(1), port);
    }
    // The first full sync is still running, so node 2 sends back the closed connections.
    world.run(12 * MILLISECOND);
    let backend = |port: u16| 1 + port as u8 % 2;
    (0..64).for_each(|port| world.record(NodeId(1), port, backend(port), FlowState::Established));
    world.run(5 * SECOND);
    (0..64).for_each(|port| world.touch(NodeId(1), port));
    world.run(20 * SECOND);
    for (node, port) in [1, 2].map(NodeId).into_iter().flat_map(|node| (0..64).map(move |port| (node, port))) {
        assert_eq!(world.backend(node, port), Some(&*format!("pool/b{}", backend(port))), "{port} at node {node}");
        assert_eq!(world.node(node).flow(port).unwrap().state(), FlowState::Established, "{port} at node {node}");
    }
}

#[test]
fn last_connection_from_a_port_wins_whichever_node_has_opened_it() {
    let mut world = World::new(2);
    world.record(NodeId(1), 0, 1, FlowState::Established);
    for (node, backend) in [(1, 2), (1, 2), (2, 3)] {
        world.run(SECOND);
        world.record(NodeId(node), 0, backend, FlowState::Established);
    }
    world.run(SECOND);
    assert_eq!([1, 2].map(|node| world.backend(NodeId(node), 0)), [Some("pool/b3"); 2]);
}

#[test]
fn late_copy_of_a_closed_connection_does_not_replace_one_whose_event_still_waits() {
    let mut world = World::new(2);
    world.record(NodeId(1), 0, 1, FlowState::Established);
    world.run(5 * SECOND);
    world.close(NodeId(1), 0);
    world.record_unheard(NodeId(2), 0, 2);
    world.run(SECOND);
    assert_eq!(world.backend(NodeId(2), 0), Some("pool/b2"));
    world.send_event(NodeId(2), 0);
    world.run(100 * MILLISECOND);
    assert_eq!([1, 2].map(|node| world.backend(NodeId(node), 0)), [Some("pool/b2"); 2]);
}

#[test]
fn copies_resolve_a_conflict_as_the_nodes_that_have_opened_the_connections_do() {
    for served in [1, 3].map(NodeId) {
        let mut world = World::new(4);
        world.copy_to_all();
        [(1, 3), (1, 4), (2, 3), (2, 4)].into_iter().for_each(|(a, b)| world.connect(NodeId(a), NodeId(b), false));
        for node in [NodeId(4 - served.0), served] {
            (0..20).for_each(|port| world.record(node, port, node.0.min(2), FlowState::Established));
            world.run(SECOND);
        }
        for _ in 0..20 {
            world.run(SECOND);
            (0..20).for_each(|port| world.touch(served, port));
        }
        // The nodes with copies reconnect first.
        for (a, b) in [(2, 4), (2, 3), (1, 4), (1, 3)] {
            world.connect(NodeId(a), NodeId(b), true);
            world.run(2 * SECOND);
            (0..20).for_each(|port| world.touch(served, port));
        }
        world.run(12 * SECOND);
        let backend = if served == NodeId(1) { "pool/b1" } else { "pool/b2" };
        for (node, port) in NodeId::up_to(4).flat_map(|node| (0..20).map(move |port| (node, port))) {
            assert_eq!(world.backend(node, port), Some(backend), "{port} at node {node}");
        }
    }
}

#[test]
fn damaged_batch_has_no_effect_and_is_sent_again() {
    let mut world = World::new(2);
    world.run(SECOND);
    world.damage(NodeId(1));
    (0..50).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    while world.node(NodeId(2)).receiver.counters.damaged == 0 {
        world.run(MILLISECOND);
    }
    assert!(world.node(NodeId(2)).flows.is_empty());
    world.run(SECOND);
    world.assert_same();
    assert_eq!((world.counters(NodeId(1), NodeId(2)).damaged, world.node(NodeId(2)).receiver.counters.damaged), (1, 1));
}

#[test]
fn missed_flow_is_sent_again_within_a_second() {
    let mut world = World::new(2);
    world.run(SECOND);
    for port in 0..20 {
        world.node(NodeId(2)).flows.refusals.set(1);
        world.record(NodeId(1), port, 1, FlowState::Established);
        world.run(SECOND);
        world.assert_same();
    }
    assert_eq!(world.counters(NodeId(1), NodeId(2)).missed, 20);
}

#[test]
fn full_sync_repeats_missed_flows_before_it_ends() {
    let mut world = World::new(2);
    world.connect(NodeId(1), NodeId(2), false);
    (0..10).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    world.node(NodeId(2)).flows.refusals.set(3);
    world.connect(NodeId(1), NodeId(2), true);
    for _ in 0..100 {
        world.run(5 * MILLISECOND);
        let is_complete = world.complete(NodeId(2)).contains(&NodeId(1));
        assert!(!is_complete || world.node(NodeId(2)).flows.len() == 10);
    }
    assert!(world.complete(NodeId(2)).contains(&NodeId(1)));
}

#[test]
fn peer_with_a_full_table_gets_in_sync() {
    let mut world = World::new(2);
    world.node(NodeId(2)).flows.refusals.set(usize::MAX);
    (0..3_000).for_each(|port| world.record_unheard(NodeId(1), port, 1));
    world.run(6 * SECOND);
    assert!(world.complete(NodeId(2)).contains(&NodeId(1)));
}

#[test]
fn next_rank_gets_copies_after_an_owner_fails() {
    let mut world = World::new(3);
    (0..600).for_each(|port| world.record(NodeId(1), port, 1, FlowState::Established));
    world.run(3 * SECOND);
    world.assert_same();
    let before = world.node(NodeId(3)).flows.len();
    world.kill(NodeId(2));
    world.run(3 * SECOND);
    world.assert_same();
    assert!(before < 600 && world.node(NodeId(3)).flows.len() > before);
    assert!(world.complete(NodeId(3)).contains(&NodeId(1)));
}

#[derive(Clone, Debug)]
enum Fault {
    Record(NodeId, u16, u8),
    Close(NodeId, u16),
    Unheard(NodeId, u16),
    Cut(NodeId, NodeId),
    Heal(NodeId, NodeId),
    Restart(NodeId, bool),
    Deaf(NodeId, bool),
    Damage(NodeId),
    Lose(NodeId),
    Wait(u16),
}

fn fault() -> impl Strategy<Value = Fault> {
    let node = (1..=3u8).prop_map(NodeId);
    let port = 0..400u16;
    prop_oneof![
        30 => (node.clone(), port.clone(), 1..=3u8).prop_map(|(n, p, b)| Fault::Record(n, p, b)),
        10 => (node.clone(), port.clone()).prop_map(|(n, p)| Fault::Close(n, p)),
        3 => (node.clone(), port).prop_map(|(n, p)| Fault::Unheard(n, p)),
        2 => (node.clone(), node.clone()).prop_map(|(a, b)| Fault::Cut(a, b)),
        4 => (node.clone(), node.clone()).prop_map(|(a, b)| Fault::Heal(a, b)),
        1 => (node.clone(), any::<bool>()).prop_map(|(n, all)| Fault::Restart(n, all)),
        2 => (node.clone(), any::<bool>()).prop_map(|(n, deaf)| Fault::Deaf(n, deaf)),
        3 => node.clone().prop_map(Fault::Damage),
        4 => node.prop_map(Fault::Lose),
        20 => (1..800u16).prop_map(Fault::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// After any sequence of faults has ended, every node has the flows that it needs.
    #[test]
    fn flows_are_complete_after_any_faults(faults in prop::collection::vec(fault(), 1..120)) {
        let mut world = World::new(3);
        for fault in faults {
            match fault {
                Fault::Record(node, port, backend) => world.record(node, port, backend, FlowState::Established),
                Fault::Close(node, port) => world.close(node, port),
                Fault::Unheard(node, port) => {
                    world.record_unheard(node, port, 1);
                    world.node_mut(node).machine.handle_loss();
                }
                Fault::Cut(a, b) => world.connect(a, b, false),
                Fault::Heal(a, b) => world.connect(a, b, true),
                Fault::Restart(node, everything) => world.restart(node, everything),
                Fault::Deaf(node, deaf) => world.deaf(node, deaf),
                Fault::Damage(node) => world.damage(node),
                Fault::Lose(node) => world.lose_response(node),
                Fault::Wait(time) => world.run(u64::from(time) * MILLISECOND),
            }
        }
        for node in NodeId::up_to(3) {
            world.deaf(node, false);
            NodeId::up_to(3).for_each(|other| world.connect(node, other, true));
        }
        world.run(25 * SECOND);
        world.assert_same();
        for node in NodeId::up_to(3) {
            prop_assert_eq!(world.complete(node).len(), 2);
        }
    }
}
