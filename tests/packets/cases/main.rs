//! Packet tests: an input frame, the node's tables, and the expected result. An independent decoder reads the output.

mod admission;
mod canaries;
mod connections;
mod copies;
mod decapsulation;
mod deferred;
mod drills;
mod fragments;
mod heartbeats;
mod icmp;
mod malformed;
mod neighbours;
mod nodes;
mod owners;
mod passive_checks;
mod path_heartbeats;
mod protocols;
mod redispatch;
mod routes;
mod services;
mod snat;
mod transmit;
mod vips;
mod vlans;

use std::net::{Ipv4Addr, Ipv6Addr};

use fixtures::decode::{Seen, decode};
use fixtures::node;
use fixtures::node::Done;
use fixtures::packet::{Packet, tcp, udp};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::{Reason, XdpAction};

const VIP4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const VIP6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0x100, 0, 0, 0, 0, 1);

/// One packet for node 1 of the standard cluster, with fresh tables.
struct Case {
    label: &'static str,
    input: Vec<u8>,
    tables: MemoryTables,
    notes: &'static [Reason],
}

fn case(label: &'static str, input: &Packet) -> Case {
    case_of(label, input.bytes())
}

fn case_of(label: &'static str, input: Vec<u8>) -> Case {
    Case { label, input, tables: node::node(1), notes: &[] }
}

impl Case {
    /// Changes the node's tables first.
    fn with(mut self, change: impl FnOnce(&mut MemoryTables)) -> Self {
        change(&mut self.tables);
        self
    }

    /// Expects these counters besides the verdict.
    fn counting(self, notes: &'static [Reason]) -> Self {
        Self { notes, ..self }
    }

    /// Asserts that the node passes or drops the packet with this reason.
    fn ends(self, reason: Reason) {
        let done = self.done(reason);
        match reason.action() {
            XdpAction::Pass => assert_eq!(done.bytes, self.input, "{}: passed, but changed", self.label),
            XdpAction::Drop => {}
            _ => panic!("{}: `{}` sends the packet: use `leaves`", self.label, reason.name()),
        }
    }

    /// Asserts that the node sends the packet with this reason through this interface. Returns the decoded frame.
    fn leaves(self, reason: Reason, interface: u8) -> Seen {
        let done = self.done(reason);
        assert_eq!(done.verdict.interface, interface, "{}: the interface", self.label);
        // Names the case if one of the caller's assertions fails.
        println!("{}", self.label);
        decode(&done.bytes)
    }

    fn done(&self, reason: Reason) -> Done {
        let done = node::send(&self.tables, &self.input);
        assert_eq!(done.verdict.reason, reason, "{}: {:#?}", self.label, done.context);
        assert_eq!(done.notes, self.notes, "{}: counters besides the verdict", self.label);
        done
    }
}

/// Puts this backend into all Maglev entries of its pool.
fn only(name: &'static str) -> impl Fn(&mut MemoryTables) {
    move |tables| node::set_only_backend(tables, name)
}

/// Gives all slots these owners: primary, secondary and two more.
fn ranks(ranks: [u8; 4]) -> impl Fn(&mut MemoryTables) {
    move |tables| node::set_ranks(tables, ranks)
}

/// A packet from this client port to a stateless service.
fn http(client: u16) -> Packet {
    tcp(&format!("192.0.2.7:{client}"), "198.51.100.1:80")
}

/// The same for a stateful service.
fn https(client: u16) -> Packet {
    tcp(&format!("192.0.2.7:{client}"), "198.51.100.1:443")
}

/// The same for a stateful UDP service.
fn sip(client: u16) -> Packet {
    udp(&format!("192.0.2.7:{client}"), "198.51.100.1:5060")
}
