//! The flow table under floods: assured flows stay, and new flows still get in.

use std::collections::BTreeSet;

use fixtures::node::{self, advance_ms};
use fixtures::packet::{Packet, tcp_between, udp_between};
use fixtures::random::Random;
use proptest::prelude::*;
use redirector_dataplane::flows::is_over;
use redirector_dataplane::flows::scan::{FlowScan, ScanTask};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::{FlowEntry, FlowState, MIDSTREAM_MIN_AGE_MS, WAYS};
use redirector_ebpf::tables::{BackendState, LocalNode, MaglevEntry};
use redirector_policy::backend::BackendId;
use redirector_tables::flows::Flow;

/// Node 1 as the only owner, with a flow table of two main buckets.
fn small() -> MemoryTables {
    with_buckets(2)
}

fn with_buckets(buckets: usize) -> MemoryTables {
    let mut config = node::configuration(1);
    config.services[0].stateful = true;
    let mut tables = MemoryTables::new(node::desired(&config), buckets);
    tables.neighbours = node::node(1).neighbours;
    node::set_ranks(&mut tables, [1, 0, 0, 0]);
    node::set_only_backend(&mut tables, "l2/a");
    tables
}

fn flow(random: &mut Random, datagrams: bool) -> Packet {
    let client = (std::net::Ipv4Addr::from(random.number() as u32), random.number() as u16 | 1).into();
    if datagrams {
        udp_between(client, "198.51.100.1:5060".parse().unwrap())
    } else {
        tcp_between(client, "198.51.100.1:443".parse().unwrap())
    }
}

#[test]
fn flood_never_evicts_assured_flows() {
    for (label, datagrams, shape) in [
        ("SYN", false, Packet::syn as fn(Packet) -> Packet),
        ("ACK", false, |packet| packet),
        ("UDP", true, |packet| packet),
    ] {
        let mut tables = small();
        let mut random = Random::new(4);
        let assured: Vec<Packet> = (0..12)
            .map(|_| flow(&mut random, datagrams))
            .filter(|packet| {
                let first = node::send(&tables, &packet.clone().syn_if_tcp().bytes());
                advance_ms(&tables, 2);
                let second = node::send(&tables, &packet.bytes());
                first.notes == [Reason::FlowInserted] && second.context.has_flow_entry
            })
            .collect();
        assert!(assured.len() > 6, "only {} flows got an entry", assured.len());
        // New flows now get another backend, so a lost entry is noticed.
        let old_backend = node::backend(&tables, "l2/a");
        node::set_only_backend(&mut tables, "l2/b");
        for round in 0..20_000 {
            node::send(&tables, &shape(flow(&mut random, datagrams)).bytes());
            if round % 100 == 0 {
                advance_ms(&tables, 1);
            }
        }
        for packet in &assured {
            let done = node::send(&tables, &packet.bytes());
            assert!(
                done.context.has_flow_entry && done.context.backend == old_backend,
                "{label}: an assured flow was evicted"
            );
        }
    }
}

/// However long an ACK flood lasts, half of each bucket stays free for flows whose SYN the node saw.
#[test]
fn ack_flood_fills_at_most_half_of_each_bucket() {
    let tables = small();
    let mut random = Random::new(8);
    let assured = || {
        let all = tables.entries(false);
        let is_assured = |bucket: usize| {
            move |(place, word): &&(u32, u64)| *place as usize / WAYS == bucket && FlowEntry(*word).is_assured()
        };
        [0, 1].map(|bucket| all.iter().filter(is_assured(bucket)).count())
    };
    let flood: Vec<Packet> = (0..12).map(|_| flow(&mut random, false)).collect();
    let mut start = None;
    for round in 0..600 {
        for packet in &flood {
            let done = node::send(&tables, &packet.bytes());
            assert_eq!(done.verdict.reason, Reason::Served, "a packet of an unknown flow must be served");
        }
        let so_far = assured();
        assert!(so_far.iter().all(|assured| *assured <= WAYS / 2), "{so_far:?} flows are assured");
        if so_far != [0, 0] && start.is_none() {
            start = Some(round * 100);
        }
        advance_ms(&tables, 100);
    }
    let start = start.expect("some flows of the flood become assured");
    assert!(start >= MIDSTREAM_MIN_AGE_MS as usize, "assured after {start} ms");
    assert_eq!(assured(), [WAYS / 2; 2], "the flood must fill exactly its half");
    for _ in 0..WAYS {
        let count = || tables.entries(false).iter().filter(|(_, word)| FlowEntry(*word).is_assured()).count();
        let before = count();
        connect(&tables, &flow(&mut random, false));
        assert_eq!(count(), before + 1, "a new flow was not assured");
    }
}

