//! The maps of path monitoring, mapped into memory, because the heartbeat sender writes them every few milliseconds.

use std::path::Path as FilePath;

use aya::maps::{Array, MapData};
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::client_sequence::SequenceCell;
use redirector_ebpf::tables::liveness::SuspectLatch;
use redirector_ebpf::tables::nat::REPLY_COUNTER;
use redirector_ebpf::tables::passive_check::FlowSample;
use redirector_ebpf::tables::path_monitor::{MONITORS, PathMonitorConfig, PathMonitorRx, PathMonitorTx, TrackedPath};
use redirector_tables::error::MapsError;
use redirector_tables::paths::PathTables;

use super::{Counters, Globals};
use crate::bpf::mmap::Mapped;
use crate::bpf::pinned::{open_array, read, written};

/// State of path monitoring: configuration, heartbeat counters, the results of the kernel timer, and sampled flows.
pub struct PathMaps {
    config: Array<MapData, PathMonitorConfig>,
    monitor_tx: Mapped<PathMonitorTx>,
    monitor_rx: Mapped<PathMonitorRx>,
    tracked: Mapped<SharedU64>,
    latches: Mapped<SuspectLatch>,
    flow_samples: Mapped<FlowSample>,
    sequence_cells: Mapped<SequenceCell>,
    counters: Counters,
}

impl PathMaps {
    /// Opens the maps that are pinned in `directory`.
    pub fn open(directory: &FilePath) -> Result<Self, MapsError> {
        Ok(Self {
            config: open_array(directory, "MONITOR_CONF")?,
            monitor_tx: Mapped::of_size(directory, "MONITOR_TX", MONITORS)?,
            monitor_rx: Mapped::of_size(directory, "MONITOR_RX", MONITORS)?,
            tracked: Mapped::open(directory, "TRACKED_PATHS")?,
            latches: Mapped::open(directory, "PATH_LATCHES")?,
            flow_samples: Globals::open(directory)?.flow_samples(),
            sequence_cells: Mapped::open(directory, "CLIENT_SEQS")?,
            counters: Counters::open(directory)?,
        })
    }

    /// Returns the configuration of path monitors.
    pub fn monitor_config(&self) -> Result<PathMonitorConfig, MapsError> {
        self.config.get(&0, 0).map_err(read("MONITOR_CONF"))
    }

    /// Returns a cell with the sequence numbers of a client whose backend drains or has failed.
    pub fn sequence_cell(&self, index: u32) -> Option<&SequenceCell> {
        self.sequence_cells.get(index as usize)
    }
}

impl PathTables for PathMaps {
    fn set_monitor_config(&mut self, config: &PathMonitorConfig) -> Result<(), MapsError> {
        self.config.set(0, config, 0).map_err(written("MONITOR_CONF"))
    }

    fn monitor_tx(&self, monitor: u16) -> &PathMonitorTx {
        self.monitor_tx.shared(usize::from(monitor))
    }

    fn monitor_rx(&self, monitor: u16) -> &PathMonitorRx {
        self.monitor_rx.shared(usize::from(monitor))
    }

    fn latch(&self, path: u16) -> &SuspectLatch {
        self.latches.shared(usize::from(path))
    }

    fn flow_samples(&self) -> impl Iterator<Item = &FlowSample> {
        self.flow_samples.iter()
    }

    fn reply_count(&self, backend: u16) -> u64 {
        self.counters.backend(backend)[usize::from(REPLY_COUNTER)].packets
    }

    fn rows(&self) -> usize {
        self.tracked.count
    }

    fn tracked_path(&self, row: usize) -> TrackedPath {
        TrackedPath::of(self.tracked.shared(row).load())
    }

    fn set_tracked_path(&self, row: usize, tracked_path: TrackedPath) {
        self.tracked.shared(row).store(tracked_path.word());
    }
}
