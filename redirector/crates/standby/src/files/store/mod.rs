//! One host's copy of the replicated directory: the plain files, and the checksums that verify them.
//!
//! ```text
//! STORAGE/files/             the plain files
//! STORAGE/manifest/journal   the copy's history, and the checksums of what is durable
//! STORAGE/set-aside/TIME/    what a forced or diverged resync has replaced
//! STORAGE/last-crash/        what the resync after the last crash of all hosts has replaced
//! ```
//!
//! The *plain files* are the ordinary files behind the FUSE mount. The *manifest* lists what they should contain. A
//! *promise* is a journal record that an entry is durable. It is made after a sync, and withdrawn before a change.
//!
//! The active instance and the standbys make their changes by the same functions. All of them block.

pub(crate) mod checksums;
mod content;
mod damage;
#[cfg(test)]
mod disk_tests;
mod journal;
mod journal_frames;
mod load;
mod manifest;
#[cfg(test)]
mod model_test;
pub(crate) mod plain;
mod promises;
pub(crate) mod repair;
mod resync;
mod room;
mod set_aside;
mod skipped;
#[cfg(test)]
pub(crate) mod tests;
mod unverified;

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use damage::{Damage, is_missing};
use journal::Journal;
use manifest::{Item, Manifest, moved};
use parking_lot::Mutex;
use plain::Plain;
pub(crate) use promises::Flush;
use redirector_policy::lease::{Condition, FileState, History, Origin, Token};
use redirector_types::time::Time;
pub(crate) use room::Room;
use rustix::fs::{OFlags, StatVfs};
use rustix::io::Errno;
use unverified::Unverified;

use crate::files::entry::{Attributes, Entry};
use crate::stream::operation::FileChange;

/// Longest path below the directory. Each entry has its whole path, so nesting without a limit would exhaust the memory.
const PATH_BYTES_MAX: usize = 16 << 10;

/// Returns the directory of the plain files.
pub(crate) fn files_in(storage: &Path) -> PathBuf {
    storage.join("files")
}

/// Returns the directory of the files that were set aside.
pub(crate) fn set_aside_in(storage: &Path) -> PathBuf {
    storage.join("set-aside")
}

pub(crate) struct Store {
    storage: PathBuf,
    plain: Plain,
    journal: Journal,
    history: History,
    manifest: Manifest,
    damage: Damage,
    unverified: Unverified,
    /// The entries that are [`skipped`], with their errors. `None` if a rename has involved a skipped entry.
    skipped: BTreeMap<PathBuf, Option<io::Error>>,
    status: Arc<Mutex<Status>>,
}

/// What the supervisor reports. It has its own lock, since the store's may be held by a thread that waits for a dead
/// disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    pub(crate) files: FileState,
    /// Names a file that is damaged or skipped.
    pub(crate) problem: Option<String>,
    /// When damage was last found or repaired. `None` if no entry is damaged.
    pub(crate) damage_changed_at: Option<Time>,
    pub(crate) repairs: u32,
}

impl Store {
    pub(crate) fn status(&self) -> Arc<Mutex<Status>> {
        self.status.clone()
    }

    pub(crate) fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    /// Returns a number that grows with each change.
    pub(crate) fn changes(&self) -> u64 {
        self.manifest.clock
    }

    pub(crate) fn space(&self) -> io::Result<StatVfs> {
        Ok(rustix::fs::fstatvfs(self.plain.root())?)
    }

    pub(crate) fn room(&self) -> io::Result<Room> {
        Ok(Room::of(&self.space()?))
    }

    /// Updates the [`Status`] that the supervisor reads.
    fn publish(&self) {
        let problem = self.describe_skipped().or_else(|| self.damage.describe(self.plain.path()));
        let damage_changed_at = self.damage.changed_at.filter(|_| !self.damage.entries.is_empty());
        let condition = match (self.history.is_inconsistent, self.damage.prevents_promotion()) {
            (true, _) => Condition::Inconsistent,
            (false, true) => Condition::Damaged,
            (false, false) => Condition::Consistent,
        };
        let position = self.history.position;
        let is_empty = self.manifest.is_empty();
        let files = FileState { position, condition, is_empty, has_checkpoints: false };
        *self.status.lock() = Status { files, problem, damage_changed_at, repairs: self.damage.repairs };
    }

    /// Stores the generation of a new holder. A forced promotion takes the files as they are.
    pub(crate) fn begin_generation(&mut self, token: Token, origin: Origin) -> io::Result<()> {
        self.skipped.clear();
        if origin == Origin::Forced && self.damage.prevents_promotion() {
            self.mark_inconsistent()?;
            self.accept_damage()?;
        }
        let mut history = self.history.clone();
        history.begin(token, origin, getrandom::u64()?);
        // The standbys of a new lineage set aside all files that differ.
        if history.contains(&self.history) {
            self.record_recovered(token)?;
        }
        self.accept_unverified();
        // The first files must be promised, so that their loss is noticed.
        if self.history.position.is_none() || self.history.is_inconsistent {
            self.settle()?;
        }
        self.store_history(history)
    }

    fn mark_inconsistent(&mut self) -> io::Result<()> {
        let mut history = self.history.clone();
        history.is_inconsistent = true;
        self.store_history(history)
    }

