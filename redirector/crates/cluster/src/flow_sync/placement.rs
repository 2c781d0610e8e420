//! Decides which nodes need a copy of a flow. Pure functions.
//!
//! A flow hashes to a [`Slot`], which lists up to four nodes by *rank*. The first live one is the slot's owner, unless it is unfit.
//!
//! Copies go to the other ranks, and to the slot's previous owner. Before `init`, they go to the first two live ranks.
//! A node with a source address gets all flows.
//!
//! All other nodes get *extra replicas* of the flows of a service that has a migrating pool, a pool override or a
//! scheduler. These may fill half of a flow table, or a quarter if they have only a handshake. If a node refuses any
//! other flow, `status` says `not-redundant`.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::abi::RANKS;
use redirector_ebpf::pipeline::owner::first_alive;
use redirector_ebpf::tables::snat::SnatSources;
use redirector_ebpf::tables::{NodeSet, Slot};
use redirector_types::node::NodeId;

/// Slot table and alive nodes, as the agent last applied them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    /// The slots. Their number is a power of two, or zero.
    pub slots: Vec<Slot>,
    /// Alive nodes. If one is missing here, the next rank gets copies of its flows and keeps them until they expire. So
    /// the agent should not remove a node on every suspicion.
    pub alive: NodeSet,
    /// Whether all ranks of a slot need its flows, instead of the first two. While slots move, a later rank may need
    /// them to become the owner.
    pub to_all_ranks: bool,
    /// Services whose flows also go to nodes outside the ranks, as *extra replicas*. A node that reaches no owner
    /// serves all packets itself, and cannot derive the backends of these flows from the Maglev tables.
    pub extra_replica_services: BTreeSet<u16>,
    /// Whether this node returns from isolation. It is then in no rank of `slots`, although it still serves.
    pub is_returning: bool,
    /// For each peer, a number that changes when it needs a full sync before it is marked alive again.
    pub resyncs: BTreeMap<NodeId, u64>,
    /// The peers that have applied this node's committed state. They will learn no further names.
    pub caught_up: BTreeSet<NodeId>,
    /// The addresses for source NAT. Their members need all flows, also while they have no slots: they get the replies to
    /// their address, and must know which of their ports are in use.
    pub snat_sources: SnatSources,
}

impl View {
    /// Returns the log index of the last change of the slot table.
    pub fn version(&self) -> u64 {
        self.slots.iter().map(|slot| slot.version).max().unwrap_or(0)
    }

    /// Returns the mask that turns a flow hash into a slot.
    pub(crate) fn slot_mask(&self) -> u32 {
        (self.slots.len() as u32).saturating_sub(1)
    }

    /// Returns whether all ranks of a slot are filled by other nodes, and `node` is not its previous owner either.
    pub(crate) fn is_outside(&self, slot: u32, node: NodeId) -> bool {
        let Some(slot) = self.slots.get(slot as usize) else { return false };
        slot.previous != node.0 && slot.ranks.iter().all(|rank| ![0, node.0].contains(rank))
    }

    /// Returns the first live owner of a slot; 0 if it has none.
    pub(crate) fn owner(&self, slot: u32) -> NodeId {
        self.slots.get(slot as usize).map_or(NodeId::NONE, |slot| NodeId(first_alive(slot, &self.alive)))
    }

    /// Returns how many live ranks of a slot need its flows.
    pub(crate) fn copies(&self) -> usize {
        if self.to_all_ranks { RANKS } else { 2 }
    }
}

/// Returns whether `peer` needs this node's flows of a slot: it is one of the first `copies` live ranks. This node and
/// the peer always count as alive, because a syncing peer's alive bit is off until it has its flows.
///
/// The previous owner needs them too. It is on the slot's list, and a client may have reused its port since.
pub(super) fn needs_copy(slot: &Slot, alive: &NodeSet, copies: usize, me: NodeId, peer: NodeId) -> bool {
    let counts_as_alive = |node: NodeId| node != NodeId::NONE && (node == me || node == peer || alive.is_alive(node.0));
    let mut owners = slot.ranks[..RANKS].iter().copied().map(NodeId).filter(|node| counts_as_alive(*node)).take(copies);
    peer != me && (slot.previous == peer.0 || owners.any(|node| node == peer))
}

