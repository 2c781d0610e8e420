//! A kernel timer that ends this process, also while it is stopped or all its threads hang.

use std::time::Duration;
use std::{io, mem, ptr};

use redirector_types::time::Time;
use rustix::time::{ClockId, clock_gettime};

use crate::checked;
use crate::clock::TimeExt as _;

/// Sends SIGKILL to this process at a deadline. It also counts the time in which the host is suspended.
#[derive(Debug)]
pub struct KillTimer(libc::timer_t);

impl KillTimer {
    /// Creates a timer without a deadline.
    pub fn new() -> io::Result<Self> {
        let mut timer = ptr::null_mut();
        // SAFETY: all bytes zero is a valid `sigevent`, and both pointers are valid for the call.
        checked(unsafe {
            let mut event: libc::sigevent = mem::zeroed();
            event.sigev_notify = libc::SIGEV_SIGNAL;
            event.sigev_signo = libc::SIGKILL;
            libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut timer)
        })?;
        Ok(Self(timer))
    }

    /// Replaces the deadline. A deadline in the past kills the process at once, and `None` disarms the timer.
    pub fn set(&self, deadline: Option<Time>) -> io::Result<()> {
        let at = deadline.map_or(Duration::ZERO, |deadline| {
            // A delay between reading the two clocks only makes the deadline earlier.
            let boot = clock_gettime(ClockId::Boottime);
            let suspended = Duration::new(boot.tv_sec as u64, boot.tv_nsec as u32).saturating_sub(Time::ZERO.elapsed());
            // A value of zero would disarm the timer.
            (deadline + suspended - Time::ZERO).max(Duration::from_nanos(1))
        });
        let value = libc::itimerspec {
            it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: libc::timespec { tv_sec: at.as_secs() as _, tv_nsec: at.subsec_nanos().into() },
        };
        // SAFETY: the timer exists, and `value` is valid for the call.
        checked(unsafe { libc::timer_settime(self.0, libc::TIMER_ABSTIME, &raw const value, ptr::null_mut()) })
            .map(drop)
    }
}

impl Drop for KillTimer {
    fn drop(&mut self) {
        // SAFETY: the timer exists, and is not used again.
        unsafe { libc::timer_delete(self.0) };
    }
}
