//! Rates of packets and connections of this node, for `get` and the console. Counters of several nodes cannot be added up: nodes come and go.
//!
//! The agent samples a few totals all the time, so that a console has a past when it opens. Services and backends are
//! many, so they are measured only while a client asks.
//!
//! A node that dies takes its samples with it. So its peers keep copies, which come with their regular requests.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_config::configured_name;
use redirector_dataplane::maps::{Maps, is_loss};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::Traffic;
use redirector_ebpf::tables::names::kind;
use redirector_tables::error::MapsError;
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

/// Shortest time between the two readings of a rate.
const SPAN_MIN: Duration = Duration::from_millis(500);

/// An older reading would give an average, not the present rate.
const SPAN_MAX: Duration = Duration::from_secs(20);

/// Most services, and most backends, in a response. A console adds up those of all nodes.
const BUSIEST_MAX: usize = 1000;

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

/// Traffic per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[expect(missing_docs, reason = "the names say it")]
pub struct Rate {
    pub packets: f32,
    pub bytes: f32,
    /// New connections: SYNs, and the other flows of stateful services.
    pub connections: f32,
}

/// What goes to backends now.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServedRates {
    /// By service.
    pub services: BTreeMap<String, Rate>,
    /// By backend, as `pool/name`.
    pub backends: BTreeMap<String, Rate>,
    /// Whether all others have no traffic. Each node lists only its 1,000 busiest services and backends.
    pub is_complete: bool,
}

/// The last samples.
#[derive(Default)]
pub(crate) struct RateHistory {
    /// Served, dropped and new connections at the last sample.
    last: Option<(Time, [u64; 3])>,
    samples: VecDeque<(Time, RateSample)>,
}

impl RateHistory {
    /// Adds a sample if one is due. If the map cannot be read, the next sample covers this time too.
    pub(crate) fn update(&mut self, maps: &Maps, load: u8) {
        if self.last.is_some_and(|(at, _)| at.elapsed() < SAMPLE_INTERVAL) {
            return;
        }
        let Ok(counts) = maps.all_reasons.sums(|cpus| cpus.iter().sum()) else { return };
        let count = |reason: Reason| counts.get(reason as usize).copied().unwrap_or(0);
        let dropped = Reason::ALL.iter().copied().filter(|reason| is_loss(*reason)).map(count).sum();
        let Ok(cpus) = maps.service_traffic.get(&Traffic::ALL_SERVICES, 0) else { return };
        let connections = Traffic::sum(cpus.iter().copied()).connections;
        self.record(Time::now(), [count(Reason::Served) + count(Reason::Delivered), dropped, connections], load);
    }

    fn record(&mut self, now: Time, totals: [u64; 3], load: u8) {
        let Some((at, before)) = self.last.replace((now, totals)) else { return };
        let [served, dropped, connections] = std::array::from_fn(|one| per_second(totals[one], before[one], now - at));
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now, RateSample { age_ms: 0, served, dropped, connections, load }));
    }

    /// Returns the samples, the oldest first.
    pub(crate) fn samples(&self) -> Vec<RateSample> {
        with_ages(&self.samples, Time::now())
    }

    /// Returns the samples that a peer lacks, if it asks at this interval.
    pub(crate) fn latest(&self, interval: Duration) -> Vec<RateSample> {
        let now = Time::now();
        with_ages(self.samples.iter().filter(|(at, _)| now - *at <= interval + SAMPLE_INTERVAL), now)
    }
}

fn with_ages<'a>(samples: impl IntoIterator<Item = &'a (Time, RateSample)>, now: Time) -> Vec<RateSample> {
    samples.into_iter().map(|(at, sample)| RateSample { age_ms: (now - *at).as_millis() as u64, ..*sample }).collect()
}

/// Copies of the peers' samples.
#[derive(Debug, Default)]
pub(crate) struct PeerRates(BTreeMap<NodeId, PeerSamples>);

#[derive(Debug, Default)]
struct PeerSamples {
    samples: VecDeque<(Time, RateSample)>,
    /// When the peer last failed to respond. Its agent may have lost all earlier samples.
    missed_at: Time,
}

