//! The CPU load and the health metrics of a simulated host, which has one CPU.

use redirector_node::shedding::load::{CpuSample, Sample};
use redirector_node::shedding::metric::MetricValue;
use redirector_node::shedding::thresholds::Metric;
use redirector_types::time::Time;

/// What an agent would read from `/proc`.
#[derive(Default)]
pub(crate) struct Hardware {
    /// The share of the CPU that a flood takes, in per cent. Its packets are only counted.
    pub(crate) flood_percent: u8,
    /// The metrics that are at their second threshold. The others are good.
    pub(crate) bad_metrics: &'static [Metric],
    cpu: CpuSample,
}

impl Hardware {
    /// Reads the counters. A clock tick and a packet each take a microsecond.
    pub(crate) fn sample(&mut self, now: Time) -> Sample {
        let ticks = now.as_nanos() / 1000;
        let busy = ticks.saturating_sub(self.cpu.ticks) * u64::from(self.flood_percent) / 100;
        self.cpu.ticks = ticks;
        self.cpu.softirq_ticks += busy;
        self.cpu.packets += busy;
        Sample { at: now, packets: self.cpu.packets, cpus: vec![self.cpu], ..Sample::default() }
    }

    pub(crate) fn metrics(&self) -> Vec<MetricValue> {
        self.bad_metrics.iter().map(|&metric| MetricValue { metric, value: metric.bad }).collect()
    }
}
