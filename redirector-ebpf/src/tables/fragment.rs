//! The table of fragmented packets: what the later fragments of a packet must know about its first one.
//!
//! It is a set-associative cache whose cells are charged to services. In an LRU table, a flood of first fragments at
//! one service would evict the packets of all others.

use crate::atomic::SharedU64;
use crate::flow_hash::{FlowHash, mix};
use crate::verifier::barrier_var;

/// Number of sets; a power of two.
pub const FRAGMENT_SETS: usize = 1 << 13;

/// Cells of a set.
const CELLS: usize = 8;

/// One service has at most this many cells of a set. So even floods at two services leave cells to the others.
const CELLS_PER_OWNER: u64 = 3;

/// Identifies a value that is stored for the fragments of one packet (RFC 791, RFC 8200 section 4.5), by a keyed hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FragmentKey(pub u64);

impl FragmentKey {
    /// Returns the key of the decision about the first fragment. `hash` is [`FlowHash::of_fragment`].
    #[inline(always)]
    pub fn new(hash: FlowHash, identification: u32) -> Self {
        Self(mix(hash.flow_bits() ^ u64::from(identification), 0xff51_afd7_ed55_8ccd, 0xc4ce_b9fe_1a85_ec53))
    }

    /// Returns the key of the same packet's ports, for source NAT.
    #[inline(always)]
    pub const fn for_ports(self) -> Self {
        Self(self.0.wrapping_add(1))
    }

    /// Returns the key of the identification that source NAT has given the same packet.
    #[inline(always)]
    pub const fn for_identification(self) -> Self {
        Self(self.0.wrapping_add(2))
    }

    /// Returns the index of its set.
    #[inline(always)]
    pub const fn set(self) -> u32 {
        self.0 as u32 % FRAGMENT_SETS as u32
    }
}

#[repr(C)]
struct Cell {
    /// The key XOR the value. A cell that two CPUs have written at once matches no key, so it needs no lock.
    check: SharedU64,
    value: SharedU64,
    /// The set's clock when the cell got its key (upper 48 bits), and its owner (16); 0: unused.
    stamp: SharedU64,
}

impl Cell {
    #[inline(always)]
    fn get(&self, key: FragmentKey) -> Option<u64> {
        let value = self.value.load();
        (self.check.load() ^ value == key.0).then_some(value)
    }
}

/// The cells that a key may use.
#[repr(C)]
pub struct FragmentSet {
    /// Counts the keys that were added.
    clock: SharedU64,
    cells: [Cell; CELLS],
}

impl FragmentSet {
    /// Returns the value of a key; 0: none.
    #[inline(always)]
    pub fn get(&self, key: FragmentKey) -> u64 {
        self.cells.iter().find_map(|cell| cell.get(key)).unwrap_or(0)
    }

    /// Sets the value of a key. A new key is charged to `owner`: a service's id, or 0 for packets without a service.
    #[inline(always)]
    pub fn insert(&self, key: FragmentKey, value: u64, owner: u16) {
        let cell = match self.cells.iter().find(|cell| cell.get(key).is_some()) {
            Some(cell) => cell,
            None => self.evict(owner),
        };
        cell.value.store(value);
        cell.check.store(key.0 ^ value);
    }

    /// Returns the owner of each cell that has been used.
    pub fn owners(&self) -> impl Iterator<Item = u16> {
        self.cells.iter().map(|cell| cell.stamp.load()).filter(|stamp| *stamp != 0).map(|stamp| stamp as u16)
    }

    /// Gives `owner` the oldest cell, or its own oldest one if it has its share of the set.
    #[inline(always)]
    fn evict(&self, owner: u16) -> &Cell {
        let mut owned = 0;
        for cell in &self.cells {
            let stamp = cell.stamp.load();
            owned = barrier_var(stamp, owned + u64::from(stamp != 0 && stamp as u16 == owner));
        }

        // Age and number of the best candidate are one word, so that the verifier sees one state in each round.
        let mut oldest = u64::MAX;
        for (number, cell) in self.cells.iter().enumerate() {
            let stamp = cell.stamp.load();
            if owned < CELLS_PER_OWNER || stamp != 0 && stamp as u16 == owner {
                oldest = oldest.min(stamp & !u64::from(u16::MAX) | number as u64);
            }
            oldest = barrier_var(stamp, oldest);
        }

        let cell = &self.cells[oldest as usize % CELLS];
        cell.stamp.store((self.clock.increment() + 1) << u16::BITS | u64::from(owner));
        cell
    }
}
