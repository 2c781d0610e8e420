//! Waits for the cluster. The agent reports no progress by itself, so commands poll it.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::api::{Client, ClientError};

/// Most waits are short, so the pause between two checks starts small, and doubles.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// How long the agent may be unresponsive during a long wait. It may be restarting.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Repeats `check` until it returns a value or fails. Returns `None` after the timeout.
pub(super) fn poll<T>(timeout: Duration, mut check: impl FnMut() -> Result<Option<T>>) -> Result<Option<T>> {
    let started = Instant::now();
    let mut pause = PAUSE_MIN;
    loop {
        let value = check()?;
        if value.is_some() || started.elapsed() >= timeout {
            return Ok(value);
        }
        thread::sleep(pause);
        pause = PAUSE_MAX.min(pause * 2);
    }
}

/// As [`poll`], but checks the state that `read` fetches from the agent. Tolerates an agent restart. Ignores the cached
/// state of a busy agent, since it may be older than the change that the command waits for.
pub(super) fn poll_agent<S, T>(
    client: Client,
    timeout: Duration,
    read: impl Fn(&Client) -> Result<S>,
    mut check: impl FnMut(S) -> Result<Option<T>>,
) -> Result<Option<T>> {
    let client = client.current_only();
    let mut last_response = Instant::now();
    poll(timeout, || match read(&client) {
        Ok(state) => {
            last_response = Instant::now();
            check(state)
        }
        Err(error) if matches!(error.downcast_ref::<ClientError>(), Some(ClientError::Busy)) => {
            last_response = Instant::now();
            Ok(None)
        }
        Err(error) if last_response.elapsed() > AGENT_TIMEOUT => Err(error),
        Err(_) => Ok(None),
    })
}
