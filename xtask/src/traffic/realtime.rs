//! Real-time priority and timers for measuring threads, and the CPU time that the hypervisor took.

use std::time::Duration;
use std::{fs, io};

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

/// CPU time since boot, in clock ticks.
#[derive(Clone, Copy, Debug)]
pub struct CpuTime {
    all: u64,
    idle: u64,
    pub(crate) stolen: u64,
}

impl CpuTime {
    /// Reads it from /proc/stat.
    pub fn now() -> io::Result<Self> {
        Self::parse(&fs::read_to_string("/proc/stat")?).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(text: &str) -> Option<Self> {
        let words = text.lines().next()?.strip_prefix("cpu ")?.split_ascii_whitespace();
        // user, nice, system, idle, iowait, irq, softirq, steal; then guest times, which the first two include
        let ticks = words.take(8).map(str::parse).collect::<Result<Vec<u64>, _>>().ok()?;
        Some(Self { all: ticks.iter().sum(), idle: ticks.get(3)? + ticks.get(4)?, stolen: *ticks.get(7)? })
    }

    /// Returns the time for which all CPUs together have worked since `before`.
    pub fn busy_since(self, before: Self) -> Duration {
        let busy = |time: Self| time.all - time.idle - time.stolen;
        // A tick of /proc/stat is 10 ms, whatever the kernel's own tick is.
        Duration::from_millis(10 * busy(self).saturating_sub(busy(before)))
    }

    /// Returns the share of CPU time since `before` that the hypervisor gave to other guests, in per cent.
    pub fn stolen_since(self, before: Self) -> f64 {
        match self.all.saturating_sub(before.all) {
            0 => 0.0,
            all => 100.0 * self.stolen.saturating_sub(before.stolen) as f64 / all as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_is_relative_to_total_time() {
        let before = CpuTime::parse("cpu  10 0 10 70 0 0 0 10 5 5\ncpu0 1\n").unwrap();
        let after = CpuTime::parse("cpu  20 0 20 130 0 0 0 30 5 5\n").unwrap();
        assert_eq!((before.all, after.all), (100, 200));
        assert_eq!(after.busy_since(before), Duration::from_millis(200));
        assert!((after.stolen_since(before) - 20.0).abs() < 1e-9);
        assert!(before.stolen_since(before).abs() < 1e-9);
        for damaged in ["", "cpu 1 2", "cpu a b c d e f g h", "intr 1"] {
            assert!(CpuTime::parse(damaged).is_none(), "{damaged:?}");
        }
    }
}