    /// Returns the metadata of an entry. `EIO` if its plain file is lost.
    pub(crate) fn metadata(&mut self, path: &Path) -> io::Result<Metadata> {
        self.manifest.get(path)?;
        self.expect_entry(path, self.plain.metadata(path))
    }

    /// Opens a file or a directory. `EIO` if its plain file is lost.
    pub(crate) fn open(&mut self, path: &Path, flags: OFlags) -> io::Result<File> {
        self.manifest.get(path)?;
        match self.plain.file(path, flags) {
            Ok(file) => self.expect_entry(path, file.metadata()).map(|_| file),
            // A lost plain file must be reported as damage, not as a file that never existed.
            Err(error) => self.metadata(path).and(Err(error)),
        }
    }

    /// Makes a change. If it fails, nothing has changed, or the copy counts as damaged.
    pub(crate) fn apply(&mut self, change: &FileChange) -> io::Result<()> {
        let result = match change {
            FileChange::Create(entry) => self.create(entry),
            FileChange::Write { path, offset, data, modified } => {
                let mut written = 0;
                while written < data.len() {
                    written += self.write(path.as_ref(), offset + written as u64, &data[written..], *modified)?;
                }
                Ok(())
            }
            FileChange::Set { path, attributes } => self.set(path.as_ref(), attributes),
            FileChange::Remove { path } => self.remove(path.as_ref()),
            FileChange::Rename { from, to } => self.rename(from.as_ref(), to.as_ref()),
            FileChange::Invalidate { path, block, checksum } => self.invalidate(path.as_ref(), *block, *checksum),
        };
        self.publish();
        result
    }

    fn create(&mut self, entry: &Entry) -> io::Result<()> {
        let path = Path::new(&entry.path);
        check_length(path)?;
        if self.manifest.get(path).is_ok() {
            return Err(Errno::EXIST.into());
        }
        self.metadata(path.parent().ok_or(Errno::INVAL)?)?;
        self.room()?.check(0, 1)?;
        self.create_plain(entry)?;
        let attributes = self.plain.entry(path).inspect_err(|_| drop(self.plain.remove(path)))?.attributes;
        let now = self.manifest.tick();
        self.manifest.insert(path.to_owned(), Item::new(entry.kind.clone(), attributes, now));
        Ok(())
    }

    fn create_plain(&self, entry: &Entry) -> io::Result<()> {
        match self.plain.create(entry) {
            // Another program has put a file among the plain files.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                self.set_aside(entry.path.as_ref(), &self.set_aside_directory())?;
                self.plain.create(entry)
            }
            result => result,
        }
    }

    fn set(&mut self, path: &Path, attributes: &Attributes) -> io::Result<()> {
        self.metadata(path)?;
        let before = self.plain.entry(path)?.attributes;
        if let Some(size) = attributes.size {
            self.resize(path, size)?;
        }
        let result = self.plain.set(path, &Attributes { size: None, ..*attributes });
        // A new owner also clears the setuid bit.
        let after = self.plain.entry(path).inspect_err(|_| self.report_partial_change(path))?.attributes;
        self.manifest.tick();
        self.manifest.edit(path)?.attributes = after;
        if result.is_err() && after != before {
            self.report_partial_change(path);
        }
        result
    }

    /// Marks an entry as damaged after a change has failed halfway. A failed change is not replicated, so only a resync
    /// makes the copies equal again.
    fn report_partial_change(&mut self, path: &Path) {
        self.damage.mark_unusable(path.to_owned());
        self.publish();
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.manifest.get(path)?;
        if self.manifest.subtree(path).nth(1).is_some() {
            return Err(Errno::NOTEMPTY.into());
        }
        // Withdraw first, or a crash would leave a promise without its file, which looks like damage.
        self.withdraw(&[path])?;
        match self.plain.remove(path) {
            // The manifest has nothing below it, so these files are not ours to delete.
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                self.set_aside(path, &self.set_aside_directory())?;
            }
            Err(error) if !is_missing(&error) => return Err(error),
            _ => {}
        }
        self.manifest.remove(path);
        self.damage.remove(path);
        Ok(())
    }

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.metadata(from)?;
        self.metadata(to.parent().ok_or(Errno::INVAL)?)?;
        if from == to {
            return Ok(());
        }
        if self.manifest.subtree(to).nth(1).is_some() {
            return Err(Errno::NOTEMPTY.into());
        }
        self.manifest.subtree(from).try_for_each(|(path, _)| check_length(&moved(path, from, to)))?;
        self.withdraw(&[from, to])?;
        self.plain.rename(from, to)?;

        self.manifest.remove(to);
        let now = self.manifest.tick();
        for (path, mut item) in self.manifest.remove(from) {
            item.placed_at = now;
            self.manifest.insert(moved(&path, from, to), item);
        }
        self.damage.remove(to);
        self.damage.rename(from, to);
        Ok(())
    }
}

fn check_length(path: &Path) -> io::Result<()> {
    if path.as_os_str().len() > PATH_BYTES_MAX { Err(Errno::NAMETOOLONG.into()) } else { Ok(()) }
}
