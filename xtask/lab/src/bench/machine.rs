//! Describes the machine of a measurement, and what disturbed it.

use std::fs;

use procfs::{Current as _, LoadAverage};
use redirector_base::proc::CpuTime;
use serde::Serialize;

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
