//! Writes the saved configuration to disk. A separate thread does it behind a circuit breaker, so that a slow disk does
//! not block the agent's main task.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redirector_base::breaker::Breaker;
use redirector_base::worker;
use redirector_policy::change::SavedConfig;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::store;

/// Time limit for a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Writes the saved configuration in a data directory.
#[derive(Clone)]
pub(crate) struct ConfigWriter {
    /// The latest configuration to save. Each write reads it from here, so the order of tasks does not matter.
    wanted: Arc<Mutex<Option<Arc<SavedConfig>>>>,
    file: Arc<tokio::sync::Mutex<ConfigFile>>,
}

struct ConfigFile {
    data: PathBuf,
    disk: Arc<Breaker>,
    /// The write in progress. There is only one, so that an older configuration never replaces a newer one.
    writing: Option<Writing>,
}

struct Writing {
    what: SavedConfig,
    until: Instant,
    written: oneshot::Receiver<io::Result<()>>,
}

impl ConfigWriter {
    /// Creates the writer for a data directory.
    pub(crate) fn new(data: &Path, disk: Arc<Breaker>) -> Self {
        let file = ConfigFile { data: data.to_owned(), disk, writing: None };
        Self { wanted: Arc::default(), file: Arc::new(file.into()) }
    }

    /// Returns a future that writes a configuration, and ends when that or a later one is on disk.
    ///
    /// # Errors
    /// Fails if the disk fails or its circuit breaker is open. The old file is still there. After the time limit
    /// ([`io::ErrorKind::TimedOut`]), the result is unknown; a second call with the same configuration returns it once
    /// it is known.
    pub(crate) fn commit(&self, committed: &SavedConfig) -> impl Future<Output = io::Result<()>> + Send + use<> {
        *self.wanted.lock() = Some(Arc::new(committed.clone()));
        self.clone().write()
    }

    /// Returns a writer whose [`Self::write`] tests the disk. It writes `running` if nothing was committed before.
    pub(crate) fn for_test_write(&self, running: &SavedConfig) -> Self {
        self.wanted.lock().get_or_insert_with(|| Arc::new(running.clone()));
        self.clone()
    }

    /// Writes what the disk should hold.
    ///
    /// # Errors
    /// See [`Self::commit`].
    pub(crate) async fn write(self) -> io::Result<()> {
        let mut file = self.file.lock().await;
        let wanted = self.wanted.lock().clone();
        match wanted {
            Some(wanted) => file.write(&wanted).await,
            None => Ok(()),
        }
    }
}

impl ConfigFile {
    async fn write(&mut self, committed: &SavedConfig) -> io::Result<()> {
        loop {
            let writing = match &mut self.writing {
                Some(writing) => writing,
                none => none.insert(Writing::begin(&self.data, &self.disk, committed)?),
            };
            let Ok(written) = timeout_at(writing.until, &mut writing.written).await else {
                let message = format!(
                    "the disk did not finish the write within {WRITE_TIMEOUT:?}; the change may still be saved"
                );
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            };
            // If this was an earlier write that had timed out, the next iteration starts the requested one.
            let is_requested = writing.what == *committed;
            self.writing = None;
            if is_requested {
                return written
                    .unwrap_or_else(|_| Err(io::Error::other("the thread that writes the configuration failed")));
            }
        }
    }
}

impl Writing {
    fn begin(data: &Path, disk: &Arc<Breaker>, what: &SavedConfig) -> io::Result<Self> {
        let (result, written) = oneshot::channel();
        let data = data.to_owned();
        let disk = disk.clone();
        let record = what.clone();
        worker::spawn("record", move || {
            // The agent may have stopped.
            let _ = result.send(
                disk.call(|| store::note_unconfirmed(&data, &record).and_then(|()| store::write(&data, &record))),
            );
        })?;
        Ok(Self { what: what.clone(), until: Instant::now() + WRITE_TIMEOUT, written })
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::process::Command;

    use redirector_config::ConfigVersion;
    use redirector_policy::state::Content;

    use super::*;
    use crate::data_dir::DISK;
    use crate::event_log::EventLog;

    fn version(version: u64) -> SavedConfig {
        SavedConfig { version: ConfigVersion(version), content: Content::of_text("# one"), ..SavedConfig::default() }
    }

    /// Waits for the result of a commit. On a busy machine, a working disk can exceed the time limit too.
    async fn result_of_commit(writer: &ConfigWriter, number: u64) -> io::Result<()> {
        let until = Instant::now() + Duration::from_secs(60);
        loop {
            match writer.commit(&version(number)).await {
                Err(error) if error.kind() == io::ErrorKind::TimedOut => assert!(Instant::now() < until, "{error}"),
                result => return result,
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn stalled_disk_times_out_and_writes_stay_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let record = ConfigWriter::new(data, Arc::new(Breaker::new("disk", DISK)));
        let on_disk = || store::read(data, &EventLog::none()).unwrap();
        result_of_commit(&record, 1).await.unwrap();
        assert_eq!(on_disk(), Some(version(1)));

        // The next write opens this file first. Opening a pipe blocks until there is a reader.
        let stalls = data.join("committed.next");
        assert!(Command::new("mkfifo").arg(&stalls).status().unwrap().success());
        for _ in 0..2 {
            let late = record.commit(&version(2)).await.unwrap_err();
            assert_eq!(late.kind(), io::ErrorKind::TimedOut, "{late}");
        }
        let late = record.commit(&version(3)).await.unwrap_err();
        assert_eq!(late.kind(), io::ErrorKind::TimedOut, "the write before it has not finished: {late}");
        assert_eq!(on_disk(), Some(version(1)));

        // The write continues, and fails since a pipe cannot be synced.
        let reader = File::open(&stalls).unwrap();
        result_of_commit(&record, 2).await.unwrap_err();
        drop(reader);
        fs::remove_file(&stalls).unwrap();
        result_of_commit(&record, 3).await.unwrap();
        assert_eq!(on_disk(), Some(version(3)));
    }
}
