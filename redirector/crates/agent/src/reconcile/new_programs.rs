//! Loads the XDP programs that a change needs for the first time.

use std::panic::resume_unwind;
use std::path::PathBuf;

use redirector_base::bpf::link::Mode;
use redirector_dataplane::program::loader;
use redirector_dataplane::program::shared::ProgramSet;

use crate::error::ApplyError;

/// The shared programs that new tables need, and that may not be loaded yet.
#[must_use]
pub(crate) struct NewPrograms {
    pub(super) programs: ProgramSet,
    pub(super) directory: PathBuf,
    pub(super) mode: Mode,
}

impl NewPrograms {
    pub(crate) fn is_empty(&self) -> bool {
        self.programs.is_empty()
    }

    /// Loads those that are not loaded yet. That can take seconds, so the agent's loop should not wait for it.
    ///
    /// # Errors
    /// The kernel rejects a program. The data plane is unchanged then.
    pub(crate) async fn load(self) -> Result<(), ApplyError> {
        if self.is_empty() {
            return Ok(());
        }
        let loading = tokio::task::spawn_blocking(move || loader::add(&self.directory, self.mode, self.programs));
        let loaded = loading.await.unwrap_or_else(|error| resume_unwind(error.into_panic()));
        Ok(loaded.map_err(Box::new)?)
    }
}
