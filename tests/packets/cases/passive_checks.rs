//! Passive checks: XDP counts new SYNs, retransmitted SYNs and resets for each path.

use fixtures::node;
use fixtures::node::{backend, send};
use fixtures::packet::{Packet, tcp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::tables::path::alive;

use super::ranks;

const MS: u64 = 1_000_000;

/// Node 1 as the owner of all slots. Passive checks sample all flows.
fn sampling_node() -> MemoryTables {
    let mut tables = node::node(1);
    ranks([1, 2, 0, 0])(&mut tables);
    tables.monitor_rules.sampling = 1;
    tables
}

/// New SYNs, retransmitted SYNs and resets on a backend's path of this rank.
fn counts(tables: &MemoryTables, name: &str, rank: usize) -> [u64; 3] {
    let stats = &tables.path_tcp_stats[usize::from(backend(tables, name))][rank];
    [&stats.syns, &stats.retransmits, &stats.resets].map(|count| count.load())
}

/// The same counters, summed over all paths.
fn all(tables: &MemoryTables) -> [u64; 3] {
    let mut sum = [0; 3];
    for stats in tables.path_tcp_stats.iter().flatten() {
        let counts = [&stats.syns, &stats.retransmits, &stats.resets];
        sum.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count.load());
    }
    sum
}

fn advance_ms(tables: &MemoryTables, milliseconds: u64) {
    tables.now.set(tables.now.get() + milliseconds * MS);
}

fn reset(packet: Packet) -> Packet {
    packet.flags(|tcp| tcp.rst = true)
}

fn sequence(packet: Packet, number: u32) -> Packet {
    packet.flags(|tcp| tcp.sequence_number = number)
}

#[test]
fn retransmitted_syn_is_counted_and_duplicate_is_not() {
    for (vip, port) in [("198.51.100.1", 80), ("198.51.100.1", 443), ("[2001:db8:100::1]", 80)] {
        let tables = sampling_node();
        let source = if vip.starts_with('[') { "[2001:db8::7]" } else { "192.0.2.7" };
        let packet = |client: u16| tcp(&format!("{source}:{client}"), &format!("{vip}:{port}"));
        let label = format!("{vip}:{port}");
        send(&tables, &packet(1).syn().bytes());
        send(&tables, &packet(1).syn().bytes());
        assert_eq!(all(&tables), [1, 0, 0], "{label}: a duplicate without a pause is no retransmission");
        advance_ms(&tables, 1000);
        send(&tables, &packet(1).syn().bytes());
        assert_eq!(all(&tables), [1, 1, 0], "{label}: retransmission after 1 s");
        send(&tables, &packet(2).syn().bytes());
        advance_ms(&tables, 2000);
        send(&tables, &packet(1).syn().bytes());
        assert_eq!(all(&tables), [2, 2, 0], "{label}: a new flow, and another retransmission after 2 s");
        send(&tables, &packet(2).bytes());
        assert_eq!(all(&tables), [2, 2, 0], "{label}: an ACK is not counted");
        send(&tables, &reset(packet(2)).bytes());
        assert_eq!(all(&tables), [2, 2, 1], "{label}: reset");
        advance_ms(&tables, 1000);
        send(&tables, &sequence(packet(1).syn(), 9).bytes());
        assert_eq!(all(&tables), [3, 2, 1], "{label}: new connection from the same port, with another sequence number");
        advance_ms(&tables, 1000);
        send(&tables, &sequence(packet(1).syn(), 9).bytes());
        assert_eq!(all(&tables), [3, 3, 1], "{label}: retransmission of the new connection's SYN");
    }
}

#[test]
fn syns_are_counted_per_path() {
    let mut tables = sampling_node();
    let packet = tcp("192.0.2.7:1", "198.51.100.10:6").syn();
    send(&tables, &packet.bytes());
    assert_eq!(counts(&tables, "ranked/a", 0), [1, 0, 0]);
    let first = tables.desired.backends[&backend(&tables, "ranked/a")].paths[0];
    tables.paths_off.insert(first, alive::OFF);
    advance_ms(&tables, 1000);
    send(&tables, &packet.bytes());
    assert_eq!(counts(&tables, "ranked/a", 0), [1, 0, 0], "the second SYN was counted on the path that is down");
    assert_eq!(counts(&tables, "ranked/a", 1), [1, 0, 0], "the second SYN counts as new on its new path");
    advance_ms(&tables, 2000);
    send(&tables, &packet.bytes());
    assert_eq!(counts(&tables, "ranked/a", 1), [1, 1, 0]);
}

#[test]
fn configured_share_of_flows_is_sampled() {
    let mut tables = sampling_node();
    let syns = |tables: &MemoryTables| {
        for client in 1..=2000 {
            send(tables, &tcp(&format!("192.0.2.9:{client}"), "198.51.100.1:80").syn().bytes());
        }
    };
    tables.monitor_rules.sampling = 0;
    syns(&tables);
    assert_eq!(all(&tables), [0; 3], "flows were sampled although passive checks are off");
    tables.monitor_rules.sampling = 4;
    syns(&tables);
    let [eighth, retransmitted, _] = all(&tables);
    assert!((150..350).contains(&eighth) && retransmitted == 0, "expected one flow in eight, sampled {eighth}");
    advance_ms(&tables, 1000);
    syns(&tables);
    let [new, retransmitted, _] = all(&tables);
    assert!(
        new - eighth <= eighth / 8 && retransmitted >= eighth * 7 / 8,
        "other flows were sampled the second time: {new} new, {retransmitted} retransmitted of {eighth}"
    );
}

#[test]
fn forwarded_packets_are_not_counted() {
    let mut tables = sampling_node();
    ranks([2, 1, 0, 0])(&mut tables);
    send(&tables, &tcp("192.0.2.7:1", "198.51.100.1:443").syn().bytes());
    assert_eq!(all(&tables), [0; 3]);
}
