//! Records which copy of each flow every peer has. So the sender can skip flows that a peer already has, for example
//! because it sent them.
//!
//! Sender and receiver use this map at the same time, so it is sharded, with a lock for each shard.

use std::array;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU8, AtomicU16, AtomicU64, Ordering};

use dashmap::DashMap;
use foldhash::fast::{FixedState, RandomState};
use redirector_ebpf::tables::flow::{COARSE_RANGE_S, FlowEntry, seconds_between};
use redirector_ebpf::tables::snat::Binding;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::key::FlowKey;

/// Nodes per flow whose copies are recorded: the other ranks of its slot.
const MAX_COPIES: usize = 3;

/// Shards of each of [`ReplicatedFlows::PARTS`]. A shard is locked while it grows, so it must stay small. With the
/// default number of shards and a million flows, this lock delayed flows.
const SHARDS: usize = 16;

/// A node's copy of a flow: the part of the flow entry that is equal on all nodes after ids are translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerCopy {
    /// Hash of the flow's backend and binding, see [`PeerCopy::digest`].
    pub digest: u16,
    /// Number of the flow state.
    pub state: u8,
    /// Time of the flow's last packet by this node's clock, in seconds modulo [`COARSE_RANGE_S`].
    pub stamp: u32,
}

impl PeerCopy {
    /// Creates the copy that a node with this assured entry and this binding has.
    pub(crate) fn of(entry: FlowEntry, binding: Binding, now: Time) -> Self {
        let stamp = (now.as_nanos() / 1_000_000_000).wrapping_sub(entry.idle(now.as_nanos())) % COARSE_RANGE_S;
        Self { digest: Self::digest(entry.backend(), binding), state: entry.state_bits(), stamp: stamp as u32 }
    }

    /// Combines a backend's id on this node with a binding. The whole binding would cost 27 more bytes for each flow.
    pub(crate) fn digest(backend: u16, binding: Binding) -> u16 {
        // Fibonacci hashing, so that a neighbouring port does not cancel out a neighbouring backend id.
        backend ^ (binding.0.wrapping_mul(0x9e37_79b9) >> 16) as u16
    }

