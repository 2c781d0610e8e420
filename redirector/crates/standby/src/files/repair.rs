//! Repairs a bad block of the active instance from a standby, so that the application does not see it.

use std::io;
use std::thread;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;
use rustix::io::Errno;

use super::Files;
use crate::stream::operation::Operation;

/// How long a call waits for a good block. Just after a switchover, the standby has not connected yet.
const TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_PAUSE: Duration = Duration::from_millis(50);

impl Files {
    /// Runs a call, and runs it again if it has met bad blocks that a standby could supply.
    pub(super) fn with_repair<T>(&self, call: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match call() {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) && self.repair() => call(),
            result => result,
        }
    }

    /// Repairs all bad blocks, and returns whether it could. Otherwise the copy counts as damaged.
    pub(super) fn repair(&self) -> bool {
        let _only_one = self.repairing.lock();
        let mut deadline = Time::now() + TIMEOUT;
        while self.lock().store.bad_block().is_some() {
            match self.fetch_block() {
                Ok(true) => deadline = Time::now() + TIMEOUT,
                // Once the damage is reported, calls fail without a wait.
                Ok(false) if Time::now() < deadline && self.status().damage.is_none() => thread::sleep(RETRY_PAUSE),
                Ok(false) | Err(_) => {
                    self.lock().store.give_up_repair();
                    return false;
                }
            }
        }
        true
    }

    /// Asks the standbys for one bad block. Returns whether one had it.
    fn fetch_block(&self) -> io::Result<bool> {
        let (mut state, source) = self.lock_active()?;
        let Some((path, block)) = state.store.bad_block() else { return Ok(true) };
        let number = state.inodes.number_of(&path);
        let responses = source.fetch(&Operation::Fetch { path: path.into(), block });
        drop(state);

        while let Ok(data) = responses.recv_timeout(TIMEOUT) {
            let (mut state, _) = self.lock_active()?;
            let Some(path) = state.inodes.path(number) else { return Ok(true) };
            if state.store.repair(&path, block, &data)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
