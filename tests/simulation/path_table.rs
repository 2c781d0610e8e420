//! The kernel timer's list of paths. It outlasts an agent. Simulated paths have no heartbeats, so only the agent takes
//! them out, and the list needs only those that are out.

use std::collections::BTreeMap;

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::path_liveness::{PathLivenessTables, update_alive_bit};
use redirector_ebpf::tables::liveness::SuspectLatch;
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::path_monitor::{NO_MONITOR, PathMonitorRx, PathMonitorTx, TrackedPath};
use redirector_node::path_health::checked_path::CheckedPath;
use redirector_node::path_health::path_set::{PathChange, PathHost, PathSignals};
use redirector_policy::backend::check_result::PathFault;
use redirector_types::time::Time;

/// The paths that the agent does not mark alive.
#[derive(Default)]
pub(crate) struct PathTable {
    out: BTreeMap<u16, OutPath>,
    /// The paths that the agent has marked alive since the timer's last round.
    marked_alive: Vec<u16>,
}

/// The entries of one path in the timer's maps.
#[derive(Default)]
struct OutPath {
    tracked: SharedU64,
    latch: SuspectLatch,
    alive_word: SharedU64,
}

impl OutPath {
    fn new(path: u16) -> Self {
        let entries = Self::default();
        entries.tracked.store(TrackedPath { path, monitor: NO_MONITOR, has_no_carrier: false, alive_epoch: 0 }.word());
        entries.alive_word.store(alive::ON);
        entries
    }
}

impl PathLivenessTables for OutPath {
    fn tracked_path(&self, _: u32) -> Option<&SharedU64> {
        Some(&self.tracked)
    }

    fn path_latch(&self, _: u16) -> Option<&SuspectLatch> {
        Some(&self.latch)
    }

    fn path_alive_word(&self, _: u16) -> Option<&SharedU64> {
        Some(&self.alive_word)
    }

    fn monitor_tx(&self, _: u16) -> Option<&PathMonitorTx> {
        None
    }

    fn monitor_rx(&self, _: u16) -> Option<&PathMonitorRx> {
        None
    }
}

impl PathTable {
    /// Returns why a path is out, if it is.
    pub(crate) fn fault(&self, id: u16) -> Option<PathFault> {
        PathFault::from_number(self.out.get(&id)?.latch.why.load())
    }

    pub(crate) fn mark_alive(&mut self, id: u16) {
        self.out.remove(&id);
        self.marked_alive.push(id);
    }

    /// Stops tracking the other paths. As in the kernel, they keep their last alive words.
    pub(crate) fn keep_only(&mut self, is_tracked: impl Fn(u16) -> bool) {
        self.out.retain(|id, _| is_tracked(*id));
    }

    /// Runs a round of the timer. `paths_off` has the alive words that packets read.
    pub(crate) fn run_timer(&mut self, paths_off: &mut BTreeMap<u16, u64>, now: u64) {
        for id in self.marked_alive.drain(..) {
            paths_off.remove(&id);
        }
        for (&id, path) in &self.out {
            update_alive_bit(path, 0, now, true);
            paths_off.insert(id, path.alive_word.load());
        }
    }
}

impl<P> PathHost<P, ()> for PathTable {
    fn signals(&self, id: u16, (): &(), _: impl Fn(u16) -> bool, _: Time) -> PathSignals {
        PathSignals { on: !self.out.contains_key(&id), carrier: true, ..PathSignals::default() }
    }

    fn apply(&mut self, id: u16, path: &mut CheckedPath<P, ()>, _: PathChange) {
        match path.health.why {
            Some(why) if !path.health.admitted => {
                self.out.entry(id).or_insert_with(|| OutPath::new(id)).latch.why.store(why as u64);
            }
            _ => self.mark_alive(id),
        }
    }
}
