//! Repairs lost entries and bad blocks from another copy, whatever the roles of the two hosts are.
//!
//! Each part is verified against the damaged copy's own manifest. So the other copy may be stale, or damaged elsewhere.
//!
//! A *promise* is a record in the [journal](super::journal) that an entry is on the disk, with certain checksums.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::iter::successors;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use redirector_base::clock::TimeExt as _;
use redirector_policy::lease::Position;
use redirector_types::time::Time;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::checksums::{BLOCK, Checksums, EXTENT, checksum};
use super::damage::Fault;
use super::manifest::Item;
use super::promises::first_promise;
use super::{Store, plain};
use crate::files::entry::{Attributes, Entry, EntryKind};

/// A part that a copy lacks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RepairRequest {
    path: OsString,
    /// The number and the checksum of a block. `None` requests the entry itself.
    block: Option<(u64, u64)>,
}

/// Another copy's version of that part.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RepairResponse {
    Entry(OfferedEntry),
    Block(#[serde(with = "serde_bytes")] Vec<u8>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OfferedEntry {
    kind: EntryKind,
    attributes: Attributes,
    checksums: Checksums,
    /// The entry has every `fsync` up to this position. `None` if its journal cannot prove that.
    position: Option<Position>,
}

impl Store {
    /// Returns the request that follows `last`. A directory comes before its entries, and a file before its blocks.
    pub(crate) fn next_repair(&self, last: Option<&RepairRequest>) -> Option<RepairRequest> {
        let from = last.map(|last| PathBuf::from(&last.path)).unwrap_or_default();
        self.damage.entries.range(from..).find_map(|(path, fault)| {
            let last = last.filter(|last| last.path == *path);
            if *fault == Fault::Lost && last.is_none() {
                return Some(RepairRequest { path: path.into(), block: None });
            }
            let first = last.and_then(|last| last.block).map_or(0, |(block, _)| block + 1);
            let block = *fault.blocks()?.range(first..).next()?;
            let checksum = self.manifest.get(path).ok()?.checksums.get(block);
            Some(RepairRequest { path: path.into(), block: Some((block, checksum)) })
        })
    }

    /// Returns the part that another copy requests, if it is intact here.
    pub(crate) fn offer(&mut self, request: &RepairRequest) -> Option<RepairResponse> {
        let path = Path::new(&request.path);
        self.metadata(path).ok()?;
        let item = self.manifest.get(path).ok()?;
        match request.block {
            Some((block, checksum)) if item.checksums.get(block) == checksum => {
                self.read(path, block.checked_mul(BLOCK)?, BLOCK).ok().map(RepairResponse::Block)
            }
            Some(_) => None,
            // A lost or unusable entry is not offered. Bad blocks do not matter, since each block is requested later.
            None if self.damage.entries.get(path).is_some_and(|fault| fault.blocks().is_none()) => None,
            None => Some(RepairResponse::Entry(OfferedEntry {
                kind: item.kind.clone(),
                attributes: item.attributes,
                checksums: item.checksums.clone(),
                // An entry without a promise may be a new file under an old name.
                position: self.proven_position().filter(|_| item.promised.is_some()),
            })),
        }
    }

    fn proven_position(&self) -> Option<Position> {
        self.history.position.filter(|_| !self.history.is_inconsistent && !self.damage.is_in_journal)
    }

    /// Stores a part, if it is the right one and is still needed.
    pub(crate) fn repair(&mut self, request: &RepairRequest, response: RepairResponse) {
        let path = Path::new(&request.path);
        let result = match (response, request.block, self.damage.entries.get(path)) {
            (RepairResponse::Entry(offered), None, Some(Fault::Lost)) => self.restore_entry(path, offered),
            (RepairResponse::Block(data), Some((block, _)), Some(Fault::Restoring(bad) | Fault::BadBlocks(bad)))
                if bad.contains(&block) =>
            {
                // If the write fails, prevent this copy's promotion: the host with the good block should serve.
                self.restore_block(path, block, &data).inspect_err(|_| self.damage.mark_unusable(path.to_owned()))
            }
            _ => return,
        };
        match result {
            Ok(()) if self.damage.has(path) => {}
            Ok(()) => {
                tracing::warn!(file = %path.display(), "damaged file repaired from another host");
                self.damage.repairs += 1;
            }
            Err(error) => tracing::debug!(file = %path.display(), %error, "cannot repair a file"),
        }
        self.publish();
    }

