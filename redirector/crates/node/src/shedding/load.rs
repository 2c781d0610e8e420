//! Calculates the load of this node and of each CPU, in per cent.
//!
//! Soft interrupts also run the TCP stack of the host's own applications, and the kernel does not account for that
//! separately. So their time counts fully only on a CPU that loses packets. Elsewhere it is capped at the estimated
//! cost of the packets that XDP has handled.

use std::collections::VecDeque;
use std::time::Duration;

use redirector_tables::flows::Occupancy;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

/// The period for rates and CPU shares. In a shorter one, the kernel's ticks would distort the CPU time.
const WINDOW: Duration = Duration::from_millis(500);

/// Maximum number of stored samples.
const SAMPLES: usize = 64;
/// Estimated CPU time of one packet, in ns. That is about the cost of the slow path.
const PACKET_COST_NS: u64 = 1_000;
/// Backlog drops or `time_squeeze` events per window from which a CPU counts as saturated. A saturated CPU has a
/// squeeze at least every two ticks.
const OVERRUNS_MIN: u32 = 20;

/// The counters of one CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuSample {
    /// All its clock ticks.
    pub ticks: u64,
    /// The ticks spent in soft interrupts.
    pub softirq_ticks: u64,
    /// Packets that XDP has forwarded or dropped on it.
    pub packets: u64,
    /// Packets that its backlog has dropped. It wraps.
    pub drops: u32,
    /// Polls that ended with packets left (`time_squeeze`). It wraps.
    pub squeezes: u32,
}

impl CpuSample {
    fn load_since(&self, before: &Self, elapsed_ns: u64, has_receive_drops: bool) -> u8 {
        let softirq =
            percent(self.softirq_ticks.saturating_sub(before.softirq_ticks), self.ticks.saturating_sub(before.ticks));
        let of_xdp = percent(self.packets.saturating_sub(before.packets) * PACKET_COST_NS, elapsed_ns);
        // A host that keeps up has squeezes too. They only show which CPU causes the drops of a NIC.
        let is_squeezed = self.squeezes.wrapping_sub(before.squeezes) >= OVERRUNS_MIN;
        let is_behind = (has_receive_drops && is_squeezed) || self.drops.wrapping_sub(before.drops) >= OVERRUNS_MIN;
        if is_behind { softirq } else { softirq.min(of_xdp) }
    }
}

/// Counters at one point in time. They only increase.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// When they were read.
    pub at: Time,
    pub packets: u64,
    /// The counters of each CPU, by its number.
    pub cpus: Vec<CpuSample>,
    /// Whether the interfaces have lately lost received packets.
    pub has_receive_drops: bool,
    /// Assured flows and capacity, in the part of the flow tables that was checked.
    pub flows: Occupancy,
    /// Length and maximum length of the replication queue.
    pub queue: (u64, u64),
}

/// The parts of the load, in per cent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Load {
    /// Time in soft interrupts of the busiest CPU, as far as it counts.
    pub softirq: u8,
    /// Packets per second relative to the capacity.
    pub packets: u8,
    /// Assured flows relative to the size of the flow tables. This sheds no load: a flow without room in the table
    /// is served by its Maglev entry, and most flows need no room at all.
    pub flows: u8,
    /// Fill level of the replication queue. This sheds no load either: late replication costs only the redundancy of
    /// tracked flows, and must not deny the clients of other services.
    pub queue: u8,
}

impl Load {
    /// Returns the load that decides the shed level.
    pub fn percent(&self) -> u8 {
        self.greatest().0
    }

    /// The greatest part and its name.
    pub fn greatest(&self) -> (u8, &'static str) {
        let Self { softirq, packets, flows: _, queue: _ } = *self;
        let parts = [(softirq, "soft interrupts"), (packets, "packets")];
        parts.into_iter().max_by_key(|(share, _)| *share).unwrap_or_default()
    }
}

/// Calculates the load from samples.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    samples: VecDeque<Sample>,
    cpu_loads: Vec<u8>,
}

fn percent(part: u64, total: u64) -> u8 {
    part.saturating_mul(100).checked_div(total).map_or(0, |share| share.min(100) as u8)
}

