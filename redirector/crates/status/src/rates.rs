//! A node's packet and connection rates of the last five minutes. Nodes exchange rates instead of counters, since a sum
//! of counters would jump whenever a node comes or goes.
//!
//! A node that dies loses its samples. So its peers keep copies, which they get by polling it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Interval of the samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Samples that are kept: five minutes.
const SAMPLES_MAX: usize = 150;

/// The time that these samples cover.
const WINDOW: Duration = SAMPLE_INTERVAL.saturating_mul(SAMPLES_MAX as u32);

/// What a node did during two seconds. Rates are per second.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RateSample {
    /// Time since the end of these seconds.
    pub age_ms: u64,
    /// Packets sent to backends.
    pub served: f32,
    /// Packets lost in XDP.
    pub dropped: f32,
    /// New connections.
    pub connections: f32,
    /// Load in per cent.
    pub load: u8,
}

#[derive(Default)]
pub struct RateHistory {
    /// Served, dropped and new connections at the last sample.
    last: Option<(Time, [u64; 3])>,
    samples: VecDeque<(Time, RateSample)>,
}

impl RateHistory {
    /// Returns whether the next sample is due.
    pub fn is_due(&self, now: Time) -> bool {
        self.last.is_none_or(|(at, _)| now - at >= SAMPLE_INTERVAL)
    }

    /// Adds a sample from the totals of served packets, dropped packets and new connections.
    pub fn record(&mut self, now: Time, totals: [u64; 3], load: u8) {
        let Some((at, before)) = self.last.replace((now, totals)) else { return };
        let [served, dropped, connections] = std::array::from_fn(|one| per_second(totals[one], before[one], now - at));
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now, RateSample { age_ms: 0, served, dropped, connections, load }));
    }

    /// Returns the samples, the oldest first.
    pub fn samples(&self, now: Time) -> Vec<RateSample> {
        with_ages(&self.samples, now)
    }

    /// Returns the samples that a peer lacks, if it asks at this interval.
    pub fn latest(&self, interval: Duration, now: Time) -> Vec<RateSample> {
        with_ages(self.samples.iter().filter(|(at, _)| now - *at <= interval + SAMPLE_INTERVAL), now)
    }
}

fn with_ages<'a>(samples: impl IntoIterator<Item = &'a (Time, RateSample)>, now: Time) -> Vec<RateSample> {
    samples.into_iter().map(|(at, sample)| RateSample { age_ms: (now - *at).as_millis() as u64, ..*sample }).collect()
}

/// Copies of the peers' samples.
#[derive(Debug, Default)]
pub struct PeerRates(BTreeMap<NodeId, PeerSamples>);

#[derive(Debug, Default)]
struct PeerSamples {
    samples: VecDeque<(Time, RateSample)>,
    /// When the peer last failed to respond. Its agent may have lost all earlier samples.
    missed_at: Time,
}

impl PeerSamples {
    fn lost(&self, now: Time) -> Vec<RateSample> {
        with_ages(self.samples.iter().filter(|(at, _)| *at <= self.missed_at), now)
    }
}

impl PeerRates {
    /// Adds the latest samples of the peers that have responded in one round.
    pub fn update(&mut self, responses: &BTreeMap<NodeId, &[RateSample]>, now: Time) {
        for (node, latest) in responses {
            let samples = &mut self.0.entry(*node).or_default().samples;
            for sample in *latest {
                let at = now - Duration::from_millis(sample.age_ms);
                // A sample comes several times, and the delay of each response shifts its time.
                if samples.back().is_none_or(|(last, _)| at - *last > SAMPLE_INTERVAL / 2) {
                    samples.push_back((at, *sample));
                }
            }
        }
        self.0.retain(|node, peer| {
            if !responses.contains_key(node) {
                peer.missed_at = now;
            }
            peer.samples.retain(|(at, _)| now - *at <= WINDOW);
            !peer.samples.is_empty()
        });
    }

    /// Returns the samples that peers may have lost, the oldest first.
    pub fn lost(&self, now: Time) -> impl Iterator<Item = (NodeId, Vec<RateSample>)> {
        self.0.iter().map(move |(node, peer)| (*node, peer.lost(now))).filter(|(_, samples)| !samples.is_empty())
    }
}

/// Returns a counter's rate, rounded to a tenth. It is 0 if the counter was reset, as when its id is reused.
pub fn per_second(count: u64, before: u64, span: Duration) -> f32 {
    (count.saturating_sub(before) as f32 * 10.0 / span.as_secs_f32()).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_the_last_rates() {
        let mut history = RateHistory::default();
        let start = Time::ZERO;
        for step in 0..200 {
            history.record(start + Duration::from_secs(2 * step), [100 * step, step, 0], step as u8);
        }
        let samples = history.samples(start);
        assert_eq!((samples.len(), samples[0].load), (SAMPLES_MAX, 50));
        assert!(samples.iter().all(|sample| (sample.served, sample.dropped, sample.connections) == (50.0, 0.5, 0.0)));
    }

    #[test]
    fn past_of_a_dead_peer_is_kept_until_it_leaves_the_plots() {
        let sample = |age_ms, load| RateSample { age_ms, served: 0.0, dropped: 0.0, connections: 0.0, load };
        let mut peers = PeerRates::default();
        let mut round = |seconds, latest: Option<&[RateSample]>| {
            let now = Time::from_secs(seconds);
            peers.update(&latest.map(|latest| (NodeId(2), latest)).into_iter().collect(), now);
            peers.lost(now).flat_map(|(_, samples)| samples).collect::<Vec<_>>()
        };
        assert_eq!(round(100, Some(&[sample(0, 1)])), [], "a live peer has its own samples");
        assert_eq!(round(102, Some(&[sample(1_900, 1), sample(0, 2)])), []);
        assert_eq!(round(104, None), [sample(4_000, 1), sample(2_000, 2)], "it is dead");
        assert_eq!(round(110, Some(&[sample(0, 3)])), [sample(10_000, 1), sample(8_000, 2)], "it is back");
        assert_eq!(round(405, Some(&[sample(0, 4)])), []);
    }
}
