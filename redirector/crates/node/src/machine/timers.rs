//! The periodic timers of a node. Only the tick wakes the agent, and the others fire with it.

use std::time::Duration;

use redirector_types::time::Time;

/// Interval of the tick, which sends the keepalive to XDP, and checks peers and backends.
pub const TICK_INTERVAL: Duration = Duration::from_millis(40);

/// A timer keeps its phase if it fires at most this late. Otherwise each wake-up's latency would lower its rate.
const JITTER: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Every [`TICK_INTERVAL`].
    Tick,
    /// Twice a second: audits, drains and checks of counters.
    Check,
    /// Every five seconds: retries, and whatever a lost event has left undone.
    Repair,
    /// Every second: verifies the MAC addresses of next hops. That is also the time that they have for a reply.
    Verify,
    /// Every 20 seconds: refreshes the next hops that the kernel does not refresh itself.
    Refresh,
}

impl Timer {
    pub(super) const ALL: [Self; 5] = [Self::Tick, Self::Check, Self::Repair, Self::Verify, Self::Refresh];

    fn interval(self) -> Duration {
        match self {
            Self::Tick => TICK_INTERVAL,
            Self::Check => Duration::from_millis(500),
            Self::Repair => Duration::from_secs(5),
            Self::Verify => Duration::from_secs(1),
            Self::Refresh => Duration::from_secs(20),
        }
    }
}

/// When each timer fires next. At first, all are due.
#[derive(Default)]
pub(super) struct Timers([Time; Timer::ALL.len()]);

impl Timers {
    pub(super) fn next_due(&self) -> Time {
        self.0[Timer::Tick as usize]
    }

    /// Returns whether a timer is due, and restarts it if so. Missed periods are not made up for.
    pub(super) fn expire(&mut self, timer: Timer, now: Time) -> bool {
        let due = &mut self.0[timer as usize];
        if now < *due {
            return false;
        }
        let tolerance = if timer == Timer::Tick { JITTER } else { TICK_INTERVAL + JITTER };
        let start = if now - *due <= tolerance { *due } else { now };
        *due = start + timer.interval();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_keeps_its_rate_and_skips_missed_periods() {
        let mut timers = Timers::default();
        let mut times = vec![1000, 1039, 1043, 1080, 1500, 1501, 1539, 1540];
        times.retain(|ms| timers.expire(Timer::Tick, Time::from_millis(*ms)));
        assert_eq!(times, [1000, 1043, 1080, 1500, 1540]);
    }

    #[test]
    fn slower_timer_keeps_its_rate_on_the_ticks() {
        let mut timers = Timers::default();
        let checks = (1000..=3000).step_by(40).filter(|ms| timers.expire(Timer::Check, Time::from_millis(*ms)));
        assert_eq!(checks.collect::<Vec<_>>(), [1000, 1520, 2000, 2520, 3000]);
    }
}
