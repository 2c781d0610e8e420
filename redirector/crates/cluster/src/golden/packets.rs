//! Samples of what the data planes exchange, and of what each node must compute alike.

use std::net::SocketAddr;

use redirector_ebpf::flow_hash::{FlowHash, HashKey, hash_by};
use redirector_ebpf::forward_header;
use redirector_ebpf::heartbeat::{Heartbeat, HeartbeatKind};
use redirector_ebpf::packet::{Tuple, protocol};
use redirector_ebpf::pipeline::mark::Mark;
use redirector_ebpf::tables::flow::FlowState;
use redirector_ebpf::tables::liveness::NodeStatus;
use redirector_ebpf::tables::snat::Binding;
use redirector_ebpf::tables::{HeartbeatConfig, LocalNode, NodeSet};
use redirector_golden::{CLUSTER, Golden, hex};
use redirector_policy::codec::Kind;
use redirector_policy::slots::target;
use redirector_policy::state::{LogIndex, Pool, PoolWeights};
use redirector_tables::address::address;
use redirector_types::node::NodeId;

use crate::flow_sync::key::FlowKey;
use crate::flow_sync::wire::{BATCH_BYTES_MAX, Batch, BatchStatus, BatchWriter, FlowCopy, Header, Response, Source};

/// Client and service of an IPv4 flow and of an IPv6 flow.
const FLOWS: [(&str, &str); 2] =
    [("192.0.2.7:50000", "198.51.100.1:443"), ("[2001:db8::7]:50000", "[2001:db8:1::1]:443")];

fn hash_key() -> HashKey {
    std::array::from_fn(|word| 0x9e37_79b9_7f4a_7c15u64.wrapping_mul(word as u64 + 1))
}

/// Returns the tuple of a TCP flow, and whether it is IPv6.
fn tuple((client, service): (&str, &str)) -> (Tuple, bool) {
    let client: SocketAddr = client.parse().unwrap();
    let service: SocketAddr = service.parse().unwrap();
    let src = address(client.ip());
    let dst = address(service.ip());
    let sport = client.port().to_be();
    let dport = service.port().to_be();
    (Tuple { src, dst, sport, dport, protocol: protocol::TCP }, client.is_ipv6())
}

#[test]
fn flow_batches_keep_their_format() {
    let header = Header {
        cluster: CLUSTER,
        sender: NodeId(1),
        incarnation: 2,
        sequence: 3,
        receiver_incarnation: 4,
        is_in_sync: true,
        slot_table_version: 5,
    };
    let mut writer = BatchWriter::new(header, BATCH_BYTES_MAX);
    let flows = FLOWS.map(tuple).map(|(tuple, v6)| {
        let key = FlowKey::new(&tuple, v6);
        let state = FlowState::Established;
        FlowCopy {
            key,
            state,
            service: 0,
            backend: 0,
            idle_s: 6,
            age_ms: 700,
            serial: 8,
            source: Source { binding: Binding::new(9, 2, 11_000), place: 120_000 },
        }
    });
    flows.iter().for_each(|flow| writer.push(flow, "www", "web/a").unwrap());
    let frame = writer.finish();
    assert_eq!(Batch::read(&frame, CLUSTER).unwrap().flows, flows);
    let mut golden = Golden::default();
    golden.frame("Flows", &frame);
    for status in [
        BatchStatus::Stored,
        BatchStatus::Damaged,
        BatchStatus::Stale,
        BatchStatus::Rejected,
        BatchStatus::UnknownNames,
    ] {
        let response = Response { status, node: NodeId(2), cluster: 0, incarnation: 4, sequence: 3, missed: vec![1] };
        golden.packed_message(Kind::FlowsResponse, &response);
    }
    golden.check("flow-batches.txt");
}

