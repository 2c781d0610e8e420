//! A file that exists while a supervisor drains its node. The next supervisor reads it after a restart.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, io};

pub(super) struct DrainMarker {
    path: PathBuf,
    is_there: AtomicBool,
    /// Whether the last attempt to create it failed. Only the first failure is logged.
    has_failed: AtomicBool,
}

impl DrainMarker {
    /// Uses the file at this path, which may exist already.
    pub(super) fn at(path: PathBuf) -> Self {
        Self { is_there: AtomicBool::new(path.exists()), path, has_failed: AtomicBool::new(false) }
    }

    /// Whether the file exists, as far as this process knows.
    pub(super) fn is_there(&self) -> bool {
        self.is_there.load(Relaxed)
    }

    /// Creates the file unless it exists. Call it repeatedly, since it may fail.
    pub(super) fn set(&self) {
        if self.is_there() {
            return;
        }
        let made = fs::write(&self.path, "");
        self.is_there.store(made.is_ok(), Relaxed);
        let had_failed = self.has_failed.swap(made.is_err(), Relaxed);
        if let (Err(error), false) = (made, had_failed) {
            let file = self.path.display();
            tracing::error!(
                %error,
                %file,
                "cannot create the drain marker: a restarted supervisor will not end this drain"
            );
        }
    }

    pub(super) fn clear(&self) {
        self.is_there.store(false, Relaxed);
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let file = self.path.display();
                tracing::error!(
                    %error,
                    %file,
                    "cannot remove the drain marker: remove it by hand, or a restarted supervisor may end another drain"
                );
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_created_after_the_disk_works_again() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("directory");
        let path = directory.join("drains");
        let mark = DrainMarker::at(path.clone());
        (0..5).for_each(|_| mark.set());
        assert!(!mark.is_there());
        fs::create_dir_all(&directory).unwrap();
        mark.set();
        assert!(path.exists() && mark.is_there() && DrainMarker::at(path.clone()).is_there());
        fs::write(&path, "unchanged").unwrap();
        (0..5).for_each(|_| mark.set());
        assert_eq!(fs::read_to_string(&path).unwrap(), "unchanged", "the file is written only once");
        mark.clear();
        assert!(!path.exists() && !mark.is_there());
    }
}
