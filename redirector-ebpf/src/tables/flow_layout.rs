//! Where the buckets of a flow table are, and how it grows.
//!
//! ```text
//! bucket   0
//!          │ main │spare│          main          │   spare   │       generations
//!          │ segment 0     │ segment 1     │ segment 2     │ 3 …     memory
//! ```
//!
//! A table grows by adding a larger *generation* of buckets, which gets all new flows. Older flows stay where they are,
//! so growth needs no lock, and their indices stay valid. The memory consists of *segments* of one size, since the
//! kernel inlines a lookup in an inner map only if it knows the size.

use super::flow::{Bucket, FlowEntry, TAG_MAX, WAYS};
use super::load::ENTRIES_PER_WORD;
use crate::atomic::SharedU64;
use crate::verifier::barrier_var;

/// Buckets in a segment.
pub const SEGMENT_BUCKETS: usize = 1 << 14;

/// Entries in a segment.
pub const SEGMENT_ENTRIES: usize = SEGMENT_BUCKETS * WAYS;

/// Greatest number of segments: a [claim](super::snat::ClaimState) has 27 bits for an index.
pub const SEGMENTS: usize = (1 << 27) / SEGMENT_ENTRIES - 1;

/// Greatest number of generations. Each one may add two cache lines to the lookup of a new flow.
pub const GENERATIONS: u32 = 6;

/// A segment of a flow table with records of type `R`.
#[repr(C)]
pub struct FlowSegment<R> {
    /// The entries.
    pub buckets: [Bucket; SEGMENT_BUCKETS],
    /// For each entry, the backend whose [load](super::load) counts it.
    pub counted: [SharedU64; SEGMENT_ENTRIES / ENTRIES_PER_WORD as usize],
    /// For each entry, its record.
    pub records: [R; SEGMENT_ENTRIES],
}

/// Returns the number of main and spare buckets together.
#[inline(always)]
const fn all_buckets(main: u32) -> u32 {
    main + main.div_ceil(2)
}

/// Returns the tag of the flow with these [bits](crate::flow_hash::FlowHash::flow_bits).
#[inline(always)]
pub const fn tag_of(flow_bits: u64) -> u32 {
    (flow_bits >> 32) as u32 & TAG_MAX
}

/// The buckets that were added to a table at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Generation {
    /// Index of its first bucket.
    pub first: u32,
    /// Number of its main buckets, a power of two.
    pub size: u32,
}

impl Generation {
    /// Returns the main bucket of a flow.
    #[inline(always)]
    pub const fn main_bucket(self, flow_bits: u64) -> u32 {
        self.first + (flow_bits as u32 & self.size.wrapping_sub(1))
    }

    /// Returns the spare bucket of a flow. The tag spreads the flows of one main bucket over all spare ones.
    #[inline(always)]
    pub const fn spare_bucket(self, flow_bits: u64) -> u32 {
        let spread = flow_bits as u32 ^ (tag_of(flow_bits) / WAYS as u32);
        self.first + self.size + (spread & self.size.wrapping_sub(1)) / 2
    }

    /// Whether one of its buckets is a spare one.
    #[inline(always)]
    pub const fn is_spare(self, index: u32) -> bool {
        index >= self.first + self.size
    }

    /// Returns the main and the spare bucket of a flow.
    #[inline(always)]
    pub const fn buckets_of(self, flow_bits: u64) -> [u32; 2] {
        [self.main_bucket(flow_bits), self.spare_bucket(flow_bits)]
    }

    /// Returns the index behind its last bucket.
    #[inline(always)]
    pub const fn end(self) -> u32 {
        self.first + all_buckets(self.size)
    }
}

/// The generations of a flow table, in one word; 0: the table does not exist.
///
/// Their sizes are ascending powers of two. So a sum of sizes is also a set of generations, with one bit for each. The
/// lower half of the word is the size of the newest generation, and the upper half is the set of the older ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowLayout(pub u64);

impl FlowLayout {
    #[inline(always)]
    const fn older_sizes(self) -> u32 {
        (self.0 >> 32) as u32
    }

    #[inline(always)]
    const fn sizes(self) -> u32 {
        self.older_sizes() | self.0 as u32
    }

    /// Returns the generation that follows those with these sizes. Its size is 0 if there is none.
    #[inline(always)]
    const fn generation_after(self, sizes: u32) -> Generation {
        let rest = self.sizes() & !sizes;
        // The lowest set bit is the smallest size, and so the oldest generation.
        Generation { first: all_buckets(sizes), size: rest & rest.wrapping_neg() }
    }

    /// Returns the generation that gets new flows.
    #[inline(always)]
    pub const fn newest(self) -> Generation {
        Generation { first: all_buckets(self.older_sizes()), size: self.0 as u32 }
    }

    /// Returns all generations, the oldest first.
    pub fn generations(self) -> impl Iterator<Item = Generation> {
        let mut sizes = 0;
        core::iter::from_fn(move || {
            let generation = self.generation_after(sizes);
            sizes |= generation.size;
            (generation.size != 0).then_some(generation)
        })
    }

    /// Returns the number of segments that the table needs.
    pub const fn segments(self) -> usize {
        (self.newest().end() as usize).div_ceil(SEGMENT_BUCKETS)
    }

