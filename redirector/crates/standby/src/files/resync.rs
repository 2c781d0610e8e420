//! Resyncs a standby's files while the application keeps writing. Only manifests (entries and checksums) are compared.
//!
//! 1. The standby sends a summary, and gets the entries in which it differs. From then on, every change of the
//!    application applies there too.
//! 2. It responds with its checksums of the files whose content differs.
//! 3. It gets each block whose current checksum differs from the reported one. A block with an equal checksum needs no
//!    copy, even if it was written since step 1: the standby has applied the same writes.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use super::Files;
use super::store::checksums::{BLOCK, Checksums};
use crate::stream::Epoch;
use crate::stream::operation::{Differences, FileChange, Operation, Summary};
use crate::stream::source::Link;

/// Blocks in one step. The application's calls wait while those that differ are read.
const BLOCKS_PER_STEP: u64 = 64;

/// Inode number and size of each entry in a listing. The number follows a file through renames.
pub(crate) type Listed = Vec<(u64, u64)>;

impl Files {
    /// Returns the summary of a standby that connects.
    pub(crate) fn summary(&self) -> Summary {
        self.needs_scan.store(true, Relaxed);
        self.lock().store.summary()
    }

    /// Opens a link and sends the listing, with no change in between.
    pub(crate) fn begin_resync<T>(
        &self,
        summary: &Summary,
        open: impl FnOnce() -> io::Result<(Link, T)>,
    ) -> io::Result<(Link, T, Listed)> {
        self.needs_scan.store(true, Relaxed);
        let (mut state, _) = self.lock_active()?;
        let listing = state.store.listing(summary);
        let mut listed = Listed::new();
        for entry in listing.entries.iter().map(|listed| &listed.entry) {
            listed.push((state.inodes.number_of(entry.path.as_ref()), entry.attributes.size.unwrap_or(0)));
        }
        let (link, queue) = open()?;
        link.send(&Operation::Listing(listing))?;
        Ok((link, queue, listed))
    }

    /// Sends the blocks that differ, without a wait for each acknowledgement.
    pub(crate) fn resync(&self, link: &Link, listed: &Listed, differences: &Differences) -> io::Result<()> {
        let mut files = Vec::new();
        for (index, checksums) in differences {
            let file = listed.get(*index as usize).ok_or_else(|| io::Error::other("it names an unlisted file"))?;
            files.push((*file, checksums));
        }
        link.update_progress(|progress| progress.total_bytes = files.iter().map(|((_, size), _)| size).sum())?;

        let mut done = 0;
        for ((number, size), checksums) in files {
            let mut next = Some(0);
            while let Some(block) = next {
                self.runtime.block_on(link.wait_for_capacity())?;
                next = self.send_blocks(link, number, checksums, block)?;
                // Later bytes were written after the listing, so the standby has them.
                next = next.filter(|block| block * BLOCK < size);
                link.update_progress(|progress| {
                    progress.compared_bytes = done + next.map_or(size, |block| block * BLOCK)
                })?;
            }
            done += size;
        }
        Ok(())
    }

    /// Sends the differing blocks of one step, starting at block `from`. Returns where the next step starts.
    fn send_blocks(&self, link: &Link, number: u64, theirs: &Checksums, from: u64) -> io::Result<Option<u64>> {
        let (mut state, _) = self.lock_active()?;
        let Some(path) = state.inodes.path(number) else { return Ok(None) };
        let ours = state.store.manifest().get(&path)?.checksums();
        let Some(first) = ours.next_block(from).into_iter().chain(theirs.next_block(from)).min() else {
            return Ok(None);
        };

        let end = first + BLOCKS_PER_STEP;
        let differing: Vec<u64> = (first..end).filter(|block| ours.get(*block) != theirs.get(*block)).collect();
        for run in differing.chunk_by(|block, next| block + 1 == *next) {
            for change in state.store.copy_blocks(&path, run)? {
                if let FileChange::Write { data, .. } = &change {
                    link.update_progress(|progress| progress.copied_bytes += data.len() as u64)?;
                }
                link.send(&Operation::File(change))?;
            }
        }
        Ok(Some(end))
    }

    /// Applies an operation of the active instance. Returns the response to a listing.
    pub(crate) fn follow(&self, epoch: Epoch, operation: &Operation) -> io::Result<Option<Differences>> {
        let mut state = self.lock();
        if state.epoch != epoch {
            return Err(io::Error::other("this instance has another role now"));
        }
        match operation {
            Operation::File(change) => state.store.follow(change)?,
            Operation::Listing(listing) => return state.store.adopt(listing).map(Some),
            Operation::Sync { targets, position } => {
                let flush = state.store.flush(targets)?;
                if !flush.is_empty() || state.store.history().position != Some(*position) {
                    drop(state);
                    self.complete(&flush, Some(*position))?;
                }
            }
            Operation::SyncAll => state.store.end_resync()?,
            Operation::Sections(_) | Operation::Commit(_) => {}
        }
        Ok(None)
    }
}
