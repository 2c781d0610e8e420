//! The history and the manifest on disk, as a log of promises.
//!
//! A promise says that an entry is on the disk, with these checksums. It is made after a sync, and withdrawn before the
//! entry changes. So after a power cut a broken promise is damage, and anything else is a write that was under way.
//!
//! ```text
//! length (4 bytes, little-endian) | CRC-32C (4) | records, as `postcard` | next frame … | zeros
//! ```

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redirector_base::file;
use redirector_policy::lease::History;
use serde::{Deserialize, Serialize};

use crate::files::entry::EntryKind;
use crate::stream::operation::RecoveredFiles;

const FORMAT: &[u8] = b"redirector-manifest-1\n";

/// Zeros that are kept after the last frame, in bytes. With them, a full disk still allows removals and promotions.
const SPARE: u64 = 256 << 10;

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
    /// Opens or creates a journal, and returns its records. A torn frame ends it.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<Record>)> {
        if !path.try_exists()? {
            file::replace(path, FORMAT, file::SECRET)?;
        }
        let bytes = fs::read(path)?;
        let Some(mut rest) = bytes.strip_prefix(FORMAT) else {
            let why = format!("{} is damaged: remove it, and this host syncs again", path.display());
            return Err(io::Error::new(ErrorKind::InvalidData, why));
        };
        let mut records = Vec::new();
        while let Some((frame, after)) = decode(rest) {
            records.extend(frame);
            rest = after;
        }

        let file = File::options().write(true).open(path)?;
        let end = (bytes.len() - rest.len()) as u64;
        // A frame behind the torn one must not come back when the gap is filled.
        if rest.iter().any(|byte| *byte != 0) {
            file.write_all_at(&vec![0; rest.len()], end)?;
            file.sync_data()?;
        }
        let path = path.to_owned();
        let capacity = bytes.len() as u64;
        Ok((Self { path, file: Arc::new(file), end, capacity, rewritten_end: 0 }, records))
    }

    /// Adds records, all or none. They are durable after a sync of the returned file.
    pub(super) fn append(&mut self, records: &[Record]) -> io::Result<Arc<File>> {
        let frame = encode(records)?;
        self.file.write_all_at(&frame, self.end)?;
        self.end += frame.len() as u64;
        self.capacity = self.capacity.max(self.end);

        // On a full disk, the spare room is used up until there is space again.
        if self.capacity - self.end < SPARE && self.file.write_all_at(&vec![0; SPARE as usize], self.capacity).is_ok() {
            self.capacity += SPARE;
        }
        Ok(self.file.clone())
    }

    /// Adds records, and waits until they are durable.
    pub(super) fn commit(&mut self, records: &[Record]) -> io::Result<()> {
        self.append(records)?.sync_data()
    }

    /// Returns whether most of its records may be obsolete.
    pub(super) fn is_long(&self) -> bool {
        self.end > 2 * self.rewritten_end + 4 * SPARE
    }

    /// Replaces all records.
    pub(super) fn rewrite(&mut self, records: &[Record]) -> io::Result<()> {
        let mut bytes = [FORMAT, &encode(records)?].concat();
        let end = bytes.len() as u64;
        bytes.resize((end + SPARE) as usize, 0);

        // The new file is open before it gets its name, so no failure leaves this journal with the old one.
        let next = self.path.with_extension("next");
        let file = File::create(&next)?;
        let written = file.write_all_at(&bytes, 0).and_then(|()| file.sync_all());
        written.and_then(|()| fs::rename(&next, &self.path)).inspect_err(|_| drop(fs::remove_file(&next)))?;
        self.file = Arc::new(file);
        self.end = end;
        self.capacity = end + SPARE;
        self.rewritten_end = end;
        File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()
    }
}

fn encode(records: &[Record]) -> io::Result<Vec<u8>> {
    let payload = postcard::to_stdvec(records).map_err(io::Error::other)?;
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes()[..], &crc32c::crc32c(&payload).to_le_bytes(), &payload].concat())
}

/// Returns the records of the first frame, and the bytes after it.
fn decode(bytes: &[u8]) -> Option<(Vec<Record>, &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    if crc32c::crc32c(payload) != u32::from_le_bytes(*checksum) {
        return None;
    }
    Some((postcard::from_bytes(payload).ok()?, rest))
}
