//! The on-disk log of a copy's replication history and of its *promises*, from which the manifest is rebuilt.
//!
//! A promise says that an entry is on the disk, with these checksums. It is made after a sync, and withdrawn before the
//! entry changes. So after a power cut, a promised entry that differs is damaged. Any other is an interrupted write.
//!
//! The file has a line that names its format, [frames](journal_frames) with records as `postcard`, and then zeros.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redirector_base::file::UnknownFormat;
use redirector_policy::lease::History;
use serde::{Deserialize, Serialize};

use super::journal_frames::{self, Frames, SECTOR};
use crate::files::entry::EntryKind;
use crate::stream::operation::RecoveredFiles;

/// The first line ends with the number of the format.
const FIRST_LINE: &[u8] = b"redirector-manifest-2\n";
const FORMAT: u8 = 2;

/// Zeros that are kept after the last frame, in bytes. With them, a full disk still allows removals and promotions.
const PREALLOCATED_BYTES: u64 = 256 << 10;

/// The checksums of some extents. `None` withdraws the promise for an extent.
pub(super) type Extents = Vec<(u64, Option<Vec<u64>>)>;

/// One fact in the journal. Paths are relative to the directory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Record {
    History(History),
    /// The entry exists, with at least this size. Extents that are not listed are holes.
    Promise {
        path: OsString,
        kind: EntryKind,
        size: u64,
        extents: Extents,
    },
    /// Changes a promise. Extents that are not listed stay as they were.
    Amend {
        path: OsString,
        size: u64,
        extents: Extents,
    },
    /// Withdraws the promises for an entry and everything below it.
    Withdraw(OsString),
    /// Replaces the last record of this kind.
    Recovered(RecoveredFiles),
    /// Records were lost here. The history may be outdated, and any earlier promise may have been withdrawn.
    Lost,
    /// The bad blocks in a file's dirty extents, with the right checksums. Without it, they would pass for unfinished
    /// writes after a crash. It replaces the last such record of this file.
    BadBlocks {
        path: OsString,
        checksums: BTreeMap<u64, u64>,
    },
}

pub(super) struct Journal {
    path: PathBuf,
    file: Arc<File>,
    /// Where the next frame begins.
    end: u64,
    /// Size of the file.
    capacity: u64,
    /// Where it ended when it was last rewritten.
    rewritten_end: u64,
}

impl Journal {
    /// Opens or creates a journal, and returns it with its records.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<Record>)> {
        if !path.try_exists()? {
            return Self::create(path, Vec::new());
        }
        let bytes = fs::read(path)?;
        if let Some(found) = named_format(&bytes).filter(|found| *found != FORMAT) {
            return Err(UnknownFormat::version(found, FORMAT).in_file(path));
        }
        let Frames { payloads, end } = journal_frames::decode(&bytes, FIRST_LINE.len());
        let mut records = if bytes.starts_with(FIRST_LINE) { Vec::new() } else { vec![Record::Lost] };
        for payload in &payloads {
            match payload.map(postcard::from_bytes::<Vec<Record>>) {
                Some(Ok(frame)) => records.extend(frame),
                Some(Err(error)) => return Err(UnknownFormat::content(FORMAT, error).in_file(path)),
                None => records.push(Record::Lost),
            }
        }
        // Rewrite the file if its last frame is truncated: with more zeros, that would pass for a harmless torn write.
        if payloads.last() == Some(&None) {
            return Self::create(path, records);
        }

        let file = File::options().write(true).open(path)?;
        let rest = bytes.get(end..).unwrap_or_default();
        let end = end as u64;
        // Erase everything after a torn frame. Otherwise an old frame could become valid again when new ones fill the
        // gap.
        if rest.iter().any(|byte| *byte != 0) {
            file.write_all_at(&vec![0; rest.len()], end)?;
            file.sync_data()?;
        }
        let path = path.to_owned();
        let capacity = bytes.len() as u64;
        Ok((Self { path, file: Arc::new(file), end, capacity, rewritten_end: 0 }, records))
    }

    fn create(path: &Path, records: Vec<Record>) -> io::Result<(Self, Vec<Record>)> {
        let journal = Self::write_new(path, &records)?;
        journal.sync_directory()?;
        Ok((journal, records))
    }

    /// Adds records, all or none. They are durable after a sync of the returned file.
    pub(super) fn append(&mut self, records: &[Record]) -> io::Result<Arc<File>> {
        let frame = encode(records)?;
        let end = self.end + frame.len() as u64;
        // If the disk is too full to grow the file, use up the preallocated zeros. Fail only when those run out.
        if self.capacity < end + PREALLOCATED_BYTES
            && let Err(error) = self.grow(end + 2 * PREALLOCATED_BYTES)
            && self.capacity < end + SECTOR as u64
        {
            return Err(error);
        }
        self.file.write_all_at(&frame, self.end)?;
        self.end = end;
        Ok(self.file.clone())
    }

    /// Adds durable zeros. Without the sync, a power cut could leave a file that looks cut short.
    fn grow(&mut self, capacity: u64) -> io::Result<()> {
        self.file.write_all_at(&vec![0; (capacity - self.capacity) as usize], self.capacity)?;
        self.file.sync_data()?;
        self.capacity = capacity;
        Ok(())
    }

    /// Returns whether another program has removed or truncated the open file.
    pub(super) fn is_lost(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0 || metadata.len() < self.capacity)
    }

    /// Adds records, and waits until they are durable.
    pub(super) fn commit(&mut self, records: &[Record]) -> io::Result<()> {
        self.append(records)?.sync_data()
    }

    /// Returns whether most of its records may be obsolete.
    pub(super) fn is_long(&self) -> bool {
        self.end > 2 * self.rewritten_end + 4 * PREALLOCATED_BYTES
    }

    pub(super) fn rewrite(&mut self, records: &[Record]) -> io::Result<()> {
        *self = Self::write_new(&self.path, records)?;
        self.sync_directory()
    }

    fn write_new(path: &Path, records: &[Record]) -> io::Result<Self> {
        let mut bytes = [FIRST_LINE, &encode(records)?].concat();
        let end = bytes.len() as u64;
        let capacity = end + 2 * PREALLOCATED_BYTES;
        bytes.resize(capacity as usize, 0);

        // Open the new file before the rename. If a later open failed, the caller would append to the replaced file.
        fs::create_dir_all(path.with_file_name(""))?;
        let next = path.with_extension("next");
        let file = File::create(&next)?;
        let written = file.write_all_at(&bytes, 0).and_then(|()| file.sync_all());
        written.and_then(|()| fs::rename(&next, path)).inspect_err(|_| drop(fs::remove_file(&next)))?;
        Ok(Self { path: path.to_owned(), file: Arc::new(file), end, capacity, rewritten_end: end })
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(self.path.with_file_name(""))?.sync_all()
    }
}

/// Returns the format that the first line names. `None` if that line is damaged.
fn named_format(bytes: &[u8]) -> Option<u8> {
    let line = bytes.split(|byte| *byte == b'\n').next()?;
    str::from_utf8(line).ok()?.strip_prefix("redirector-manifest-")?.parse().ok()
}

fn encode(records: &[Record]) -> io::Result<Vec<u8>> {
    journal_frames::encode(&postcard::to_stdvec(records).map_err(io::Error::other)?)
}
