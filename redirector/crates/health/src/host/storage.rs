//! Checks the data directory on its own thread, which may block forever on a stalled disk.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::breaker::{Breakers, Policy};
use redirector_base::clock::TimeExt as _;
use redirector_base::worker;
use redirector_types::time::Time;

const INTERVAL: Duration = Duration::from_millis(500);

/// Policy of the circuit breaker for these checks. It stays open only for one interval, so that recovery is noticed as
/// fast as failure.
const POLICY: Policy =
    Policy { failures: 3, window: Duration::from_secs(60), timeout: INTERVAL, call_timeout: Duration::from_secs(5) };

/// The result of the latest check.
#[derive(Clone, Debug)]
pub(super) struct StorageStatus {
    /// Start of the current check, if one is running.
    started: Option<Time>,
    /// Duration of the last check; `None` if it failed.
    duration: Option<Duration>,
    pub(super) failure: Option<String>,
    /// Free space of the file system in per cent, without blocks reserved for root.
    pub(super) free_percent: f64,
}

impl StorageStatus {
    /// Returns the duration of a durable write, or of the one in progress if that is longer; `None` if it failed.
    pub(super) fn fsync(&self) -> Option<Duration> {
        let waited = self.started.map_or(Duration::ZERO, |since| since.elapsed());
        Some(self.duration?.max(waited))
    }
}

/// The health of the data directory.
#[derive(Clone, Debug)]
pub(crate) struct Storage {
    last_check: Arc<Mutex<StorageStatus>>,
}

impl Storage {
    /// Starts the checks. The thread ends soon after the last clone is dropped, unless the disk blocks it.
    pub(super) fn start(data: &Path, breakers: &Breakers) -> io::Result<Self> {
        let initial =
            StorageStatus { started: None, duration: Some(Duration::ZERO), failure: None, free_percent: 100.0 };
        let last_check = Arc::new(Mutex::new(initial));
        let weak = Arc::downgrade(&last_check);
        let data = data.to_owned();
        let breaker = breakers.breaker("storage probe", POLICY);
        worker::spawn("storage", move || {
            while let Some(last_check) = weak.upgrade() {
                if let Ok(permit) = breaker.acquire() {
                    let start = Time::now();
                    last_check.lock().started = Some(start);
                    let result = check(&data);
                    permit.report_result(&result);
                    let mut last_check = last_check.lock();
                    last_check.started = None;
                    last_check.duration = result.is_ok().then(|| start.elapsed());
                    last_check.failure = result.as_ref().err().map(ToString::to_string);
                    last_check.free_percent = result.unwrap_or(last_check.free_percent);
                }
                drop(last_check);
                std::thread::sleep(INTERVAL);
            }
        })?;
        Ok(Self { last_check })
    }

    pub(super) fn status(&self) -> StorageStatus {
        self.last_check.lock().clone()
    }
}

/// Writes a small file durably and returns the free space in per cent. It writes a new file before it replaces the old
/// one: overwriting would succeed even on a full file system.
fn check(data: &Path) -> io::Result<f64> {
    let last = data.join("health-probe");
    let next = data.join("health-probe.next");
    let free_percent = free_percent(data)?;
    let written = File::create(&next).and_then(|mut file| {
        file.write_all(&[0x5a; 4096])?;
        file.sync_all()?;
        fs::rename(&next, &last)
    });
    if written.is_err() {
        // Free the space for others. If that fails too, the write error is already reported.
        let _ = fs::remove_file(&next);
    }
    written.map(|()| free_percent)
}

fn free_percent(data: &Path) -> io::Result<f64> {
    let stats = rustix::fs::statvfs(data)?;
    Ok(if stats.f_blocks == 0 { 100.0 } else { stats.f_bavail as f64 * 100.0 / stats.f_blocks as f64 })
}

#[cfg(test)]
mod tests {
    use redirector_base::breaker::BreakerState;

    use super::*;

    fn wait_until(deadline: Time, what: &str, condition: impl Fn() -> bool) {
        while !condition() {
            assert!(Time::now() < deadline, "timed out waiting until {what}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn missing_directory_fails_and_recovers() {
        let scratch = tempfile::tempdir().unwrap();
        let data = scratch.path().join("data");
        assert!(check(&data).is_err());
        fs::create_dir_all(&data).unwrap();
        let free_percent = check(&data).unwrap();
        assert!((0.0..=100.0).contains(&free_percent), "{free_percent}");
        let breakers = Breakers::default();
        let storage = Storage::start(&data, &breakers).unwrap();
        let deadline = Time::now() + Duration::from_secs(30);
        wait_until(deadline, "a check has finished", || storage.status().fsync() != Some(Duration::ZERO));
        // Removing it would fail if a check created its file at that moment.
        fs::rename(&data, scratch.path().join("gone")).unwrap();
        wait_until(deadline, "the missing directory is noticed", || storage.status().failure.is_some());
        let state = || breakers.statuses().first().map(|one| one.state);
        wait_until(deadline, "the breaker opens", || state() == Some(BreakerState::Open));
        fs::create_dir_all(&data).unwrap();
        let has_recovered = || storage.status().failure.is_none() && state() == Some(BreakerState::Closed);
        wait_until(deadline, "the restored directory is noticed", has_recovered);
    }
}
