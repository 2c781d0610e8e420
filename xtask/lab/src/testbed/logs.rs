//! Saves the logs of a lab, whose own files are removed with it.

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, Result};
use xtask::user;

use super::{Lab, directory, names_in};

/// Environment variable with a directory. If it is set, each lab saves its logs to `DIRECTORY/TEST/LAB` at its end.
///
/// A lab cannot know whether its test will fail, so the test runner deletes the logs of passed tests.
pub const TEST_LOGS_ENV: &str = "REDIRECTOR_TEST_LOGS";

/// Configuration and event log of an agent, below its host's directory.
const HOST_FILES: [&str; 3] = ["config.toml", "data/events.log", "data/events.old"];

impl Lab {
    /// Copies the output of all processes, also of those that have ended, and each agent's configuration and event log.
    pub(crate) fn save_logs(&self, target: &Path) -> Result<()> {
        save(&self.directory, target)
    }
}

/// Saves the logs of a lab if [`TEST_LOGS_ENV`] is set.
pub(super) fn save_for_test(lab: &str) -> Result<()> {
    let Some(root) = env::var_os(TEST_LOGS_ENV) else { return Ok(()) };
    // Without nextest, the labs of all tests share one directory.
    let test = env::var_os("NEXTEST_TEST_NAME").unwrap_or_default();
    save(&directory(lab), &Path::new(&root).join(test).join(lab))
}

fn save(lab: &Path, target: &Path) -> Result<()> {
    for file in log_files(lab)? {
        let source = lab.join(&file);
        // Only root can read the agents' files, but the copies belong to the user.
        let bytes = fs::read(&source).with_context(|| format!("cannot read {}", source.display()))?;

        let copy = target.join(&file);
        let folder = copy.parent().unwrap_or(target);
        user::with_file_rights(|| fs::create_dir_all(folder).and_then(|()| fs::write(&copy, bytes)))
            .with_context(|| format!("cannot write {}", copy.display()))?;
    }
    Ok(())
}

/// Returns the files to save, relative to the lab's directory.
fn log_files(lab: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for name in names_in(lab, "")? {
        if name.ends_with(".log") {
            files.push(PathBuf::from(name));
        } else if lab.join("processes").join(format!("{name}-agent")).exists() {
            // Other directories may be mounts of a paused process, which would block.
            files.extend(HOST_FILES.map(|file| Path::new(&name).join(file)));
        }
    }
    files.retain(|file| lab.join(file).is_file());
    Ok(files)
}