/// During a flood, a new flow still has time to become assured: the oldest flow that is not assured is evicted first.
#[test]
fn oldest_unassured_flow_is_evicted_first() {
    let tables = small();
    let mut random = Random::new(5);
    for _ in 0..64 {
        node::send(&tables, &flow(&mut random, false).syn().bytes());
        advance_ms(&tables, 1);
    }
    for _ in 0..100 {
        let new_flow = flow(&mut random, false);
        node::send(&tables, &new_flow.clone().syn().bytes());
        for _ in 0..3 {
            advance_ms(&tables, 1);
            node::send(&tables, &flow(&mut random, false).syn().bytes());
        }
        assert!(
            node::send(&tables, &new_flow.clone().syn().bytes()).context.has_flow_entry,
            "evicted by three newer flows"
        );
    }
}

#[test]
fn full_bucket_serves_flow_untracked_and_expired_entry_is_replaced() {
    let tables = small();
    let mut random = Random::new(6);
    for _ in 0..100 {
        let packet = flow(&mut random, true);
        node::send(&tables, &packet.bytes());
        advance_ms(&tables, 2);
        node::send(&tables, &packet.bytes());
    }
    assert_eq!(tables.entries(false).len(), 24, "all three buckets must be full of assured flows");
    let full = node::send(&tables, &flow(&mut random, true).bytes());
    assert_eq!((full.verdict.reason, &full.notes[..]), (Reason::Served, &[Reason::FlowBucketFull][..]));
    let timeout = u64::from(tables.desired.node.idle[4]);
    advance_ms(&tables, (timeout + 2) * 1_000);
    let late = node::send(&tables, &flow(&mut random, true).bytes());
    assert_eq!((late.verdict.reason, &late.notes[..]), (Reason::Served, &[Reason::FlowEvicted][..]));
}

#[test]
fn services_of_a_similar_size_evict_no_established_flow_of_each_other() {
    let mut tables = with_buckets(64);
    // So the connections need their entries, like the UDP flows.
    let [current, previous] = ["l2/a", "l2/b"].map(|name| node::backend(&tables, name));
    node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(current, previous, true));
    let mut random = Random::new(12);
    let mut untracked = 0;
    for datagrams in [false, true].repeat(600) {
        let packet = flow(&mut random, datagrams);
        let notes = node::send(&tables, &packet.clone().syn_if_tcp().bytes()).notes;
        assert!(!notes.contains(&Reason::FlowEvicted), "an established flow was evicted");
        if notes.contains(&Reason::FlowBucketFull) {
            untracked += 1;
            continue;
        }
        for _ in 0..2 {
            advance_ms(&tables, 2);
            node::send(&tables, &packet.bytes());
        }
    }
    assert!(untracked > 100, "the table must overflow");
}

/// Opens a connection within the same millisecond. Returns the backends of its SYN and of its ACK.
fn connect(tables: &MemoryTables, packet: &Packet) -> [u16; 2] {
    [packet.clone().syn(), packet.clone()].map(|packet| node::send(tables, &packet.bytes()).context.backend)
}

