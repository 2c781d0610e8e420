//! Which nodes a packet visits. A node serves what it can, and passes on the rest.

use fixtures::cluster::{Cluster, ForwardMode};
use fixtures::node::send;
use redirector_dataplane::maps::in_memory::MemoryFrame;
use redirector_ebpf::pipeline::fast_path;
use redirector_ebpf::pipeline::route::ROUNDS_PER_S;
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::flow::Serial;
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::service::option;

use super::*;

/// Runs a test for each way of forwarding. All slots rank the nodes by their ids, and all flows hash to backend `a`.
fn with_nodes(count: u8, test: impl Fn(&mut Cluster)) {
    for mode in [ForwardMode::Mac, ForwardMode::Udp] {
        println!("{mode:?}");
        let mut cluster = Cluster::new(count, mode);
        cluster.nodes.iter_mut().for_each(ranks([1, 2, 3, 4].map(|id| if id <= count { id } else { 0 })));
        set_backends(&mut cluster, "a", "a");
        test(&mut cluster);
    }
}

fn backend(cluster: &Cluster, name: &str) -> u16 {
    node::backend(cluster.node(1), &format!("pool/{name}"))
}

/// Sets all Maglev entries on all nodes.
fn set_backends(cluster: &mut Cluster, current: &str, previous: &str) {
    let entry = MaglevEntry::new(backend(cluster, current), backend(cluster, previous), false);
    cluster.nodes.iter_mut().for_each(|tables| node::set_maglev_entries(tables, "pool", entry));
}

/// Sends a packet to the first of these nodes, and asserts that it visits them and reaches this backend.
#[track_caller]
fn assert_route(cluster: &Cluster, packet: Packet, nodes: &[u8], by: &str) {
    let route = cluster.send(nodes[0], &packet.bytes());
    let outcome = (&route.visited[..], route.done.verdict.reason, route.done.context.backend);
    assert_eq!(outcome, (nodes, Reason::Served, backend(cluster, by)), "{:?}", route.marks);
}

/// Opens a connection on a node, and ends its handshake.
#[track_caller]
fn connect(cluster: &Cluster, connection: &Packet, node: u8, by: &str) {
    assert_route(cluster, connection.clone().syn(), &[node], by);
    assert_route(cluster, connection.clone(), &[node], by);
}

/// Returns the nodes that have an entry.
fn with_entries(cluster: &Cluster) -> Vec<u8> {
    (1..).zip(&cluster.nodes).filter(|(_, tables)| !tables.entries(false).is_empty()).map(|(id, _)| id).collect()
}

/// Returns the serial of a node's only flow.
fn serial(tables: &MemoryTables) -> Serial {
    tables.flows.iter(&tables.desired.node.hash_key).next().expect("a flow").record.serial
}

/// Copies all flows of one node to another.
fn copy(cluster: &Cluster, from: u8, to: u8) {
    let tables = cluster.node(from);
    tables.flows.iter(&tables.desired.node.hash_key).for_each(|flow| node::store_copy(cluster.node(to), &flow));
}

/// Takes all paths of these nodes down.
fn lose_paths(cluster: &mut Cluster, nodes: &[u8]) {
    for id in nodes {
        let tables = cluster.node_mut(*id);
        tables.paths_off = tables.desired.paths.keys().map(|path| (*path, alive::OFF)).collect();
    }
}

#[test]
fn connections_take_no_hop_and_the_fast_path_with_up_to_four_nodes() {
    for count in 1..=4 {
        let cluster = Cluster::new(count, ForwardMode::Mac);
        for client in 0..40 {
            let id = 1 + client as u8 % count;
            let ack = https(1_000 + client).to(node::mac(id, 0));
            for packet in [ack.clone().syn(), ack.clone(), ack.clone(), ack.clone().fin(), ack] {
                let verdict = fast_path::run(&mut MemoryFrame::new(&packet.bytes()), cluster.node(id));
                assert_eq!(verdict.map(|verdict| verdict.reason), Some(Reason::Served), "node {id} of {count}");
            }
        }
    }
}

#[test]
fn owner_opens_the_flows_that_two_nodes_could_give_different_backends() {
    with_nodes(3, |cluster| {
        assert_route(cluster, sip(1), &[2, 1], "a");
        set_backends(cluster, "b", "a");
        assert_route(cluster, https(1).syn(), &[2, 1], "b");
        set_backends(cluster, "b", "b");
        lose_paths(cluster, &[2]);
        assert_route(cluster, https(2).syn(), &[2, 1], "b");
        assert_eq!(with_entries(cluster), [1]);
    });
}

#[test]
fn segment_after_a_move_finds_a_copy_or_the_node_that_has_opened_its_flow() {
    with_nodes(4, |cluster| {
        assert_route(cluster, https(1).syn(), &[3], "a");
        set_backends(cluster, "b", "c");
        assert_route(cluster, https(1), &[4, 1, 2, 3], "a");
        assert_route(cluster, https(1), &[1, 2, 3], "a");
        assert_eq!(with_entries(cluster), [3]);
        copy(cluster, 3, 4);
        assert_route(cluster, https(1), &[4], "a");
    });
}

