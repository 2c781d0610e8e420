//! Pauses some of the agent's own work under load, by the same shed level as for packets.
//!
//! The level is global for the process, since a log line does not know which node it belongs to.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

/// Kinds of work of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Log lines below warnings, and packet traces.
    Logs,
    /// Histograms of heartbeat round trips and gaps.
    Statistics,
    /// Full flow sync at full speed. Changes of flows are always sent at once.
    Resynchronisation,
}

static LEVEL: AtomicU8 = AtomicU8::new(0);

/// Sets the shed level of this process.
pub(crate) fn set_level(level: u8) {
    LEVEL.store(level, Relaxed);
}

/// Returns whether this work continues at the current shed level.
pub fn is_allowed(work: Work) -> bool {
    let level = LEVEL.load(Relaxed);
    match work {
        Work::Logs => level < 1,
        Work::Statistics => level < 2,
        Work::Resynchronisation => level < 3,
    }
}