#[test]
fn service_that_dominates_by_young_handshakes_keeps_its_established_flows() {
    let mut tables = with_buckets(64);
    let [current, previous] = ["l2/a", "l2/b"].map(|name| node::backend(&tables, name));
    node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(current, previous, true));
    let mut random = Random::new(14);
    let established: Vec<Packet> = (0..450).map(|_| flow(&mut random, false)).collect();
    for packet in &established {
        connect(&tables, packet);
        node::send(&tables, &packet.bytes());
    }
    advance_ms(&tables, 10_000);
    for _ in 0..1_000 {
        connect(&tables, &flow(&mut random, false));
    }

    let notes = (0..20).flat_map(|_| node::send(&tables, &flow(&mut random, true).bytes()).notes);
    assert!(notes.filter(|note| *note == Reason::FlowEvicted).count() > 10, "the other service must get entries");
    assert!(established.iter().all(|packet| node::send(&tables, &packet.bytes()).context.backend == current));
}

#[test]
fn connection_with_a_hash_fallback_evicts_no_diverted_one_of_a_dominant_service() {
    let mut tables = with_buckets(64);
    let [current, previous] = ["l2/a", "l2/b"].map(|name| node::backend(&tables, name));
    node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(current, previous, true));
    let mut random = Random::new(15);
    let mut diverted: Vec<Packet> = (0..1_000).map(|_| flow(&mut random, false)).collect();
    diverted.retain(|packet| {
        connect(&tables, packet) == [current; 2] && node::send(&tables, &packet.bytes()).context.backend == current
    });

    for port in 1_000..1_100 {
        connect(&tables, &tcp_between(([192, 0, 2, 7], port).into(), "198.51.100.1:80".parse().unwrap()));
    }
    assert!(diverted.iter().all(|packet| node::send(&tables, &packet.bytes()).context.backend == current));
}

#[test]
fn flow_that_needs_its_entry_evicts_a_redundant_connection_before_a_diverted_one() {
    let mut tables = with_buckets(64);
    let [current, previous] = ["l2/a", "l2/b"].map(|name| node::backend(&tables, name));
    let mut random = Random::new(16);
    let mut establish = |tables: &MemoryTables, count| -> Vec<Packet> {
        let mut flows: Vec<Packet> = (0..count).map(|_| flow(&mut random, false)).collect();
        flows.retain(|packet| {
            connect(tables, packet)[0] != 0 && node::send(tables, &packet.bytes()).context.has_flow_entry
        });
        flows
    };
    // In turns, so that spare buckets get both kinds too.
    let mut diverted = Vec::new();
    for _ in 0..40 {
        node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(current, previous, true));
        diverted.extend(establish(&tables, 4));
        node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(previous, previous, false));
        establish(&tables, 16);
    }

    for packet in (0..100).map(|_| flow(&mut random, true)) {
        node::send(&tables, &packet.bytes());
        advance_ms(&tables, 2);
        assert!(node::send(&tables, &packet.bytes()).context.has_flow_entry);
    }
    assert!(diverted.iter().all(|packet| node::send(&tables, &packet.bytes()).context.backend == current));
}

/// A stateless service would have room for them: its table has no other connections.
#[test]
fn diverted_connections_without_a_request_keep_their_entries_in_a_full_table() {
    let mut tables = with_buckets(64);
    let [current, previous] = ["l2/c", "l2/a"].map(|name| node::backend(&tables, name));
    let mut random = Random::new(17);
    node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(current, previous, true));
    let idle: Vec<Packet> = (0..50).map(|_| flow(&mut random, false)).collect();
    assert!(idle.iter().all(|packet| connect(&tables, packet) == [current; 2]));

    node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(previous, previous, false));
    for _ in 0..10 {
        advance_ms(&tables, 60_000);
        for packet in (0..500).map(|_| flow(&mut random, false)) {
            connect(&tables, &packet);
            node::send(&tables, &packet.bytes());
        }
        FlowScan::run(ScanTask::new(&tables.desired, BTreeSet::new()), &tables, &tables.flows).unwrap();
    }
    assert!(idle.iter().all(|packet| node::send(&tables, &packet.bytes()).context.backend == current));
}

