//! Makes the files of a standby equal, while the application goes on writing.
//!
//! 1. The standby adopts a listing. From then on, every change of the application applies there too.
//! 2. Hashes of all blocks follow in the same stream. So both hosts hash a block after the same changes.
//! 3. The blocks that differ are sent with their content at that later time.

use std::ffi::OsStr;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::mpsc::Receiver;

use ring::digest::{SHA256, digest};
use rustix::fs::OFlags;

use super::{Files, storage};
use crate::stream::Epoch;
use crate::stream::operation::{Attributes, BlockHash, EntryKind, FileChange, Operation};
use crate::stream::source::Link;

const BLOCK: usize = 64 << 10;

/// Blocks in one comparison. The application's writes wait while they are read.
const BLOCKS: usize = 32;

/// Inode number and size of each file that must be compared.
pub(crate) type Unchecked = Vec<(u64, u64)>;

impl Files {
    /// Opens a link and sends the listing, with no change in between.
    pub(crate) fn begin_resync<T>(
        &self,
        open: impl FnOnce() -> io::Result<(Link, T)>,
    ) -> io::Result<(Link, T, Unchecked)> {
        let mut state = self.lock();
        let listing = self.storage.list()?;
        let files = listing.iter().filter(|entry| entry.kind == EntryKind::File);
        let files =
            files.map(|entry| (state.tree.number_of(&entry.path), entry.attributes.size.unwrap_or(0))).collect();
        let (link, queue) = open()?;
        link.send(&Operation::Listing(listing))?;
        Ok((link, queue, files))
    }

    /// Compares all files, and sends what differs. `answers` has the differing blocks of each comparison.
    pub(crate) fn resync(&self, link: &Link, files: &Unchecked, answers: &Receiver<Vec<u32>>) -> io::Result<()> {
        link.count(|progress| progress.total_bytes = files.iter().map(|(_, size)| size).sum())?;
        for &(number, size) in files {
            for offset in (0..size).step_by(BLOCK * BLOCKS) {
                let mut copied = 0;
                if self.send_hashes(link, number, offset)? {
                    let blocks = answers.recv().map_err(|_| io::Error::other("the connection has ended"))?;
                    copied = self.send_blocks(link, number, offset, &blocks)?;
                }
                link.count(|progress| {
                    progress.compared_bytes += (size - offset).min((BLOCK * BLOCKS) as u64);
                    progress.copied_bytes += copied;
                })?;
            }
        }
        Ok(())
    }

    /// Returns false if the file has been removed.
    fn send_hashes(&self, link: &Link, number: u64, offset: u64) -> io::Result<bool> {
        let state = self.lock();
        let Some(path) = state.tree.path(number) else { return Ok(false) };
        link.send(&Operation::Compare { hashes: self.hashes(&path, offset)?, path, offset })?;
        Ok(true)
    }

    /// Returns how many bytes it has sent.
    fn send_blocks(&self, link: &Link, number: u64, first: u64, blocks: &[u32]) -> io::Result<u64> {
        let state = self.lock();
        let Some(path) = state.tree.path(number).filter(|_| !blocks.is_empty()) else { return Ok(0) };
        let (file, mut sent) = (self.storage.file(&path, OFlags::RDONLY)?, 0);
        for offset in blocks.iter().map(|block| first + u64::from(*block) * BLOCK as u64) {
            let data = storage::read(&file, offset, BLOCK)?;
            sent += data.len() as u64;
            link.send(&Operation::File(FileChange::Write { path: path.clone(), offset, data }))?;
        }
        let metadata = file.metadata()?;
        let attributes =
            Attributes { modified: Some((metadata.mtime(), metadata.mtime_nsec())), ..Attributes::default() };
        link.send(&Operation::File(FileChange::Set { path, attributes }))?;
        Ok(sent)
    }

    fn hashes(&self, path: &OsStr, offset: u64) -> io::Result<Vec<BlockHash>> {
        let data = storage::read(&self.storage.file(path, OFlags::RDONLY)?, offset, BLOCK * BLOCKS)?;
        let hash = |block| digest(&SHA256, block).as_ref().try_into().expect("SHA-256 has 32 bytes");
        Ok(data.chunks(BLOCK).map(hash).collect())
    }

    /// Applies an operation of the active instance. For a comparison, returns the blocks that differ.
    pub(crate) fn follow(&self, epoch: Epoch, operation: &Operation) -> io::Result<Option<Vec<u32>>> {
        let state = self.lock();
        if state.epoch != epoch {
            return Err(io::Error::other("this instance has another role now"));
        }
        match operation {
            Operation::File(change) => self.storage.apply(change)?,
            Operation::Listing(entries) => self.storage.adopt(entries)?,
            Operation::SyncAll => rustix::fs::syncfs(self.storage.root())?,
            Operation::Compare { path, offset, hashes } => {
                let own = self.hashes(path, *offset)?;
                let blocks = (0..).zip(hashes).filter(|(block, hash)| own.get(*block as usize) != Some(hash));
                return Ok(Some(blocks.map(|(block, _)| block).collect()));
            }
            Operation::Sections(_) | Operation::Commit(_) => {}
        }
        Ok(None)
    }
}
