//! The flow table: buckets of eight one-word entries, one cache line each, and a parallel array of records with the
//! full tuples.
//!
//! The kernel's LRU hash table costs two or three cache misses per packet and writes to its lists. This table costs one
//! cache miss, and one write per second and flow. Bucket and tag identify an entry. The record is read only when a flow
//! is opened, listed or replicated, not for packets of a known flow.
//!
//! Each flow has a main bucket, and a spare one for when the main one [overflows](Bucket::overflows). There are half as
//! many spare buckets as main ones. Without them, a table that is 80 % full has no room for 7 % of its flows.

mod entry;
mod layout;
mod record;

pub use entry::{
    COARSE_RANGE_S, FINE_TIMEOUT_MAX_S, FlowEntry, FlowState, MIDSTREAM_MIN_AGE_MS, REQUEST_DELAY_S, TAG_MAX,
    TIMEOUT_MAX_S, Timestamp, seconds_between,
};
pub use layout::{FlowLayout, Search, tag_of};
pub use record::{FlowRecord, FlowRecord4, FlowRecord6, Serial, SharedRecord};

use crate::atomic::SharedU64;

/// Entries per bucket. As in a set-associative cache, a position in a bucket is a *way*.
pub const WAYS: usize = 8;

/// Up to this many unassured entries in a bucket are no sign of a flood. They may be real clients that wait for a
/// reply, while another service's forged flows have taken the other ways.
pub(super) const FEW_UNASSURED: u64 = 2;

/// One bucket: eight entries in one cache line.
#[repr(C, align(64))]
pub struct Bucket {
    /// The entries; 0 is empty.
    pub entries: [SharedU64; WAYS],
}

impl Bucket {
    /// The word of an entry. `way` counts modulo [`WAYS`], which avoids a bounds check.
    #[inline(always)]
    pub fn word(&self, way: usize) -> &SharedU64 {
        &self.entries[way & (WAYS - 1)]
    }

    /// Returns the first way whose entry has this tag.
    #[inline(always)]
    pub fn way_of(&self, tag: u32) -> Option<usize> {
        self.entries.iter().position(|word| FlowEntry(word.load()).tag() == tag)
    }

    /// Whether all entries are assured.
    #[inline(always)]
    pub fn is_full(&self) -> bool {
        let mut common = u64::MAX;
        let mut way = 0;
        while way < WAYS {
            common &= self.word(way).load();
            way += 1;
        }
        FlowEntry(common).is_assured()
    }

    /// Whether a way is empty.
    #[inline(always)]
    pub fn has_empty_way(&self) -> bool {
        self.entries.iter().any(|word| word.load() == 0)
    }

    /// Whether a new flow must use its spare bucket: no entry is empty, and only a [few](FEW_UNASSURED) are unassured.
    #[inline(always)]
    pub fn overflows(&self) -> bool {
        !self.has_empty_way() && self.has_assured(WAYS as u64 - FEW_UNASSURED)
    }

    /// Whether at least half of the entries are assured.
    #[inline(always)]
    pub fn is_half_assured(&self) -> bool {
        self.has_assured(WAYS as u64 / 2)
    }

    /// Whether at least `count` entries are assured. Without a branch, like [`FlowEntry::idle_wrapping`].
    #[inline(always)]
    fn has_assured(&self, count: u64) -> bool {
        let mut assured = 0;
        let mut way = 0;
        while way < WAYS {
            // Adds the bits in place: the sum of eight needs three more bits.
            assured += self.word(way).load() & 1 << FlowEntry::ASSURED;
            way += 1;
        }
        assured >= count << FlowEntry::ASSURED
    }
}
