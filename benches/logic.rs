//! CPU time of pure functions: flow hash, Maglev table, slot owners, replication batches and heartbeats.
//!
//! Run it with `cargo bench -p suite --bench logic`.

use divan::counter::ItemsCount;
use divan::{Bencher, black_box};
use redirector_cluster::flow_sync::key::FlowKey;
use redirector_cluster::flow_sync::wire::{Batch, BatchWriter, FlowCopy, Header, Source};
use redirector_ebpf::flow_hash::{FlowHash, HashKey};
use redirector_ebpf::heartbeat::{Heartbeat, HeartbeatKind};
use redirector_ebpf::packet::{Address, Tuple, protocol};
use redirector_ebpf::tables::flow::FlowState;
use redirector_ebpf::tables::liveness::NodeStatus;
use redirector_ebpf::tables::{HeartbeatConfig, NodeSet};
use redirector_policy::maglev::Member;
use redirector_policy::{maglev, slots};
use redirector_types::node::NodeId;

const SLOTS: usize = 16_384;
const CLUSTER: u32 = 7;

fn main() {
    divan::main();
}

fn tuple(number: u32) -> Tuple {
    let mut src = Address::default();
    src.words[0] = number.to_be();
    Tuple { src, sport: 40_000u16.to_be(), dport: 80u16.to_be(), protocol: protocol::TCP, ..Tuple::default() }
}

/// Computes the keyed hash of a flow. It gives the slot, the Maglev entry, the bucket and the tag.
#[divan::bench(args = [false, true])]
fn flow_hash(bencher: Bencher<'_, '_>, v6: bool) {
    let key: HashKey = std::array::from_fn(|word| 0x9e37_79b9_7f4a_7c15u64.wrapping_mul(word as u64 + 1));
    let tuple = tuple(3);
    bencher.bench(|| FlowHash::of(&key, black_box(&tuple), v6).slot(SLOTS as u32 - 1));
}

/// Builds the Maglev table of a pool.
#[divan::bench(args = [2, 16, 256, 4_096])]
fn maglev(bencher: Bencher<'_, '_>, backends: u16) {
    let member = |id: u16| Member { hash: maglev::stable_hash(&format!("backend-{id}")), weight: 1, id };
    let members: Vec<Member> = (0..backends).map(member).collect();
    let rows = maglev::maglev_entries(members.len());
    bencher.counter(ItemsCount::new(rows)).bench(|| maglev::build(black_box(&members), rows));
}

/// Computes the owners of all slots.
#[divan::bench(args = [3, 8, 64])]
fn slot_target(bencher: Bencher<'_, '_>, nodes: u8) {
    let members: Vec<(NodeId, u32)> = NodeId::up_to(nodes).map(|id| (id, 1)).collect();
    bencher.counter(ItemsCount::new(SLOTS)).bench(|| slots::target(black_box(&members), SLOTS));
}

/// Computes the owners of all slots after one node went down.
#[divan::bench]
fn slot_promotion(bencher: Bencher<'_, '_>) {
    let ranks = slots::target(&[(NodeId(1), 1), (NodeId(2), 1), (NodeId(3), 1), (NodeId(4), 1), (NodeId(5), 1)], SLOTS);
    bencher
        .counter(ItemsCount::new(SLOTS))
        .bench(|| black_box(&ranks).iter().map(|&ranks| slots::promote(ranks, NodeId(3))).collect::<Vec<_>>());
}

fn copy(number: u32) -> FlowCopy {
    FlowCopy {
        key: FlowKey::new(&tuple(number), false),
        state: FlowState::Established,
        service: 1,
        backend: (number % 8) as u16,
        idle_s: 3,
        age_s: 200,
        version: 9,
        origin: NodeId(1),
        source: Source::NONE,
    }
}

/// A replication batch with this many flows.
fn batch(flows: u32) -> Vec<u8> {
    let header = Header { cluster: CLUSTER, sender: NodeId(1), incarnation: 5, sequence: 6, ..Header::default() };
    let mut writer = BatchWriter::new(header, 1 << 18);
    for number in 0..flows {
        writer.push(&copy(number), "service", ["a", "b", "c", "d", "e", "f", "g", "h"][number as usize % 8]).ok();
    }
    writer.finish()
}

/// Writes flows into a batch.
#[divan::bench(args = [100, 3_000])]
fn batch_write(bencher: Bencher<'_, '_>, flows: u32) {
    bencher.counter(ItemsCount::new(flows)).bench(|| batch(black_box(flows)));
}

/// Reads and checks a batch.
#[divan::bench(args = [100, 3_000])]
fn batch_read(bencher: Bencher<'_, '_>, flows: u32) {
    let bytes = batch(flows);
    bencher.counter(ItemsCount::new(flows)).bench(|| Batch::read(black_box(&bytes), CLUSTER).is_ok());
}

fn watch() -> HeartbeatConfig {
    HeartbeatConfig { keys: [[1, 2], [3, 4]], key_ids: [1, 2], ..HeartbeatConfig::default() }
}

fn heartbeat(watch: &HeartbeatConfig) -> Heartbeat {
    let mut heartbeat = Heartbeat::default();
    heartbeat.set_head(watch, CLUSTER, HeartbeatKind::Request, 1, 2);
    heartbeat.set_sequence(9, 10, 0, 11);
    heartbeat.set_status(NodeStatus::default(), [1, 2, 3], &NodeSet::default());
    heartbeat.seal(watch);
    heartbeat
}

/// Fills in a heartbeat and computes its authentication tag.
#[divan::bench]
fn heartbeat_seal(bencher: Bencher<'_, '_>) {
    let watch = watch();
    bencher.bench(|| heartbeat(black_box(&watch)));
}

/// Checks a heartbeat. Most of the time goes into its authentication tag.
#[divan::bench]
fn heartbeat_check(bencher: Bencher<'_, '_>) {
    let watch = watch();
    let heartbeat = heartbeat(&watch);
    bencher.bench(|| black_box(&heartbeat).check(&watch, CLUSTER, 2).is_ok());
}
