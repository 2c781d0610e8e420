//! Tracks damage: differences between the files on the disk (*plain files*) and the manifest of what they should be.
//!
//! A bad block affects only its readers, which get `EIO` until a [repair](super::repair). All other damage keeps the
//! copy from being promoted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};

use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::checksums::{BLOCK, EXTENT, checksum};
use super::manifest::{moved, take_subtree};
use super::{Store, plain};
use crate::files::entry::EntryKind;

/// Stands for the checksum of a block that the disk cannot read.
const UNREADABLE: u64 = u64::MAX;

#[derive(Default)]
pub(super) struct Damage {
    pub(super) entries: BTreeMap<PathBuf, Fault>,
    /// Whether the journal has lost records.
    pub(super) is_in_journal: bool,
    /// When damage was last found or repaired.
    pub(super) changed_at: Option<Time>,
    /// Whether damage was accepted for a resync that has not ended.
    pub(super) is_being_repaired: bool,
    /// How often damage was repaired.
    pub(super) repairs: u32,
}

#[derive(PartialEq, Eq)]
pub(super) enum Fault {
    /// The entry is missing, or has another kind or size.
    Lost,
    /// The manifest may be wrong about the entry, or the disk refuses it. Only a resync repairs that.
    Unusable,
    /// The file was lost, and still lacks these blocks.
    Restoring(BTreeSet<u64>),
    BadBlocks(BTreeSet<u64>),
}

impl Fault {
    pub(super) fn blocks(&self) -> Option<&BTreeSet<u64>> {
        match self {
            Self::Restoring(blocks) | Self::BadBlocks(blocks) => Some(blocks),
            Self::Lost | Self::Unusable => None,
        }
    }

    fn prevents_promotion(&self) -> bool {
        !matches!(self, Self::BadBlocks(_))
    }
}

impl Damage {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.is_in_journal
    }

    pub(super) fn has(&self, path: &Path) -> bool {
        self.entries.contains_key(path)
    }

    pub(super) fn prevents_promotion(&self) -> bool {
        self.is_in_journal || self.entries.values().any(Fault::prevents_promotion)
    }

    pub(super) fn mark_lost(&mut self, path: PathBuf) {
        if !matches!(self.entries.get(&path), Some(Fault::Lost | Fault::Unusable)) {
            self.entries.insert(path, Fault::Lost);
            self.changed_at = Some(Time::now());
        }
    }

    pub(super) fn mark_unusable(&mut self, path: PathBuf) {
        self.entries.insert(path, Fault::Unusable);
    }

    pub(super) fn add_block(&mut self, path: &Path, block: u64) {
        let fault = self.entries.entry(path.to_owned()).or_insert(Fault::BadBlocks(BTreeSet::new()));
        if let Fault::Restoring(blocks) | Fault::BadBlocks(blocks) = fault
            && blocks.insert(block)
        {
            self.changed_at = Some(Time::now());
        }
    }

    /// Forgets some blocks of a file. Returns whether any was bad.
    pub(super) fn clear_blocks(&mut self, path: &Path, range: Range<u64>) -> bool {
        let Some(Fault::Restoring(blocks) | Fault::BadBlocks(blocks)) = self.entries.get_mut(path) else {
            return false;
        };
        let cleared = blocks.extract_if(range, |_| true).count();
        if blocks.is_empty() {
            self.entries.remove(path);
        }
        cleared > 0
    }

    pub(super) fn remove(&mut self, top: &Path) {
        take_subtree(&mut self.entries, top);
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) {
        for (path, fault) in take_subtree(&mut self.entries, from) {
            self.entries.insert(moved(&path, from, to), fault);
        }
    }

    /// Describes the worst damage.
    pub(super) fn describe(&self, files: &Path) -> Option<String> {
        if self.is_in_journal {
            let journal = files.with_file_name("manifest").join("journal");
            return Some(format!("the files are damaged: {} has lost records", journal.display()));
        }
        let worst = self.entries.iter().find(|(_, fault)| fault.prevents_promotion());
        let (path, fault) = worst.or(self.entries.first_key_value())?;
        let what = match fault {
            Fault::Lost | Fault::Restoring(_) => "is missing, or has another size",
            Fault::Unusable => "cannot be read or written",
            Fault::BadBlocks(_) => "does not match its checksums",
        };
        let others = if self.entries.len() > 1 { format!(" (1 of {})", self.entries.len()) } else { String::new() };
        Some(format!("the files are damaged: {} {what}{others}", files.join(path).display()))
    }
}

