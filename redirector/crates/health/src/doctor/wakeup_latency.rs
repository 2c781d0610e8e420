//! Measures how late timers fire on this host, which limits the precision of heartbeats.

use std::time::Duration;

use hdrhistogram::Histogram;
use redirector_base::clock::{now, sleep_until};
use redirector_base::proc::CpuTime;
use redirector_base::real_time::be_real_time;
use redirector_config::HeartbeatTiming;
use serde::{Deserialize, Serialize};

const SLEEPS: u32 = 200;
const SLEEP_NS: u64 = 1_000_000;
/// Upper limit of the histogram, in microseconds.
const LATE_MAX_US: u64 = 10_000_000;
/// With a higher share of stolen CPU time, short heartbeat timeouts always caused false suspicions in tests.
const STEAL_PERCENT_MAX: f64 = 0.5;

/// How late a thread wakes up from 200 sleeps of one millisecond, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct WakeupLatency {
    pub p50_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
    /// Whether the thread had real-time priority.
    pub realtime: bool,
    /// Percentage of CPU time that the hypervisor gave to other virtual machines during the measurement.
    pub steal_percent: f64,
}

impl WakeupLatency {
    /// Returns whether this host can send and respond to heartbeats of this interval in time, so that peers do not
    /// suspect it falsely after `multiplier` missed ones.
    pub(crate) fn fits(&self, interval: Duration, multiplier: u32) -> bool {
        let tolerates_steal = interval >= HeartbeatTiming::STANDARD.interval;
        self.realtime
            && (tolerates_steal || self.steal_percent < STEAL_PERCENT_MAX)
            && Duration::from_micros(self.p99_us) <= interval / 2
            && Duration::from_micros(self.max_us) <= interval * multiplier / 2
    }

    /// Measures on the calling thread. Raises it to real-time priority, if permitted, and leaves it there.
    pub(super) fn measure() -> Option<Self> {
        let realtime = be_real_time().is_ok();
        let mut late = Histogram::<u64>::new_with_max(LATE_MAX_US, 3).ok()?;
        let before = CpuTime::now();
        let mut due = now();
        for _ in 0..SLEEPS {
            due += SLEEP_NS;
            sleep_until(due);
            late.saturating_record(now().saturating_sub(due) / 1000);
        }
        let steal_percent = match (before, CpuTime::now()) {
            (Ok(before), Ok(after)) => after.stolen_since(before),
            _ => 0.0,
        };
        let p50_us = late.value_at_quantile(0.5);
        let p99_us = late.value_at_quantile(0.99);
        Some(Self { p50_us, p99_us, max_us: late.max(), realtime, steal_percent })
    }
}