    /// Returns the layout with another generation of `size` main buckets. `None` unless that is a larger power of two,
    /// and fits into [`GENERATIONS`] and [`SEGMENTS`].
    pub fn grown(self, size: u32) -> Option<Self> {
        let grown = Self(u64::from(self.sizes()) << 32 | u64::from(size));
        let is_larger = size.is_power_of_two() && size > self.newest().size;
        (is_larger && grown.sizes().count_ones() <= GENERATIONS && grown.segments() <= SEGMENTS).then_some(grown)
    }
}

/// Words of [`SharedLayout::absent`].
pub const FILTER_WORDS: usize = 1 << 10;

/// Returns the word and the bit that stand for a tag in [`SharedLayout::absent`].
#[inline(always)]
pub const fn filter_bit(tag: u32) -> (usize, u64) {
    ((tag / u64::BITS) as usize % FILTER_WORDS, 1 << (tag % u64::BITS))
}

/// The layout of a flow table, as the agent shares it with XDP.
#[repr(C)]
pub struct SharedLayout {
    /// The [`FlowLayout`].
    pub word: SharedU64,
    /// A set bit means that no older generation has such a tag. It spares most new flows two cache misses.
    pub absent: [SharedU64; FILTER_WORDS],
}

impl SharedLayout {
    /// Returns the present layout.
    #[inline(always)]
    pub fn load(&self) -> FlowLayout {
        FlowLayout(self.word.load())
    }

    /// Returns the bucket of a flow whose tag is not in its newest main bucket. `None` if a bucket is missing.
    ///
    /// It is the first of these:
    /// 1. A bucket of an older generation that has the tag.
    /// 2. The newest spare bucket, if it has the tag or the newest main bucket [overflows](Bucket::overflows).
    /// 3. The newest main bucket, for a new entry.
    ///
    /// The BPF stack has no room to keep the layout, so each step calls `shared` again.
    #[inline(always)]
    pub fn search<'a>(
        shared: impl Fn() -> Option<&'a Self>,
        flow_bits: u64,
        bucket: impl Fn(u32) -> Option<&'a Bucket>,
    ) -> Option<u32> {
        // Returns `flow_bits`, whatever the noise. The compiler cannot know that, so it keeps no tag on the stack.
        let hidden_bits = |noise: u32| barrier_var(noise.into(), flow_bits);

        // If the filter rules the tag out, all older generations count as searched.
        let older_sizes = shared()?.load().older_sizes();
        let (word, bit) = filter_bit(tag_of(flow_bits));
        let mut searched_sizes = if shared()?.absent[word].load() & bit == 0 { 0 } else { older_sizes };

        // Searches the older generations, the oldest first.
        for _ in 1..GENERATIONS {
            let layout = shared()?.load();
            if searched_sizes == layout.older_sizes() {
                break;
            }

            let main = layout.generation_after(searched_sizes).main_bucket(hidden_bits(searched_sizes));
            if has_tag(bucket(main)?, hidden_bits(main)) {
                return Some(main);
            }

            let generation = shared()?.load().generation_after(searched_sizes);
            searched_sizes |= generation.size;
            let spare = generation.spare_bucket(hidden_bits(generation.size));
            if has_tag(bucket(spare)?, hidden_bits(spare)) {
                return Some(spare);
            }
        }

        // This is the newest generation that the loop has seen, even if the table has grown since.
        let [main, spare] = shared()?.load().generation_after(searched_sizes).buckets_of(hidden_bits(searched_sizes));
        let uses_spare = has_tag(bucket(spare)?, hidden_bits(spare)) || bucket(main)?.overflows();
        Some(if uses_spare { spare } else { main })
    }
}

/// As [`Bucket::has_tag`], with less stack. Its branches are rarely taken here.
#[inline(always)]
fn has_tag(bucket: &Bucket, flow_bits: u64) -> bool {
    bucket.entries.iter().any(|word| FlowEntry(word.load()).tag() == tag_of(flow_bits))
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use super::*;

    fn layout(sizes: &[u32]) -> Option<FlowLayout> {
        sizes.iter().try_fold(FlowLayout::default(), |layout, size| layout.grown(*size))
    }

    #[test]
    fn generations_follow_each_other_and_never_move() {
        let sizes = [1, 2, 64, 8192, 1 << 17];
        let mut expected: Vec<Generation> = Vec::new();
        for count in 1..=sizes.len() {
            expected.push(Generation { first: expected.last().map_or(0, |last| last.end()), size: sizes[count - 1] });
            let layout = layout(&sizes[..count]).unwrap();
            assert_eq!(layout.generations().collect::<Vec<_>>(), expected);
            assert_eq!(layout.newest(), expected[count - 1]);
        }
    }

    #[test]
    fn growth_has_limits() {
        assert!(layout(&[1 << 19, 1 << 23]).is_some());
        for sizes in [&[8, 8][..], &[8, 4], &[12], &[1 << 22, 1 << 23], &[1, 2, 4, 8, 16, 32, 64]] {
            assert_eq!(layout(sizes), None, "{sizes:?}");
        }
    }
}
