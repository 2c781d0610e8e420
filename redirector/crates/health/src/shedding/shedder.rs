//! Load shedding. Measures this node's load 12 times a second, derives the shed level, and publishes it to XDP, to
//! heartbeats and to the agent's own tasks.

use std::time::Duration;

use redirector_base::proc::{CpuTime, ReceiveBacklog};
use redirector_config::{Config, SheddingConfig};
use redirector_dataplane::maps::{Maps, read, written};
use redirector_ebpf::pipeline::admission::LEVEL_MAX;
use redirector_ebpf::reason::{Reason, XdpAction};
use redirector_ebpf::tables::LocalNode;
use redirector_node::shedding::levels::Levels;
use redirector_node::shedding::load::{CpuSample, Load, Meter, Sample};
use redirector_tables::error::MapsError;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::capacity::Capacity;
use super::work;

/// Interval of the measurements.
const INTERVAL: Duration = Duration::from_millis(80);

/// Each measurement counts the flows in so many entries of the larger flow table.
const SAMPLE_ENTRIES: usize = 1024;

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

/// Measures the load and controls the shed level.
#[derive(Debug, Default)]
pub struct LoadShedder {
    meter: Meter,
    /// The level of the busiest CPU.
    levels: Levels,
    cpu_levels: Vec<Levels>,
    /// The relief of each CPU in the maps. `None` before this agent has written it.
    reliefs: Option<Vec<u8>>,
    load: Load,
    learnt: Option<Capacity>,
    measured: Time,
    part: usize,
    has_receive_drops: bool,
    /// Packets that XDP has dropped until the last measurement.
    denied: u64,
    /// Level in the maps.
    written: u8,
}

impl LoadShedder {
    /// Starts with the configured minimum, which the maps have already.
    pub fn new(config: &Config) -> Self {
        let mut shedder = Self { learnt: Capacity::read(&config.node.data_dir), ..Self::default() };
        shedder.was_written(config.limits.min_shed_level);
        shedder
    }

    /// Reads the measured capacity of this host again.
    pub fn learn(&mut self, config: &Config) {
        self.learnt = Capacity::read(&config.node.data_dir);
    }

    /// Returns the packets per second that this host can handle; 0 if unknown.
    fn capacity(&self, settings: &SheddingConfig) -> u64 {
        let learnt = self.learnt.as_ref().map_or(0, |learnt| learnt.packets_per_second);
        if settings.capacity == 0 { learnt } else { settings.capacity.into() }
    }

    /// Returns the shed level: the one for the load, or the configured minimum if that is higher.
    pub fn level(&self, config: &Config) -> u8 {
        self.levels.level().max(config.limits.min_shed_level)
    }

    /// Returns the highest part of the load, in percent.
    pub fn load(&self) -> u8 {
        self.load.greatest().0
    }

    /// Returns the packets that XDP had dropped at the last measurement.
    pub fn denied(&self) -> u64 {
        self.denied
    }

    /// Returns the load for `get health`.
    pub fn status(&self, config: &Config, now: Time) -> LoadStatus {
        LoadStatus {
            load: self.load,
            level: self.level(config),
            state_age_ms: (now - self.levels.since()).as_millis() as u64,
            capacity: self.capacity(&config.shedding),
            measured: self.learnt.clone().filter(|_| config.shedding.capacity == 0),
        }
    }

    /// Sets whether the interfaces lose received packets.
    pub fn set_receive_drops(&mut self, has_receive_drops: bool) {
        self.has_receive_drops = has_receive_drops;
    }

    /// Records that the maps were written with this level.
    pub fn was_written(&mut self, level: u8) {
        self.written = level;
        work::set_level(level);
    }

    /// Measures the load if that is due, and updates the shed level.
    ///
    /// `queue` is the number of flow events that wait for replication, and how many may.
    ///
    /// # Errors
    /// Fails if the counters cannot be read, or the level cannot be read or written. The maps keep their level until
    /// the next call.
    pub fn observe(&mut self, config: &Config, maps: &mut Maps, queue: (u64, u64), now: Time) -> Result<(), MapsError> {
        if now - self.measured >= INTERVAL {
            self.measured = now;
            let node = maps.node.get(&0, 0).map_err(read("LOCAL_NODE"))?;
            // While the agent is inactive, the kernel timer lowers the level.
            self.written = node.shed_level;
            let sample = self.sample(maps, &node, queue, now)?;
            let capacity = self.capacity(&config.shedding);
            self.load = self.meter.observe(sample, capacity, config.shedding.count_softirq);
            self.cpu_levels.resize(self.meter.cpu_loads().len(), Levels::default());
            for (levels, load) in self.cpu_levels.iter_mut().zip(self.meter.cpu_loads()) {
                levels.observe(*load, now);
            }
            let before = self.levels.level();
            let (load, part) = self.load.greatest();
            if self.levels.observe(load, now) {
                let level = self.levels.level();
                if level > before {
                    tracing::warn!(load, part, level, "shed level raised")
                } else {
                    tracing::warn!(load, part, level, "shed level lowered")
                }
            }
        }
        self.write_reliefs(config, maps)?;
        let level = self.level(config);
        if level != self.written { self.write(maps, level) } else { Ok(()) }
    }

    /// Sets the configured minimum before the agent stops, since nothing measures the load afterwards.
    ///
    /// # Errors
    /// Fails if the level cannot be written. The kernel timer then lowers it a little later.
    pub fn restore_minimum(&mut self, config: &Config, maps: &mut Maps) -> Result<(), MapsError> {
        self.write(maps, config.limits.min_shed_level)
    }

    /// Exempts each CPU from the levels that it has not reached itself.
    fn write_reliefs(&mut self, config: &Config, maps: &Maps) -> Result<(), MapsError> {
        let minimum = config.limits.min_shed_level;
        // Only an overloaded node exempts CPUs, so that a new minimum otherwise applies at once.
        let cpus = self.cpu_levels.iter().filter(|_| self.levels.level() > minimum);
        let reliefs: Vec<u8> = cpus.map(|cpu| LEVEL_MAX - cpu.level().max(minimum)).collect();
        if self.reliefs.as_ref() != Some(&reliefs) {
            maps.shed_relief.set(0, |cpu| reliefs.get(cpu).copied().unwrap_or(0).into())?;
            self.reliefs = Some(reliefs);
        }
        Ok(())
    }

    fn write(&mut self, maps: &mut Maps, level: u8) -> Result<(), MapsError> {
        let mut node = maps.node.get(&0, 0).map_err(read("LOCAL_NODE"))?;
        node.shed_level = level;
        maps.node.set(0, node, 0).map_err(written("LOCAL_NODE"))?;
        self.was_written(level);
        Ok(())
    }

    fn sample(&mut self, maps: &Maps, node: &LocalNode, queue: (u64, u64), now: Time) -> Result<Sample, MapsError> {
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
        self.denied = denied;
        add_cpu_times(&mut cpus);
        let (v4, v6) = maps.flows.capacity();
        let parts = (v4.max(v6) / SAMPLE_ENTRIES).max(1);
        self.part = (self.part + 1) % parts;
        let flows = maps.flows.sample_occupancy(self.part, parts, &node.idle, now.as_nanos());
        Ok(Sample { at: now, packets, cpus, has_receive_drops: self.has_receive_drops, flows, queue })
    }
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
