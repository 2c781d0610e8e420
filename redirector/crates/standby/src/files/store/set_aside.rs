//! Saves files that a resync would replace, if they may be the better version, to `set-aside` or `last-crash`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use redirector_base::wall_clock::wall_clock_ms;
use redirector_policy::lease::History;

use super::plain::Plain;
use super::{Room, Store, set_aside_in};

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
        let moved = self.plain.move_to(path, &Plain::open(destination)?);
        // Each further attempt would leave another empty directory.
        moved.inspect_err(|_| drop(fs::remove_dir(destination)))
    }

    pub(super) fn set_files_aside(&mut self, paths: &[PathBuf]) -> io::Result<()> {
        if paths.is_empty() {
            return Ok(());
        }
        self.withdraw(&paths.iter().map(PathBuf::as_path).collect::<Vec<_>>())?;
        let destination = self.set_aside_directory();
        for path in paths {
            self.change_or_skip(path, |store| {
                store.set_aside(path, &destination)?;
                store.manifest.remove(path);
                store.damage.remove(path);
                Ok(())
            })?;
        }
        Ok(rustix::fs::syncfs(self.plain.root())?)
    }

    /// Returns whether a rename can set the directory aside. It cannot if that is a mount point, or a link to another disk.
    pub(super) fn can_move_aside(&self) -> io::Result<bool> {
        Ok(Plain::open(&set_aside_in(&self.storage))?.mount_id()? == self.plain.mount_id()?)
    }

    /// Fails if the disk of `set-aside` has no room for so much more.
    pub(super) fn check_room_to_set_aside(&self, bytes: u64, inodes: u64) -> io::Result<()> {
        let directory = Plain::open(&set_aside_in(&self.storage))?;
        Room::of(&rustix::fs::fstatvfs(directory.root())?).check(bytes, inodes).map_err(|error| {
            let why = format!(
                "no room to set aside the files that a resync would replace: it needs {} MiB and {inodes} inodes. Free \
                 that space, or make {} a link to another disk",
                bytes.div_ceil(1 << 20),
                directory.path().display()
            );
            io::Error::new(error.kind(), why)
        })
    }

    /// Copies the whole directory aside. The copy gets its name when it is complete.
    pub(super) fn copy_all_aside(&self) -> io::Result<()> {
        let destination = self.set_aside_directory();
        tracing::warn!(directory = %destination.display(), "copying this host's files aside for review");
        let copy = empty_directory(&destination.with_file_name("incomplete"))?;
        self.plain.copy_tree(Path::new(""), &copy).inspect_err(|_| drop(fs::remove_dir_all(copy.path())))?;
        fs::rename(copy.path(), destination)?;
        Ok(rustix::fs::syncfs(copy.root())?)
    }

    /// Moves the whole directory aside, since a database cannot be opened from a part of its files. It is one rename, so a
    /// crash cannot split it. Then the copy takes `history`, and gets back all entries that are not `obsolete`.
    pub(super) fn move_all_aside(&mut self, obsolete: &[PathBuf], history: History) -> io::Result<()> {
        let root = Path::new("");
        let destination = self.set_aside_directory();
        tracing::warn!(directory = %destination.display(), "setting this host's files aside for review");
        self.withdraw(&[root])?;
        let files = self.plain.path().canonicalize()?;
        fs::rename(&files, &destination)?;
        let empty = Plain::open(&files).inspect_err(|_| drop(fs::rename(&destination, &files)))?;
        let old = std::mem::replace(&mut self.plain, empty);

        let mut items = self.manifest.remove(root).into_iter();
        if let Some((root_path, root_item)) = items.next() {
            self.manifest.insert(root_path, root_item);
        }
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
        let kept = empty_directory(&self.storage.join("last-crash"))?;
        let free = Room::of(&rustix::fs::fstatvfs(kept.root())?);
        let mut room = LAST_CRASH_BYTES_MAX.min(free.bytes / 10);
        for path in paths.iter().take((free.inodes / 10) as usize) {
            if let Some(rest) = room.checked_sub(self.manifest.get(path)?.data_bytes()) {
                room = rest;
                kept.create_parents(path)?;
                self.plain.copy(path, &kept, path)?;
            }
        }
        Ok(())
    }
}

/// Creates a directory in place of an earlier one.
fn empty_directory(path: &Path) -> io::Result<Plain> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Plain::open(path),
    }
}