impl Store {
    /// Checks the result of an access to a plain file against the manifest.
    ///
    /// # Errors
    /// `EIO` if the entry is lost.
    pub(super) fn expect_entry(&mut self, path: &Path, found: io::Result<Metadata>) -> io::Result<Metadata> {
        let item = self.manifest.get(path)?;
        let is_expected = |metadata: &Metadata| match item.kind {
            EntryKind::File => metadata.is_file() && metadata.len() == item.size(),
            EntryKind::Directory => metadata.is_dir(),
            EntryKind::Symlink(_) => metadata.is_symlink(),
        };
        match found {
            Ok(metadata) if is_expected(&metadata) => Ok(metadata),
            Err(error) if !is_missing(&error) => Err(error),
            _ => {
                self.damage.mark_lost(path.to_owned());
                self.publish();
                Err(Errno::IO.into())
            }
        }
    }

    /// Checks that `count` entries exist, starting at `from`. Returns where the next call should start.
    pub(crate) fn scan(&mut self, from: &Path, count: usize) -> Option<PathBuf> {
        let paths = self.manifest.starting_at(from).map(|(path, _)| path.clone());
        let mut paths: Vec<PathBuf> = paths.take(count.saturating_add(1)).collect();
        let next = if paths.len() > count { paths.pop() } else { None };
        for path in paths {
            // The call records a lost entry as damage. The disk check reports other errors.
            let _ = self.metadata(&path);
        }
        next
    }

    fn bad_block(&self) -> Option<(PathBuf, u64)> {
        self.damage.entries.iter().find_map(|(path, fault)| Some((path.clone(), *fault.blocks()?.first()?)))
    }

    /// On a standby: adopts the checksum of a block that the active instance cannot read, so the block is bad here too.
    pub(super) fn invalidate(&mut self, path: &Path, block: u64, checksum: u64) -> io::Result<()> {
        let item = self.manifest.get(path)?;
        if block < item.size().div_ceil(BLOCK) && item.checksums.get(block) != checksum {
            self.set_checksum(path, block, checksum)?;
            self.damage.add_block(path, block);
        }
        Ok(())
    }

    fn set_checksum(&mut self, path: &Path, block: u64, checksum: u64) -> io::Result<()> {
        let extent = block * BLOCK / EXTENT;
        self.withdraw_extents(path, extent..extent + 1, u64::MAX)?;
        self.manifest.edit(path)?.checksums.set(block, checksum);
        Ok(())
    }

    /// Updates the manifest to match the damaged files. The copy must already be marked as inconsistent.
    pub(super) fn accept_damage(&mut self) -> io::Result<()> {
        if self.damage.is_empty() {
            return Ok(());
        }
        debug_assert!(self.history.is_inconsistent, "a copy with accepted damage must not look consistent");
        // The directory itself may have been removed.
        self.plain = plain::Plain::open(self.plain.path())?;
        self.scan(Path::new(""), usize::MAX);

        let damaged: Vec<PathBuf> = self.damage.entries.keys().cloned().collect();
        self.withdraw(&damaged.iter().map(PathBuf::as_path).collect::<Vec<_>>())?;
        let lost: Vec<PathBuf> = damaged.into_iter().filter(|it| self.damage.entries[it].blocks().is_none()).collect();
        for path in lost {
            self.manifest.remove(&path);
            self.add_tree(&path);
            self.damage.remove(&path);
        }
        if std::mem::take(&mut self.damage.is_in_journal) {
            self.rewrite_journal().inspect_err(|_| self.damage.is_in_journal = true)?;
        }

        while let Some((path, block)) = self.bad_block() {
            let data = plain::read(&self.open(&path, OFlags::RDONLY)?, block * BLOCK, BLOCK as usize);
            self.set_checksum(&path, block, data.map_or(UNREADABLE, |data| checksum(&data)))?;
            self.damage.clear_blocks(&path, block..block + 1);
        }
        self.publish();
        Ok(())
    }
}

/// Returns whether an error means that a path does not lead to the expected entry.
pub(super) fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::IsADirectory)
        || Errno::from_io_error(error) == Some(Errno::LOOP)
}
