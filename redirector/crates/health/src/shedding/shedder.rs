//! The kernel's side of load shedding: samples the counters, and writes the shed level that the node derives from them.

use std::time::Duration;

use redirector_base::proc::{CpuTime, ReceiveBacklog};
use redirector_config::{Config, SheddingConfig};
use redirector_dataplane::maps::{Maps, read, written};
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_node::shedding::load::{CpuSample, Load, Sample};
use redirector_node::shedding::shedder::{LoadShedder, ShedLevel};
use redirector_tables::error::MapsError;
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
    /// `SHED_RELIEF` as last written: for each CPU, how many of the highest shed levels do not apply there. `None`
    /// before this agent has written it.
    reliefs: Option<Vec<u8>>,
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
    ///
    /// # Errors
    /// Fails if a map cannot be read or written. The maps keep their level until the next call.
    pub fn write(&mut self, maps: &mut Maps, ShedLevel { level, reliefs }: ShedLevel) -> Result<(), MapsError> {
        // The reliefs are written first. Otherwise idle CPUs would deny flows for a moment.
        if self.reliefs.as_ref() != Some(&reliefs) {
            maps.shed_relief.set(0, |cpu| reliefs.get(cpu).copied().unwrap_or(0).into())?;
            self.reliefs = Some(reliefs);
        }
        write_level(maps, level)
    }

    /// Sets the configured minimum before the agent stops, since nothing measures the load afterwards.
    ///
    /// # Errors
    /// Fails if the level cannot be written. The kernel timer then lowers it a little later.
    pub fn restore_minimum(&self, config: &Config, maps: &mut Maps) -> Result<(), MapsError> {
        write_level(maps, config.limits.min_shed_level)
    }

    /// Reads the counters. `queue` is the number of flow events that wait for replication, and how many may. Returns
    /// `None` if the node is too quiet for another sample, which would read `/proc` and a part of the flow tables.
    pub fn sample(
        &mut self,
        maps: &Maps,
        queue: (u64, u64),
        has_receive_drops: bool,
        now: Time,
    ) -> Result<Option<Sample>, MapsError> {
        let mut packets = 0;
        let mut denied = 0;
        let mut cpus = Vec::new();
        maps.all_reasons.for_each(|index, counts| {
            let Some(reason) = Reason::ALL.get(index).filter(|reason| !reason.is_note()) else {
                return;
            };
            let sum: u64 = counts.iter().sum();
            packets += sum;
            if reason.action() == XdpAction::Drop {
                denied += sum;
            }
            if reason.action() != XdpAction::Pass {
                cpus.resize(counts.len(), CpuSample::default());
                cpus.iter_mut().zip(counts).for_each(|(cpu, count)| cpu.packets += count);
            }
        })?;
        self.xdp_packets = XdpPackets { all: packets, denied };
        if !self.take_turn(packets, now) {
            return Ok(None);
        }
        add_cpu_times(&mut cpus);

        let node = maps.node.get(&0, 0).map_err(read("LOCAL_NODE"))?;
        let (v4, v6) = maps.flows.capacity();
        let parts = (v4.max(v6) / SAMPLE_ENTRIES).max(1);
        self.part = (self.part + 1) % parts;
        let flows = maps.flows.sample_occupancy(self.part, parts, &node.idle, now.as_nanos());
        Ok(Some(Sample { at: now, packets, cpus, has_receive_drops, flows, queue }))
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

fn write_level(maps: &mut Maps, level: u8) -> Result<(), MapsError> {
    let mut node = maps.node.get(&0, 0).map_err(read("LOCAL_NODE"))?;
    if node.shed_level != level {
        node.shed_level = level;
        maps.node.set(0, node, 0).map_err(written("LOCAL_NODE"))?;
    }
    work::set_level(level);
    Ok(())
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
