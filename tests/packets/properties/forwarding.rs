//! Forwarding: whatever the nodes' tables say, a packet's mark grows with each hop, so it cannot circle.

use std::collections::BTreeSet;

use fixtures::cluster::{Cluster, ForwardMode};
use fixtures::node;
use fixtures::packet::{Packet, tcp, too_big, udp};
use fixtures::random::Random;
use redirector_ebpf::pipeline::mark::Mark;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::{BackendState, MaglevEntry};
use redirector_policy::backend::BackendId;

/// Gives each node its own random tables, so that they are inconsistent.
fn randomize_tables(cluster: &mut Cluster, random: &mut Random) {
    let count = cluster.nodes.len();
    for tables in &mut cluster.nodes {
        let node = |random: &mut Random| random.below(count + 1) as u8;
        for slot in &mut tables.desired.slots {
            slot.ranks = [node(random), node(random), node(random), node(random)];
            slot.previous = node(random);
        }
        for id in 1..=count {
            tables.desired.alive.set(id as u8, !random.once_in(4));
            tables.unfit.set(id as u8, random.once_in(3));
        }
        tables.desired.node.is_stale = random.once_in(4).into();
        let off = tables.desired.paths.keys().filter(|_| random.once_in(2));
        tables.paths_off = off.map(|path| (*path, alive::OFF)).collect();
        let backends: Vec<u16> = tables.desired.backends.keys().copied().collect();
        let states = backends.iter().map(|id| (BackendId(*id), BackendState::from_number(random.below(24) as u32)));
        tables.desired.overlay.states = states.collect();
        for maglev_entries in tables.tables.values_mut() {
            for maglev_entry in maglev_entries {
                *maglev_entry = MaglevEntry::new(random.pick(&backends), random.pick(&backends), random.once_in(2));
            }
        }
    }
}

fn packets(random: &mut Random) -> Vec<Vec<u8>> {
    let client = |random: &mut Random| format!("192.0.2.{}:{}", random.below(4), 40_000 + random.below(8));
    let http = tcp(&client(random), random.pick(&["198.51.100.1:80", "198.51.100.1:443"]));
    let dns = udp(&client(random), random.pick(&["198.51.100.1:53", "198.51.100.1:80", "198.51.100.1:5060"]));
    let mut packets = vec![
        http.bytes(),
        http.clone().syn().bytes(),
        http.clone().fin().bytes(),
        dns.bytes(),
        too_big("203.0.113.9", &http.clone().reversed()).bytes(),
    ];
    // Use few ids, so that nodes still remember decisions for earlier packets with the same id.
    let id = random.below(2) as u32;
    packets.extend(dns.sized(300).fragments(id, 128));
    packets.extend(http.sized(300).fragments(id, 128));
    packets
}

#[test]
fn mark_grows_with_each_hop_although_the_tables_are_inconsistent() {
    let mut reached = BTreeSet::new();
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let mut cluster = match seed % 3 {
            0 => Cluster::with_snat(),
            1 => Cluster::new(2 + random.below(7) as u8, ForwardMode::Mac),
            _ => Cluster::new(2 + random.below(7) as u8, ForwardMode::Udp),
        };
        for round in 0..60 {
            if round % 20 == 0 {
                // Flow entries and fragment decisions are kept, so they become inconsistent too.
                randomize_tables(&mut cluster, &mut random);
            }
            let packets = packets(&mut random);
            for _ in 0..packets.len() {
                cluster.advance_ms(random.pick(&[0, 1, 100]));
                let entry = 1 + random.below(cluster.nodes.len()) as u8;
                let route = cluster.send(entry, &packets[random.below(packets.len())]);
                assert!(route.marks.is_sorted_by(|a, b| a < b), "seed {seed}, round {round}: {route:?}");
                assert!(route.visited.is_sorted_by(|a, b| a != b), "seed {seed}: a node sent to itself: {route:?}");
                assert!(route.done.verdict.reason != Reason::ForwardBadAuth, "seed {seed}: {route:?}");
                reached.extend(route.marks);
            }
        }
    }
    assert!(reached.iter().map(|mark| mark.0).eq(Mark::FIRST.0..=Mark::FINAL.0), "only {reached:?} occurred");
}

/// With consistent tables, one backend serves all packets of a flow, whichever node they enter.
#[test]
fn flow_has_one_backend_with_consistent_tables() {
    for mode in [ForwardMode::Mac, ForwardMode::Udp] {
        let cluster = Cluster::new(5, mode);
        let mut random = Random::new(9);
        for client in 0..200 {
            let flow: Packet = tcp(&format!("192.0.2.1:{}", 1_024 + client), "198.51.100.1:443");
            let opened = cluster.send(1 + random.below(5) as u8, &flow.clone().syn().bytes());
            for _ in 0..4 {
                let route = cluster.send(1 + random.below(5) as u8, &flow.bytes());
                assert_eq!(route.done.verdict.reason, Reason::Served);
                assert_eq!(route.done.context.backend, opened.done.context.backend);
                assert_eq!(
                    route.visited.last(),
                    opened.visited.last(),
                    "another node than the opener served the packet"
                );
            }
            let error =
                cluster.send(1 + random.below(5) as u8, &too_big("203.0.113.9", &flow.clone().reversed()).bytes());
            assert_eq!(error.done.context.backend, opened.done.context.backend);
            let first_entry = 1 + random.below(5) as u8;
            let fragments = flow.sized(300).fragments(client, 128);
            let first = cluster.send(first_entry, &fragments[0]);
            assert_eq!(first.done.context.backend, opened.done.context.backend, "the first fragment");
            for later in &fragments[1..] {
                let route = cluster.send(1 + random.below(5) as u8, later);
                assert_eq!(route.done.verdict.reason.action(), XdpAction::Transmit, "{route:?}");
                assert_eq!(
                    route.done.context.service.map(|service| service.id),
                    first.done.context.service.map(|service| service.id)
                );
                assert_eq!(route.visited.last(), first.visited.last(), "another node than for the first fragment");
            }
        }
    }
}

