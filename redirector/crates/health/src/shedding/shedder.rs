//! The kernel's side of load shedding: samples the counters, and writes the shed level that the node derives from them.

use std::time::Duration;

use redirector_base::proc::{CpuTime, ReceiveBacklog};
use redirector_config::{Config, SheddingConfig};
use redirector_dataplane::maps::Maps;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_node::shedding::load::{CpuSample, Load, Sample};
use redirector_node::shedding::shedder::{LoadShedder, ShedLevel};
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::capacity::Capacity;
use super::work;
use crate::host::XdpPackets;

/// Each measurement counts the flows in so many entries of the larger flow table.
const SAMPLE_ENTRIES: usize = 1024;

/// Fewer packets than this are no load. Until so many have arrived, a sample waits for at most [`QUIET_INTERVAL`].
const QUIET_PACKETS: u64 = 200;
const QUIET_INTERVAL: Duration = Duration::from_millis(400);

/// Load of this node, as in `get health`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LoadStatus {
    /// Load by source.
    pub load: Load,
    /// The applied shed level.
    pub level: u8,
    /// Time since the load last changed its level, in ms.
    pub state_age_ms: u64,
    /// Packets per second that this host can handle, configured or measured; 0 if unknown.
    pub capacity: u64,
    /// The measurement. `None` if the capacity is configured or unknown.
    #[serde(default)]
    pub measured: Option<Capacity>,
}

/// Connects a node's [`LoadShedder`] to this host.
#[derive(Debug, Default)]
pub struct KernelShedder {
    measured: Option<Capacity>,
    /// The part of the flow tables that the last sample has counted.
    part: usize,
    /// What XDP had counted at the last measurement.
    xdp_packets: XdpPackets,
    /// The time and the packet count of the last sample.
    sampled: (Time, u64),
}

impl KernelShedder {
    /// Starts with the configured minimum, which the maps have already.
    pub fn new(config: &Config) -> Self {
        work::set_level(config.limits.min_shed_level);
        Self { measured: Capacity::read(&config.node.data_dir), ..Self::default() }
    }

    /// Reads the measured capacity of this host again.
    pub fn reload_capacity(&mut self, config: &Config) {
        self.measured = Capacity::read(&config.node.data_dir);
    }

    /// Returns the packets per second that this host can handle; 0 if unknown.
    pub fn capacity(&self, settings: &SheddingConfig) -> u64 {
        let measured = self.measured.as_ref().map_or(0, |measured| measured.packets_per_second);
        if settings.capacity == 0 { measured } else { settings.capacity.into() }
    }

    /// Returns the packets that XDP had counted at the last measurement.
    pub fn xdp_packets(&self) -> XdpPackets {
        self.xdp_packets
    }

    /// Returns the load for `get health`.
    pub fn status(&self, shedder: &LoadShedder, config: &Config, now: Time) -> LoadStatus {
        LoadStatus {
            load: shedder.load(),
            level: shedder.level(config),
            state_age_ms: (now - shedder.since()).as_millis() as u64,
            capacity: self.capacity(&config.shedding),
            measured: self.measured.clone().filter(|_| config.shedding.capacity == 0),
        }
    }

    /// Applies a level to XDP and to the agent's own work.
    pub fn write(&self, maps: &Maps, ShedLevel { level, reliefs }: ShedLevel) {
        // The reliefs are written first. Otherwise idle CPUs would deny flows for a moment.
        for (cpu, block) in maps.counters.cpus().enumerate() {
            let relief = reliefs.get(cpu).copied().unwrap_or(0).into();
            // A needless write would take the cache line from its CPU.
            if block.shed_relief.load() != relief {
                block.shed_relief.store(relief);
            }
        }
        write_level(maps, level);
    }

    /// Sets the configured minimum before the agent stops, since nothing measures the load afterwards.
    pub fn restore_minimum(&self, config: &Config, maps: &Maps) {
        write_level(maps, config.limits.min_shed_level);
    }

    /// Reads the counters. `queue` is the number of flow events that wait for replication, and how many may. Returns
    /// `None` if the node is too quiet for another sample, which would read `/proc` and a part of the flow tables.
    pub fn sample(&mut self, maps: &Maps, queue: (u64, u64), has_receive_drops: bool, now: Time) -> Option<Sample> {
        let mut packets = 0;
        let mut denied = 0;
        let mut cpus = Vec::new();
        for block in maps.counters.cpus() {
            let mut cpu = CpuSample::default();
            for &reason in Reason::ALL.iter().filter(|reason| !reason.is_note()) {
                let count = block.reasons[reason as usize].load();
                packets += count;
                if reason.action() == XdpAction::Drop {
                    denied += count;
                }
                if reason.action() != XdpAction::Pass {
                    cpu.packets += count;
                }
            }
            cpus.push(cpu);
        }
        self.xdp_packets = XdpPackets { all: packets, denied };
        if !self.take_turn(packets, now) {
            return None;
        }
        add_cpu_times(&mut cpus);

        let node = maps.node.get();
        let (v4, v6) = maps.flows.capacity();
        let parts = (v4.max(v6) / SAMPLE_ENTRIES).max(1);
        self.part = (self.part + 1) % parts;
        let flows = maps.flows.sample_occupancy(self.part, parts, &node.idle, now.as_nanos());
        Some(Sample { at: now, packets, cpus, has_receive_drops, flows, queue })
    }

    fn take_turn(&mut self, packets: u64, now: Time) -> bool {
        let (at, before) = self.sampled;
        let is_due = packets.abs_diff(before) >= QUIET_PACKETS || now - at >= QUIET_INTERVAL;
        if is_due {
            self.sampled = (now, packets);
        }
        is_due
    }
}

fn write_level(maps: &Maps, level: u8) {
    let mut node = maps.node.get();
    if node.shed_level != level {
        node.shed_level = level;
        maps.node.set(node);
    }
    work::set_level(level);
}

/// Adds the kernel's counters of the CPUs that are online. Without `/proc`, the load does not include soft interrupts.
fn add_cpu_times(cpus: &mut [CpuSample]) {
    let backlogs = ReceiveBacklog::per_cpu().unwrap_or_default();
    for (backlog, time) in backlogs.iter().zip(CpuTime::per_cpu().unwrap_or_default()) {
        if let Some(cpu) = cpus.get_mut(backlog.cpu) {
            *cpu = CpuSample {
                ticks: time.all,
                softirq_ticks: time.softirq,
                drops: backlog.drops,
                squeezes: backlog.squeezes,
                ..*cpu
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_node_takes_few_samples_until_packets_arrive() {
        let mut shedder = KernelShedder::default();
        let packets = |ms: u64| ms / 10 + ms.saturating_sub(1_000) * 1_000;
        let sampled = (80..=1_200).step_by(80).filter(|ms| shedder.take_turn(packets(*ms), Time::from_millis(*ms)));
        assert_eq!(Vec::from_iter(sampled), [400, 800, 1_040, 1_120, 1_200]);
    }
}
