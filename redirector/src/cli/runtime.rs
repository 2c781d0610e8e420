//! The runtime of the commands that wait for sockets.

use anyhow::{Context as _, Result};
use redirector_base::worker;

/// Creates a single-threaded runtime, because the commands mostly wait.
pub(super) fn runtime() -> Result<tokio::runtime::Runtime> {
    worker::runtime().context("cannot start the runtime")
}
