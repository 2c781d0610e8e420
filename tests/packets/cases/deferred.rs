//! A connection that follows its hash is copied only if it lasts.

use fixtures::node::{advance_ms, send_fast};
use redirector_dataplane::flows::DeferredReader;
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::flow_event::FlowEvent;
use redirector_tables::flows::Flow;
use redirector_types::time::Time;

use super::*;

/// A node, and the reader of its agent.
struct Node {
    tables: MemoryTables,
    reader: DeferredReader,
}

impl Node {
    /// Returns a node whose reader sleeps.
    fn new() -> Self {
        let tables = node::with_ranks([1, 2, 0, 0]);
        let mut node = Self { reader: DeferredReader::new(Time::from_nanos(tables.now.get())), tables };
        node.wait_ms(100);
        assert_eq!(node.reader.due(), None);
        node
    }

    /// Sends packets. Returns how many changes the node has reported at once.
    fn send(&self, packets: &[Packet]) -> usize {
        let before = self.tables.flow_events.borrow().len();
        packets.iter().for_each(|packet| assert_eq!(send_fast(&self.tables, &packet.bytes()).0, Reason::Served));
        self.tables.flow_events.borrow()[before..].iter().filter(|event| event.entry != FlowEvent::WAKE_UP).count()
    }

    /// Lets time pass. Returns the client ports of the connections that the reader finds.
    fn wait_ms(&mut self, milliseconds: u64) -> Vec<u16> {
        let mut found: Vec<Flow> = Vec::new();
        for _ in 0..milliseconds {
            let tables = &self.tables;
            let now = Time::from_nanos(tables.now.get());
            if !tables.flow_events.take().is_empty() || self.reader.due().is_some() {
                found.extend(self.reader.poll(&tables.flows, &tables.desired.node.hash_key, now));
            }
            advance_ms(tables, 1);
        }
        found.iter().map(|flow| flow.source().port()).collect()
    }
}

#[test]
fn short_connections_are_never_copied() {
    let mut node = Node::new();
    for client in [1, 2, 1, 1] {
        assert_eq!(node.send(&[https(client).syn(), https(client), https(client)]), 0);
        assert!(node.wait_ms(25).is_empty());
        assert_eq!(node.send(&[https(client).fin(), https(client)]), 0);
        assert!(node.wait_ms(80).is_empty());
    }
    node.wait_ms(200);
    assert_eq!(node.reader.due(), None, "the agent of an idle node must sleep");
}

#[test]
fn connection_is_copied_after_about_50_ms_and_then_reports_its_end() {
    let mut node = Node::new();
    for (client, pause_ms) in [(1, 0), (2, 13), (3, 40), (4, 1_000)] {
        node.wait_ms(pause_ms);
        assert_eq!(node.send(&[https(client).syn(), https(client)]), 0);
        assert_eq!((node.wait_ms(30), node.wait_ms(45)), (vec![], vec![client]));
        assert_eq!(node.send(&[https(client), https(client).fin()]), 1);
    }
}

#[test]
fn half_closed_connection_is_copied_with_a_late_packet() {
    let mut node = Node::new();
    assert_eq!(node.send(&[https(1).syn(), https(1), https(1).fin(), https(1)]), 0);
    assert!(node.wait_ms(1_000).is_empty());
    assert_eq!(node.send(&[https(1), https(1)]), 1);
}

#[test]
fn next_connection_from_a_port_replaces_fresh_copies_at_once() {
    for (pause_ms, events) in [(0, 1), (3_000, 0)] {
        let mut node = Node::new();
        node.send(&[https(1).syn(), https(1)]);
        assert_eq!(node.wait_ms(100), [1]);
        node.send(&[https(1).fin()]);
        node.wait_ms(pause_ms);
        assert_eq!(node.send(&[https(1).syn(), https(1)]), events);
    }
}

#[test]
fn flows_that_the_hash_may_not_find_are_copied_at_once() {
    let mut node = Node::new();
    node.send(&[sip(1)]);
    node.wait_ms(2);
    assert_eq!(node.send(&[sip(1)]), 1);

    let backend = node::backend(&node.tables, "l2/a");
    node::set_maglev_entries(&mut node.tables, "l2", MaglevEntry::new(backend, backend, true));
    assert_eq!(node.send(&[https(1).syn(), https(1)]), 1);
}
