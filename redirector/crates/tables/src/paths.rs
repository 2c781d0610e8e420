//! Access to the maps that monitor paths to backends. Alive epochs and latches work as [for peers](crate::liveness).

use redirector_ebpf::path_liveness;
use redirector_ebpf::tables::FlowSample;
use redirector_ebpf::tables::liveness::{REMEMBERED, SuspectLatch, slot};
use redirector_ebpf::tables::path_monitor::{PathMonitorConfig, PathMonitorRx, PathMonitorTx, TrackedPath};

use crate::error::MapsError;

/// The kernel timer's list of paths, their heartbeats, and their sampled flows.
pub trait PathTables {
    /// Writes the configuration of path monitors.
    fn set_monitor_config(&mut self, config: &PathMonitorConfig) -> Result<(), MapsError>;

    /// Returns the counters of sent heartbeats.
    fn monitor_tx(&self, monitor: u16) -> &PathMonitorTx;

    /// Returns the record of received heartbeats.
    fn monitor_rx(&self, monitor: u16) -> &PathMonitorRx;

    /// Returns a path's suspect latch.
    fn latch(&self, path: u16) -> &SuspectLatch;

    /// Returns all cells of the passive check.
    fn flow_samples(&self) -> impl Iterator<Item = &FlowSample>;

    /// Returns how many replies of a backend this node has translated.
    fn reply_count(&self, backend: u16) -> u64;

    /// Returns the capacity of the list of tracked paths.
    fn rows(&self) -> usize;

    /// Returns an entry of the list of tracked paths.
    fn tracked_path(&self, row: usize) -> TrackedPath;

    /// Writes an entry of the list of tracked paths.
    fn set_tracked_path(&self, row: usize, tracked_path: TrackedPath);

    /// Returns an alive epoch greater than the path's latched epoch and its last one.
    fn next_alive_epoch(&self, path: u16, last: u32) -> u32 {
        (self.latch(path).alive_epoch.load() as u32).max(last).wrapping_add(1).max(1)
    }

    /// Returns whether enough heartbeats in a row timed out to suspect the monitor's paths.
    fn is_timed_out(&self, monitor: u16, now: u64) -> bool {
        path_liveness::is_timed_out(self.monitor_tx(monitor), self.monitor_rx(monitor), now)
    }

    /// Returns how many heartbeats in a row got a reply, up to the last one whose reply is due. `None` if there never
    /// was a reply.
    fn streak(&self, monitor: u16, now: u64) -> Option<u32> {
        let tx = self.monitor_tx(monitor);
        let rx = self.monitor_rx(monitor);
        let last = tx.sequence.load();
        let answered = rx.answered.load();
        if answered == 0 {
            return None;
        }
        let is_due = |number: &u64| now.saturating_sub(tx.time(*number)) >= tx.reply_timeout_ns.load();
        let is_answered = |number: &u64| {
            let sent_at = tx.time(*number);
            sent_at != 0 && slot(&rx.times, *number).load() >= sent_at
        };
        let oldest = last.saturating_sub(REMEMBERED as u64 - 1).max(1);
        let counted = (oldest..=last).rev().skip_while(|number| !is_due(number) && !is_answered(number));
        Some(counted.take_while(is_answered).count() as u32)
    }
}
