//! Retries a file operation that hits a bad block until another host has repaired it, so the application gets no `EIO`.

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use redirector_base::clock::TimeExt as _;
use rustix::io::Errno;
use tokio::task::spawn_blocking;

use super::Files;
use super::store::Store;

/// How long calls wait for a repair that makes no progress. The host with the good block may still be starting.
const TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_PAUSE: Duration = Duration::from_millis(50);

impl Files {
    /// Runs a call, and repeats it while it meets damage that another host may still repair.
    pub(super) fn with_repair<T>(&self, call: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match call() {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {}
                result => return result,
            }
            if !self.expects_repair() {
                // The repair may have ended just now.
                return call();
            }
            thread::sleep(RETRY_PAUSE);
        }
    }

    /// Returns whether damage is new, or its repair makes progress. It does not block.
    pub(crate) fn expects_repair(&self) -> bool {
        self.status.lock().damage_changed_at.is_some_and(|at| at.elapsed() < TIMEOUT)
    }

    /// Runs a step of a repair on a thread that may block.
    pub(crate) async fn with_store<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&mut Store) -> T + Send + 'static,
    ) -> io::Result<T> {
        let files = self.clone();
        Ok(spawn_blocking(move || step(&mut files.lock().store)).await?)
    }
}
