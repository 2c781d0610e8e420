//! Maglev tables (Eisenbud et al., NSDI 2016) with weights.
//!
//! Each member has its own permutation of the entries, derived from the hash of its name. Members take turns: each
//! picks the next free entry of its permutation. In the paper all members pick equally often. Here the member that is
//! farthest behind its weight picks next (Sainte-Laguë divisors). With equal weights this is the paper's round robin.
//!
//! Properties with 100 entries per member:
//! - Every entry is filled, and every member has at least one.
//! - A member's share differs from its weight's share by at most two entries or 2 %.
//! - The order of the members does not matter.
//! - When one of *n* equal members leaves, its own entries move, and less than 4 % of the others (measured in the
//!   tests).

#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use siphasher::sip::SipHasher24;

/// Table sizes are powers of two. Steps are odd, so they visit every entry, as they do with the paper's primes. When a
/// pool outgrows its table, each entry splits into two or more, so the previous backend of each flow stays known.
const MIN_ENTRIES: usize = 1 << 10;
const MAX_ENTRIES: usize = 1 << 19;

/// Entries per backend: with 100, shares are even within about 1 %.
const ENTRIES_PER_BACKEND: usize = 100;

/// Marks entries that are not picked yet. Backend ids are smaller.
const FREE: u16 = u16::MAX;

/// A backend, as input of [`build`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    /// [`stable_hash`] of its name.
    pub hash: u64,
    /// Relative share of the entries. A member with weight 0 gets none.
    pub weight: u32,
    /// The id that its entries hold, less than 65,535.
    pub id: u16,
}

/// Hashes a backend's name. The result is the same on every node and in every version.
pub fn stable_hash(name: &str) -> u64 {
    SipHasher24::new_with_keys(0x6d61_676c_6576, 0x0074_6162_6c65).hash(name.as_bytes())
}

/// Returns the table size for a pool. Count draining backends too: then a drain never changes the size, and a new
/// backend changes it only at a power of two.
pub fn maglev_entries(backends: usize) -> usize {
    backends.saturating_mul(ENTRIES_PER_BACKEND).next_power_of_two().clamp(MIN_ENTRIES, MAX_ENTRIES)
}

/// Builds a table of `size` entries; `size` must come from [`maglev_entries`]. If no member has weight, every entry is
/// 0.
pub fn build(members: &[Member], size: usize) -> Vec<u16> {
    debug_assert!(size.is_power_of_two());
    let mut turns: BinaryHeap<Turn> =
        members.iter().filter(|member| member.weight > 0).map(|&member| Turn::first(member, size)).collect();
    if turns.is_empty() {
        return vec![0; size];
    }
    let mut table = vec![FREE; size];
    for _ in 0..size {
        let Some(mut turn) = turns.peek_mut() else { break };
        while table[turn.entry] != FREE {
            turn.advance(size);
        }
        table[turn.entry] = turn.member.id;
        turn.picks += 1;
    }
    table
}

/// A member, its position in its permutation, and how many entries it has. The greatest turn in the heap picks next.
#[derive(PartialEq, Eq)]
struct Turn {
    member: Member,
    entry: usize,
    skip: usize,
    picks: u64,
}

impl Turn {
    fn first(member: Member, size: usize) -> Self {
        let draw = |seed: u64| SipHasher24::new_with_keys(seed, seed).hash(&member.hash.to_le_bytes());
        let entry = draw(1) as usize & (size - 1);
        let skip = draw(2) as usize & (size - 1) | 1;
        Self { member, entry, skip, picks: 0 }
    }

    fn advance(&mut self, size: usize) {
        // The same as a division by the size, which is a power of two, and much faster.
        self.entry = (self.entry + self.skip) & (size - 1);
    }
}

impl Ord for Turn {
    fn cmp(&self, other: &Self) -> Ordering {
        // A member without entries comes first. Then the smallest (2 × picks + 1) / weight, compared by
        // cross-multiplication.
        let behind = |turn: &Self, weight: u32| match turn.picks {
            0 => 0,
            picks => (2 * picks + 1) * u64::from(weight),
        };
        let mine = behind(self, other.member.weight);
        let its = behind(other, self.member.weight);
        its.cmp(&mine)
            .then_with(|| other.member.hash.cmp(&self.member.hash))
            .then_with(|| other.member.id.cmp(&self.member.id))
    }
}

impl PartialOrd for Turn {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
