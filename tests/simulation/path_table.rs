//! The maps of path monitoring in memory, and the kernel timer's rounds on them. They outlast an agent.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::path_liveness::{PathLivenessTables, update_alive_bit};
use redirector_ebpf::tables::FlowSample;
use redirector_ebpf::tables::liveness::{SuspectLatch, slot};
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::path_monitor::{PathMonitorConfig, PathMonitorRx, PathMonitorTx, TrackedPath};
use redirector_tables::error::MapsError;
use redirector_tables::paths::PathTables;

/// All ids of paths, backends and path monitors in a run are below this.
const IDS: usize = 1024;

/// Cells of the passive check. Reading as many as the kernel has would slow each run down.
const SAMPLES: usize = 2048;

/// A handle of the maps. The agent and the timer each have one.
#[derive(Clone)]
pub struct PathTable {
    config: Rc<Cell<PathMonitorConfig>>,
    entries: Rc<[Entries]>,
    flow_samples: Arc<[FlowSample]>,
}

/// The entries of all maps at one index.
#[derive(Default)]
struct Entries {
    tracked: SharedU64,
    latch: SuspectLatch,
    alive_word: SharedU64,
    tx: PathMonitorTx,
    rx: PathMonitorRx,
    replies: Cell<u64>,
}

impl PathTable {
    /// Creates empty maps, and lets the pipeline count in them.
    pub(crate) fn new(memory: &mut MemoryTables) -> Self {
        memory.flow_samples = (0..SAMPLES).map(|_| FlowSample::default()).collect();
        Self {
            config: Rc::default(),
            entries: (0..IDS).map(|_| Entries::default()).collect(),
            flow_samples: memory.flow_samples.clone(),
        }
    }

    /// Records a reply to the last heartbeat of a path monitor.
    pub(crate) fn record_reply(&self, monitor: u16, now: u64) {
        let Entries { tx, rx, .. } = self.at(monitor);
        rx.answered.store(tx.sequence.load());
        rx.at.store(now);
        slot(&rx.times, tx.sequence.load()).store(now);
    }

    /// Counts a translated reply of a backend.
    pub(crate) fn count_reply(&self, backend: u16) {
        self.at(backend).replies.update(|count| count + 1);
    }

    /// Runs a round of the timer, and copies the alive words to the tables that packets read.
    pub(crate) fn run_timer(&self, memory: &mut MemoryTables, can_suspect: bool, now: u64) {
        memory.monitor_rules = self.config.get();
        for row in 0..memory.monitor_rules.paths {
            let path = PathTables::tracked_path(self, row as usize).path;
            update_alive_bit(self, row, now, can_suspect);
            match self.at(path).alive_word.load() {
                alive::ON => memory.paths_off.remove(&path),
                word => memory.paths_off.insert(path, word),
            };
        }
    }

    fn at(&self, id: u16) -> &Entries {
        &self.entries[usize::from(id)]
    }
}

impl PathLivenessTables for PathTable {
    fn tracked_path(&self, row: u32) -> Option<&SharedU64> {
        Some(&self.entries[row as usize].tracked)
    }

    fn path_latch(&self, path: u16) -> Option<&SuspectLatch> {
        Some(&self.at(path).latch)
    }

    fn path_alive_word(&self, path: u16) -> Option<&SharedU64> {
        Some(&self.at(path).alive_word)
    }

    fn monitor_tx(&self, monitor: u16) -> Option<&PathMonitorTx> {
        Some(&self.at(monitor).tx)
    }

    fn monitor_rx(&self, monitor: u16) -> Option<&PathMonitorRx> {
        Some(&self.at(monitor).rx)
    }
}

impl PathTables for PathTable {
    fn set_monitor_config(&mut self, config: &PathMonitorConfig) -> Result<(), MapsError> {
        self.config.set(*config);
        Ok(())
    }

    fn monitor_tx(&self, monitor: u16) -> &PathMonitorTx {
        &self.at(monitor).tx
    }

    fn monitor_rx(&self, monitor: u16) -> &PathMonitorRx {
        &self.at(monitor).rx
    }

    fn latch(&self, path: u16) -> &SuspectLatch {
        &self.at(path).latch
    }

    fn flow_samples(&self) -> impl Iterator<Item = &FlowSample> {
        self.flow_samples.iter()
    }

    fn reply_count(&self, backend: u16) -> u64 {
        self.at(backend).replies.get()
    }

    fn rows(&self) -> usize {
        IDS
    }

    fn tracked_path(&self, row: usize) -> TrackedPath {
        TrackedPath::of(self.entries[row].tracked.load())
    }

    fn set_tracked_path(&self, row: usize, tracked_path: TrackedPath) {
        self.entries[row].tracked.store(tracked_path.word());
    }
}
