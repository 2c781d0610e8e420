//! Statistics of the heartbeat sender: round trips and gaps of each link, and how late the thread wakes.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::liveness::{REMEMBERED, slot};
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

/// The longest time that a histogram can hold, in microseconds.
const LONGEST_US: u64 = 60_000_000;

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LONGEST_US, 2).expect("the bounds are in order and two digits are allowed")
}

/// Returns the send and response times of each request after `recorded`, for those whose times are still known.
pub(super) fn new_replies(
    recorded: u64,
    answered: u64,
    sent_at: impl Fn(u64) -> u64,
    replies: &[SharedU64; REMEMBERED],
) -> impl Iterator<Item = (u64, u64)> {
    let first = (recorded + 1).max((answered + 1).saturating_sub(REMEMBERED as u64 - 1));
    let times = (first..=answered).map(move |number| (sent_at(number), slot(replies, number).load()));
    // Without a reply, the stored time is that of an older one.
    times.filter(|(sent_at, replied_at)| *sent_at != 0 && replied_at >= sent_at)
}

/// Statistics of one link.
#[derive(Clone, Debug)]
pub struct LinkStats {
    /// Time from a request to its reply, in microseconds.
    pub round_trip: Histogram<u64>,
    /// Time between two responses, in microseconds.
    pub gap: Histogram<u64>,
    /// Requests sent that measure the round trip.
    pub sent: u64,
    /// Replies to them.
    pub answered: u64,
}

impl Default for LinkStats {
    fn default() -> Self {
        Self { round_trip: histogram(), gap: histogram(), sent: 0, answered: 0 }
    }
}

impl LinkStats {
    /// Adds the reply to a request that measures the round trip.
    pub(crate) fn record_round_trip(&mut self, ns: u64) {
        self.answered += 1;
        self.round_trip.saturating_record((ns / 1000).max(1));
    }

    /// Adds the time between two responses.
    pub(crate) fn record_gap(&mut self, ns: u64) {
        self.gap.saturating_record((ns / 1000).max(1));
    }
}

/// Statistics of all links, the path monitors and the sender thread.
#[derive(Clone, Debug)]
pub struct HeartbeatStats {
    /// By node and interface.
    pub links: BTreeMap<(NodeId, u8), LinkStats>,
    /// By path monitor id.
    pub monitors: BTreeMap<u16, PathMonitorStats>,
    /// How late the thread woke, in microseconds.
    pub lateness: Histogram<u64>,
    /// Rounds skipped because the thread woke more than an interval late.
    pub skipped: u64,
    /// Whether the thread runs with real-time priority.
    pub real_time: bool,
}

impl Default for HeartbeatStats {
    fn default() -> Self {
        Self { links: BTreeMap::new(), monitors: BTreeMap::new(), lateness: histogram(), skipped: 0, real_time: false }
    }
}

/// Statistics of a path monitor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PathMonitorStats {
    /// Requests sent.
    pub sent: u64,
    /// Valid replies.
    pub answered: u64,
    /// Smoothed round trip as in TCP (RFC 6298), in microseconds.
    pub round_trip_us: f64,
    /// The longest round trip, in microseconds.
    pub round_trip_max_us: u64,
    /// The longest time between two replies, in microseconds.
    pub gap_max_us: u64,
}

/// Summary of a histogram, in microseconds.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LatencySummary {
    /// The minimum.
    pub min: u64,
    /// The median.
    pub p50: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.99th percentile.
    pub p9999: u64,
    /// The maximum.
    pub max: u64,
}

impl LatencySummary {
    /// Summarizes a histogram. All fields are 0 if it is empty.
    pub fn of(histogram: &Histogram<u64>) -> Self {
        let min = if histogram.is_empty() { 0 } else { histogram.min() };
        Self {
            min,
            p50: histogram.value_at_quantile(0.5),
            p99: histogram.value_at_quantile(0.99),
            p9999: histogram.value_at_quantile(0.9999),
            max: histogram.max(),
        }
    }
}

/// A histogram of times with few buckets. Unlike quantiles, those of several nodes can be added up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LatencyBuckets {
    /// Number of times up to 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250 and 1,000 ms, and of longer ones. Each
    /// time is in one bucket only.
    pub counts: [u64; 13],
    /// Sum of all times, in microseconds.
    pub sum_us: u64,
}

impl LatencyBuckets {
    /// The upper bounds of all buckets but the last one.
    pub const BOUNDS_US: [u64; 12] =
        [100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000];

    /// Sorts a histogram of microseconds into the buckets.
    pub fn of(histogram: &Histogram<u64>) -> Self {
        let mut buckets = Self::default();
        for step in histogram.iter_recorded() {
            let time_us = histogram.median_equivalent(step.value_iterated_to());
            let count = step.count_at_value();
            buckets.counts[Self::BOUNDS_US.partition_point(|bound| *bound < time_us)] += count;
            buckets.sum_us += time_us * count;
        }
        buckets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_time_is_in_the_first_bucket_that_holds_it() {
        let mut times = histogram();
        [7, 100, 101, 101, 30_000_000].into_iter().for_each(|time_us| times.saturating_record(time_us));
        let buckets = LatencyBuckets::of(&times);
        assert_eq!(buckets.counts, [2, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert!(buckets.sum_us.abs_diff(30_000_309) < 300_000);
    }
}