impl PeerRates {
    /// Adds the latest samples of the peers that have responded in one round.
    pub(crate) fn update(&mut self, responses: &BTreeMap<NodeId, &[RateSample]>, now: Time) {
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
    pub(crate) fn lost(&self, now: Time) -> impl Iterator<Item = (NodeId, Vec<RateSample>)> {
        let lost =
            move |peer: &PeerSamples| with_ages(peer.samples.iter().filter(|(at, _)| *at <= peer.missed_at), now);
        self.0.iter().map(move |(node, peer)| (*node, lost(peer))).filter(|(_, samples)| !samples.is_empty())
    }
}

/// Returns a counter's rate, rounded to a tenth. A counter starts again when its id gets a new object.
fn per_second(count: u64, before: u64, span: Duration) -> f32 {
    (count.saturating_sub(before) as f32 * 10.0 / span.as_secs_f32()).round() / 10.0
}

/// The counters of all services and backends, by id.
struct Reading {
    at: Time,
    services: Vec<Traffic>,
    backends: Vec<Traffic>,
}

impl Reading {
    fn of(maps: &Maps) -> Result<Self, MapsError> {
        let total = |cpus: &[Traffic]| Traffic::sum(cpus.iter().copied());
        let sent = |cpus: &[[Traffic; 4]]| Traffic::sum(cpus.iter().flat_map(|[by_path @ .., _]| *by_path));
        let backends = maps.backend_traffic.sums(|cpus| [sent(cpus); 4])?;
        let services = maps.all_service_traffic.sums(total)?;
        Ok(Self { at: Time::now(), services, backends: backends.into_iter().map(|[all, ..]| all).collect() })
    }
}

/// Returns the rates of the counters that have grown, by id.
fn rates(counts: &[Traffic], before: &[Traffic], span: Duration) -> Vec<(u16, Rate)> {
    let grown = (0..=u16::MAX).zip(counts.iter().zip(before)).filter(|(_, (now, before))| now.packets > before.packets);
    let rate = |now: &Traffic, before: &Traffic| Rate {
        packets: per_second(now.packets, before.packets, span),
        bytes: per_second(now.bytes, before.bytes, span),
        connections: per_second(now.connections, before.connections, span),
    };
    grown.map(|(id, (now, before))| (id, rate(now, before))).collect()
}

/// A service also counts the packets that this node forwards, and their owner counts them again. So the services of a pool
/// share what its backends got from this node, by their counts. Connections are counted once.
fn scale_to_served(services: &mut [(u16, Rate)], pool_of: &HashMap<u16, u16>, served: &HashMap<u16, f32>) {
    let mut counted: HashMap<Option<&u16>, f32> = HashMap::new();
    services.iter().for_each(|(id, rate)| *counted.entry(pool_of.get(id)).or_default() += rate.packets);
    for (id, rate) in services {
        let pool = pool_of.get(id);
        let part = (pool.and_then(|pool| served.get(pool)).unwrap_or(&0.0) / counted[&pool]).min(1.0);
        *rate = Rate { packets: rate.packets * part, bytes: rate.bytes * part, ..*rate };
    }
}

/// Measures services and backends between two requests.
#[derive(Clone, Default)]
pub(super) struct RateMeter(Arc<Mutex<Option<(Reading, ServedRates)>>>);

impl RateMeter {
    /// Returns the present rates. It blocks: without a recent reading, it waits for a second one.
    pub(super) fn measure(&self, maps: &Maps) -> Result<ServedRates, MapsError> {
        let mut last = self.0.lock();
        if let Some((_, rates)) = last.as_ref().filter(|(reading, _)| reading.at.elapsed() < SPAN_MIN) {
            return Ok(rates.clone());
        }
        let before = match last.take() {
            Some((reading, _)) if reading.at.elapsed() < SPAN_MAX => reading,
            _ => Reading::of(maps).inspect(|_| thread::sleep(SPAN_MIN))?,
        };
        let now = Reading::of(maps)?;
        let rates = between(&before, &now, maps)?;
        *last = Some((now, rates.clone()));
        Ok(rates)
    }
}

fn between(before: &Reading, now: &Reading, maps: &Maps) -> Result<ServedRates, MapsError> {
    let span = now.at - before.at;
    let registry = maps.registry()?;
    let mut services = rates(&now.services, &before.services, span);
    let backends = rates(&now.backends, &before.backends, span);
    let mut served: HashMap<u16, f32> = HashMap::new();
    for (id, rate) in &backends {
        if let Some(backend) = registry.backends.get(id) {
            *served.entry(backend.pool).or_default() += rate.packets;
        }
    }
    let pool_of = maps.services()?.into_iter().map(|service| (service.id, service.pool)).collect();
    scale_to_served(&mut services, &pool_of, &served);
    let is_complete = services.len().max(backends.len()) <= BUSIEST_MAX;
    let busiest = |kind: u32, mut rates: Vec<(u16, Rate)>| {
        rates.sort_by(|(_, one), (_, other)| other.packets.total_cmp(&one.packets));
        let named = |(id, rate): (u16, Rate)| Some((configured_name(registry.name(kind, id.into())?).to_owned(), rate));
        // If a backend has two addresses, the busier one comes last and stays.
        rates.into_iter().take(BUSIEST_MAX).rev().filter_map(named).collect()
    };
    Ok(ServedRates {
        services: busiest(kind::SERVICE, services),
        backends: busiest(kind::BACKEND, backends),
        is_complete,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_the_last_rates() {
        let mut history = RateHistory::default();
        let start = Time::now();
        for step in 0..200 {
            history.record(start + Duration::from_secs(2 * step), [100 * step, step, 0], step as u8);
        }
        let samples = history.samples();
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

    #[test]
    fn forwarded_packets_count_for_no_service() {
        let rate = |packets| Rate { packets, bytes: packets * 100.0, connections: 2.0 };
        let mut services = [(1, rate(30.0)), (2, rate(10.0)), (3, rate(8.0)), (4, rate(5.0))];
        scale_to_served(&mut services, &[(1, 7), (2, 7), (3, 8), (4, 9)].into(), &[(7, 20.0), (8, 8.0)].into());
        assert_eq!(services, [(1, rate(15.0)), (2, rate(5.0)), (3, rate(8.0)), (4, rate(0.0))]);
    }
}