#[test]
fn heartbeats_keep_their_format() {
    let keys = [[1, 2], [0, 0]];
    let config = HeartbeatConfig { keys, key_ids: [3, 0], boot_id: 4, incarnation: 5, ..HeartbeatConfig::default() };
    let mut golden = Golden::default();
    let mut add = |name: &str, mut heartbeat: Heartbeat| {
        heartbeat.seal(&config);
        golden.line(format_args!("{name} {}", hex(heartbeat.words.map(u64::to_le_bytes).as_flattened())));
    };
    for kind in [HeartbeatKind::Request, HeartbeatKind::Reply] {
        let mut heartbeat = Heartbeat::default();
        heartbeat.set_head(&config, CLUSTER, kind, 1, 2);
        heartbeat.set_sequence(8, 9, 10, 11);
        let status =
            NodeStatus { state: 1, health: 90, load: 40, shed: 2, is_behind: false, link_grade: 0, agent_age: 300 };
        heartbeat.set_status(status, [12, 13, 14], &NodeSet { words: [6, 0, 0, 1] });
        add(&format!("{kind:?}"), heartbeat);
    }
    let mut path = Heartbeat::path_request(3, CLUSTER, 1, 4, 15, [8, 9, 11]);
    add("PathRequest", path);
    path.make_path_reply(16, 17);
    add("PathReply", path);
    golden.check("heartbeats.txt");
}

#[test]
fn forward_header_keeps_its_format() {
    let keys = HeartbeatConfig { keys: [[4, 8], [0; 2]], key_ids: [9, 0], ..HeartbeatConfig::default() };
    let node = LocalNode { id: 1, cluster: CLUSTER, forward_auth_key: [1, 2], ..LocalNode::default() };
    let (tuple, v6) = tuple(FLOWS[0]);
    let mut golden = Golden::default();
    for (name, mark) in [("first", Mark::FIRST), ("ask", Mark::ask(1)), ("final", Mark::FINAL)] {
        let header = forward_header::header(&node, &keys, mark, FlowHash::of(&hash_key(), &tuple, v6));
        let bytes = [header.start, header.middle, header.tag].map(u64::to_ne_bytes);
        golden.line(format_args!("{name} {}", hex(bytes.as_flattened())));
    }
    golden.check("forward-header.txt");
}

#[test]
fn flow_hash_keeps_its_values() {
    let mut golden = Golden::default();
    for flow in FLOWS {
        let key = hash_key();
        let (tuple, v6) = tuple(flow);
        for (by, hash) in [
            ("flow", FlowHash::of(&key, &tuple, v6)),
            ("fragment", FlowHash::of_fragment(&key, &tuple, v6)),
            ("client", FlowHash::of_parts(&key, &tuple, v6, 64)),
            ("client port", FlowHash::of_parts(&key, &tuple, v6, hash_by::CLIENT_PORT)),
            ("service port", FlowHash::of_parts(&key, &tuple, v6, hash_by::SERVICE_PORT)),
        ] {
            let bits = hash.position_bits();
            let slot = hash.slot(16_383);
            let entry = hash.maglev_index(1024);
            golden.line(format_args!("{} by {by}: {bits:016x}, slot {slot}, Maglev entry {entry}", flow.0));
        }
    }
    golden.check("flow-hash.txt");
}

#[test]
fn maglev_table_keeps_its_entries() {
    let weights = [("a", 1), ("b", 1), ("c", 3), ("d", 0)].map(|(name, weight)| (name.to_owned(), weight));
    let pool = Pool::settled(PoolWeights(weights.into()), LogIndex(1));
    let (entries, names) = pool.named_entries();
    let mut golden = Golden::default();
    for row in entries.chunks(64) {
        golden.line(row.iter().map(|entry| names[usize::from(entry.backend())]).collect::<String>());
    }
    golden.check("maglev.txt");
}

#[test]
fn slots_keep_their_ranks() {
    let mut golden = Golden::default();
    for ranks in target(&[(NodeId(1), 1), (NodeId(2), 1), (NodeId(3), 2), (NodeId(4), 1), (NodeId(9), 3)], 32) {
        golden.line(format_args!("{ranks:?}"));
    }
    golden.check("slot-ranks.txt");
}
