//! Keeps what a resync replaces, if that may be the better version.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use redirector_base::wall_clock::wall_clock_ms;
use redirector_policy::lease::History;

use super::plain::Plain;
use super::{Store, available_bytes, set_aside_in};

/// `last-crash` takes at most this many bytes, and a tenth of the free space.
const LAST_CRASH_BYTES_MAX: u64 = 1 << 30;

impl Store {
    pub(super) fn set_aside_directory(&self) -> PathBuf {
        let time = UNIX_EPOCH + Duration::from_millis(wall_clock_ms());
        set_aside_in(&self.storage).join(humantime::format_rfc3339_millis(time).to_string())
    }

    /// Moves a plain file or directory to the same path below `destination`.
    pub(super) fn set_aside(&self, path: &Path, destination: &Path) -> io::Result<()> {
        if !destination.exists() {
            tracing::warn!(directory = %destination.display(), "setting replaced files aside for review");
        }
        self.plain.move_to(path, &Plain::open(destination)?)
    }

    pub(super) fn set_files_aside(&mut self, paths: &[PathBuf]) -> io::Result<()> {
        if paths.is_empty() {
            return Ok(());
        }
        self.withdraw(&paths.iter().map(PathBuf::as_path).collect::<Vec<_>>())?;
        let destination = self.set_aside_directory();
        for path in paths {
            self.set_aside(path, &destination)?;
            self.manifest.remove(path);
            self.damage.remove(path);
        }
        Ok(rustix::fs::syncfs(self.plain.root())?)
    }

    /// Sets the whole directory aside, since a database cannot be opened from a part of its files. It is one rename, so a
    /// crash cannot split it. Then the copy takes `history`, and gets back all entries that are not `obsolete`.
    pub(super) fn set_copy_aside(&mut self, obsolete: &[PathBuf], history: History) -> io::Result<()> {
        let root = Path::new("");
        let destination = self.set_aside_directory();
        tracing::warn!(directory = %destination.display(), "setting this host's files aside for review");
        self.withdraw(&[root])?;
        fs::create_dir_all(set_aside_in(&self.storage))?;
        let files = self.plain.path().canonicalize()?;
        fs::rename(&files, &destination)?;
        let empty = Plain::open(&files).inspect_err(|_| drop(fs::rename(&destination, &files)))?;
        let old = std::mem::replace(&mut self.plain, empty);

        let mut items = self.manifest.remove(root).into_iter();
        items.next().into_iter().for_each(|(path, item)| self.manifest.insert(path, item));
        self.damage.remove(root);
        self.plain.set(root, &old.entry(root)?.attributes)?;
        rustix::fs::syncfs(self.plain.root())?;
        self.store_history(history)?;

        let obsolete: BTreeSet<&PathBuf> = obsolete.iter().collect();
        for (path, item) in items.filter(|(path, _)| !obsolete.contains(path)) {
            old.copy(&path, &self.plain, &path)?;
            self.manifest.insert(path, item);
        }
        Ok(rustix::fs::syncfs(self.plain.root())?)
    }

    /// Replaces `last-crash` by copies of these files, as far as there is ample room.
    pub(super) fn keep_until_next_crash(&self, paths: &[PathBuf]) -> io::Result<()> {
        if paths.is_empty() {
            return Ok(());
        }
        let destination = self.storage.join("last-crash");
        match fs::remove_dir_all(&destination) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let kept = Plain::open(&destination)?;
        let mut room = LAST_CRASH_BYTES_MAX.min(available_bytes(&self.space()?) / 10);
        for path in paths {
            if let Some(rest) = room.checked_sub(self.manifest.get(path)?.data_bytes()) {
                room = rest;
                kept.create_parents(path)?;
                self.plain.copy(path, &kept, path)?;
            }
        }
        Ok(())
    }
}
