//! The nodes of a slot. Each flow hashes to a *slot*, which ranks up to four nodes.
//!
//! A slot's *list* is its live ranks, fit nodes first, and then its previous owner. The first one is the *owner*. All
//! nodes on the list get copies of the slot's flows, and are [asked](super::route) for a flow that a node does not know.
//!
//! A node is *fit* if it has an agent and current tables, and does not hand its traffic over.

use crate::abi::RANKS;
use crate::tables::{NodeSet, Slot, Tables};
use crate::verifier::{barrier_index, barrier_var};

/// A slot's list, as one node sees it: one byte for each node, the owner in the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeList(pub u64);

/// The value 1 in each byte.
const ONES: u64 = u64::MAX / 0xff;

impl NodeList {
    /// Returns the list of a slot. It is computed without branches, which would multiply the verifier's paths.
    #[inline(always)]
    pub fn of(slot: &Slot, alive: &NodeSet, unfit: &NodeSet) -> Self {
        let ranks = Self(u32::from_le_bytes(slot.ranks).into());
        let previous = if ranks.contains(slot.previous) { 0 } else { slot.previous };
        let mut list = Self(u64::from(previous) * alive.bit(previous));

        // Nodes are put in front, so the last ones come first: the unfit ranks, and then the fit ones.
        let mut step = 0;
        while step < 2 * RANKS {
            let node = slot.ranks[RANKS - 1 - step % RANKS];
            let is_its_turn = unfit.bit(node) ^ (step / RANKS) as u64;
            let is_added = barrier_var(ranks.0, alive.bit(node) & is_its_turn & u64::from(node != 0));
            list = Self(barrier_var(ranks.0, list.0 << (8 * is_added) | (u64::from(node) * is_added)));
            step = barrier_index(step + 1);
        }
        list
    }

    /// Returns the list of the slot with this number.
    #[inline(always)]
    pub fn of_slot<T: Tables>(tables: &T, slot: u32) -> Option<Self> {
        Some(Self::of(tables.slot(slot)?, tables.alive()?, tables.unfit()?))
    }

    /// Returns its first node; 0: it is empty.
    #[inline(always)]
    pub const fn owner(self) -> u8 {
        self.0 as u8
    }

    /// Whether a node owns the slot. Without a live node on the list, each node does.
    #[inline(always)]
    pub const fn is_owner(self, node: u8) -> bool {
        self.owner() == node || self.owner() == 0
    }

    /// Whether a node is on the list.
    #[inline(always)]
    pub const fn contains(self, node: u8) -> bool {
        node != 0 && self.matches(node) != 0
    }

    /// Returns a word whose lowest set bit is the highest one of the first byte with this value; 0: none has it.
    #[inline(always)]
    const fn matches(self, value: u8) -> u64 {
        let differences = self.0 ^ (ONES * value as u64);
        differences.wrapping_sub(ONES) & !differences & ONES << 7
    }

    /// Returns the number of bytes before the first one with this value, which must occur.
    #[inline(always)]
    const fn position(self, value: u8) -> u8 {
        let matches = self.matches(value);
        let before = (matches.wrapping_sub(1) & !matches) >> 7 & ONES;
        (before.wrapping_mul(ONES) >> 56) as u8
    }

    /// Returns the number of its nodes.
    #[inline(always)]
    pub(super) const fn len(self) -> u8 {
        self.position(0)
    }

    /// Returns the number of its nodes besides this one.
    #[inline(always)]
    pub const fn others(self, node: u8) -> u8 {
        self.len() - self.contains(node) as u8
    }

    /// Returns the node that follows this one. The owner follows the last one, and any node that is not on the list.
    #[inline(always)]
    pub const fn after(self, node: u8) -> u8 {
        let next =
            if self.contains(node) { self.0.wrapping_shr(8 * (self.position(node) as u32 + 1)) as u8 } else { 0 };
        if next == 0 { self.owner() } else { next }
    }

    /// Returns the node with the next greater id, or else the least one. All nodes agree on that order, even while a slot
    /// moves.
    #[inline(always)]
    pub fn next_by_id(self, node: u8) -> u8 {
        let mut nearest = 0xff_u64;
        for at in 0..=RANKS {
            let id = self.0 >> (8 * at) & 0xff;
            // An empty place is farthest away.
            let distance = (id.wrapping_sub(u64::from(node) + 1) | id.wrapping_sub(1) >> 8) & 0xff;
            let gain = barrier_var(self.0, distance.wrapping_sub(nearest));
            nearest = nearest.wrapping_add(gain & barrier_var(self.0, (gain as i64 >> 63) as u64));
        }
        node.wrapping_add(nearest as u8).wrapping_add(1)
    }
}

/// Returns the first rank of a slot that is alive; 0: none. That is its owner while all live nodes are fit.
#[inline(always)]
pub fn first_alive(slot: &Slot, alive: &NodeSet) -> u8 {
    slot.ranks.into_iter().find(|node| *node != 0 && alive.is_alive(*node)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(nodes: &[u8]) -> NodeSet {
        let mut set = NodeSet::default();
        nodes.iter().for_each(|node| set.set(*node, true));
        set
    }

    #[test]
    fn list_has_the_fit_ranks_then_the_unfit_ones_then_the_previous_owner() {
        for (ranks, previous, alive, unfit, expected) in [
            ([3, 1, 200, 4], 5, &[1, 3, 4, 5, 200][..], &[][..], &[3, 1, 200, 4, 5][..]),
            ([3, 1, 200, 4], 5, &[1, 3, 4, 5, 200], &[3, 200], &[1, 4, 3, 200, 5]),
            ([3, 1, 2, 0], 2, &[1, 2], &[], &[1, 2]),
            ([3, 1, 0, 0], 2, &[2], &[2], &[2]),
            ([3, 1, 0, 0], 0, &[2], &[], &[]),
        ] {
            let list = NodeList::of(&Slot { ranks, previous, ..Slot::default() }, &set(alive), &set(unfit));
            assert_eq!(list.0.to_le_bytes()[..expected.len() + 1], [expected, &[0]].concat());
            assert_eq!(list.others(9), expected.len() as u8);
            assert_eq!(list.after(9), list.owner());
            for (position, node) in expected.iter().enumerate() {
                assert_eq!(list.after(*node), expected[(position + 1) % expected.len()]);
                let greater = expected.iter().filter(|id| *id > node).min();
                assert_eq!(Some(&list.next_by_id(*node)), greater.or(expected.iter().min()));
                assert_eq!(list.others(*node), expected.len() as u8 - 1);
            }
        }
    }
}
