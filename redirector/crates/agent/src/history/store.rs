//! Keeps the outage log and the incident log on disk. The agent's loop writes neither, since the disk may hang.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use crossbeam::channel::{Receiver, Sender, bounded};
use redirector_base::breaker::Breaker;
use redirector_base::file::{self, OpenError, UnknownFormat};
use redirector_base::worker;
use redirector_policy::event::Event;
use redirector_status::history::OutageLog;
use redirector_status::history::incidents::IncidentLog;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::event_log::EventLog;

pub(super) const FILE: &str = "availability.json";
pub(super) const INCIDENTS_FILE: &str = "incidents.json";
const FORMAT: &str = "1";

/// Pause after a failed write.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long a stopping agent waits for the last write.
const END_TIMEOUT: Duration = Duration::from_millis(500);

/// Reads the outage log in a data directory. If it is damaged, the time that it covered is unknown.
///
/// # Errors
/// It has an unknown format, and must not be replaced.
pub(super) fn read(data: &Path, event_log: &EventLog) -> Result<OutageLog, UnknownFormat> {
    read_file(&data.join(FILE), |error| event_log.record(Event::OutageLogUnreadable { file: FILE.to_owned(), error }))
}

/// As [`read`], for the incident log. Peers have copies of a damaged one.
pub(super) fn read_incidents(data: &Path) -> Result<IncidentLog, UnknownFormat> {
    read_file(&data.join(INCIDENTS_FILE), |error| tracing::warn!(error, "cannot read {INCIDENTS_FILE}"))
}

/// Returns an empty log if the file is missing, or after it has reported why the file is unreadable.
fn read_file<T: DeserializeOwned + Default>(path: &Path, report: impl FnOnce(String)) -> Result<T, UnknownFormat> {
    match fs::read(path).map(|bytes| file::open(FORMAT, &String::from_utf8_lossy(&bytes))) {
        Ok(Ok(log)) => return Ok(log),
        Ok(Err(OpenError::Unknown(format))) => return Err(format),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Ok(Err(OpenError::Damaged)) => report("it is damaged".to_owned()),
        Err(error) => report(error.to_string()),
    }
    Ok(T::default())
}

/// Writes an outage log, and returns when it is on disk.
pub(super) fn write(data: &Path, outage_log: &OutageLog) -> io::Result<()> {
    write_file(&data.join(FILE), outage_log)
}

/// As [`write()`], for the incident log.
pub(super) fn write_incidents(data: &Path, incident_log: &IncidentLog) -> io::Result<()> {
    write_file(&data.join(INCIDENTS_FILE), incident_log)
}

fn write_file(path: &Path, log: &impl Serialize) -> io::Result<()> {
    file::replace(path, file::seal(FORMAT, log)?.as_bytes(), file::SECRET)
}

/// Passes outage logs to the thread.
pub(super) struct OutageLogWriter {
    next: Sender<OutageLog>,
    /// For removing a queued outage log, so that a newer one can replace it.
    waiting: Receiver<OutageLog>,
    /// Closes when the thread has ended.
    ended: Receiver<()>,
}

impl OutageLogWriter {
    pub(super) fn start(data: PathBuf, breaker: Arc<Breaker>) -> io::Result<Self> {
        let (next, waiting) = bounded::<OutageLog>(1);
        let (running, ended) = bounded(0);
        let outage_logs = waiting.clone();
        worker::spawn("availability", move || {
            let _running = running;
            for outage_log in &outage_logs {
                // The circuit breaker logs failures.
                while breaker.call(|| write(&data, &outage_log)).is_err() && outage_logs.is_empty() {
                    thread::sleep(RETRY_PAUSE);
                }
            }
        })?;
        Ok(Self { next, waiting, ended })
    }

    /// Queues an outage log in place of one that still waits. Never blocks.
    pub(super) fn save(&self, outage_log: OutageLog) {
        let _ = self.waiting.try_recv();
        // There is room now, since this is the only sender.
        let _ = self.next.try_send(outage_log);
    }

    /// Waits a short time until the last outage log is on disk.
    pub(super) fn end(self) {
        drop(self.next);
        let _ = self.ended.recv_timeout(END_TIMEOUT);
    }
}
