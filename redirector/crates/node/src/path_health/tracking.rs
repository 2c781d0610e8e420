//! A path's row in the map from which the kernel timer sets the alive bits of paths.

use redirector_ebpf::tables::path_monitor::{NO_MONITOR, TrackedPath};
use redirector_tables::paths::PathTables;

/// How the kernel timer tracks a path.
pub(super) struct Tracking {
    pub(super) path: u16,
    pub(super) row: usize,
    /// The agent writes a new epoch to mark the path alive, and 0 to take it out. The timer suspects a path by copying
    /// its epoch to the path's latch.
    pub(super) alive_epoch: u32,
    pub(super) monitor: Option<u16>,
    pub(super) interface: u8,
    /// See [`TrackedPath::is_bypassed`].
    pub(super) is_bypassed: bool,
}

impl Tracking {
    /// Returns whether the agent has marked the path alive, and the timer has not suspected it since.
    pub(super) fn is_on(&self, maps: &impl PathTables) -> bool {
        self.alive_epoch != 0 && maps.latch(self.path).alive_epoch.load() != u64::from(self.alive_epoch)
    }

    pub(super) fn write(&self, maps: &impl PathTables, interfaces_without_carrier: &[u8]) {
        let entry = TrackedPath {
            path: self.path,
            monitor: self.monitor.unwrap_or(NO_MONITOR),
            has_no_carrier: interfaces_without_carrier.contains(&self.interface),
            is_bypassed: self.is_bypassed,
            alive_epoch: self.alive_epoch,
        };
        maps.set_tracked_path(self.row, entry);
    }
}
