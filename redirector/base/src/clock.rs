//! The monotonic clock, which XDP uses too.

use std::time::Duration;

/// Returns the monotonic time in nanoseconds, from the clock that XDP uses.
pub fn now() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: a valid pointer for the result; the clock exists on every Linux.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Sleeps until a monotonic time in nanoseconds. A signal can end the sleep early.
pub fn sleep_until(time: u64) {
    let time = Duration::from_nanos(time);
    let until = libc::timespec { tv_sec: time.as_secs() as i64, tv_nsec: i64::from(time.subsec_nanos()) };
    // SAFETY: `until` outlives the call, and a null pointer is allowed for the remaining time.
    unsafe {
        libc::clock_nanosleep(libc::CLOCK_MONOTONIC, libc::TIMER_ABSTIME, &raw const until, std::ptr::null_mut());
    }
}
