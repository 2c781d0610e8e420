//! Reads and writes of file content. Each block is checked before it is returned, or partly overwritten.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::{Advice, OFlags, fadvise};
use rustix::io::Errno;

use super::checksums::{BLOCK, EXTENT, checksum, units};
use super::{Store, plain};
use crate::files::entry::Timestamp;

/// A prepared read with its expected checksums. It runs without the store's lock.
pub(crate) struct CheckedRead {
    file: File,
    bytes: Range<u64>,
    checksums: Vec<u64>,
}

impl CheckedRead {
    /// Returns the bytes, or the numbers of the blocks that fail their checksums, perhaps due to a concurrent write.
    pub(crate) fn run(&self) -> Result<Vec<u8>, Vec<u64>> {
        let blocks = units(&self.bytes, BLOCK);
        let start = blocks.start * BLOCK;
        let Ok(mut data) = plain::read(&self.file, start, self.checksums.len() * BLOCK as usize) else {
            return Err(blocks.collect());
        };

        let mut found = data.chunks(BLOCK as usize).map(checksum);
        let bad = blocks.zip(&self.checksums).filter(|(_, expected)| found.next() != Some(**expected));
        let bad: Vec<u64> = bad.map(|(block, _)| block).collect();
        if !bad.is_empty() {
            return Err(bad);
        }
        data.truncate((self.bytes.end - start) as usize);
        data.drain(..data.len().min((self.bytes.start - start) as usize));
        Ok(data)
    }

    /// Drops these bytes from the page cache, so that the read checks the disk.
    pub(crate) fn bypass_cache(&self) {
        release_cache(&self.file, &self.bytes);
    }
}

/// Drops clean pages from the page cache, and starts to write the dirty ones.
fn release_cache(file: &File, bytes: &Range<u64>) {
    if let Some(length) = NonZeroU64::new(bytes.end - bytes.start) {
        // The kernel may ignore the advice, so an error does not matter.
        let _ = fadvise(file, bytes.start, Some(length), Advice::DontNeed);
    }
}

impl Store {
    /// Prepares a read. It ends at the end of the file.
    pub(crate) fn prepare_read(&mut self, path: &Path, offset: u64, length: u64) -> io::Result<CheckedRead> {
        let file = self.open(path, OFlags::RDONLY)?;
        let item = self.manifest.get(path)?;
        let end = offset.saturating_add(length).min(item.size());
        let bytes = if offset < end { offset..end } else { 0..0 };
        let checksums = units(&bytes, BLOCK).map(|block| item.checksums.get(block)).collect();
        Ok(CheckedRead { file, bytes, checksums })
    }

    /// Reads up to `length` bytes.
    ///
    /// # Errors
    /// `EIO` if a block is bad. The store remembers it.
    pub(crate) fn read(&mut self, path: &Path, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        self.prepare_read(path, offset, length)?.run().map_err(|blocks| {
            blocks.into_iter().for_each(|block| self.damage.add_block(path, block));
            self.publish();
            Errno::IO.into()
        })
    }

    /// Returns the number of bytes written. On a full disk, the write may be short.
    pub(crate) fn write(&mut self, path: &Path, offset: u64, data: &[u8], modified: Timestamp) -> io::Result<usize> {
        let file = self.open(path, OFlags::RDWR)?;
        let size = self.manifest.get(path)?.size();
        let end = offset.checked_add(data.len() as u64).ok_or(Errno::FBIG)?;
        // No file is larger, and the end of the last block must not overflow.
        if i64::try_from(end).is_err() {
            return Err(Errno::FBIG.into());
        }
        // Only writes that may allocate need free space: overwriting a preallocated file must work on a full disk.
        let may_allocate = end > size || file.metadata()?.blocks() * 512 < size;
        if may_allocate {
            self.room()?.check(data.len() as u64, 0)?;
        }
        // Verify partly overwritten blocks first: a new checksum over a bad block would hide the damage for good.
        for edge in [offset, end] {
            let block = edge / BLOCK * BLOCK..size.min((edge / BLOCK + 1) * BLOCK);
            let keeps_old_bytes = !block.is_empty() && (block.start < offset || end < block.end);
            if edge % BLOCK != 0 && keeps_old_bytes {
                self.read(path, block.start, BLOCK)?;
            }
        }

        self.withdraw_extents(path, units(&(offset..end), EXTENT), u64::MAX)?;
        let written = file.write_at(data, offset)?;
        self.manifest.edit(path)?.attributes.modified = Some(modified);
        self.note_write(path, &file, offset, &data[..written])
            .and_then(|()| plain::set_modified(&file, Some(modified)))
            .inspect_err(|_| self.report_partial_change(path))?;

        // Start writeback of each extent that an append completes, so that the final `fsync` has less to do.
        if end > size && end / EXTENT > offset / EXTENT {
            release_cache(&file, &(offset / EXTENT * EXTENT..end / EXTENT * EXTENT));
        }
        Ok(written)
    }

    /// Updates size and checksums after a write.
    fn note_write(&mut self, path: &Path, file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        let end = offset + data.len() as u64;
        let item = self.manifest.edit(path)?;
        let size = item.size().max(end);
        item.attributes.size = Some(size);

        let blocks = units(&(offset..end), BLOCK);
        for block in blocks.clone() {
            let bytes = block * BLOCK..size.min((block + 1) * BLOCK);
            let sum = if offset <= bytes.start && bytes.end <= end {
                checksum(&data[(bytes.start - offset) as usize..(bytes.end - offset) as usize])
            } else {
                checksum(&plain::read(file, bytes.start, BLOCK as usize)?)
            };
            item.checksums.set(block, sum);
        }
        self.clear_bad_blocks(path, blocks)
    }

    /// Sets the size of a file.
    pub(super) fn resize(&mut self, path: &Path, size: u64) -> io::Result<()> {
        let file = self.open(path, OFlags::WRONLY)?;
        if size >= self.manifest.get(path)?.size() {
            self.withdraw_extents(path, 0..0, u64::MAX)?;
            file.set_len(size)?;
            self.manifest.edit(path)?.attributes.size = Some(size);
            return Ok(());
        }

        let last_block = self.read(path, size / BLOCK * BLOCK, size % BLOCK)?;
        self.withdraw_extents(path, units(&(size..size), EXTENT), size)?;
        file.set_len(size)?;

        let now = self.manifest.tick();
        let item = self.manifest.edit(path)?;
        item.attributes.size = Some(size);
        item.placed_at = now;
        item.checksums.truncate(size / BLOCK);
        item.checksums.set(size / BLOCK, checksum(&last_block));
        item.dirty.split_off(&size.div_ceil(EXTENT));
        self.clear_bad_blocks(path, size / BLOCK..u64::MAX).inspect_err(|_| self.report_partial_change(path))
    }
}
