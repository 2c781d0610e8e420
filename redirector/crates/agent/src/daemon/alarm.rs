//! The event loop's timer, a timerfd. A tokio timer would wake the loop twice for most ticks: the first wakeup only
//! moves the entry to a finer level of the timer wheel.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use redirector_base::clock::timespec;
use redirector_base::net::socket::register;
use redirector_types::time::Time;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime};
use tokio::io::unix::AsyncFd;

/// A timer of the kernel: see `timerfd_create(2)`.
pub(super) struct Alarm(AsyncFd<OwnedFd>);

impl Alarm {
    pub(super) fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        register(timer).map(Self)
    }

    /// Sleeps until `time`. It may return early once after a sleep that was cancelled.
    pub(super) async fn sleep_until(&self, time: Time) -> io::Result<()> {
        // Zero would disarm the timer.
        let it_value = timespec(Duration::from_nanos(time.as_nanos().max(1)));
        let once = Itimerspec { it_value, it_interval: timespec(Duration::ZERO) };
        timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::ABSTIME, &once)?;
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}