/// A set of slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotSet(Vec<u64>);

impl SlotSet {
    /// Returns the slots whose flows `peer` needs from this node.
    pub(super) fn wanted(view: &View, me: NodeId, peer: NodeId) -> Self {
        let mut words = vec![0; view.slots.len().div_ceil(64)];
        let is_wanted = |slot: &Slot| {
            view.snat_sources.of(peer.0).is_some() || needs_copy(slot, &view.alive, view.copies(), me, peer)
        };
        for (index, _) in view.slots.iter().enumerate().filter(|(_, slot)| is_wanted(slot)) {
            words[index / 64] |= 1 << (index % 64);
        }
        Self(words)
    }

    pub(super) fn contains(&self, slot: u32) -> bool {
        self.0.get(slot as usize / 64).is_some_and(|word| word >> (slot % 64) & 1 == 1)
    }

    /// Returns whether the set contains a slot that `other` lacks.
    pub(super) fn exceeds(&self, other: &Self) -> bool {
        self.0.iter().enumerate().any(|(at, word)| word & !other.0.get(at).copied().unwrap_or(0) != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(ranks: [u8; 4]) -> Slot {
        Slot { ranks, ..Slot::default() }
    }

    fn alive(nodes: &[u8]) -> NodeSet {
        let mut alive = NodeSet::default();
        nodes.iter().for_each(|node| alive.set(*node, true));
        alive
    }

    #[test]
    fn first_two_live_ranks_need_copies() {
        let everyone = [1, 2, 3, 4, 5];
        // Ranks, alive nodes, sender, and the nodes that need a copy.
        for (ranks, living, me, copies) in [
            ([1, 2, 3, 4], &everyone[..], 1, &[2][..]),
            ([1, 2, 3, 4], &everyone, 2, &[1]),
            ([1, 2, 3, 4], &everyone, 3, &[1, 2]),
            ([1, 2, 3, 4], &everyone, 5, &[1, 2]),
            ([1, 2, 0, 0], &everyone, 5, &[1, 2]),
            ([1, 0, 0, 0], &everyone, 1, &[]),
            // A node that is not alive still needs copies, because it may be syncing.
            ([1, 2, 3, 4], &[1, 3, 4], 1, &[2, 3]),
            ([1, 2, 3, 4], &[3, 4], 3, &[1, 2, 4]),
            ([1, 2, 3, 4], &[1, 2], 1, &[2]),
        ] {
            let of = |peer: &u8| needs_copy(&slot(ranks), &alive(living), 2, NodeId(me), NodeId(*peer));
            let got: Vec<u8> = everyone.iter().copied().filter(of).collect();
            assert_eq!(got, copies, "{ranks:?}, alive {living:?}, from {me}");
        }
    }

    #[test]
    fn slot_set_contains_exactly_the_wanted_slots() {
        let ranks = |at: u8| if at.is_multiple_of(3) { [1, 2, 3, 0] } else { [3, 1, 2, 0] };
        let mut view =
            View { slots: (0..200).map(|at| slot(ranks(at))).collect(), alive: alive(&[1, 2, 3]), ..View::default() };
        let before = SlotSet::wanted(&view, NodeId(1), NodeId(2));
        assert!((0..200).all(|at| before.contains(at) == at.is_multiple_of(3)) && !before.contains(200));
        view.alive.set(3, false);
        let after = SlotSet::wanted(&view, NodeId(1), NodeId(2));
        assert!(after.exceeds(&before) && !before.exceeds(&after) && !after.exceeds(&after));
        assert!(after.contains(199));
    }
}
