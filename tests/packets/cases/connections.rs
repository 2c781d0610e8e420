//! New connections are counted for their service and backend, by the node that sends them to the backend.

use fixtures::node;
use fixtures::node::{backend, send, set_maglev_entries};
use fixtures::packet::{Packet, tcp, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::path::alive;

const CLIENT: &str = "192.0.2.7:40000";

/// Returns node 1, with all slots at this owner and all flows at the backend `l2/a`.
fn node_with_owner(owner: u8) -> MemoryTables {
    let mut tables = node::with_ranks([owner, 0, 0, 0]);
    node::set_only_backend(&mut tables, "l2/a");
    tables
}

/// Sends a packet, and returns the backends for which it has counted a connection.
fn counted(tables: &MemoryTables, packet: &Packet, reason: Reason) -> Vec<u16> {
    assert_eq!(send(tables, &packet.bytes()).verdict.reason, reason);
    tables.connections.take().into_keys().map(|(_, backend)| backend).collect()
}

#[test]
fn only_the_first_packet_counts_as_a_connection() {
    let tables = node_with_owner(1);
    let stateless = tcp(CLIENT, "198.51.100.1:80");
    let stateful = tcp(CLIENT, "198.51.100.1:443");
    let datagram = udp(CLIENT, "198.51.100.1:5060");
    for (label, packet, counts) in [
        ("SYN of a stateless service", stateless.clone().syn(), true),
        ("its ACK", stateless.clone(), false),
        ("its reset", stateless.rst(), false),
        ("SYN of a stateful service", stateful.clone().syn(), true),
        ("its ACK", stateful, false),
        ("midstream pickup", tcp("192.0.2.7:40001", "198.51.100.1:443"), false),
        ("first datagram of a stateful service", datagram.clone(), true),
        ("its second datagram", datagram, false),
    ] {
        let expected = if counts { vec![backend(&tables, "l2/a")] } else { Vec::new() };
        assert_eq!(counted(&tables, &packet, Reason::Served), expected, "{label}");
    }
}

#[test]
fn forwarded_connection_is_left_to_its_owner() {
    let tables = node_with_owner(2);
    for packet in [tcp(CLIENT, "198.51.100.1:443").syn(), udp(CLIENT, "198.51.100.1:5060")] {
        assert!(counted(&tables, &packet, Reason::Forwarded).is_empty());
    }
}

#[test]
fn redispatched_connection_counts_for_the_backend_that_gets_it() {
    let mut tables = node::with_ranks([1, 0, 0, 0]);
    let suspect = backend(&tables, "l2/a");
    tables.paths_off = tables.desired.backends[&suspect].paths.iter().map(|path| (*path, alive::OFF)).collect();
    let mut redispatched = 0;
    for port in 40_000..40_030 {
        let done = send(&tables, &udp(&format!("192.0.2.7:{port}"), "198.51.100.1:5060").bytes());
        let counted: Vec<u16> = tables.connections.take().into_keys().map(|(_, backend)| backend).collect();
        if done.context.redispatched_from == suspect {
            assert_eq!(counted, [done.context.backend]);
            redispatched += 1;
        }
    }
    assert!(redispatched > 0);
}

#[test]
fn stateless_datagrams_are_no_connections_while_their_pool_changes() {
    let mut tables = node_with_owner(1);
    let migrating = MaglevEntry::new(backend(&tables, "gue4/a"), backend(&tables, "l2/a"), false);
    set_maglev_entries(&mut tables, "gue4", migrating);
    assert!(counted(&tables, &udp(CLIENT, "198.51.100.4:53"), Reason::Served).is_empty());
    assert_eq!(tables.entries(false).len(), 1);
}
