//! The committed owners of each [slot](crate::slots), and the changes that commands make to them.

use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::{ClusterState, LogIndex};
use crate::slots::{Ranks, first_distinct, promote};

/// Ownership of one slot. It is stored without field names, so its layout is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// Nodes by rank; [`NodeId::NONE`] means none.
    pub ranks: Ranks,
    /// The previous primary, while it may know flows that the new one does not. Otherwise [`NodeId::NONE`].
    pub previous: NodeId,
    /// Log index of the last change.
    pub since: LogIndex,
}

impl From<Slot> for redirector_ebpf::tables::Slot {
    fn from(slot: Slot) -> Self {
        Self { ranks: slot.ranks.map(|id| id.0), previous: slot.previous.0, pad: [0; 3], version: slot.since.0 }
    }
}

impl ClusterState {
    /// Returns the slot table for the data plane. Present members without a rank, such as those that drain, take the ranks
    /// that a slot has left. So they get copies and are asked for their flows, and can serve as the last resort.
    pub fn slot_table(&self) -> Vec<redirector_ebpf::tables::Slot> {
        let present: Vec<NodeId> = self.present_nodes().collect();
        let filled = |slot: &Slot| Slot {
            ranks: first_distinct(slot.ranks.into_iter().chain(present.iter().copied())),
            ..*slot
        };
        self.slots.iter().map(|slot| filled(slot).into()).collect()
    }
}

impl Slot {
    /// Sets new ranks. The old primary becomes the previous owner if it is alive. Otherwise the previous owner stays,
    /// since it may know flows that the others do not.
    fn rank(&mut self, ranks: Ranks, index: LogIndex, present: &[bool; 256]) {
        let old = self.ranks[0];
        if old != ranks[0] && old != NodeId::NONE && present[usize::from(old)] {
            self.previous = old;
        }
        if self.previous == ranks[0] || !present[usize::from(self.previous)] {
            self.previous = NodeId::NONE;
        }
        self.ranks = ranks;
        self.since = index;
    }
}

/// Returns by id whether packets may be forwarded to a node. An array, since it is read for every rank of every slot.
pub(super) fn present(state: &ClusterState) -> [bool; 256] {
    let mut present = [false; 256];
    state.members.iter().for_each(|(&id, member)| present[usize::from(id)] = member.is_present());
    present
}

/// Takes a node that is down out of all slots. The nodes behind it move up.
pub(super) fn remove_node(state: &mut ClusterState, id: NodeId, index: LogIndex) {
    let mut present = present(state);
    present[usize::from(id)] = false;
    for slot in state.slots.iter_mut().filter(|slot| slot.ranks.contains(&id) || slot.previous == id) {
        slot.rank(promote(slot.ranks, id), index, &present);
    }
}

/// Sets the ranks of consecutive slots, from `first` on.
pub(super) fn rank(state: &mut ClusterState, first: usize, ranks: &[Ranks], index: LogIndex) {
    let present = present(state);
    for (slot, &ranks) in state.slots[first..].iter_mut().zip(ranks) {
        if slot.ranks != ranks {
            slot.rank(ranks, index, &present);
        }
    }
}

/// Clears the previous owner of the slots for which `matches` returns true.
pub(super) fn clear_previous_owners(state: &mut ClusterState, matches: impl Fn(&Slot) -> bool, index: LogIndex) {
    for slot in state.slots.iter_mut().filter(|slot| slot.previous != NodeId::NONE && matches(slot)) {
        slot.previous = NodeId::NONE;
        slot.since = index;
    }
}

/// Returns whether these are valid ranks: at least one node, no node twice, and no gaps.
pub(super) fn are_ranks(ranks: Ranks) -> bool {
    let count = ranks.iter().take_while(|&&id| id != NodeId::NONE).count();
    count > 0
        && ranks[count..].iter().all(|&id| id == NodeId::NONE)
        && (1..count).all(|rank| !ranks[..rank].contains(&ranks[rank]))
}
