//! Path heartbeats from a node to a backend, and their frames.

use std::net::SocketAddr;

use redirector::dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::abi::{GUE_PORT, HEARTBEAT_PORT};
use redirector_ebpf::heartbeat::Heartbeat;
use redirector_ebpf::tables::liveness::slot;
use redirector_ebpf::tables::path_monitor::PathMonitorConfig;

use super::backend::PATH_KEY;
use super::heartbeat::{bytes, heartbeat_config};
use super::node::{self, Family, mac};
use super::packet::{Packet, raw, udp_between};

/// How a path heartbeat reaches the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encapsulation {
    /// As a plain UDP packet.
    Plain,
    /// In an IP tunnel.
    Ipip,
    /// In a GUE tunnel.
    Gue,
}

/// Node 1 of the standard cluster, with a key for path heartbeats.
pub fn node(family: Family) -> MemoryTables {
    let mut tables = node::node_in(family, 1);
    tables.watch = heartbeat_config(1);
    tables.monitor_rules = PathMonitorConfig { key: PATH_KEY, paths: 0, key_id: 5, sampling: 1, pad: [0; 2] };
    tables
}

/// Writes a node's next request of a path monitor, as the agent's heartbeat sender does.
pub fn next_request(tables: &MemoryTables, monitor: u32) -> Heartbeat {
    let (tx, now) = (&tables.monitor_sent[monitor as usize], tables.now.get());
    let number = tx.sequence.load() + 1;
    let sequence = [number, tx.nonce_base.load() + number, now];
    let node = &tables.desired.node;
    let mut heartbeat = Heartbeat::path_request(5, node.cluster, node.id, tables.watch.boot_id, monitor, sequence);
    heartbeat.seal_with(&tables.monitor_rules.key);
    slot(&tx.times, number).store(now);
    tx.sequence.store(number);
    heartbeat
}

/// The frame of a path heartbeat from node 1 to the standard backend.
pub fn frame(family: Family, encapsulation: Encapsulation, heartbeat: &Heartbeat) -> Vec<u8> {
    let (from, to) = match family {
        Family::V4 => ("10.0.0.1", "10.9.0.1"),
        Family::V6 => ("2001:db8:1::1", "2001:db8:9::1"),
    };
    let (from, to) = (from.parse().expect("an address"), to.parse().expect("an address"));
    let socket = |address, port| SocketAddr::new(address, port);
    let heartbeat =
        Packet { payload: bytes(heartbeat), ..udp_between(socket(from, HEARTBEAT_PORT), socket(to, HEARTBEAT_PORT)) };
    let protocol = if from.is_ipv4() { 4 } else { 41 };
    let packet = match encapsulation {
        Encapsulation::Plain => heartbeat,
        Encapsulation::Ipip => raw(from, to, protocol, heartbeat.ip_bytes()),
        Encapsulation::Gue => Packet {
            payload: [&[0, protocol, 0, 0][..], &heartbeat.ip_bytes()].concat(),
            ..udp_between(socket(from, 0xc000), socket(to, GUE_PORT))
        },
    };
    packet.from(mac(1, 0)).to(mac(9, 0)).bytes()
}
