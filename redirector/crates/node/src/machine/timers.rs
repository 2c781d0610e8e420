//! The periodic timers of a node.

use std::time::Duration;

use redirector_types::time::Time;

/// Interval of the tick, which sends the keepalive to XDP, and checks peers and backends.
pub const TICK_INTERVAL: Duration = Duration::from_millis(40);

/// A timer keeps its phase if it fires at most this late. Otherwise each wake-up's latency would lower its rate.
const JITTER: Duration = Duration::from_millis(5);

/// A periodic timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Every [`TICK_INTERVAL`].
    Tick,
    /// Twice a second: audits, drains and checks of counters.
    Check,
    /// Every five seconds: retries, and whatever a lost event has left undone.
    Repair,
}

impl Timer {
    pub(super) const ALL: [Self; 3] = [Self::Tick, Self::Check, Self::Repair];

    fn interval(self) -> Duration {
        match self {
            Self::Tick => TICK_INTERVAL,
            Self::Check => Duration::from_millis(500),
            Self::Repair => Duration::from_secs(5),
        }
    }
}

/// When each timer fires next. At first, all are due.
#[derive(Default)]
pub(super) struct Timers([Time; Timer::ALL.len()]);

impl Timers {
    pub(super) fn next_due(&self) -> Time {
        self.0.into_iter().min().unwrap_or_default()
    }

    /// Returns whether a timer is due, and restarts it if so. Missed periods are not made up for.
    pub(super) fn expire(&mut self, timer: Timer, now: Time) -> bool {
        let due = &mut self.0[timer as usize];
        if now < *due {
            return false;
        }
        let start = if now - *due <= JITTER { *due } else { now };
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
}
