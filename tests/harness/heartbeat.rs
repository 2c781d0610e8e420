//! Heartbeats between nodes of the standard cluster, and their frames.

use std::net::{IpAddr, SocketAddr};

use redirector::dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::abi::HEARTBEAT_PORT;
use redirector_ebpf::heartbeat::{BYTES, Heartbeat, HeartbeatKind, WORDS};
use redirector_ebpf::tables::liveness::{HeartbeatConfig, LinkRx, NodeStatus, link, slot};

use super::decode::{Body, decode};
use super::node::{self, Family, mac};
use super::packet::{Packet, udp_between};

/// Time between two requests, in nanoseconds.
pub const INTERVAL: u64 = 10_000_000;

/// The heartbeat configuration of a node.
pub fn heartbeat_config(me: u8) -> HeartbeatConfig {
    HeartbeatConfig {
        keys: [[0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908], [3, 4]],
        boot_id: 0xb007_0000 + u64::from(me),
        interval: INTERVAL,
        reply_timeout_ns: INTERVAL / 4,
        incarnation: 100 + u32::from(me),
        multiplier: 3,
        key_ids: [7, 9],
        pad: 0,
        peers: 4,
    }
}

/// A node of the standard cluster that has sent 20 requests to each of these peers over its first interface.
pub fn node(family: Family, me: u8, peers: &[u8]) -> MemoryTables {
    let mut tables = node::node_in(family, me);
    tables.watch = heartbeat_config(me);
    for peer in peers {
        let tx = &tables.sent[link(*peer, 0) as usize];
        tx.nonce_base.store(u64::from(me) << 32);
        tx.sequence.store(20);
    }
    tables
}

/// What a node has received from a peer over its first interface.
pub fn link_rx(tables: &MemoryTables, peer: u8) -> &LinkRx {
    &tables.heard[link(peer, 0) as usize]
}

/// What a node has received over its first interface from nodes 0 to 5 and 255. Ids 0 and 255 are invalid.
pub fn all_link_rx(tables: &MemoryTables) -> Vec<u64> {
    [0, 1, 2, 3, 4, 5, 255].into_iter().flat_map(|node| words(link_rx(tables, node))).collect()
}

/// All words of [`LinkRx`]. Words 3 and 16 onwards are times.
pub fn words(link_rx: &LinkRx) -> Vec<u64> {
    let LinkRx {
        incarnation,
        last_peer_request,
        last_reply,
        at,
        node_status,
        boot_id,
        applied,
        slots,
        pools,
        peer_nonce,
        deferred,
        round_trip,
        view,
        times,
    } = link_rx;
    let single = [incarnation, last_peer_request, last_reply, at, node_status, boot_id, applied, slots, pools];
    single
        .into_iter()
        .chain([peer_nonce, deferred, round_trip])
        .chain(view)
        .chain(times)
        .map(|word| word.load())
        .collect()
}

/// Writes a node's next request to a peer, as the agent's heartbeat sender does.
pub fn next_request(tables: &MemoryTables, peer: u8) -> Heartbeat {
    let (node, now, tx) = (&tables.desired.node, tables.now.get(), &tables.sent[link(peer, 0) as usize]);
    let number = tx.sequence.load() + 1;
    let mut heartbeat = Heartbeat::default();
    heartbeat.set_head(&tables.watch, node.cluster, HeartbeatKind::Request, node.id, peer);
    heartbeat.set_sequence(number, tx.nonce_base.load() + number, 0, now);
    heartbeat.set_answered_nonce(link_rx(tables, peer).peer_nonce.load());
    let status = &tables.condition;
    heartbeat.set_status(
        NodeStatus::of(status.node_status.load()),
        [status.applied.load(), status.slots.load(), status.pools.load()],
        &tables.desired.alive,
    );
    heartbeat.seal(&tables.watch);
    slot(&tx.times, number).store(now);
    tx.sequence.store(number);
    heartbeat
}

/// The address at which a node of the standard cluster receives heartbeats.
pub fn address(family: Family, node: u8) -> IpAddr {
    let text = match family {
        Family::V4 => format!("10.0.0.{node}"),
        Family::V6 => format!("2001:db8::{node}"),
    };
    text.parse().expect("an address")
}

/// The bytes of a heartbeat.
pub fn bytes(heartbeat: &Heartbeat) -> Vec<u8> {
    heartbeat.words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// A UDP packet with this payload, from node to node, on the heartbeat port.
pub fn packet(family: Family, from: u8, to: u8, payload: Vec<u8>) -> Packet {
    let socket = |node| SocketAddr::new(address(family, node), HEARTBEAT_PORT);
    Packet { payload, ..udp_between(socket(from), socket(to)) }.from(mac(from, 0)).to(mac(to, 0))
}

/// The frame of a heartbeat from node to node.
pub fn frame(family: Family, from: u8, to: u8, heartbeat: &Heartbeat) -> Vec<u8> {
    packet(family, from, to, bytes(heartbeat)).bytes()
}

/// Decodes the heartbeat in a frame. Panics if the frame has a wrong length or checksum.
pub fn heartbeat_of(frame: &[u8]) -> Heartbeat {
    let seen = decode(frame);
    let Body::Udp(header, payload) = &seen.outer().body else { panic!("no UDP: {seen:?}") };
    assert_ne!(header.checksum, 0, "a heartbeat must have a UDP checksum");
    assert_eq!(payload.len(), BYTES, "the length of a heartbeat");
    let word = |at: usize| u64::from_le_bytes(payload[at * 8..][..8].try_into().expect("eight bytes"));
    Heartbeat { words: std::array::from_fn::<_, WORDS, _>(word) }
}
