//! Forwarding: even with inconsistent tables, a packet is forwarded twice at most and never visits a node twice.

use fixtures::cluster::{Cluster, ForwardMode};
use fixtures::node;
use fixtures::packet::{Packet, tcp, too_big, udp};
use fixtures::random::Random;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::MaglevEntry;

/// Gives each node its own random tables, so that they are inconsistent.
fn randomize_tables(cluster: &mut Cluster, random: &mut Random) {
    let count = cluster.nodes.len();
    for tables in &mut cluster.nodes {
        let node = |random: &mut Random| random.below(count + 1) as u8;
        for slot in &mut tables.desired.slots {
            slot.ranks = [node(random), node(random), node(random), node(random)];
            slot.previous = node(random);
            slot.version = random.number();
        }
        for id in 1..=count {
            tables.desired.alive.set(id as u8, !random.once_in(4));
        }
        let backends: Vec<u16> = tables.desired.backends.keys().copied().collect();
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
    let dns = udp(&client(random), random.pick(&["198.51.100.1:53", "198.51.100.1:5060"]));
    let mut packets = vec![
        http.bytes(),
        http.clone().syn().bytes(),
        dns.bytes(),
        too_big("203.0.113.9", &http.clone().reversed()).bytes(),
    ];
    // Use few ids, so that nodes still remember decisions for earlier packets with the same id.
    let id = random.below(2) as u32;
    packets.extend(dns.sized(300).fragments(id, 128));
    packets.extend(http.sized(300).fragments(id, 128));
    packets
}

/// Sends random packets through clusters with inconsistent tables and checks each packet's route.
fn check_routes(mode: ForwardMode) {
    for seed in 0..150 {
        let mut random = Random::new(seed);
        let mut cluster = Cluster::new(2 + random.below(7) as u8, mode);
        for round in 0..60 {
            if round % 20 == 0 {
                // Flow entries and fragment decisions are kept, so they become inconsistent too.
                randomize_tables(&mut cluster, &mut random);
            }
            let packets = packets(&mut random);
            for _ in 0..packets.len() {
                let packet = random.below(packets.len());
                let entry = 1 + random.below(cluster.nodes.len()) as u8;
                let route = cluster.send(entry, &packets[packet]);
                let visited = &route.visited;
                let visits_node_twice = (1..visited.len()).any(|at| visited[..at].contains(&visited[at]));
                assert!(visited.len() <= 3 && !visits_node_twice, "{mode:?}, seed {seed}, round {round}: {route:?}");
                assert!(route.done.verdict.reason != Reason::ForwardBadAuth, "{mode:?}, seed {seed}: {route:?}");
            }
        }
    }
}

#[test]
fn packet_is_forwarded_twice_at_most_within_segment() {
    check_routes(ForwardMode::Mac);
}

#[test]
fn packet_is_forwarded_twice_at_most_across_routers() {
    check_routes(ForwardMode::Udp);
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
                    "another node than the owner served the packet"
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

/// Opens flows of a stateful service on backend `a`, and returns them with their slots.
///
/// Unknown flows then get another backend. So a packet that the wrong node serves is noticed.
fn open_flows(cluster: &mut Cluster, random: &mut Random) -> Vec<(Packet, u32)> {
    let flows: Vec<Packet> =
        (0..20).map(|client| tcp(&format!("192.0.2.1:{}", 2_000 + client), "198.51.100.1:443")).collect();
    let set_maglev_entries = |cluster: &mut Cluster, current: &str, previous: &str| {
        for tables in &mut cluster.nodes {
            let [current, previous] = [current, previous].map(|name| node::backend(tables, &format!("pool/{name}")));
            node::set_maglev_entries(tables, "pool", MaglevEntry::new(current, previous, false));
        }
    };
    set_maglev_entries(cluster, "a", "a");
    let open = |flow: Packet| {
        let route = cluster.send(1 + random.below(cluster.nodes.len()) as u8, &flow.clone().syn().bytes());
        (flow, route.done.context.slot)
    };
    let flows = flows.into_iter().map(open).collect();
    set_maglev_entries(cluster, "b", "c");
    flows
}

/// Asserts that all flows keep backend `a`, whichever of the `entries` of their slot they enter.
fn assert_flows_stay(cluster: &Cluster, flows: &[(Packet, u32)], entries: impl Fn(u32) -> Vec<u8>, label: &str) {
    for (flow, slot) in flows {
        for entry in entries(*slot) {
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
            let flows = open_flows(&mut cluster, &mut random);
            let mut order: Vec<usize> = (0..count).collect();
            (0..count).for_each(|at| order.swap(at, random.below(count)));
            let all_nodes = |_| (1..=count as u8).collect();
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

/// A node that wrongly suspects an owner forwards its packets to the next owner, which forwards them to the first.
#[test]
fn new_flows_keep_backend_if_one_node_suspects_their_owner() {
    for mode in [ForwardMode::Mac, ForwardMode::Udp] {
        for seed in 0..40 {
            let mut random = Random::new(seed);
            let count = 4;
            let mut cluster = Cluster::new(count, mode);
            let flows = open_flows(&mut cluster, &mut random);
            let slots = cluster.nodes[0].desired.slots.clone();
            for mistaken in 1..=count {
                for owner in (1..=count).filter(|owner| *owner != mistaken) {
                    cluster.nodes[usize::from(mistaken) - 1].desired.alive.set(owner, false);
                    // If the next owner itself is mistaken, it serves the flow. Skip these slots.
                    let entries =
                        |slot: u32| if slots[slot as usize].ranks[1] == mistaken { Vec::new() } else { vec![mistaken] };
                    let label = format!("seed {seed}, node {mistaken} suspects node {owner}");
                    assert_flows_stay(&cluster, &flows, entries, &label);
                    cluster.nodes[usize::from(mistaken) - 1].desired.alive.set(owner, true);
                }
            }
        }
    }
}

/// When headless forwarding ends, its last connections have no copies yet, and must still keep their backend.
#[test]
fn new_connections_keep_backend_when_headless_forwarding_ends() {
    for mode in [ForwardMode::Mac, ForwardMode::Udp] {
        for count in 2..=5 {
            let mut cluster = Cluster::new(count, mode);
            let [new, old] = ["pool/a", "pool/b"].map(|name| node::backend(&cluster.nodes[0], name));
            for tables in &mut cluster.nodes {
                node::set_maglev_entries(tables, "pool", MaglevEntry::new(new, old, true));
            }
            let send_all = |cluster: &Cluster, clients: std::ops::Range<u16>, is_syn: bool, backend: u16| {
                for client in clients {
                    let port = [80, 443][usize::from(client % 7 % 2)];
                    let flow = tcp(&format!("192.0.2.1:{client}"), &format!("198.51.100.1:{port}"));
                    let packet = if is_syn { flow.syn() } else { flow };
                    let route = cluster.send(1 + client as u8 % count, &packet.bytes());
                    assert_eq!(route.done.context.backend, backend, "{mode:?}, {count} nodes: {:?}", route.visited);
                    assert!(route.visited.len() <= 3, "{mode:?}, {count} nodes: {:?}", route.visited);
                }
            };
            cluster.nodes[0].desired.node.is_headless = 1;
            cluster.nodes[0].desired.node.was_headless = 1;
            send_all(&cluster, 2_000..2_200, true, new);
            cluster.nodes[0].desired.node.is_headless = 0;
            send_all(&cluster, 2_000..2_200, false, new);
            // Packets do not circle if all nodes have used headless forwarding. Later and older connections keep their
            // backends too.
            cluster.nodes.iter_mut().for_each(|tables| tables.desired.node.was_headless = 1);
            send_all(&cluster, 3_000..3_200, true, new);
            send_all(&cluster, 2_000..2_200, false, new);
            send_all(&cluster, 3_000..3_200, false, new);
            send_all(&cluster, 4_000..4_200, false, old);
        }
    }
}
