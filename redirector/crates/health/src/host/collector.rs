//! Collects the metrics of this host. The agent's main task calls it regularly, so it never blocks.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redirector_base::breaker::Breakers;
use redirector_base::netlink::Received;
use redirector_base::proc::{CpuTime, available_memory, memory_pressure};
use redirector_node::shedding::metric::MetricValue;
use redirector_node::shedding::thresholds::Metric;
use redirector_types::time::Time;

use super::receive_drops::ReceiveDrops;
use super::storage::Storage;

/// What the agent already knows about its host.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// Number of configured interfaces.
    pub interfaces: usize,
    /// How many of them have a carrier, and how many have XDP attached in the configured mode; `None` if not yet known.
    pub links: Option<(usize, usize)>,
    /// Received packets by interface index; `None` if they were not counted since the last call.
    pub received: Option<BTreeMap<u32, Received>>,
    /// Packets that XDP dropped on purpose.
    pub denied: u64,
    /// Peers that reply on their primary link, and all peers that reply. Only peers with several links count.
    pub preferred_link_replies: (usize, usize),
    /// The longest delay of the agent's main task since the last call.
    pub delay: Duration,
}

/// Collects the metrics of this host.
#[derive(Debug)]
pub struct HostCollector {
    storage: Storage,
    cpus: Vec<CpuTime>,
    arrivals: ReceiveDrops,
    clocks: Option<(Time, Duration)>,
}

struct Collected {
    readings: Vec<MetricValue>,
}

impl Collected {
    fn add(&mut self, metric: Metric, value: f64) {
        self.readings.push(MetricValue { metric, value });
    }
}

impl HostCollector {
    /// Starts to check the data directory. Its circuit breaker is added to `breakers`.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(data: &Path, breakers: &Breakers) -> io::Result<Self> {
        let storage = Storage::start(data, breakers)?;
        Ok(Self { storage, cpus: Vec::new(), arrivals: ReceiveDrops::default(), clocks: None })
    }

    /// Collects all metrics. `now` is monotonic.
    pub fn read(&mut self, host: &Host, now: Time) -> Vec<MetricValue> {
        let mut collected = Collected { readings: Vec::new() };
        self.cpu(host, now, &mut collected);
        memory(&mut collected);
        self.network(host, &mut collected);
        self.storage(&mut collected);
        collected.readings
    }

    /// Returns whether the interfaces lose 1 % or more of the received packets. `None` if that is not known yet.
    pub fn has_receive_drops(&self) -> Option<bool> {
        self.arrivals.lost().map(|percent| percent >= 1.0)
    }

    /// Why the data directory fails; `None` if it works.
    pub fn storage_failure(&self) -> Option<String> {
        self.storage.status().failure
    }

    fn cpu(&mut self, host: &Host, now: Time, collected: &mut Collected) {
        let cpus = CpuTime::per_cpu().unwrap_or_default();
        if cpus.len() == self.cpus.len() {
            let spent = cpus.iter().zip(&self.cpus).map(|(after, before)| after.since(*before));
            let shares = |part: fn(CpuTime) -> u64| spent.clone().map(move |cpu| cpu.percent(part(cpu)));
            let mean = |part| shares(part).sum::<f64>() / cpus.len().max(1) as f64;
            collected.add(Metric::STEAL, mean(|cpu| cpu.stolen));
            collected.add(Metric::SOFTIRQ, shares(|cpu| cpu.softirq).fold(0.0, f64::max));
            collected.add(Metric::BUSY, 100.0 - mean(|cpu| cpu.idle));
        }
        self.cpus = cpus;
        collected.add(Metric::LOOP_DELAY, host.delay.as_secs_f64() * 1000.0);
        let real = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        if let Some((was_now, was_real)) = self.clocks.replace((now, real)) {
            let step = (real.as_secs_f64() - was_real.as_secs_f64()) - (now - was_now).as_secs_f64();
            collected.add(Metric::CLOCK_STEP, step.abs() * 1000.0);
        }
    }

    fn network(&mut self, host: &Host, collected: &mut Collected) {
        let share = |count: usize, of: usize| count as f64 * 100.0 / of.max(1) as f64;
        if let Some((carried, attached)) = host.links {
            collected.add(Metric::CARRIER, share(carried, host.interfaces));
            collected.add(Metric::ATTACHED, share(attached, host.interfaces));
        }
        if let Some(received) = &host.received {
            self.arrivals.observe(received.clone(), host.denied);
        }
        if let Some(lost) = self.arrivals.lost() {
            collected.add(Metric::RECEIVE_DROPS, lost);
        }
        // With a single peer, the fault may be on either side.
        let (first, responding) = host.preferred_link_replies;
        if responding > 1 {
            collected.add(Metric::FIRST_LINK, share(first, responding));
        }
    }

    fn storage(&self, collected: &mut Collected) {
        let found = self.storage.status();
        collected.add(Metric::FSYNC, found.fsync.map_or(f64::INFINITY, |time| time.as_secs_f64() * 1000.0));
        collected.add(Metric::SPACE, found.free);
    }
}

fn memory(collected: &mut Collected) {
    if let Some(available) = available_memory() {
        collected.add(Metric::AVAILABLE, available);
    }
    if let Some(waiting) = memory_pressure() {
        collected.add(Metric::PRESSURE, waiting);
    }
}
