//! The maps of path monitoring, mapped into memory, because the heartbeat sender writes them every few milliseconds.

use std::path::Path as FilePath;

use aya::maps::{Array, MapData};
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::path_liveness;
use redirector_ebpf::tables::client_sequence::SequenceCell;
use redirector_ebpf::tables::liveness::{REMEMBERED, SuspectLatch, slot};
use redirector_ebpf::tables::passive_check::{PathTcpStats, SynRecord};
use redirector_ebpf::tables::path_monitor::{MONITORS, PathMonitorConfig, PathMonitorRx, PathMonitorTx, TrackedPath};
use redirector_tables::error::MapsError;
use redirector_tables::tcp_counts::Counts;

use crate::bpf::mmap::Mapped;
use crate::bpf::pinned::{open_array, read, written};

/// State of path monitoring: configuration, heartbeat counters, the results of the kernel timer, and TCP statistics.
pub struct PathMaps {
    config: Array<MapData, PathMonitorConfig>,
    monitor_tx: Mapped<PathMonitorTx>,
    monitor_rx: Mapped<PathMonitorRx>,
    tracked: Mapped<SharedU64>,
    latches: Mapped<SuspectLatch>,
    tcp_stats: Mapped<[PathTcpStats; 4]>,
    syn_records: Array<MapData, u64>,
    sequence_cells: Mapped<SequenceCell>,
}

impl PathMaps {
    /// Opens the maps that are pinned in `directory`.
    ///
    /// # Errors
    /// Fails if a map is not pinned there, is smaller than this version needs, or cannot be mapped into memory.
    pub fn open(directory: &FilePath) -> Result<Self, MapsError> {
        Ok(Self {
            config: open_array(directory, "MONITOR_CONF")?,
            monitor_tx: Mapped::of_size(directory, "MONITOR_TX", MONITORS)?,
            monitor_rx: Mapped::of_size(directory, "MONITOR_RX", MONITORS)?,
            tracked: Mapped::open(directory, "TRACKED_PATHS")?,
            latches: Mapped::open(directory, "PATH_LATCHES")?,
            tcp_stats: Mapped::open(directory, "PATH_TCP_STATS")?,
            syn_records: open_array(directory, "RECENT_SYNS")?,
            sequence_cells: Mapped::open(directory, "CLIENT_SEQS")?,
        })
    }

    /// Returns the configuration of path monitors.
    ///
    /// # Errors
    /// [`MapsError::Use`] if the kernel rejects the lookup.
    pub fn monitor_config(&self) -> Result<PathMonitorConfig, MapsError> {
        self.config.get(&0, 0).map_err(read("MONITOR_CONF"))
    }

    /// Writes the configuration of path monitors.
    ///
    /// # Errors
    /// [`MapsError::Use`] if the kernel rejects the write.
    pub fn set_monitor_config(&mut self, config: &PathMonitorConfig) -> Result<(), MapsError> {
        self.config.set(0, config, 0).map_err(written("MONITOR_CONF"))
    }

    /// Returns the counters of sent heartbeats.
    pub fn monitor_tx(&self, monitor: u16) -> &PathMonitorTx {
        self.monitor_tx.shared(usize::from(monitor))
    }

    /// Returns the record of received heartbeats.
    pub fn monitor_rx(&self, monitor: u16) -> &PathMonitorRx {
        self.monitor_rx.shared(usize::from(monitor))
    }

    /// Returns a path's suspect latch.
    pub fn latch(&self, path: u16) -> &SuspectLatch {
        self.latches.shared(usize::from(path))
    }

    /// Returns the TCP statistics of a backend's path since the data plane was loaded. `rank` is the path's position.
    pub fn tcp_stats(&self, backend: u16, rank: u8) -> Counts {
        let of_rank = &self.tcp_stats.shared(usize::from(backend))[usize::from(rank & 3)];
        Counts { syns: of_rank.syns.load(), retransmits: of_rank.retransmits.load(), resets: of_rank.resets.load() }
    }

    /// Returns the recent SYNs that retransmissions are recognised by, with their cells.
    pub fn syn_records(&self) -> impl Iterator<Item = Result<(u32, SynRecord), MapsError>> + '_ {
        let syn_records = (0..).zip(self.syn_records.iter());
        syn_records.map(|(cell, word)| Ok((cell, SynRecord::from(word.map_err(read("RECENT_SYNS"))?))))
    }

    /// Returns a cell with the sequence numbers of a client whose backend drains or has failed.
    pub fn sequence_cell(&self, index: u32) -> Option<&SequenceCell> {
        self.sequence_cells.get(index as usize)
    }

    /// Returns the capacity of the list of tracked paths.
    pub fn rows(&self) -> usize {
        self.tracked.count
    }

    /// Returns an entry of the list of tracked paths.
    pub fn tracked_path(&self, row: usize) -> TrackedPath {
        TrackedPath::of(self.tracked.shared(row).load())
    }

    /// Writes an entry of the list of tracked paths.
    pub fn set_tracked_path(&self, row: usize, tracked_path: TrackedPath) {
        self.tracked.shared(row).store(tracked_path.word());
    }

    /// Returns an alive epoch greater than the path's latched epoch and its last one.
    pub fn next_alive_epoch(&self, path: u16, last: u32) -> u32 {
        (self.latch(path).alive_epoch.load() as u32).max(last).wrapping_add(1).max(1)
    }

    /// Returns whether enough heartbeats in a row timed out to suspect the monitor's paths.
    pub fn is_timed_out(&self, monitor: u16, now: u64) -> bool {
        path_liveness::is_timed_out(self.monitor_tx(monitor), self.monitor_rx(monitor), now)
    }

    /// Returns how many heartbeats in a row got a reply, up to the last one whose reply is due. `None` if there never
    /// was a reply.
    pub fn streak(&self, monitor: u16, now: u64) -> Option<u32> {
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
