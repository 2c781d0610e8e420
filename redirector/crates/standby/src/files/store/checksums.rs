//! Per-block checksums of one file. Holes take no memory or time, so a large sparse file is cheap.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::plain;

/// Bytes under one checksum. A smaller write must read its block, and each block costs 8 bytes of memory.
pub(crate) const BLOCK: u64 = 16 << 10;

/// Granularity at which the journal marks data as dirty before a write, as in DRBD's activity log.
pub(crate) const EXTENT: u64 = 4 << 20;

const BLOCKS_PER_EXTENT: u64 = EXTENT / BLOCK;

/// The checksum of a hole, and of a block of zeros.
const ZEROS: u64 = 0;

/// Returns the checksum of a block: XXH3 without the zeros at its end. So it stays valid when the file is extended.
pub(crate) fn checksum(block: &[u8]) -> u64 {
    let mut data = block;
    while let Some(rest) = data.strip_suffix(&[0; 128]) {
        data = rest;
    }
    while let Some(rest) = data.strip_suffix(&[0]) {
        data = rest;
    }
    if data.is_empty() { ZEROS } else { XxHash3_64::oneshot(data).max(ZEROS + 1) }
}

/// Returns the numbers of the blocks or extents that a range of bytes touches.
pub(crate) fn units(bytes: &Range<u64>, unit: u64) -> Range<u64> {
    bytes.start / unit..bytes.end.div_ceil(unit)
}

/// The checksums of each extent that has data. Those of zeros at the end of an extent are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksums(BTreeMap<u64, Vec<u64>>);

impl Checksums {
    pub(crate) fn get(&self, block: u64) -> u64 {
        let extent = self.extent(block / BLOCKS_PER_EXTENT);
        extent.get((block % BLOCKS_PER_EXTENT) as usize).copied().unwrap_or(ZEROS)
    }

    pub(super) fn set(&mut self, block: u64, checksum: u64) {
        let extent = block / BLOCKS_PER_EXTENT;
        let index = (block % BLOCKS_PER_EXTENT) as usize;
        let mut checksums = self.0.remove(&extent).unwrap_or_default();
        if checksums.len() <= index {
            checksums.resize(index + 1, ZEROS);
        }
        checksums[index] = checksum;
        self.set_extent(extent, checksums);
    }

    pub(super) fn extent(&self, extent: u64) -> &[u64] {
        self.0.get(&extent).map_or(&[], Vec::as_slice)
    }

    pub(super) fn set_extent(&mut self, extent: u64, mut checksums: Vec<u64>) {
        while checksums.pop_if(|last| *last == ZEROS).is_some() {}
        if checksums.is_empty() {
            self.0.remove(&extent);
        } else {
            self.0.insert(extent, checksums);
        }
    }

    /// Returns the numbers of the extents that have data.
    pub(super) fn extents(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Drops the checksums from a block on.
    pub(super) fn truncate(&mut self, blocks: u64) {
        let extent = blocks / BLOCKS_PER_EXTENT;
        let mut last = self.0.split_off(&extent).remove(&extent).unwrap_or_default();
        last.truncate((blocks % BLOCKS_PER_EXTENT) as usize);
        self.set_extent(extent, last);
    }

    /// Returns the first block at or after `block` that may have data.
    pub(crate) fn next_block(&self, block: u64) -> Option<u64> {
        let mut extents = self.0.range(block / BLOCKS_PER_EXTENT..);
        extents.find_map(|(extent, checksums)| {
            let start = extent * BLOCKS_PER_EXTENT;
            (block < start + checksums.len() as u64).then_some(block.max(start))
        })
    }

    /// Returns the size of the blocks that have data.
    pub(super) fn data_bytes(&self) -> u64 {
        self.0.values().flatten().filter(|checksum| **checksum != ZEROS).count() as u64 * BLOCK
    }

    /// Reads these extents of a file again, except for holes. Returns those that have data.
    pub(super) fn read(&mut self, file: &File, extents: Range<u64>) -> io::Result<Vec<u64>> {
        self.0.extract_if(extents.clone(), |_, _| true).for_each(drop);
        let mut found = Vec::new();
        let mut next = extents.start;
        while next < extents.end {
            let extent = match seek(file, SeekFrom::Data(next * EXTENT)) {
                Ok(offset) if offset / EXTENT < extents.end => offset / EXTENT,
                Ok(_) | Err(Errno::NXIO) => break,
                Err(error) => return Err(error.into()),
            };
            let length = file.metadata()?.len().saturating_sub(extent * EXTENT).min(EXTENT);
            let data = plain::read(file, extent * EXTENT, length as usize)?;
            self.set_extent(extent, data.chunks(BLOCK as usize).map(checksum).collect());
            found.push(extent);
            next = extent + 1;
        }
        Ok(found)
    }
}
