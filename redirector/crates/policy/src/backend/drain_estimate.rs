//! Estimates when a draining backend has no flows left, from how fast its flows ended lately. No I/O.
//!
//! The agent knows only how many flows there are, not their ages. So the model is one constant rate: flows that ended,
//! divided by the flow-seconds observed. With `n` flows and this rate:
//! - the last flow ends after `harmonic(n) / rate`;
//! - after a time `t`, `n × e^(-rate × t)` flows are left.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use redirector_types::time::Time;

/// Older counts are dropped.
const WINDOW: Duration = Duration::from_secs(300);

/// Minimum time between two stored counts.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum observation time for an estimate.
const MIN_OBSERVED: Duration = Duration::from_secs(10);

/// Flow counts of one backend with their times, the newest last.
#[derive(Clone, Debug, Default)]
pub(super) struct DrainEstimator {
    counts: VecDeque<(Time, u64)>,
}

impl DrainEstimator {
    /// Adds a flow count. `now` may come from any monotonic clock. Leave out counts that miss a node's flows.
    pub(super) fn note(&mut self, flows: u64, now: Time) {
        // The newest count is replaced until it is MIN_INTERVAL after the one before it.
        let count = self.counts.len();
        if count >= 2 && now - (self.counts[count - 2].0) < MIN_INTERVAL {
            self.counts.pop_back();
        }
        self.counts.push_back((now, flows));
        while self.counts.get(1).is_some_and(|(at, _)| now - *at >= WINDOW) {
            self.counts.pop_front();
        }
    }

    /// Returns the newest count. `None` before the first.
    pub(super) fn flows(&self) -> Option<u64> {
        self.counts.back().map(|(_, flows)| *flows)
    }

    /// Returns the share of flows that ends per second. `None` if the counts cover too little time or no flow ended.
    fn rate(&self) -> Option<f64> {
        // Counts rise at first, since a flow counts only after its next packet. So start at the first highest count.
        let highest = (0..self.counts.len()).max_by_key(|&at| (self.counts[at].1, Reverse(at)))?;
        let (began, first) = self.counts[highest];
        let (now, last) = *self.counts.back()?;
        if first == last || now - began < MIN_OBSERVED {
            return None;
        }
        let mut flow_seconds = 0.0;
        for at in highest + 1..self.counts.len() {
            let (from, before) = self.counts[at - 1];
            let (to, after) = self.counts[at];
            flow_seconds += (to - from).as_secs_f64() * (before as f64 + after as f64) / 2.0;
        }
        Some((first - last) as f64 / flow_seconds)
    }

    /// Returns the expected time until no flow is left. `None` without an estimate.
    pub(super) fn time_to_empty(&self) -> Option<Duration> {
        match self.flows()? {
            0 => Some(Duration::ZERO),
            flows => Duration::try_from_secs_f64(harmonic(flows) / self.rate()?).ok(),
        }
    }

    /// Returns the expected number of flows after `time`. `None` without an estimate.
    pub(super) fn left_after(&self, time: Duration) -> Option<u64> {
        match self.flows()? {
            0 => Some(0),
            flows => Some((flows as f64 * (-self.rate()? * time.as_secs_f64()).exp()).round() as u64),
        }
    }
}

