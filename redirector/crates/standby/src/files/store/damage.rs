//! Plain files that differ from the manifest: how they are found, repaired, or accepted as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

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
    entries: BTreeMap<PathBuf, Fault>,
    /// Whether the journal has lost records.
    pub(super) is_in_journal: bool,
    /// Whether a repair from the standbys has failed. Only then does a bad block make the active instance hand over.
    is_unrepaired: bool,
    /// Whether damage was accepted for a resync that has not ended.
    pub(super) is_being_repaired: bool,
    /// How often damage was repaired.
    pub(super) repairs: u32,
}

enum Fault {
    /// The entry is missing, or has another kind or size.
    Lost,
    BadBlocks(BTreeSet<u64>),
}

impl Damage {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && !self.is_in_journal
    }

    pub(super) fn mark_lost(&mut self, path: PathBuf) {
        self.entries.insert(path, Fault::Lost);
    }

    pub(super) fn add_block(&mut self, path: &Path, block: u64) {
        let fault = self.entries.entry(path.to_owned()).or_insert(Fault::BadBlocks(BTreeSet::new()));
        if let Fault::BadBlocks(blocks) = fault {
            blocks.insert(block);
        }
    }

    /// Forgets the bad blocks of a file that have new content.
    pub(super) fn clear_blocks(&mut self, path: &Path, is_new: impl Fn(u64) -> bool) {
        let Some(Fault::BadBlocks(blocks)) = self.entries.get_mut(path) else { return };
        blocks.retain(|block| !is_new(*block));
        if blocks.is_empty() {
            self.remove(path);
        }
    }

    pub(super) fn remove(&mut self, top: &Path) {
        take_subtree(&mut self.entries, top);
        self.is_unrepaired &= !self.is_empty();
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) {
        for (path, fault) in take_subtree(&mut self.entries, from) {
            self.entries.insert(moved(&path, from, to), fault);
        }
    }

    /// Describes the damage, if it keeps this copy from being promoted.
    pub(super) fn describe(&self, files: &Path) -> Option<String> {
        if self.is_in_journal {
            let journal = files.with_file_name("manifest").join("journal");
            return Some(format!("the files are damaged: {} does not match its checksums", journal.display()));
        }
        let prevents_promotion = |(_, fault): &(&PathBuf, &Fault)| matches!(fault, Fault::Lost) || self.is_unrepaired;
        let what = match self.entries.iter().find(prevents_promotion)? {
            (path, Fault::Lost) => {
                format!("{} is missing or unreadable, or has another size", files.join(path).display())
            }
            (path, Fault::BadBlocks(_)) => format!("{} does not match its checksums", files.join(path).display()),
        };
        Some(format!("the files are damaged: {what}"))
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

    /// Returns a bad block.
    pub(crate) fn bad_block(&self) -> Option<(PathBuf, u64)> {
        self.damage.entries.iter().find_map(|(path, fault)| match fault {
            Fault::BadBlocks(blocks) => Some((path.clone(), *blocks.first()?)),
            Fault::Lost => None,
        })
    }

    /// Replaces a bad block, if `data` has the right checksum. Returns whether it has.
    pub(crate) fn repair(&mut self, path: &Path, block: u64, data: &[u8]) -> io::Result<bool> {
        let item = self.manifest.get(path)?;
        let attributes = item.attributes;
        let length = item.size().saturating_sub(block * BLOCK).min(BLOCK);
        if checksum(data) != item.checksums.get(block) || data.len() as u64 != length {
            return Ok(false);
        }
        let file = self.open(path, OFlags::WRONLY)?;
        file.write_all_at(data, block * BLOCK)?;
        plain::set_modified(&file, attributes.modified)?;

        tracing::warn!(file = %path.display(), offset = block * BLOCK, "damaged block repaired from a standby");
        self.damage.clear_blocks(path, |bad| bad == block);
        self.damage.repairs += 1;
        self.publish();
        Ok(true)
    }

    /// Reports the bad blocks as damage.
    pub(crate) fn give_up_repair(&mut self) {
        self.damage.is_unrepaired = !self.damage.is_empty();
        self.publish();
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

        let lost = self.damage.entries.iter().filter(|(_, fault)| matches!(fault, Fault::Lost));
        let lost: Vec<PathBuf> = lost.map(|(path, _)| path.clone()).collect();
        self.withdraw(&lost.iter().map(PathBuf::as_path).collect::<Vec<_>>())?;
        for path in lost {
            self.manifest.remove(&path);
            self.add_tree(&path);
            self.damage.remove(&path);
        }
        if self.damage.is_in_journal {
            self.rewrite_journal()?;
            self.damage.is_in_journal = false;
        }

        while let Some((path, block)) = self.bad_block() {
            let extent = block * BLOCK / EXTENT;
            self.withdraw_extents(&path, extent..extent + 1, u64::MAX)?;
            let data = plain::read(&self.open(&path, OFlags::RDONLY)?, block * BLOCK, BLOCK as usize);
            self.manifest.edit(&path)?.checksums.set(block, data.map_or(UNREADABLE, |data| checksum(&data)));
            self.damage.clear_blocks(&path, |bad| bad == block);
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
