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

use super::receive_drops::{ReceiveDrops, XdpPackets};
use super::storage::Storage;

/// What the agent already knows about its host.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// Number of configured interfaces.
    pub interfaces: usize,
    /// How many of them have a carrier, and how many have XDP attached in the configured mode; `None` if not yet known.
    pub links: Option<(usize, usize)>,
    /// Received packets by interface index; `None` if they were not counted since the last call.
    pub received: Option<BTreeMap<u32, Received>>,
    pub xdp_packets: XdpPackets,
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
    receive_drops: ReceiveDrops,
    /// The monotonic and the wall clock at the last reading. They drift apart if the wall clock is stepped.
    clocks: Option<(Time, Duration)>,
}

impl HostCollector {
    /// Starts to check the data directory. Its circuit breaker is added to `breakers`.
    pub fn start(data: &Path, breakers: &Breakers) -> io::Result<Self> {
        let storage = Storage::start(data, breakers)?;
        Ok(Self { storage, cpus: Vec::new(), receive_drops: ReceiveDrops::default(), clocks: None })
    }

    /// Collects all metrics. `now` is monotonic.
    pub fn read(&mut self, host: &HostFacts, now: Time) -> Vec<MetricValue> {
        let mut readings = Vec::new();
        self.cpu(host, now, &mut readings);
        memory(&mut readings);
        self.network(host, &mut readings);
        self.storage(&mut readings);
        readings
    }

    /// Returns whether the interfaces lose 1 % or more of the received packets. `None` if that is not known yet.
    pub fn has_receive_drops(&self) -> Option<bool> {
        self.receive_drops.lost_percent().map(|percent| percent >= 1.0)
    }

    /// Why the data directory fails; `None` if it works.
    pub fn storage_failure(&self) -> Option<String> {
        self.storage.status().failure
    }

    fn cpu(&mut self, host: &HostFacts, now: Time, readings: &mut Vec<MetricValue>) {
        let cpus = CpuTime::per_cpu().unwrap_or_default();
        if cpus.len() == self.cpus.len() {
            let spent = cpus.iter().zip(&self.cpus).map(|(after, before)| after.since(*before));
            let count = cpus.len().max(1) as f64;
            let stolen = spent.clone().map(|cpu| cpu.percent(cpu.stolen)).sum::<f64>() / count;
            let idle = spent.clone().map(|cpu| cpu.percent(cpu.idle)).sum::<f64>() / count;
            // One receive queue can saturate its CPU while the others are idle, so the busiest CPU counts.
            let softirq = spent.map(|cpu| cpu.percent(cpu.softirq)).fold(0.0, f64::max);
            readings.push(MetricValue { metric: Metric::STEAL, value: stolen });
            readings.push(MetricValue { metric: Metric::SOFTIRQ, value: softirq });
            readings.push(MetricValue { metric: Metric::BUSY, value: 100.0 - idle });
        }
        self.cpus = cpus;
        readings.push(MetricValue { metric: Metric::LOOP_DELAY, value: host.delay.as_secs_f64() * 1000.0 });
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        if let Some((last_now, last_wall)) = self.clocks.replace((now, wall)) {
            let step = (wall.as_secs_f64() - last_wall.as_secs_f64()) - (now - last_now).as_secs_f64();
            readings.push(MetricValue { metric: Metric::CLOCK_STEP, value: step.abs() * 1000.0 });
        }
    }

    fn network(&mut self, host: &HostFacts, readings: &mut Vec<MetricValue>) {
        if let Some((with_carrier, attached)) = host.links {
            readings.push(MetricValue { metric: Metric::CARRIER, value: percent(with_carrier, host.interfaces) });
            readings.push(MetricValue { metric: Metric::ATTACHED, value: percent(attached, host.interfaces) });
        }
        if let Some(received) = &host.received {
            self.receive_drops.observe(received.clone(), host.xdp_packets);
        }
        if let Some(lost) = self.receive_drops.lost_percent() {
            readings.push(MetricValue { metric: Metric::RECEIVE_DROPS, value: lost });
        }
        // With a single peer, the fault may be on either side.
        let (first, responding) = host.preferred_link_replies;
        if responding > 1 {
            readings.push(MetricValue { metric: Metric::FIRST_LINK, value: percent(first, responding) });
        }
    }

    fn storage(&self, readings: &mut Vec<MetricValue>) {
        let found = self.storage.status();
        let fsync_ms = found.fsync().map_or(f64::INFINITY, |time| time.as_secs_f64() * 1000.0);
        readings.push(MetricValue { metric: Metric::FSYNC, value: fsync_ms });
        readings.push(MetricValue { metric: Metric::SPACE, value: found.free_percent });
    }
}

fn memory(readings: &mut Vec<MetricValue>) {
    if let Some(available) = available_memory() {
        readings.push(MetricValue { metric: Metric::AVAILABLE, value: available });
    }
    if let Some(waiting) = memory_pressure() {
        readings.push(MetricValue { metric: Metric::PRESSURE, value: waiting });
    }
}

fn percent(count: usize, total: usize) -> f64 {
    count as f64 * 100.0 / total.max(1) as f64
}
