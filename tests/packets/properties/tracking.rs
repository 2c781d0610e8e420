//! Tracking does no harm: under each hardship, a tracked TCP service treats every segment as a stateless one does.

use std::ops::Range;

use fixtures::cluster::{Cluster, ForwardMode, configuration};
use fixtures::node;
use fixtures::packet::{Packet, tcp};
use fixtures::random::Random;
use redirector_config::Scheduler;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::{BackendState, MaglevEntry};
use redirector_policy::backend::BackendId;

/// Ports of the clients that connect before and after the hardship.
const OLD_CLIENTS: Range<u16> = 1_000..1_080;
const NEW_CLIENTS: Range<u16> = 2_000..2_080;
/// So many of these connect during the handshake of each new client.
const OVERLAPPING: u16 = 8;
const OTHER_CLIENTS: Range<u16> = 3_000..3_000 + 80 * OVERLAPPING;
/// More than twice as many flows as the tables of all nodes hold.
const ATTACKERS: Range<u16> = 10_000..13_000;
/// Those of them that avoid one backend would fill the spare buckets, but not the whole tables.
const LATER_ATTACKERS: Range<u16> = 20_000..21_000;

type Segment = fn(Packet) -> Packet;
const SYN: Segment = Packet::syn;
const ACK: Segment = |packet| packet;
/// It fills the MTU, and leaves no room for a forward header.
const DATA: Segment = |packet| packet.sized(1_460);
const FIN: Segment = Packet::fin;

/// Sends the segments of each client to node 1 or 2. Returns client, verdict and backend of each.
fn send(cluster: &Cluster, clients: Range<u16>, segments: &[Segment]) -> Vec<(u16, Reason, u16)> {
    let mut random = Random::new(1);
    let mut outcomes = Vec::new();
    for client in clients {
        for segment in segments {
            let packet = segment(tcp(&format!("192.0.2.1:{client}"), "198.51.100.1:80"));
            let done = cluster.send(random.pick(&[1, 2]), &packet.bytes()).done;
            outcomes.push((client, done.verdict.reason, done.context.backend));
        }
    }
    outcomes
}

/// Returns three nodes with small flow tables. They have no agents, so no flow has a copy.
fn cluster(mode: ForwardMode, is_stateful: bool) -> Cluster {
    let mut cluster = Cluster::new(3, mode);
    for (me, tables) in (1..).zip(&mut cluster.nodes) {
        let mut config = configuration(me, 3, mode);
        config.services[0].stateful = is_stateful;
        config.map_sizes.flows4 = 256;
        *tables = node::tables(&config);
    }
    cluster
}

fn compare_after(hardship: impl Fn(&mut Cluster)) {
    for mode in [ForwardMode::Mac, ForwardMode::Udp] {
        let [stateless, tracked] = [false, true].map(|is_stateful| {
            let mut cluster = cluster(mode, is_stateful);
            let mut outcomes = send(&cluster, OLD_CLIENTS, &[SYN, ACK, ACK, DATA]);
            assert!(outcomes.iter().all(|(_, reason, _)| *reason == Reason::Served), "{mode:?}: {outcomes:?}");
            hardship(&mut cluster);
            for (new, other) in NEW_CLIENTS.zip(OTHER_CLIENTS.step_by(OVERLAPPING.into())) {
                // A bucket evicts its oldest unassured entry.
                cluster.advance_ms(1);
                outcomes.extend(send(&cluster, new..new + 1, &[SYN]));
                outcomes.extend(send(&cluster, other..other + OVERLAPPING, &[SYN, ACK]));
                outcomes.extend(send(&cluster, new..new + 1, &[ACK, ACK]));
            }
            for clients in [OLD_CLIENTS, NEW_CLIENTS] {
                outcomes.extend(send(&cluster, clients, &[DATA, ACK, FIN, ACK]));
            }
            outcomes
        });
        for (tracked, stateless) in tracked.iter().zip(&stateless) {
            // A full table leaves the reset of a dead backend's connection to the backend that has replaced it.
            let has_lost_its_backend = OLD_CLIENTS.contains(&stateless.0) && stateless.1 != Reason::Served;
            assert!(
                tracked == stateless || has_lost_its_backend,
                "{mode:?}: {tracked:?}, but {stateless:?} without tracking"
            );
        }
    }
}