#[test]
fn flows_that_need_their_entries_get_those_of_connections_that_follow_their_hash() {
    let tables = with_buckets(64);
    let mut random = Random::new(13);
    for packet in (0..2_000).map(|_| flow(&mut random, false)) {
        connect(&tables, &packet);
        node::send(&tables, &packet.bytes());
    }
    for packet in (0..400).map(|_| flow(&mut random, true)) {
        node::send(&tables, &packet.bytes());
        advance_ms(&tables, 2);
        assert!(node::send(&tables, &packet.bytes()).context.has_flow_entry);
    }
}

#[test]
fn table_that_is_80_per_cent_full_records_nearly_all_flows() {
    const BUCKETS: usize = 2_048;
    let tables = with_buckets(BUCKETS);
    let mut random = Random::new(9);
    let key = tables.desired.node.hash_key;
    let mut opened = 0;
    let mut missed = 0;
    // Flows that come and go fill more buckets than the first ones do.
    for round in 0..64 {
        let before = tables.entries(false).len();
        let count = BUCKETS * WAYS * 8 / 10 - before;
        (0..count).for_each(|_| _ = connect(&tables, &flow(&mut random, false)));
        opened += count;
        missed += before + count - tables.flows.iter(&key).filter(|flow| flow.entry.is_assured()).count();
        tables.flows.sweep((0, 1), &key, |_| false, |entry, _| entry.tag() >> 26 == round % 16, |_, _, _| {});
    }
    println!("{missed} of {opened} flows were not recorded");
    assert!(missed * 1_000 < opened);
}

#[test]
fn connection_without_room_goes_where_its_later_packets_go() {
    for (state, expected) in [
        (BackendState::Active, "l2/b"),
        (BackendState::Draining, "l2/b"),
        (BackendState::Unreachable, "l2/c"),
        (BackendState::Rehashed, "l2/c"),
    ] {
        let mut tables = small();
        let mut random = Random::new(10);
        // These connections are established on a third backend, so they keep their entries.
        for packet in (0..100).map(|_| flow(&mut random, false)) {
            connect(&tables, &packet);
            node::send(&tables, &packet.bytes());
        }
        let [previous, current, expected] = ["l2/b", "l2/c", expected].map(|name| node::backend(&tables, name));
        node::set_maglev_entries(&mut tables, "l2", MaglevEntry::new(current, previous, true));
        tables.desired.overlay.states.insert(BackendId(previous), state);
        assert_eq!(connect(&tables, &flow(&mut random, false)), [expected; 2], "{state:?}");
    }
}

/// A sweep reads the clock once, at its start. Packets that arrive during the sweep are newer than that.
#[test]
fn flow_refreshed_during_sweep_stays() {
    const SECOND: u64 = 1_000_000_000;
    let mut random = Random::new(7);
    for _ in 0..200 {
        let tables = small();
        let packet = flow(&mut random, false);
        tables.now.set((random.number() % 20_000 + 1) * SECOND - 3_000_000);
        node::send(&tables, &packet.clone().syn().bytes());
        advance_ms(&tables, 2);
        node::send(&tables, &packet.bytes());
        let start = tables.now.get();
        advance_ms(&tables, 1 + random.number() % 30_000);
        node::send(&tables, &packet.bytes());
        let key = tables.desired.node.hash_key;
        let idle = tables.desired.node.idle;
        let swept = tables.flows.sweep(
            (0, 1),
            &key,
            |_| false,
            |entry, flow| is_over(entry, flow.map(|flow| &flow.record), &idle, start),
            |_, _, _| {},
        );
        assert_eq!(swept, 0, "the sweep removed a flow that was just refreshed");
        assert!(node::send(&tables, &packet.bytes()).context.has_flow_entry);
    }
}

