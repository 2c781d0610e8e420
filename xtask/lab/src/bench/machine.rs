//! Describes the machine of a measurement, and what disturbed it.

use std::fs;

use procfs::{Current as _, LoadAverage};
use redirector_base::proc::CpuTime;
use serde::Serialize;

/// Maximum number of repetitions of a disturbed slice.
const MAX_REPETITIONS: u32 = 4;

/// Load of the machine during a measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Disturbance {
    /// Share of CPU time that the hypervisor gave to other guests, in per cent.
    pub steal_pct: f64,
    /// Load average of the last minute, with the measured programs.
    pub load: f64,
}

/// Measures disturbances of the machine since its creation.
#[derive(Clone, Copy, Debug)]
pub struct DisturbanceMeter(Option<CpuTime>);

impl DisturbanceMeter {
    pub fn start() -> Self {
        Self(CpuTime::now().ok())
    }

    pub fn disturbance(self) -> Disturbance {
        let steal_pct = match (self.0, CpuTime::now()) {
            (Some(before), Ok(now)) => now.stolen_since(before),
            _ => 0.0,
        };
        Disturbance { steal_pct: (steal_pct * 100.0).round() / 100.0, load: load() }
    }
}

fn load() -> f64 {
    // The kernel gives two decimals. An `f32` would add others.
    LoadAverage::current().map_or(0.0, |load| (f64::from(load.one) * 100.0).round() / 100.0)
}

/// Numbers of disturbed slices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Slices {
    /// Slices that were dropped and repeated.
    pub slices_dropped: u64,
    /// Disturbed slices that were kept after the last repetition.
    pub slices_disturbed: u64,
}

impl Slices {
    /// Counts a disturbed slice that was already repeated this often. Returns whether to repeat it once more.
    pub fn should_repeat(&mut self, repetitions: u32) -> bool {
        if repetitions < MAX_REPETITIONS {
            self.slices_dropped += 1;
            return true;
        }
        self.slices_disturbed += 1;
        false
    }
}

/// Returns the counters that change if a slice is disturbed: stolen ticks, and involuntary context switches of this
/// thread.
pub fn disturbances() -> (u64, i64) {
    let stolen = CpuTime::now().map_or(0, |time| time.stolen);
    (stolen, redirector_base::real_time::involuntary_switches())
}

/// Describes CPUs and kernel.
pub fn describe() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ").map(|(_, name)| name));
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let virtual_ = if cpus.lines().any(|line| line.starts_with("flags") && line.contains(" hypervisor")) {
        "virtual "
    } else {
        ""
    };
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {virtual_}CPU{plural} ({}), Linux {}", model.unwrap_or("unknown model"), kernel.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disturbed_slice_is_repeated_at_most_four_times() {
        let mut slices = Slices::default();
        let repeats = [0, 1, 2, 3, 4].map(|repetitions| slices.should_repeat(repetitions));
        assert_eq!(repeats, [true, true, true, true, false]);
        assert_eq!(slices, Slices { slices_dropped: 4, slices_disturbed: 1 });
    }
}
