//! Passive checks: XDP follows some new flows until their server has responded.

use fixtures::node;
use fixtures::node::{backend, send};
use fixtures::packet::{Packet, tcp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::tables::passive_check::{FlowSample, state};
use redirector_ebpf::tables::path::alive;

fn samples(tables: &MemoryTables) -> Vec<&FlowSample> {
    tables.flow_samples.iter().filter(|sample| sample.began_at_ms() != 0).collect()
}

fn send_after(tables: &MemoryTables, milliseconds: u64, packet: &Packet) {
    node::advance_ms(tables, milliseconds);
    send(tables, &packet.bytes());
}

#[test]
fn sample_follows_the_segments_of_its_client() {
    for ack in [
        tcp("192.0.2.7:1", "198.51.100.1:80"),
        tcp("192.0.2.7:1", "198.51.100.1:443"),
        tcp("192.0.2.7:1", "198.51.100.1:80").options(4),
        tcp("[2001:db8::7]:1", "[2001:db8:100::1]:80"),
    ] {
        let syn = ack.clone().syn();
        let next_syn = syn.clone().flags(|tcp| tcp.sequence_number += 9);
        let request = ack.clone().flags(|tcp| tcp.psh = true);
        let reset = ack.clone().rst();
        let fin = ack.clone().fin();
        let served_fin = fin.clone().flags(|tcp| tcp.acknowledgment_number += 100);
        let second_fin = fin.clone().flags(|tcp| tcp.acknowledgment_number += 1);
        for (label, pause_ms, packets, expected) in [
            ("a duplicate", 0, vec![&syn], state::OPENED),
            ("a retransmission", 1000, vec![&syn, &request], state::SYN_REPEATED),
            ("a reused port", 1000, vec![&syn, &next_syn], state::OPENED),
            ("no request", 0, vec![&ack, &fin], state::UNUSED),
            ("a long request", 0, vec![&request, &request], state::REQUESTED),
            ("closed without a response", 0, vec![&request, &fin], state::ABANDONED),
            ("reset without a response", 0, vec![&request, &reset], state::ABANDONED),
            ("the server closes first", 0, vec![&request, &second_fin], state::DISMISSED),
            ("a response", 0, vec![&request, &served_fin, &reset], state::ANSWERED),
        ] {
            let tables = node::with_ranks([1, 2, 0, 0]);
            send_after(&tables, 0, &syn);
            packets.into_iter().for_each(|packet| send_after(&tables, pause_ms, packet));
            assert_eq!(samples(&tables)[0].progress().state(), expected, "{label}");
        }
    }
}

#[test]
fn retransmitted_syn_is_new_on_another_path() {
    let mut tables = node::with_ranks([1, 2, 0, 0]);
    let syn = tcp("192.0.2.7:1", "198.51.100.10:6").syn();
    send_after(&tables, 0, &syn);
    let first = tables.desired.backends[&backend(&tables, "ranked/a")].paths[0];
    tables.paths_off.insert(first, alive::OFF);
    send_after(&tables, 1000, &syn);
    let sample = samples(&tables)[0];
    assert_eq!((sample.target().rank(), sample.progress().state()), (1, state::OPENED));
}

#[test]
fn one_client_takes_a_quarter_of_the_cells_of_a_backend() {
    let tables = node::with_ranks([1, 2, 0, 0]);
    for (clients, cells) in [(1, 32), (250, 128)] {
        for port in 1..=2000 {
            send_after(&tables, 0, &tcp(&format!("192.0.2.{}:{port}", port % clients), "198.51.100.10:6").syn());
        }
        assert_eq!(samples(&tables).len(), cells);
    }
}

#[test]
fn forwarded_packets_are_not_sampled() {
    let tables = node::with_ranks([2, 0, 0, 0]);
    send_after(&tables, 0, &tcp("192.0.2.7:1", "198.51.100.1:443").syn());
    assert!(samples(&tables).is_empty());
}
