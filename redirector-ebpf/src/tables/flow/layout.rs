//! Where a flow is in its table.
//!
//! ```text
//! bucket   0                       size        1.5 × size
//!          │          main          │   spare   │
//! ```

use super::{Bucket, TAG_MAX, WAYS};

/// Returns the tag of the flow with these [bits](crate::flow_hash::FlowHash::flow_bits).
#[inline(always)]
pub const fn tag_of(flow_bits: u64) -> u32 {
    (flow_bits >> 32) as u32 & TAG_MAX
}

/// The size of a flow table. It is fixed when the table is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowLayout {
    /// Number of main buckets, a power of two.
    pub size: u32,
}

impl FlowLayout {
    /// Returns the smallest layout for this many flows.
    pub const fn for_flows(flows: u32) -> Self {
        Self { size: flows.div_ceil(WAYS as u32).next_power_of_two() }
    }

    /// Returns the layout of a table with this many [buckets](Self::buckets).
    pub const fn with_buckets(buckets: u32) -> Self {
        Self { size: 1 << (buckets - 1).ilog2() }
    }

    /// Returns the number of main and spare buckets together.
    pub const fn buckets(self) -> u32 {
        self.size + self.size.div_ceil(2)
    }

    /// Returns the number of flows that it is meant for. Spare buckets do not count.
    pub const fn capacity(self) -> usize {
        self.size as usize * WAYS
    }

    /// Returns the main bucket of a flow.
    #[inline(always)]
    pub const fn main_bucket(self, flow_bits: u64) -> u32 {
        flow_bits as u32 & self.size.wrapping_sub(1)
    }

    /// Returns the spare bucket of a flow. The tag spreads the flows of one main bucket over all spare ones.
    #[inline(always)]
    pub const fn spare_bucket(self, flow_bits: u64) -> u32 {
        let spread = flow_bits as u32 ^ (tag_of(flow_bits) / WAYS as u32);
        self.size + (spread & self.size.wrapping_sub(1)) / 2
    }

    /// Returns the main and the spare bucket of a flow.
    pub const fn buckets_of(self, flow_bits: u64) -> [u32; 2] {
        [self.main_bucket(flow_bits), self.spare_bucket(flow_bits)]
    }

    /// Whether a bucket is a spare one.
    #[inline(always)]
    pub const fn is_spare(self, index: u32) -> bool {
        index >= self.size
    }

    /// Finds the first entry with a flow's tag, or else the bucket for a new one. `None` if a bucket is missing.
    #[inline(always)]
    pub fn search<'a>(self, flow_bits: u64, bucket: impl Fn(u32) -> Option<&'a Bucket>) -> Option<Search> {
        let tag = tag_of(flow_bits);
        let main = self.main_bucket(flow_bits);
        let main_bucket = bucket(main)?;
        if let Some(way) = main_bucket.way_of(tag) {
            return Some(Search::found(main, way));
        }

        let spare = self.spare_bucket(flow_bits);
        if let Some(way) = bucket(spare)?.way_of(tag) {
            return Some(Search::found(spare, way));
        }
        Some(Search::missed(if main_bucket.overflows() { spare } else { main }))
    }
}

/// The result of [`FlowLayout::search`]. In one word, so that a BPF subprogram can return it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Search(pub u32);

impl Search {
    /// It names no bucket of any table.
    pub const FAILED: Self = Self(u32::MAX);

    const MISSED: u32 = WAYS as u32;
    const BUCKET: u32 = Self::MISSED.ilog2() + 1;

    /// An entry in this way of this bucket has the tag.
    #[inline(always)]
    pub const fn found(bucket: u32, way: usize) -> Self {
        Self(bucket << Self::BUCKET | way as u32)
    }

    /// No entry has the tag, and a new one belongs in this bucket.
    #[inline(always)]
    pub const fn missed(bucket: u32) -> Self {
        Self(bucket << Self::BUCKET | Self::MISSED)
    }

    /// Returns the index of the bucket.
    #[inline(always)]
    pub const fn bucket(self) -> u32 {
        self.0 >> Self::BUCKET
    }

    /// Returns the first way with the tag.
    #[inline(always)]
    pub const fn way(self) -> Option<usize> {
        if self.0 & Self::MISSED == 0 { Some(self.0 as usize % WAYS) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_buckets_gives_the_layout_back() {
        for flows in (3..=26).map(|bits| 1 << bits) {
            let layout = FlowLayout::for_flows(flows);
            assert_eq!(layout.capacity(), flows as usize);
            assert_eq!(FlowLayout::with_buckets(layout.buckets()), layout);
            assert_eq!(Search::missed(layout.buckets()).bucket(), layout.buckets());
        }
    }
}