/// Returns 1 + 1/2 + … + 1/n. Terms after the first hundred are approximated by the logarithm.
fn harmonic(n: u64) -> f64 {
    const EXACT: u64 = 100;
    let sum: f64 = (1..=n.min(EXACT)).map(|k| 1.0 / k as f64).sum();
    if n > EXACT { sum + (n as f64 / EXACT as f64).ln() } else { sum }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn counts_before_the_highest_are_ignored() {
        let counts = [2, 7, 12, 12, 9, 8, 6, 6, 6];
        let mut estimator = DrainEstimator::default();
        let times = |count: usize| SECOND * count as u32 * 5;
        counts.iter().enumerate().for_each(|(at, flows)| estimator.note(*flows, Time::ZERO + times(at)));
        assert!(
            estimator.time_to_empty().is_some_and(|lasts| lasts > Duration::ZERO)
                && estimator.left_after(SECOND) <= Some(6)
        );
    }

    /// Adds a count for each of the first `seconds`. Returns how much longer the last flow lives after that.
    fn watch(ends: &[f64], seconds: u32) -> (DrainEstimator, f64) {
        let mut estimator = DrainEstimator::default();
        for second in 0..=seconds {
            let left = ends.iter().filter(|end| **end > f64::from(second)).count();
            estimator.note(left as u64, Time::ZERO + SECOND * second);
        }
        (estimator, ends.iter().copied().fold(0.0, f64::max) - f64::from(seconds))
    }

    fn exponential(mean: f64, flows: usize, seed: u64) -> Vec<f64> {
        // SplitMix64.
        let draw = |at: usize| {
            let word = (seed * 1_000_003 + at as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
            ((word ^ word >> 31) >> 11) as f64 / (1u64 << 53) as f64
        };
        (0..flows).map(|at| -mean * (1.0 - draw(at)).ln()).collect()
    }

    #[test]
    fn exponential_lifetimes_give_accurate_estimate() {
        for (mean, flows) in [(60.0, 1_000), (600.0, 10_000), (20.0, 200)] {
            let mut estimated = 0.0;
            let mut actual = 0.0;
            for seed in 0..40 {
                let ends = exponential(mean, flows, seed);
                let (estimator, last) = watch(&ends, 60);
                estimated += estimator.time_to_empty().unwrap().as_secs_f64();
                actual += last;
                let left = estimator.left_after(SECOND * 60).unwrap() as f64;
                let expected = ends.iter().filter(|end| **end > 120.0).count() as f64;
                let error = (left - expected).abs();
                assert!(error <= 5.0 * expected.sqrt() + 3.0, "{left} of {flows} left, expected {expected}");
            }
            assert!(
                (0.85..1.15).contains(&(estimated / actual)),
                "estimated {} s, actual {} s",
                estimated / 40.0,
                actual / 40.0
            );
        }
    }

    #[test]
    fn too_few_counts_give_no_estimate() {
        let mut estimator = DrainEstimator::default();
        assert_eq!((estimator.flows(), estimator.time_to_empty(), estimator.left_after(SECOND)), (None, None, None));
        (0..10).for_each(|second| estimator.note(100 - u64::from(second), Time::ZERO + SECOND * second));
        assert_eq!(
            (estimator.flows(), estimator.time_to_empty()),
            (Some(91), None),
            "observed for less than ten seconds"
        );
        estimator.note(90, Time::ZERO + SECOND * 10);
        assert!(estimator.time_to_empty().is_some());
        let mut still = DrainEstimator::default();
        (0..400).for_each(|second| still.note(7, Time::ZERO + SECOND * second));
        assert_eq!(
            (still.flows(), still.time_to_empty(), still.left_after(SECOND)),
            (Some(7), None, None),
            "no flow ended"
        );
        let mut more = DrainEstimator::default();
        (0..400).for_each(|second| more.note(u64::from(second), Time::ZERO + SECOND * second));
        assert_eq!(more.time_to_empty(), None, "counts that only rise give no estimate");
    }

    #[test]
    fn extreme_counts_do_not_panic() {
        let mut estimator = DrainEstimator::default();
        estimator.note(0, Time::ZERO);
        assert_eq!((estimator.time_to_empty(), estimator.left_after(SECOND)), (Some(Duration::ZERO), Some(0)));
        let mut estimator = DrainEstimator::default();
        estimator.note(u64::MAX, Time::ZERO);
        estimator.note(u64::MAX - 1, Time::ZERO + SECOND * 20);
        assert_eq!(estimator.left_after(SECOND), Some(u64::MAX));
        assert!(estimator.time_to_empty().is_none_or(|lasts| lasts > SECOND * 1_000_000));
    }

    #[test]
    fn old_counts_are_dropped() {
        let mut estimator = DrainEstimator::default();
        (0..200).for_each(|second| estimator.note(10_000 - 40 * u64::from(second), Time::ZERO + SECOND * second));
        (200..1000).for_each(|second| estimator.note(2_000, Time::ZERO + SECOND * second));
        assert_eq!(estimator.time_to_empty(), None, "no flow ended in the last five minutes");
        assert!(estimator.counts.len() <= 80, "{} counts", estimator.counts.len());
    }
}
