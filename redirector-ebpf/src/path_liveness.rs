//! Decides which paths are alive. The kernel timer runs these functions on the requests sent and the replies received.
//!
//! A path becomes suspect if a configured number of requests in a row get no reply, or if its interface has no carrier.
//! Detection is paused in a late round, and while this node's agent sends no requests. Unlike with nodes, many paths
//! may become suspect at once: a failed fabric takes down all of its paths.
//!
//! A suspect path stays suspect until the agent writes a new alive epoch. A path monitor that never received a reply
//! suspects nothing, since the far end may not support heartbeats.

use crate::atomic::SharedU64;
use crate::tables::liveness::SuspectLatch;
use crate::tables::path::alive;
use crate::tables::path_monitor::{NO_MONITOR, PathMonitorRx, PathMonitorTx, TrackedPath};

/// The tables that the check reads and writes.
pub trait PathLivenessTables {
    /// A [`TrackedPath`], by its position in the list.
    fn tracked_path(&self, position: u32) -> Option<&SharedU64>;
    /// The suspect latch of a path.
    fn path_latch(&self, path: u16) -> Option<&SuspectLatch>;
    /// The alive word of a path.
    fn path_alive_word(&self, path: u16) -> Option<&SharedU64>;
    /// Requests sent over a path monitor.
    fn monitor_tx(&self, monitor: u16) -> Option<&PathMonitorTx>;
    /// Replies received over a path monitor.
    fn monitor_rx(&self, monitor: u16) -> Option<&PathMonitorRx>;
}

/// Whether enough requests over a path monitor are without a reply, and the timeout has passed.
#[inline(always)]
pub fn is_timed_out(tx: &PathMonitorTx, rx: &PathMonitorRx, now: u64) -> bool {
    let sequence = tx.sequence.load();
    let answered = rx.answered.load();
    let multiplier = tx.multiplier.load();
    if answered == 0 || multiplier == 0 || sequence < answered || sequence - answered < multiplier {
        return false;
    }

    // Without the fence, this CPU could see a new request's number with an old request's time, and time it out.
    tx.sequence.fence();
    let first = tx.time(answered + 1);
    let last = tx.time(answered + multiplier);
    let interval = tx.interval.load();
    let reply_timeout_ns = tx.reply_timeout_ns.load();
    now.saturating_sub(first) >= (multiplier - 1) * interval + reply_timeout_ns
        && now.saturating_sub(last) >= reply_timeout_ns
}

/// Updates the alive word of a path. Suspects the path if its path monitor has timed out and `can_suspect` is set.
#[inline(always)]
pub fn update_alive_bit<T: PathLivenessTables>(tables: &T, position: u32, now: u64, can_suspect: bool) -> Option<()> {
    let TrackedPath { path, monitor, has_no_carrier, is_bypassed, alive_epoch } =
        TrackedPath::of(tables.tracked_path(position)?.load());
    if path == 0 {
        return Some(());
    }

    let latch = tables.path_latch(path)?;
    let alive_word = tables.path_alive_word(path)?;
    let mut is_alive = alive_epoch != 0 && latch.alive_epoch.load() != u64::from(alive_epoch);
    if is_alive && can_suspect {
        let has_failed = has_no_carrier
            || monitor != NO_MONITOR && is_timed_out(tables.monitor_tx(monitor)?, tables.monitor_rx(monitor)?, now);
        if has_failed {
            latch.at.store(now);
            // The agent reads the time after it has seen the epoch.
            latch.alive_epoch.fence();
            latch.alive_epoch.store(u64::from(alive_epoch));
            is_alive = false;
        }
    }

    let before = alive_word.load();
    if !is_alive && before == alive::ON {
        latch.at.store(now);
    }

    let next = match before {
        _ if is_alive => alive::ON,
        _ if has_no_carrier => alive::UNPLUGGED,
        _ if is_bypassed => alive::BYPASSED,
        _ => alive::OFF,
    };
    // Does not write an unchanged value, since packets read the same cache line.
    if before != next {
        alive_word.store(next);
    }
    Some(())
}