#[test]
fn owner_guesses_once_all_nodes_were_asked() {
    with_nodes(4, |cluster| {
        set_backends(cluster, "b", "a");
        assert_route(cluster, https(1), &[3, 1, 2, 3, 4, 1], "a");
        assert!(with_entries(cluster) == [1] && serial(cluster.node(1)).is_guess());
        assert_route(cluster, https(1), &[3, 1], "a");
    });
}

#[test]
fn after_a_pool_change_and_a_death_a_flow_without_a_copy_gets_the_previous_backend() {
    with_nodes(3, |cluster| {
        let [old, new] = [https(1), https(2)];
        set_backends(cluster, "b", "a");
        connect(cluster, &new, 1, "b");
        copy(cluster, 1, 3);
        cluster.nodes.iter_mut().for_each(|tables| tables.desired.alive.set(1, false));
        assert_route(cluster, new, &[2, 3], "b");
        assert_route(cluster, old, &[2, 3, 2], "a");
    });
}

#[test]
fn closed_entry_does_not_take_the_next_connection_from_its_port() {
    with_nodes(3, |cluster| {
        connect(cluster, &https(1), 2, "a");
        assert_route(cluster, https(1).fin(), &[2], "a");
        cluster.advance_ms(5_000);
        set_backends(cluster, "b", "b");
        assert_route(cluster, https(1).syn(), &[3], "b");
        for _ in 0..2 {
            assert_route(cluster, https(1), &[2, 1, 2, 3], "b");
        }
    });
}

#[test]
fn closed_entry_of_the_owner_serves_if_no_node_has_another() {
    with_nodes(3, |cluster| {
        set_backends(cluster, "b", "a");
        connect(cluster, &https(1), 1, "b");
        assert_route(cluster, https(1).fin(), &[1], "b");
        cluster.advance_ms(5_000);
        assert_route(cluster, https(1), &[1, 2, 3, 1], "b");
    });
}

#[test]
fn reused_port_takes_no_hop_and_gets_the_next_serial() {
    with_nodes(3, |cluster| {
        let [first, second] = [(); 2].map(|()| {
            connect(cluster, &https(1), 2, "a");
            assert_route(cluster, https(1).fin(), &[2], "a");
            serial(cluster.node(2))
        });
        assert!(second.succeeds(first));
    });
}

#[test]
fn each_side_of_a_partition_asks_the_nodes_that_it_hears() {
    with_nodes(4, |cluster| {
        for (id, unheard) in [(1, [3, 4]), (2, [3, 4]), (3, [1, 2]), (4, [1, 2])] {
            unheard.into_iter().for_each(|peer| cluster.node_mut(id).desired.alive.set(peer, false));
        }
        connect(cluster, &https(1), 4, "a");
        set_backends(cluster, "b", "c");
        assert_route(cluster, https(1), &[3, 4], "a");
        assert_route(cluster, https(1), &[1, 2, 1], "c");
    });
}

#[test]
fn round_misses_no_node_that_only_one_does_not_hear() {
    for count in [3, 4] {
        with_nodes(count, |cluster| {
            (2..=count).for_each(|opener| assert_route(cluster, https(opener.into()).syn(), &[opener], "a"));
            set_backends(cluster, "b", "c");
            for (deaf, opener) in (1..=count).flat_map(|deaf| (2..=count).map(move |opener| (deaf, opener))) {
                cluster.node_mut(deaf).desired.alive.set(opener, deaf == opener);
                let route = cluster.send(1, &https(opener.into()).bytes());
                assert_eq!(route.visited.last(), Some(&opener), "node {deaf} is deaf: {:?}", route.visited);
                cluster.node_mut(deaf).desired.alive.set(opener, true);
            }
        });
    }
}

#[test]
fn node_that_was_only_asked_serves_if_the_owner_has_no_path() {
    with_nodes(2, |cluster| {
        cluster.node_mut(1).desired.slots.iter_mut().for_each(|slot| slot.previous = 2);
        lose_paths(cluster, &[1]);
        assert_route(cluster, https(1), &[1, 2, 1, 2], "a");
        assert_route(cluster, sip(1), &[1, 2, 1, 2], "a");
    });
}

#[test]
fn copy_of_a_half_closed_connection_serves_for_a_node_without_a_path() {
    with_nodes(2, |cluster| {
        set_backends(cluster, "b", "a");
        connect(cluster, &https(1), 1, "b");
        assert_route(cluster, https(1).fin(), &[1], "b");
        copy(cluster, 1, 2);
        cluster.advance_ms(5_000);
        lose_paths(cluster, &[1]);
        assert_route(cluster, https(1), &[1, 2, 1, 2], "b");
    });
}

