//! Checks that this host's timers are precise enough for its heartbeats. `doctor` measures them and saves the result in
//! the data directory. Heartbeats faster than `fast` require a measurement since the last boot that is good enough.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use redirector_base::file::{self, PUBLIC};
use redirector_base::wall_clock::wall_clock_ms;
use redirector_config::{Config, HeartbeatTiming};
use serde::{Deserialize, Serialize};

use super::WakeupLatency;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Measured {
    /// Time of the measurement, in ms since the Unix epoch.
    at_ms: u64,
    /// Boot id of the host at that time.
    boot_id: String,
    wakeups: WakeupLatency,
}

/// Version of the file format: see [`file::seal`].
const FORMAT: &str = "1";

/// This host is not known to be precise enough.
#[derive(Debug, thiserror::Error)]
pub enum LatencyCheckError {
    /// There is no measurement since the last boot.
    #[error("this host was not measured since it booted")]
    Unmeasured,
    /// The timers are too late for the configured heartbeats.
    #[error(
        "timers on this host fire late: p99 {p99_us}us, max {max_us}us, with {steal_percent:.1} % of the CPU \
         time stolen{without} (measured at {at})"
    )]
    Late {
        /// 99th percentile, in microseconds.
        p99_us: u64,
        max_us: u64,
        /// Share of CPU time that the hypervisor gave to other virtual machines.
        steal_percent: f64,
        /// A text if the measurement ran without real-time priority, else empty.
        without: &'static str,
        /// Time of the measurement.
        at: String,
    },
    #[error("the latency measurement in {} is {}", .0.display(), .1)]
    Unusable(PathBuf, file::OpenError),
    /// The file cannot be read.
    #[error("cannot read the saved latency measurement")]
    Disk(#[from] io::Error),
}

fn path(data: &Path) -> PathBuf {
    data.join("wakeups")
}

fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Saves a measurement in a data directory. After a crash, the file holds the old or the new one.
pub fn save(data: &Path, wakeups: WakeupLatency) -> io::Result<()> {
    let at_ms = wall_clock_ms();
    let measured = Measured { at_ms, boot_id: boot_id(), wakeups };
    fs::create_dir_all(data)?;
    file::replace(&path(data), file::seal(FORMAT, &measured)?.as_bytes(), PUBLIC)
}

/// Returns whether the configured heartbeats require a measurement.
pub(crate) fn is_required(config: &Config) -> bool {
    config.liveness.heartbeat.interval < HeartbeatTiming::FAST.interval && !config.cluster.skip_latency_check
}

/// Checks that this host is precise enough for the configured heartbeats.
pub fn evaluate(config: &Config) -> Result<(), LatencyCheckError> {
    if !is_required(config) {
        return Ok(());
    }
    let path = path(&config.node.data_dir);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(LatencyCheckError::Unmeasured),
        Err(error) => return Err(error.into()),
    };
    let measured: Measured =
        file::open(FORMAT, &String::from_utf8_lossy(&bytes)).map_err(|why| LatencyCheckError::Unusable(path, why))?;
    let HeartbeatTiming { interval, multiplier } = config.liveness.heartbeat;
    match measured.wakeups {
        _ if measured.boot_id != boot_id() => Err(LatencyCheckError::Unmeasured),
        wakeups if wakeups.fits(interval, multiplier) => Ok(()),
        WakeupLatency { p99_us, max_us, steal_percent, realtime, .. } => {
            let at: SystemTime = UNIX_EPOCH + Duration::from_millis(measured.at_ms);
            let at = humantime::format_rfc3339_seconds(at).to_string();
            let without = if realtime { "" } else { ", and without real-time priority" };
            Err(LatencyCheckError::Late { p99_us, max_us, steal_percent, without, at })
        }
    }
}

/// Returns how to fix a [`LatencyCheckError`].
pub fn fix(config: &Config, file: &str) -> String {
    format!(
        "`heartbeat = \"{}\"` needs precise timers: measure them with `redirector doctor --config {file}`, \
         or set heartbeat = \"fast\"; in a lab, set skip_latency_check = true in [cluster]",
        config.liveness.heartbeat
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRECISE: WakeupLatency =
        WakeupLatency { p50_us: 20, p99_us: 90, max_us: 200, realtime: true, steal_percent: 0.0 };

    fn config(data: &Path, heartbeats: HeartbeatTiming) -> Config {
        let text = "[node]\nid = 1\n[[interface]]\nname = \"eth0\"\n";
        let mut config = redirector_config::parse("test", text).unwrap();
        config.node.data_dir = data.to_owned();
        config.liveness.heartbeat = heartbeats;
        config
    }

    #[test]
    fn check_passes_after_a_good_measurement_since_boot() {
        let scratch = tempfile::tempdir().unwrap();
        let data = scratch.path().join("data");
        let mut config = config(&data, HeartbeatTiming::EXTREME);
        assert!(matches!(evaluate(&config), Err(LatencyCheckError::Unmeasured)));
        save(&data, WakeupLatency { max_us: 9_000, ..PRECISE }).unwrap();
        assert!(matches!(evaluate(&config), Err(LatencyCheckError::Late { max_us: 9_000, .. })));
        save(&data, PRECISE).unwrap();
        assert!(evaluate(&config).is_ok());

        let valid = fs::read(path(&data)).unwrap();
        for at in 0..valid.len() {
            let mut damaged = valid.clone();
            damaged[at] ^= 4;
            fs::write(path(&data), &damaged).unwrap();
            assert!(matches!(evaluate(&config), Err(LatencyCheckError::Unusable(..))), "byte {at} was flipped");
        }
        let mut measured: Measured = file::open(FORMAT, std::str::from_utf8(&valid).unwrap()).unwrap();
        measured.boot_id = "another".to_owned();
        fs::write(path(&data), file::seal(FORMAT, &measured).unwrap()).unwrap();
        assert!(matches!(evaluate(&config), Err(LatencyCheckError::Unmeasured)), "the host has rebooted");
        fs::remove_dir_all(&data).unwrap();

        assert!(evaluate(&self::config(&data, HeartbeatTiming::FAST)).is_ok());
        config.cluster.skip_latency_check = true;
        assert!(evaluate(&config).is_ok());
    }
}
