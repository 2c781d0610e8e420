//! Keeps the logs of failed tests. A lab cannot see whether its test fails, so each one saves its logs when it ends.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::{step, user};

/// The directory to which the labs of one run save their logs, with a folder for each test.
pub(super) struct Logs(PathBuf);

impl Logs {
    /// Creates the directory, below `target`.
    pub(super) fn create() -> Result<Self> {
        let directory = user::with_file_rights(|| tempfile::TempDir::with_prefix_in("test-logs-", step::target()));
        Ok(Self(directory.context("cannot make a directory for the logs")?.keep()))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the folder of a test, if the test had a lab.
    pub(super) fn of(&self, test: &str) -> Option<PathBuf> {
        Some(self.0.join(test)).filter(|folder| folder.exists())
    }

    pub(super) fn remove(&self, test: &str) -> Result<()> {
        let Some(folder) = self.of(test) else { return Ok(()) };
        fs::remove_dir_all(&folder).with_context(|| format!("cannot remove {}", folder.display()))
    }
}

impl Drop for Logs {
    fn drop(&mut self) {
        // Only an empty directory can be removed.
        if fs::remove_dir(&self.0).is_err() {
            println!("the logs of tests that did not pass are in {}", self.0.display());
        }
    }
}