#[test]
fn floods_change_no_backend() {
    for segments in [&[SYN][..], &[ACK], &[SYN, ACK], &[SYN, ACK, ACK], &[SYN, ACK, FIN]] {
        compare_after(|cluster| _ = send(cluster, ATTACKERS, segments));
    }
}

#[test]
fn insert_limit_denies_no_connection() {
    compare_after(|cluster| cluster.nodes.iter_mut().for_each(|tables| tables.desired.node.flow_inserts_per_s = 1));
}

#[test]
fn connections_without_copies_survive_their_owner() {
    compare_after(|cluster| cluster.nodes.iter_mut().for_each(|tables| tables.desired.alive.set(3, false)));
}

/// After `load`, all members count as alive, even those that have not booted.
#[test]
fn node_serves_for_owners_that_it_has_not_resolved() {
    compare_after(|cluster| {
        for tables in &cluster.nodes {
            let paths = &tables.desired.paths;
            tables.neighbours.borrow_mut().retain(|id, _| paths.values().any(|path| path.neighbour == *id));
        }
    });
}

/// Takes backend `a` out of the pool.
fn remove_backend(cluster: &mut Cluster, state: BackendState) {
    for tables in &mut cluster.nodes {
        let [removed, other] = ["pool/a", "pool/b"].map(|name| node::backend(tables, name));
        if state != BackendState::Draining {
            tables.paths_off.insert(tables.desired.backends[&removed].paths[0], alive::OFF);
        }
        tables.desired.overlay.states.insert(BackendId(removed), state);
        for entry in tables.tables.values_mut().flatten().filter(|entry| entry.backend() == removed) {
            *entry = MaglevEntry::new(other, removed, true);
        }
    }
}

#[test]
fn new_connections_avoid_a_failed_or_draining_backend_although_the_table_is_full() {
    for state in [BackendState::Draining, BackendState::Refusing, BackendState::Unreachable] {
        compare_after(|cluster| {
            send(cluster, ATTACKERS, &[SYN, ACK, ACK]);
            remove_backend(cluster, state);
            send(cluster, LATER_ATTACKERS, &[SYN, ACK, ACK]);
        });
    }
}

/// The previous owner has room, so it would take a connection without an entry for one of the dead backend.
#[test]
fn full_table_resets_no_new_connection_after_a_slot_has_moved() {
    for flood in [&[SYN, ACK][..], &[SYN, ACK, ACK]] {
        let mut cluster = cluster(ForwardMode::Mac, true);
        for tables in &mut cluster.nodes {
            node::set_ranks(tables, [1, 2, 3, 0]);
        }
        send(&cluster, ATTACKERS, flood);
        for slot in cluster.nodes.iter_mut().flat_map(|tables| &mut tables.desired.slots) {
            slot.previous = 3;
        }
        remove_backend(&mut cluster, BackendState::Unreachable);

        let outcomes = send(&cluster, NEW_CLIENTS, &[SYN, ACK, DATA]);
        assert!(outcomes.iter().all(|(_, reason, _)| *reason == Reason::Served), "{outcomes:?}");
    }
}

/// The next owner has closed entries of the same ports, on other backends than their hash selects.
#[test]
fn scheduled_connection_without_room_has_one_backend_despite_outdated_copies() {
    let mut cluster = Cluster::new(3, ForwardMode::Mac);
    for (me, tables) in (1..).zip(&mut cluster.nodes) {
        let mut config = configuration(me, 3, ForwardMode::Mac);
        config.services[0].scheduler = Scheduler::RoundRobin;
        config.map_sizes.flows4 = if me == 1 { 256 } else { 16_384 };
        *tables = node::tables(&config);
        node::set_ranks(tables, [2, 1, 0, 0]);
    }
    send(&cluster, OLD_CLIENTS, &[SYN, ACK, ACK, FIN]);
    cluster.nodes.iter_mut().for_each(|tables| node::set_ranks(tables, [1, 2, 0, 0]));
    send(&cluster, ATTACKERS, &[SYN, ACK, ACK]);
    // The flood has used up the limit of rounds.
    cluster.advance_ms(100);

    for segments in send(&cluster, OLD_CLIENTS, &[SYN, ACK, ACK]).chunks(3) {
        assert!(segments.iter().all(|segment| *segment == segments[0] && segment.1 == Reason::Served), "{segments:?}");
    }
}