    fn restore_block(&mut self, path: &Path, block: u64, data: &[u8]) -> io::Result<()> {
        let item = self.manifest.get(path)?;
        let modified = item.attributes.modified;
        let length = item.size().saturating_sub(block * BLOCK).min(BLOCK);
        if checksum(data) != item.checksums.get(block) || data.len() as u64 != length {
            return Ok(());
        }
        let file = self.open(path, OFlags::WRONLY)?;
        file.write_all_at(data, block * BLOCK)?;
        plain::set_modified(&file, modified)?;

        self.clear_bad_blocks(path, block..block + 1)?;
        self.damage.changed_at = Some(Time::now());
        if self.damage.has(path) { Ok(()) } else { file.sync_all() }
    }

    /// Returns whether another copy's entry has all acknowledged changes of a lost one.
    fn can_replace(&self, lost: &Item, offered: &OfferedEntry) -> bool {
        let size = offered.attributes.size.unwrap_or(0);
        // The journal has no checksums for extents that were being written.
        let has_all_checksums = !lost.is_only_in_journal() || lost.dirty.is_empty();
        let is_equal = has_all_checksums && size == lost.size() && offered.checksums == lost.checksums;
        // After a crash, two copies at one position differ only in writes that no `fsync` has covered.
        let has_same_syncs = offered.position.is_some() && offered.position == self.proven_position();
        let has_synced_data = lost.is_only_in_journal() && has_same_syncs && size >= lost.size();
        offered.kind == lost.kind && (is_equal || has_synced_data)
    }

    /// Creates a lost entry again, and notes the blocks that it still lacks.
    fn restore_entry(&mut self, path: &Path, offered: OfferedEntry) -> io::Result<()> {
        let now = self.manifest.tick();
        let lost = self.manifest.get(path)?;
        if !self.can_replace(lost, &offered) {
            return Ok(());
        }
        // The journal does not store the attributes.
        let attributes = if lost.is_only_in_journal() { offered.attributes } else { lost.attributes };
        let entry = Entry { path: path.into(), kind: offered.kind.clone(), attributes };
        let mut item = Item::new(offered.kind, attributes, now);
        item.checksums = offered.checksums;
        item.promised = Some(item.size());
        // A part of the entry may still be on the disk, such as a truncated file. Its bytes need no new room.
        let remainder = self.plain.entry(path).ok().filter(|found| found.kind == entry.kind);
        let kept_bytes = remainder.as_ref().and_then(|found| found.attributes.size).unwrap_or(0);
        self.room()?.check(item.data_bytes().saturating_sub(kept_bytes), 1)?;

        // Promise first. After a crash, the holes of the new file would otherwise pass for its content.
        self.journal()?.commit(&[first_promise(path, &item, item.size(), &[])])?;
        self.manifest.insert(path.to_owned(), item);
        // Reuse that part, unless it is a file that the standby group has not created.
        if remainder.is_some() && (entry.kind != EntryKind::File || self.plain.is_own(path)?) {
            self.plain.set(path, &attributes)?;
        } else {
            self.create_plain(&entry)?;
        }

        let missing = if entry.kind == EntryKind::File { self.find_bad_blocks(path)? } else { BTreeSet::new() };
        if missing.is_empty() {
            self.damage.entries.remove(path);
        } else {
            self.damage.entries.insert(path.to_owned(), Fault::Restoring(missing));
        }
        Ok(())
    }

    fn find_bad_blocks(&self, path: &Path) -> io::Result<BTreeSet<u64>> {
        let item = self.manifest.get(path)?;
        let mut found = Checksums::default();
        found.read(&self.plain.file(path, OFlags::RDONLY)?, 0..item.size().div_ceil(EXTENT))?;
        let with_data = [&found, &item.checksums]
            .map(|checksums| successors(checksums.next_block(0), move |block| checksums.next_block(block + 1)));
        Ok(with_data.into_iter().flatten().filter(|block| found.get(*block) != item.checksums.get(*block)).collect())
    }
}
