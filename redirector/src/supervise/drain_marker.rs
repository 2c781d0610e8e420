//! A file that exists while a supervisor or a shutdown drains this node. It is read after a restart or a boot.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, io};

pub(super) struct DrainMarker {
    path: PathBuf,
    exists: AtomicBool,
    /// Whether the last attempt to create it failed. Only the first failure is logged.
    has_failed: AtomicBool,
}

impl DrainMarker {
    /// Uses the file at this path, which may exist already.
    pub(super) fn at(path: PathBuf) -> Self {
        Self { exists: AtomicBool::new(path.exists()), path, has_failed: AtomicBool::new(false) }
    }

    /// Whether the file exists, as far as this process knows.
    pub(super) fn exists(&self) -> bool {
        self.exists.load(Relaxed)
    }

    /// Creates the file unless it exists. Call it repeatedly, since it may fail.
    pub(super) fn set(&self) {
        if self.exists() {
            return;
        }
        let written = fs::write(&self.path, "");
        self.exists.store(written.is_ok(), Relaxed);
        let had_failed = self.has_failed.swap(written.is_err(), Relaxed);
        if let (Err(error), false) = (written, had_failed) {
            let file = self.path.display();
            tracing::error!(
                %error,
                %file,
                "cannot create the drain marker: after a restart, only `redirector undrain` ends this drain"
            );
        }
    }

    pub(super) fn clear(&self) {
        self.exists.store(false, Relaxed);
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let file = self.path.display();
                tracing::error!(
                    %error,
                    %file,
                    "cannot remove the drain marker: remove it by hand, or a restart may end another drain"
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
        let marker = DrainMarker::at(path.clone());
        (0..5).for_each(|_| marker.set());
        assert!(!marker.exists());
        fs::create_dir_all(&directory).unwrap();
        marker.set();
        assert!(path.exists() && marker.exists() && DrainMarker::at(path.clone()).exists());
        fs::write(&path, "unchanged").unwrap();
        (0..5).for_each(|_| marker.set());
        assert_eq!(fs::read_to_string(&path).unwrap(), "unchanged", "the file is written only once");
        marker.clear();
        assert!(!path.exists() && !marker.exists());
    }
}
