//! Measures the capacity of this host from its live traffic: the packets per second at which the busiest CPU would be
//! full.
//!
//! This includes the driver and interrupts, which a benchmark of the XDP program alone does not. It assumes that twice
//! the packets take twice the CPU time, on the same CPUs. So the result is more accurate on a busy host.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redirector_base::file::{self, PUBLIC};
use redirector_base::proc::CpuTime;
use redirector_base::wall_clock::wall_clock_ms;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

/// Minimum load of the busiest CPU for a result, in per cent.
const MIN_CPU_SHARE: f64 = 5.0;

/// Maximum steal time for a result, in per cent.
const MAX_STEAL: f64 = 10.0;

/// Maximum size of the file in bytes.
const MAX_FILE_BYTES: u64 = 4096;

/// Version of the file format: see [`file::seal`].
const FORMAT: &str = "1";

/// Counters at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    /// When they were read.
    pub at: Time,
    pub packets: u64,
    /// The time of each CPU.
    pub cpus: Vec<CpuTime>,
}

/// The measured capacity of a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Capacity {
    /// Packets per second at which the busiest CPU would be full.
    pub packets_per_second: u64,
    /// Time of the measurement by the wall clock, in milliseconds since 1970.
    pub at_ms: u64,
    /// Duration of the measurement.
    pub seconds: f64,
    /// Packets per second received during the measurement.
    pub seen_per_second: u64,
    /// Share of the busiest CPU's time in soft interrupts, in per cent.
    pub softirq_percent: f64,
    /// Steal time of all CPUs, in per cent.
    pub steal_percent: f64,
    /// The interfaces whose packets were counted.
    pub interfaces: Vec<String>,
}

/// Why the capacity cannot be measured.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CapacityError {
    /// There was too little traffic.
    #[error(
        "too little traffic: {packets} packets per second kept the busiest CPU busy for {share:.1} % of its time. \
         Measure at {MIN_CPU_SHARE} % or more, or set `capacity` in [shedding]"
    )]
    Idle {
        /// Packets per second.
        packets: u64,
        /// Load of the busiest CPU in per cent.
        share: f64,
    },
    /// The hypervisor gave too much CPU time to other guests.
    #[error(
        "the hypervisor gave {0:.1} % of the CPU time to other guests, the limit is {MAX_STEAL} %: measure again later"
    )]
    Stolen(f64),
}

/// Calculates the capacity from two readings.
pub fn extrapolate(before: &Reading, after: &Reading, interfaces: Vec<String>) -> Result<Capacity, CapacityError> {
    let seconds = (after.at - before.at).as_secs_f64();
    let spent = after.cpus.iter().zip(&before.cpus).map(|(after, before)| after.since(*before));
    let busiest = spent.clone().map(|cpu| cpu.percent(cpu.softirq)).fold(0.0, f64::max);
    let (stolen, all) = spent.fold((0, 0), |(stolen, all), cpu| (stolen + cpu.stolen, all + cpu.all));
    let steal = if all == 0 { 0.0 } else { stolen as f64 * 100.0 / all as f64 };
    let packets = after.packets.saturating_sub(before.packets) as f64;
    let rate = if seconds > 0.0 { packets / seconds } else { 0.0 };
    if steal > MAX_STEAL {
        return Err(CapacityError::Stolen(steal));
    }
    if busiest < MIN_CPU_SHARE || rate < 1.0 {
        return Err(CapacityError::Idle { packets: rate as u64, share: busiest });
    }
    Ok(Capacity {
        packets_per_second: (rate * 100.0 / busiest) as u64,
        at_ms: wall_clock_ms(),
        seconds,
        seen_per_second: rate as u64,
        softirq_percent: busiest,
        steal_percent: steal,
        interfaces,
    })
}

impl Capacity {
    /// Time of the measurement, as RFC 3339 text.
    pub fn at(&self) -> String {
        let at: SystemTime = UNIX_EPOCH + Duration::from_millis(self.at_ms);
        humantime::format_rfc3339_seconds(at).to_string()
    }