#[test]
fn third_node_serves_if_two_have_no_path() {
    with_nodes(3, |cluster| {
        connect(cluster, &https(1), 1, "a");
        lose_paths(cluster, &[1, 2]);
        assert_route(cluster, https(1), &[1, 2, 3], "a");
        assert_route(cluster, http(1), &[1, 2, 3], "a");
        assert_route(cluster, sip(1), &[1, 2, 3], "a");
        assert_route(cluster, https(2).syn(), &[2, 1, 2, 3], "a");
        assert_eq!(with_entries(cluster), [1, 3]);
        assert_eq!(cluster.node(1).entries(false).len(), 1, "a node has recorded a flow that it has passed on");
    });
}

#[test]
fn flow_that_the_hash_does_not_find_needs_a_copy_to_leave_a_node_without_a_path() {
    with_nodes(3, |cluster| {
        set_backends(cluster, "b", "a");
        connect(cluster, &https(1), 1, "b");
        lose_paths(cluster, &[1, 2]);
        assert_route(cluster, https(1), &[1, 2, 3, 1], "b");
        [2, 3].into_iter().for_each(|id| copy(cluster, 1, id));
        assert_route(cluster, https(1), &[1, 2, 3], "b");
    });
}

#[test]
fn retransmitted_syn_leaves_a_node_that_has_lost_its_paths() {
    with_nodes(2, |cluster| {
        assert_route(cluster, https(1).syn(), &[1], "a");
        lose_paths(cluster, &[1]);
        cluster.advance_ms(1_000);
        assert_route(cluster, https(1).syn(), &[1, 2], "a");
        assert_route(cluster, https(1), &[1, 2], "a");
    });
}

#[test]
fn node_outside_the_list_passes_every_tracked_packet_on() {
    with_nodes(5, |cluster| {
        for packet in [https(1).syn(), https(1), https(1), https(1).fin(), sip(1)] {
            assert_route(cluster, packet, &[5, 1], "a");
        }
        assert_eq!(with_entries(cluster), [1]);
        assert_route(cluster, http(1), &[5], "a");
    });
}

#[test]
fn segment_that_is_too_long_for_a_hop_is_not_guessed_before_its_owner() {
    let mut cluster = Cluster::new(2, ForwardMode::Udp);
    cluster.nodes.iter_mut().for_each(ranks([1, 2, 0, 0]));
    set_backends(&mut cluster, "b", "a");
    for flow in [http, https] {
        connect(&cluster, &flow(1), 1, "b");
        assert_eq!(cluster.send(2, &flow(1).sized(1_460).bytes()).done.verdict.reason, Reason::IcmpTooBigSent);
        assert_route(&cluster, flow(2).sized(1_460), &[1], "a");
    }
}

#[test]
fn flood_of_acks_starts_a_limited_number_of_rounds() {
    let mut cluster = Cluster::new(2, ForwardMode::Mac);
    cluster.nodes.iter_mut().for_each(ranks([1, 2, 0, 0]));
    set_backends(&mut cluster, "b", "a");
    let tables = cluster.node_mut(1);
    let stateful = tables.desired.services.values_mut().filter(|service| service.is_stateful());
    stateful.for_each(|service| service.options |= option::SCHEDULED);
    tables.service_cache = tables.desired.service_cache();
    let reason = |cluster: &Cluster, id, packet: &Packet| {
        send(cluster.node(id), &packet.clone().to(node::mac(id, 0)).bytes()).verdict.reason
    };
    // The hash does not find the backend of a scheduled connection.
    for (packet, beyond_the_limit) in [(https(1), Reason::ForwardLimit), (http(1), Reason::Served)] {
        let mut reasons = (0..=ROUNDS_PER_S).map(|_| reason(&cluster, 1, &packet));
        assert_eq!(reasons.next(), Some(Reason::ForwardedFinal), "each service has its own limit");
        assert_eq!(reasons.find(|reason| *reason != Reason::ForwardedFinal), Some(beyond_the_limit));
    }
    assert!((0..=ROUNDS_PER_S).all(|_| reason(&cluster, 2, &https(1)) == Reason::Forwarded));
    assert_route(&cluster, https(2).syn(), &[1], "b");

    cluster.advance_ms(1);
    assert_route(&cluster, https(3), &[1, 2, 1], "a");
}

#[test]
fn stale_nodes_serve_only_the_connections_that_they_know() {
    with_nodes(3, |cluster| {
        connect(cluster, &https(1), 1, "a");
        assert_route(cluster, sip(1), &[1], "a");
        for id in [1, 2] {
            cluster.node_mut(id).desired.node.is_stale = 1;
            cluster.nodes.iter_mut().for_each(|tables| tables.unfit.set(id, true));
        }
        node::set_only_backend(cluster.node_mut(3), "pool/b");

        assert_route(cluster, https(1), &[1], "a");
        assert_route(cluster, https(1), &[3, 1], "a");
        for (id, client) in [(1, 11), (2, 12)] {
            for packet in [https(client).syn(), https(client), http(client).syn(), http(client)] {
                assert_route(cluster, packet, &[id, 3], "b");
            }
        }
        assert_route(cluster, https(2), &[1, 3, 1, 2, 3], "b");
        assert_route(cluster, sip(1), &[1, 3, 1, 3], "b");
        assert_eq!((with_entries(cluster), cluster.node(1).entries(false).len()), (vec![1, 3], 2));
    });
}
