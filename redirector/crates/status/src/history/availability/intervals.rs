//! Sets of time ranges, with the union, intersection and difference that counting downtime needs.

use std::ops::Range;

/// Ranges of time in ms. They are sorted, not empty, and do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Intervals(Vec<Range<u64>>);

impl FromIterator<Range<u64>> for Intervals {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(ranges: T) -> Self {
        let mut ranges: Vec<Range<u64>> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        Self(ranges)
    }
}

impl Intervals {
    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    /// Returns the parts that lie within a range.
    pub(super) fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let from = self.0.partition_point(|range| range.end <= bounds.start);
        let inside = self.0[from..].iter().take_while(move |range| range.start < bounds.end);
        let parts = inside.map(move |range| range.start.max(bounds.start)..range.end.min(bounds.end));
        parts.filter(|part| !part.is_empty())
    }

    /// Returns the length of the parts that lie within a range.
    pub(super) fn length_within(&self, bounds: Range<u64>) -> u64 {
        self.within(bounds).map(|range| range.end - range.start).sum()
    }

    /// Returns the time that is not in `other`.
    pub(super) fn without(&self, other: &Self) -> Self {
        let mut rest = Vec::new();
        for range in self.ranges() {
            let mut start = range.start;
            for hole in other.within(range.clone()) {
                rest.push(start..hole.start);
                start = hole.end;
            }
            rest.push(start..range.end);
        }
        rest.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = Vec<Range<u64>>> {
        proptest::collection::vec((0u64..60, 0u64..60).prop_map(|(start, end)| start..end), 0..6)
    }

    proptest! {
        #[test]
        fn lengths_match_a_count_of_each_millisecond(some in ranges(), others in ranges(), start in 0u64..60, end in 0u64..60) {
            let has = |ranges: &[Range<u64>], ms: &u64| ranges.iter().any(|range| range.contains(ms));
            let expected = (start..end).filter(|ms| has(&some, ms) && !has(&others, ms)).count() as u64;
            let rest = Intervals::from_iter(some).without(&Intervals::from_iter(others));
            prop_assert_eq!(rest.length_within(start..end), expected);
        }
    }
}
