//! Real-time priority and timers for measuring threads.

use std::time::Duration;

use redirector_base::{clock, real_time};

/// Above all normal threads, below the kernel's own real-time threads.
const PRIORITY: i32 = 10;

/// Gives this thread real-time priority (SCHED_FIFO). Returns whether the kernel permitted it.
pub(super) fn set_realtime_priority() -> bool {
    real_time::set_priority(PRIORITY).is_ok()
}

pub(super) fn now() -> Duration {
    Duration::from_nanos(clock::now())
}

/// Sleeps until a time of the monotonic clock. If a signal ends the sleep early, a packet is just sent early.
pub(super) fn sleep_until(due: Duration) {
    clock::sleep_until(due.as_nanos() as u64);
}