    /// Returns the seconds since the flow's last packet.
    pub(crate) fn idle(&self, now: Time) -> u64 {
        seconds_between(u64::from(self.stamp), now.as_nanos() / 1_000_000_000)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct NodeCopy {
    node: NodeId,
    /// The stamp, and the state in the lowest three bits. Separate fields would cost 27 more bytes for each flow.
    stamp_and_state: [u8; 3],
    digest: u16,
    /// Value of [`ReplicatedFlows::generation`] for the node. If the current value differs, this copy is outdated.
    generation: u16,
}

impl NodeCopy {
    fn new(node: NodeId, copy: PeerCopy, generation: u16) -> Self {
        let [stamp_and_state @ .., _] = (copy.stamp << 3 | u32::from(copy.state)).to_le_bytes();
        Self { node, stamp_and_state, digest: copy.digest, generation }
    }

    fn unpack(&self) -> PeerCopy {
        let [low, middle, high] = self.stamp_and_state;
        PeerCopy { digest: self.digest, state: low & 7, stamp: u32::from_le_bytes([low, middle, high, 0]) >> 3 }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Flow {
    /// The oldest record first.
    copies: [NodeCopy; MAX_COPIES],
    /// Round in which the flow was last seen in the flow table.
    round: u8,
}

/// Memory per flow in this map, in bytes: key, value and a control byte. The table doubles when it is 7/8 full, so it
/// is at least 7/16 full.
pub(crate) const FLOW_BYTES: usize = (size_of::<(FlowKey, Flow)>() + 1) * 16 / 7;

/// All flows that need copies. Each flow needs several lookups, so this uses a hash that is faster than the standard
/// library's. Each process draws its own seed.
pub struct ReplicatedFlows {
    parts: [DashMap<FlowKey, Flow, RandomState>; Self::PARTS],
    /// Chooses the part for a flow. The part decides when an ended flow is removed, so a simulation must be able to
    /// repeat this choice. The order within a part has no effect.
    hash: FixedState,
    generations: [AtomicU16; 256],
    incarnations: [AtomicU64; 256],
    round: AtomicU8,
}

impl ReplicatedFlows {
    /// Number of parts. [`ReplicatedFlows::collect_garbage`] cleans one part at a time. Sender and receiver wait while
    /// it does, so parts are small.
    pub(crate) const PARTS: usize = 64;

    /// Creates an empty map. Clients must not know `seed`, or they could put all their flows into one part.
    pub fn new(seed: u64) -> Self {
        Self {
            parts: array::from_fn(|_| DashMap::with_hasher_and_shard_amount(RandomState::default(), SHARDS)),
            hash: FixedState::with_seed(seed),
            generations: [const { AtomicU16::new(0) }; 256],
            incarnations: [const { AtomicU64::new(0) }; 256],
            round: AtomicU8::new(0),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.parts.iter().map(DashMap::len).sum()
    }

    pub(crate) fn contains(&self, key: &FlowKey) -> bool {
        self.part(key).contains_key(key)
    }

    fn part(&self, key: &FlowKey) -> &DashMap<FlowKey, Flow, RandomState> {
        &self.parts[self.hash.hash_one(key) as usize % Self::PARTS]
    }

    /// Records that the flow is in this node's flow table.
    pub(crate) fn record_flow(&self, key: FlowKey) {
        self.part(&key).entry(key).or_default().round = self.round.load(Ordering::Relaxed);
    }

    /// Returns the copy that `node` has, if it is known.
    pub(crate) fn replica_at(&self, key: &FlowKey, node: NodeId) -> Option<PeerCopy> {
        let generation = self.generation(node);
        let flow = self.part(key).get(key)?;
        flow.copies.iter().find(|copy| copy.node == node && copy.generation == generation).map(NodeCopy::unpack)
    }

    /// Records the copy that `node` has. If too many nodes have copies, the oldest record is dropped, and that node may
    /// get the flow once more. So records of nodes that need no copy soon make room for those of the owners.
    pub(crate) fn record_replica(&self, key: &FlowKey, node: NodeId, replica: PeerCopy) {
        let generation = self.generation(node);
        let Some(mut flow) = self.part(key).get_mut(key) else { return };
        let earlier = flow.copies.iter().position(|copy| copy.node == node);
        let is_unused = |copy: &NodeCopy| copy.node == NodeId::NONE || copy.generation != self.generation(copy.node);
        let unused = flow.copies.iter().position(is_unused);
        let dropped = earlier.or(unused).unwrap_or(0);
        flow.copies[dropped..].rotate_left(1);
        flow.copies[MAX_COPIES - 1] = NodeCopy::new(node, replica, generation);
    }

    /// Returns a counter that changes when the copies of `node` are forgotten. The full sync of that node must then
    /// start again.
    pub(crate) fn generation(&self, node: NodeId) -> u16 {
        self.generations[usize::from(node)].load(Ordering::Relaxed)
    }

    /// Forgets all copies of `node`, because it may have lost them.
    pub(crate) fn forget_replicas(&self, node: NodeId) {
        self.generations[usize::from(node)].fetch_add(1, Ordering::Relaxed);
    }

    /// Records the incarnation of `node`. If it has changed, all copies of the node are forgotten.
    pub(crate) fn note_incarnation(&self, node: NodeId, incarnation: u64) {
        let before = self.incarnations[usize::from(node)].swap(incarnation, Ordering::Relaxed);
        if before != 0 && before != incarnation {
            self.forget_replicas(node);
        }
    }

    /// Ends a scan of the flow table. Flows that it did not find have ended.
    pub(crate) fn end_round(&self) {
        self.round.fetch_add(1, Ordering::Relaxed);
    }

    /// Removes ended flows from one part. `part` wraps at [`ReplicatedFlows::PARTS`]. Call it for each part once a
    /// round.
    pub(crate) fn collect_garbage(&self, part: usize) {
        let round = self.round.load(Ordering::Relaxed);
        self.parts[part % Self::PARTS].retain(|_, flow| round.wrapping_sub(flow.round) <= 1);
    }
}

#[cfg(test)]
mod tests {
    use redirector_ebpf::packet::Tuple;
    use redirector_ebpf::tables::flow::FlowState;

    use super::*;
    use crate::flow_sync::FlowBytes;

    fn key(port: u16) -> FlowKey {
        FlowKey::new(&Tuple { sport: port, protocol: 6, ..Tuple::default() }, false)
    }

    const HELD: PeerCopy = PeerCopy { digest: 4, state: 2, stamp: 100 };

    #[test]
    fn replicated_flow_needs_less_than_256_bytes() {
        let bytes = FlowBytes::default();
        assert!(bytes.ipv4.max(bytes.ipv6) < 256, "{bytes:?}");
    }

    #[test]
    fn replicas_of_one_node_are_forgotten() {
        let replicas = ReplicatedFlows::new(1);
        replicas.record_flow(key(1));
        replicas.record_replica(&key(1), NodeId(2), HELD);
        replicas.record_replica(&key(1), NodeId(3), HELD);
        let known = || [2, 3].map(|node| replicas.replica_at(&key(1), NodeId(node)));
        assert_eq!(known(), [Some(HELD), Some(HELD)]);
        replicas.forget_replicas(NodeId(2));
        assert_eq!(known(), [None, Some(HELD)]);
        assert_eq!(replicas.replica_at(&key(2), NodeId(3)), None);
    }

    #[test]
    fn oldest_record_is_dropped_when_full() {
        let replicas = ReplicatedFlows::new(1);
        replicas.record_flow(key(1));
        let known_after = |nodes: &[NodeId]| {
            nodes.iter().for_each(|node| replicas.record_replica(&key(1), *node, HELD));
            [2, 3, 4, 5].map(NodeId).map(|node| replicas.replica_at(&key(1), node).is_some())
        };
        assert_eq!(known_after(&[2, 3, 4, 2, 5].map(NodeId)), [true, false, true, true]);
        assert_eq!(known_after(&[5, 5].map(NodeId)), [true, false, true, true]);
        assert_eq!(known_after(&[NodeId(3)]), [true, true, false, true]);
    }

    #[test]
    fn flows_missing_in_a_round_are_removed() {
        let replicas = ReplicatedFlows::new(1);
        (0..10).for_each(|port| replicas.record_flow(key(port)));
        let round = || {
            replicas.end_round();
            (0..ReplicatedFlows::PARTS).for_each(|part| replicas.collect_garbage(part));
        };
        round();
        assert_eq!(replicas.len(), 10, "all flows were seen in the round that has ended");
        (0..5).for_each(|port| replicas.record_flow(key(port)));
        replicas.record_flow(key(20));
        round();
        assert_eq!(replicas.len(), 6);
    }

    #[test]
    fn equal_seeds_remove_ended_flows_at_the_same_pace() {
        let lengths = |seed| {
            let replicas = ReplicatedFlows::new(seed);
            (0..1000).for_each(|port| replicas.record_flow(key(port)));
            replicas.end_round();
            replicas.end_round();
            array::from_fn::<_, { ReplicatedFlows::PARTS }, _>(|part| {
                replicas.collect_garbage(part);
                replicas.len()
            })
        };
        assert_eq!(lengths(1), lengths(1));
        assert_ne!(lengths(1), lengths(2));
    }

    #[test]
    fn idle_time_survives_wrapped_stamps() {
        let now = 9_000 * 1_000_000_000;
        let state = FlowState::UdpStream;
        let entry = FlowEntry::first(1, 4, state, false, 0).refreshed(state, true, now - 7_000_000_000);
        let replica = PeerCopy::of(entry, Binding::NONE, Time::from_nanos(now));
        assert_eq!((replica.idle(Time::from_nanos(now)), replica.idle(Time::from_nanos(now + 3_000_000_000))), (7, 10));
    }
}