/// The handshake's timeout counts from its own SYN, and not from that of the port's first connection.
#[test]
fn sweep_spares_the_handshake_on_a_reused_port() {
    let tables = small();
    let packet = flow(&mut Random::new(11), false);
    let sweep = || {
        let LocalNode { hash_key, idle, .. } = tables.desired.node;
        let now = tables.now.get();
        let is_over = |entry, flow: Option<&Flow>| is_over(entry, flow.map(|flow| &flow.record), &idle, now);
        tables.flows.sweep((0, 1), &hash_key, |_| false, is_over, |_, _, _| {})
    };
    connect(&tables, &packet);
    advance_ms(&tables, 60_000);
    node::send(&tables, &packet.clone().fin().bytes());
    advance_ms(&tables, 5_000);

    node::send(&tables, &packet.clone().syn().bytes());
    for round_trip_ms in [20, 200, 3_000] {
        advance_ms(&tables, round_trip_ms);
        assert_eq!(sweep(), 0, "the sweep removed a connection during its handshake");
    }
    advance_ms(&tables, 1_000 * u64::from(tables.desired.node.idle[FlowState::SynSent as usize]));
    assert_eq!(sweep(), 1, "a SYN that is never acknowledged stays");
}

proptest! {
    #[test]
    fn midstream_flow_is_assured_after_minimum_age(
        (now, passed) in (10_000_000..20_000_000u64, 0..8_128u64),
        state in proptest::sample::select(vec![1, 2, 3, 4, 5, 6, 7]),
    ) {
        let state = FlowState::from_bits(state);
        let entry = FlowEntry::first(1, 1, state, false, (now - passed) * 1_000_000);
        let needs_minimum_age = matches!(state, FlowState::Midstream | FlowState::Closing);
        prop_assert_eq!(entry.needs_minimum_age(), needs_minimum_age);
        prop_assert_eq!(entry.can_assure(now * 1_000_000), passed >= if needs_minimum_age { MIDSTREAM_MIN_AGE_MS } else { 1 });
        let from_other_cpu = FlowEntry::first(1, 1, state, false, now * 1_000_000 + 3_000_000);
        prop_assert!(!from_other_cpu.can_assure(now * 1_000_000), "assured with a timestamp in the future");
        prop_assert!(!entry.refreshed(state, true, now * 1_000_000).needs_minimum_age());
    }

    #[test]
    fn flow_entry_expires_after_idle_timeout(
        (now, passed, ahead) in (10_000_000..20_000_000u64, 0..8_000u64, 0..64u64), limit in 1..7_200u32,
        state in (1..8u8).prop_map(FlowState::from_bits),
    ) {
        const MILLISECOND: u64 = 1_000_000;
        let second = 1_000 * MILLISECOND;
        let idle = [limit; 8];
        let first = |at| FlowEntry::first(1, 1, state, false, at);
        let assured = |at| first(at).refreshed(state, true, at);
        let seconds = now * second;
        let milliseconds = now * MILLISECOND;
        prop_assert_eq!(assured(seconds - passed * second).expired(&idle, seconds), passed > u64::from(limit));
        prop_assert_eq!(assured(seconds - passed * second).idle(seconds), passed);
        let not_assured = first(milliseconds - passed * MILLISECOND);
        prop_assert_eq!(not_assured.expired(&idle, milliseconds), passed >= (u64::from(limit) + 1) * 1_000);
        let later_assured = assured(seconds + ahead * second);
        let later = first(milliseconds + ahead * MILLISECOND);
        for (entry, now) in [(later_assured, seconds), (later, milliseconds)] {
            prop_assert!(entry.idle(now) == 0 && !entry.expired(&idle, now));
        }
    }
}
