//! Describes the machine of a measurement, and what disturbed it.

use std::fs;

use anyhow::Result;
use procfs::{Current as _, LoadAverage};
use redirector_base::proc::CpuTime;
use serde::Serialize;

/// Maximum number of repetitions of a disturbed slice.
const MAX_REPETITIONS: usize = 4;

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

/// Returns the clock ticks that the hypervisor has given to other guests.
fn stolen() -> u64 {
    CpuTime::now().map_or(0, |time| time.stolen)
}

/// Returns the counters that change if a slice is disturbed: stolen ticks, and involuntary context switches of this
/// thread.
pub fn disturbances() -> (u64, i64) {
    (stolen(), redirector_base::real_time::involuntary_switches())
}

/// Measures a slice, and repeats it at most four times if `disturbances` changed during it. Returns the last one. Adds
/// the numbers of disturbed slices to `slices`. Use it for the program and for the floor, so that both drop slices by
/// the same rule.
///
/// # Errors
/// If the slice fails.
pub fn undisturbed<T, D: PartialEq>(
    slices: &mut Slices,
    mut slice: impl FnMut() -> Result<T>,
    mut disturbances: impl FnMut() -> D,
) -> Result<T> {
    let mut taken = 0;
    loop {
        let before = disturbances();
        let value = slice()?;
        taken += 1;
        let is_disturbed = disturbances() != before;
        if !is_disturbed || taken > MAX_REPETITIONS {
            slices.slices_disturbed += u64::from(is_disturbed);
            return Ok(value);
        }
        slices.slices_dropped += 1;
    }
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

    /// Measures slices with these numbers of stolen ticks. Returns the number of the slice that was kept, and the
    /// numbers of dropped and disturbed ones.
    fn kept_slice(ticks: &[u64]) -> (usize, u64, u64) {
        let slices = std::cell::Cell::new(0);
        let slice = || {
            slices.set(slices.get() + 1);
            Ok(slices.get())
        };
        let stolen = || ticks[..slices.get()].iter().sum::<u64>();
        let mut counts = Slices::default();
        let kept = undisturbed(&mut counts, slice, stolen).unwrap();
        (kept, counts.slices_dropped, counts.slices_disturbed)
    }

    #[test]
    fn disturbed_slice_is_repeated_at_most_four_times() {
        assert_eq!(kept_slice(&[0]), (1, 0, 0));
        assert_eq!(kept_slice(&[3, 0]), (2, 1, 0));
        assert_eq!(kept_slice(&[1, 1, 1, 1, 0]), (5, 4, 0));
        assert_eq!(kept_slice(&[1, 1, 1, 1, 1]), (5, 4, 1));
    }

    #[test]
    fn failed_slice_is_not_repeated() {
        let mut tries = 0;
        let failed: Result<()> = undisturbed(
            &mut Slices::default(),
            || {
                tries += 1;
                anyhow::bail!("no")
            },
            || 0u64,
        );
        assert!(failed.is_err());
        assert_eq!(tries, 1);
    }
}