impl Meter {
    /// Adds a sample and returns the load. `capacity` is in packets per second, 0 if unknown. `softirq` says whether
    /// soft interrupts count.
    pub fn observe(&mut self, sample: Sample, capacity: u64, softirq: bool) -> Load {
        while self.samples.len() >= SAMPLES || self.samples.get(1).is_some_and(|second| sample.at - second.at >= WINDOW)
        {
            self.samples.pop_front();
        }
        let mut load = Load { queue: percent(sample.queue.0, sample.queue.1), ..Load::default() };
        let flows = self.samples.iter().chain([&sample]).map(|sample| sample.flows);
        load.flows = percent(flows.clone().map(|part| part.used).sum(), flows.map(|part| part.capacity).sum());
        if let Some(first) = self.samples.front() {
            let nanos = (sample.at - first.at).as_nanos() as u64;
            let packets = sample.packets.saturating_sub(first.packets);
            let possible = (u128::from(capacity) * u128::from(nanos) / 1_000_000_000) as u64;
            load.packets = percent(packets, possible);
            self.cpu_loads.clear();
            for (cpu, before) in sample.cpus.iter().zip(&first.cpus) {
                let own = if softirq { cpu.load_since(before, nanos, sample.has_receive_drops) } else { 0 };
                load.softirq = load.softirq.max(own);
                self.cpu_loads.push(own.max(load.packets));
            }
        }
        self.samples.push_back(sample);
        load
    }

    /// Returns the last load of each CPU, by its number. The packet rate is that of the whole host, and counts for all.
    pub fn cpu_loads(&self) -> &[u8] {
        &self.cpu_loads
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(ms: u64, packets: u64, softirq: &[(u64, u64)]) -> Sample {
        let at = Time::from_millis(ms);
        let cpu =
            |&(softirq_ticks, ticks)| CpuSample { ticks, softirq_ticks, packets: ms * 1000, ..CpuSample::default() };
        Sample {
            at,
            packets,
            cpus: softirq.iter().map(cpu).collect(),
            has_receive_drops: false,
            flows: Occupancy { used: 0, capacity: 800 },
            queue: (0, 100),
        }
    }

    #[test]
    fn rates_cover_the_last_half_second() {
        let mut meter = Meter::default();
        assert_eq!(meter.observe(sample(0, 0, &[]), 1000, true), Load::default());
        // 500 packets per second for ten seconds, then 2,000 for one second.
        let mut packets = 0;
        for step in 1..=100 {
            packets += 50;
            let load = meter.observe(sample(step * 100, packets, &[]), 1000, true);
            assert_eq!(load.packets, 50, "step {step}");
        }
        let mut last = 0;
        for step in 101..=110 {
            packets += 200;
            let load = meter.observe(sample(step * 100, packets, &[]), 1000, true);
            assert!(load.packets >= last, "the load rises");
            last = load.packets;
        }
        assert_eq!(last, 100, "the load is at most 100 %");
        assert_eq!(meter.observe(sample(11_100, packets, &[]), 0, true).packets, 0, "the capacity is unknown");
    }

    #[test]
    fn load_is_the_greatest_part_and_uses_the_busiest_cpu() {
        let mut meter = Meter::default();
        meter.observe(sample(0, 0, &[(10, 100), (10, 100)]), 0, true);
        let busy = sample(100, 0, &[(11, 110), (19, 110)]);
        let mut without = meter.clone();
        let load = meter.observe(busy.clone(), 0, true);
        assert_eq!((load.softirq, load.greatest()), (90, (90, "soft interrupts")));
        assert_eq!(without.observe(busy, 0, false).softirq, 0);
        let full = Sample {
            flows: Occupancy { used: 700, capacity: 800 },
            queue: (99, 100),
            ..sample(200, 0, &[(11, 120), (19, 120)])
        };
        let load = meter.observe(full, 0, true);
        assert_eq!(
            (load.flows, load.queue, load.greatest()),
            (29, 99, (45, "soft interrupts")),
            "flows are the average of all samples, and neither they nor the queue count"
        );
    }

    #[test]
    fn soft_interrupts_count_only_if_xdp_causes_them_or_the_cpu_falls_behind() {
        let busy = |packets, squeezes, drops| CpuSample { ticks: 50, softirq_ticks: 45, packets, squeezes, drops };
        for (has_receive_drops, loads) in [(false, [10, 10, 90, 90]), (true, [10, 90, 90, 90])] {
            let mut meter = Meter::default();
            meter.observe(sample(0, 0, &[(0, 0); 4]), 0, true);
            let cpus = vec![busy(50_000, 3, 0), busy(50_000, 60, 0), busy(50_000, 0, 500), busy(2_000_000, 0, 0)];
            meter.observe(Sample { cpus, has_receive_drops, ..sample(500, 0, &[]) }, 0, true);
            assert_eq!(meter.cpu_loads(), loads);
        }
    }
}