/// Opens flows of a stateful service on backend `a`. If the Maglev entries migrate, their owners do.
///
/// Unknown flows then get another backend. So a packet that the wrong node serves is noticed.
fn open_flows(cluster: &mut Cluster, previous: &str, random: &mut Random) -> Vec<Packet> {
    let flows: Vec<Packet> =
        (0..20).map(|client| tcp(&format!("192.0.2.1:{}", 2_000 + client), "198.51.100.1:443")).collect();
    let set_maglev_entries = |cluster: &mut Cluster, current: &str, previous: &str| {
        for tables in &mut cluster.nodes {
            let [current, previous] = [current, previous].map(|name| node::backend(tables, &format!("pool/{name}")));
            node::set_maglev_entries(tables, "pool", MaglevEntry::new(current, previous, false));
        }
    };
    set_maglev_entries(cluster, "a", previous);
    for flow in &flows {
        cluster.send(1 + random.below(cluster.nodes.len()) as u8, &flow.clone().syn().bytes());
    }
    set_maglev_entries(cluster, "b", "c");
    flows
}

/// Asserts that all flows keep backend `a`, whichever of the `entries` they enter.
fn assert_flows_stay(cluster: &Cluster, flows: &[Packet], entries: &[u8], label: &str) {
    for flow in flows {
        for &entry in entries {
            let route = cluster.send(entry, &flow.bytes());
            assert_eq!(route.done.context.backend, node::backend(&cluster.nodes[0], "pool/a"), "{label}: {route:?}");
        }
    }
}

/// Nodes do not switch to a new slot table at the same time.
/// New flows are not replicated yet, and must still keep their backend.
#[test]
fn new_flows_keep_backend_while_nodes_switch_to_new_owner() {
    for mode in [ForwardMode::Mac, ForwardMode::Udp] {
        for seed in 0..40 {
            let mut random = Random::new(seed);
            let count = 3 + seed as usize % 3;
            let mut cluster = Cluster::new(count as u8, mode);
            let flows = open_flows(&mut cluster, ["a", "b"][seed as usize % 2], &mut random);
            let mut order: Vec<usize> = (0..count).collect();
            (0..count).for_each(|at| order.swap(at, random.below(count)));
            let all_nodes = &Vec::from_iter(1..=count as u8);
            for (switched, node) in order.into_iter().enumerate() {
                assert_flows_stay(&cluster, &flows, all_nodes, &format!("seed {seed}, {switched} switched"));
                for slot in &mut cluster.nodes[node].desired.slots {
                    slot.previous = slot.ranks[0];
                    slot.ranks.swap(0, 1);
                    slot.version += 1;
                }
            }
            assert_flows_stay(&cluster, &flows, all_nodes, &format!("seed {seed}, all switched"));
        }
    }
}

/// A node that wrongly suspects an owner asks the other nodes, which still hear it.
#[test]
fn new_flows_keep_backend_if_one_node_suspects_their_owner() {
    for mode in [ForwardMode::Mac, ForwardMode::Udp] {
        for seed in 0..40 {
            let mut random = Random::new(seed);
            let count = 4;
            let mut cluster = Cluster::new(count, mode);
            let flows = open_flows(&mut cluster, "b", &mut random);
            for mistaken in 1..=count {
                for owner in (1..=count).filter(|owner| *owner != mistaken) {
                    cluster.nodes[usize::from(mistaken) - 1].desired.alive.set(owner, false);
                    let label = format!("seed {seed}, node {mistaken} suspects node {owner}");
                    assert_flows_stay(&cluster, &flows, &[mistaken], &label);
                    cluster.nodes[usize::from(mistaken) - 1].desired.alive.set(owner, true);
                }
            }
        }
    }
}

/// When a node is fit again, the last connections of its slots have no copies yet, and must still keep their backend.
#[test]
fn new_connections_keep_backend_when_a_stale_node_is_fit_again() {
    for mode in [ForwardMode::Mac, ForwardMode::Udp] {
        for count in 2..=5 {
            let mut cluster = Cluster::new(count, mode);
            let set_stale = |cluster: &mut Cluster, is_stale: bool| {
                cluster.node_mut(1).desired.node.is_stale = is_stale.into();
                cluster.nodes.iter_mut().for_each(|tables| tables.unfit.set(1, is_stale));
            };
            set_stale(&mut cluster, true);
            let flows = open_flows(&mut cluster, "b", &mut Random::new(count.into()));
            assert!(cluster.node(1).entries(false).is_empty());
            set_stale(&mut cluster, false);
            assert_flows_stay(&cluster, &flows, &Vec::from_iter(1..=count), &format!("{mode:?}, {count} nodes"));
        }
    }
}
