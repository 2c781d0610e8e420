//! Rates of packets and connections of this node, for `get` and the console.
//!
//! The agent samples a few totals continuously, so that the console can show a history as soon as it opens. There may
//! be thousands of services and backends, so their rates are measured only on request.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::clock::TimeExt as _;
use redirector_config::configured_name;
use redirector_dataplane::maps::{Maps, ReasonCounts, is_loss};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::Traffic;
use redirector_ebpf::tables::names::kind;
use redirector_status::rates::{RateHistory, per_second};
use redirector_tables::desired::ids::Registry;
use redirector_tables::error::MapsError;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Shortest time between the two readings of a rate.
const SPAN_MIN: Duration = Duration::from_millis(500);

/// An older reading would give an average, not the present rate.
const SPAN_MAX: Duration = Duration::from_secs(20);

/// Most services, and most backends, in a response. A console adds up those of all nodes.
const BUSIEST_MAX: usize = 1000;

/// Traffic per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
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

/// Adds a sample if one is due.
pub fn sample(history: &mut RateHistory, maps: &Maps, load: u8) {
    if !history.is_due(Time::now()) {
        return;
    }
    let counts = ReasonCounts::read(maps);
    let dropped = counts.sum(Reason::ALL.iter().copied().filter(|reason| is_loss(*reason)));
    let connections = maps.counters.service(Traffic::ALL_SERVICES as u16).connections;
    history.record(Time::now(), [counts.sum([Reason::Served, Reason::Delivered]), dropped, connections], load);
}

/// The counters of all services and backends, by id.
struct Reading {
    at: Time,
    services: BTreeMap<u16, Traffic>,
    backends: BTreeMap<u16, Traffic>,
}

impl Reading {
    fn of(maps: &Maps, registry: &Registry) -> Self {
        let ids = |kind| registry.of(kind).into_iter().map(|(id, _)| id as u16);
        let sent_to = |backend| {
            let [by_path @ .., _replies] = maps.counters.backend(backend);
            Traffic::sum(by_path)
        };
        Self {
            at: Time::now(),
            services: ids(kind::SERVICE).map(|id| (id, maps.counters.service(id))).collect(),
            backends: ids(kind::BACKEND).map(|id| (id, sent_to(id))).collect(),
        }
    }
}

/// Returns the rates of the counters that have grown, by id.
fn rates(counts: &BTreeMap<u16, Traffic>, before: &BTreeMap<u16, Traffic>, span: Duration) -> Vec<(u16, Rate)> {
    let rate = |id: u16, now: &Traffic| {
        // The counters of a new id have started at zero.
        let before = before.get(&id).copied().unwrap_or_default();
        (now.packets > before.packets).then(|| Rate {
            packets: per_second(now.packets, before.packets, span),
            bytes: per_second(now.bytes, before.bytes, span),
            connections: per_second(now.connections, before.connections, span),
        })
    };
    counts.iter().filter_map(|(&id, now)| Some((id, rate(id, now)?))).collect()
}

/// Removes double counting: a packet that this node passes on to another is in the service's counter on both nodes.
/// So the services of each pool are scaled down to what this node has sent to the pool's backends, which is `served`.
/// Connections are counted only once, and need no scaling.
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
pub struct RateMeter(Arc<Mutex<Option<(Reading, ServedRates)>>>);

impl RateMeter {
    /// Returns the present rates. It blocks: without a recent reading, it waits for a second one.
    pub fn measure(&self, maps: &Maps) -> Result<ServedRates, MapsError> {
        let mut last = self.0.lock();
        if let Some((_, rates)) = last.as_ref().filter(|(reading, _)| reading.at.elapsed() < SPAN_MIN) {
            return Ok(rates.clone());
        }
        let registry = maps.registry()?;
        let before = match last.take() {
            Some((reading, _)) if reading.at.elapsed() < SPAN_MAX => reading,
            _ => {
                let first = Reading::of(maps, &registry);
                thread::sleep(SPAN_MIN);
                first
            }
        };
        let now = Reading::of(maps, &registry);
        let rates = between(&before, &now, maps, &registry)?;
        *last = Some((now, rates.clone()));
        Ok(rates)
    }
}

fn between(before: &Reading, now: &Reading, maps: &Maps, registry: &Registry) -> Result<ServedRates, MapsError> {
    let span = now.at - before.at;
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
    let services = busiest(registry, kind::SERVICE, services);
    Ok(ServedRates { services, backends: busiest(registry, kind::BACKEND, backends), is_complete })
}

/// Returns the highest rates by name.
fn busiest(registry: &Registry, kind: u32, mut rates: Vec<(u16, Rate)>) -> BTreeMap<String, Rate> {
    rates.sort_by(|(_, one), (_, other)| other.packets.total_cmp(&one.packets));
    // If a backend has two addresses, the busier one comes last and stays.
    let kept = rates.into_iter().take(BUSIEST_MAX).rev();
    kept.filter_map(|(id, rate)| Some((configured_name(registry.name(kind, id.into())?).to_owned(), rate))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_packets_count_for_no_service() {
        let rate = |packets| Rate { packets, bytes: packets * 100.0, connections: 2.0 };
        let mut services = [(1, rate(30.0)), (2, rate(10.0)), (3, rate(8.0)), (4, rate(5.0))];
        scale_to_served(&mut services, &[(1, 7), (2, 7), (3, 8), (4, 9)].into(), &[(7, 20.0), (8, 8.0)].into());
        assert_eq!(services, [(1, rate(15.0)), (2, rate(5.0)), (3, rate(8.0)), (4, rate(0.0))]);
    }
}