    /// Stores it in a data directory. After a crash, either the old file or the new one exists.
    pub fn save(&self, data: &Path) -> io::Result<()> {
        fs::create_dir_all(data)?;
        file::replace(&path(data), file::seal(FORMAT, self)?.as_bytes(), PUBLIC)
    }

    /// Reads the stored capacity. Returns `None` if there is none, or if the file is unusable, which is logged.
    pub fn read(data: &Path) -> Option<Self> {
        let path = path(data);
        let file = File::open(&path).ok()?;
        let mut bytes = Vec::new();
        file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
        let warn = |why: &file::OpenError| {
            tracing::warn!(file = %path.display(), %why, "file ignored: measure again with `redirector doctor --capacity`");
        };
        file::open(FORMAT, &String::from_utf8_lossy(&bytes)).inspect_err(warn).ok()
    }
}

/// The path of the capacity file.
pub(crate) fn path(data: &Path) -> PathBuf {
    data.join("capacity")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each CPU has its ticks in idle, soft interrupts and steal.
    fn reading(seconds: u64, packets: u64, cpus: &[[u64; 3]]) -> Reading {
        let cpu = |&[idle, softirq, stolen]: &[u64; 3]| CpuTime { all: idle + softirq + stolen, idle, softirq, stolen };
        Reading { at: Time::from_secs(seconds), packets, cpus: cpus.iter().map(cpu).collect() }
    }

    #[test]
    fn capacity_follows_from_the_busiest_cpu() {
        let before = reading(10, 500, &[[100, 50, 0], [9; 3]]);
        let half = [600, 550, 0];
        let after = reading(20, 1_000_500, &[half, [1009, 9, 9]]);
        let capacity = extrapolate(&before, &after, vec!["eth0".to_owned()]).unwrap();
        assert_eq!((capacity.packets_per_second, capacity.seen_per_second), (200_000, 100_000));
        assert_eq!((capacity.softirq_percent, capacity.steal_percent, capacity.seconds), (50.0, 0.0, 10.0));
        // Readings in the wrong order, and CPUs that went offline.
        assert!(matches!(extrapolate(&after, &before, Vec::new()), Err(CapacityError::Idle { packets: 0, .. })));
        assert!(matches!(
            extrapolate(&before, &reading(20, 9_000, &[]), Vec::new()),
            Err(CapacityError::Idle { packets: 850, .. })
        ));
    }

    #[test]
    fn idle_host_and_steal_time_give_no_capacity() {
        let before = reading(0, 0, &[[0; 3]]);
        let idle = extrapolate(&before, &reading(10, 5_000, &[[990, 10, 0]]), Vec::new()).unwrap_err();
        assert!(idle.to_string().contains("500 packets per second kept the busiest CPU busy for 1.0 %"), "{idle}");
        assert!(idle.to_string().contains("`capacity` in [shedding]"), "{idle}");
        let stolen = extrapolate(&before, &reading(10, 5_000, &[[400, 400, 200]]), Vec::new());
        assert_eq!(stolen, Err(CapacityError::Stolen(20.0)));
    }

    #[test]
    fn stored_capacity_is_read_and_damage_is_detected() {
        let scratch = tempfile::tempdir().unwrap();
        let data = scratch.path().join("data");
        assert_eq!(Capacity::read(&data), None);
        let capacity = Capacity {
            packets_per_second: 812_000,
            at_ms: 1_790_000_000_000,
            seconds: 10.0,
            seen_per_second: 81_200,
            softirq_percent: 10.0,
            steal_percent: 0.5,
            interfaces: vec!["eth0".to_owned()],
        };
        capacity.save(&data).unwrap();
        assert_eq!(Capacity::read(&data), Some(capacity));
        let valid = fs::read(path(&data)).unwrap();
        for at in 0..valid.len() {
            let mut damaged = valid.clone();
            damaged[at] ^= 4;
            fs::write(path(&data), &damaged).unwrap();
            assert_eq!(Capacity::read(&data), None, "byte {at} was flipped");
        }
        fs::write(path(&data), vec![b'9'; 1 << 20]).unwrap();
        assert_eq!(Capacity::read(&data), None);
    }
}
