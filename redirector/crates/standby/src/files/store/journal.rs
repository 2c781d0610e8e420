//! The history and the manifest on disk, as a log of promises.
//!
//! A promise says that an entry is on the disk, with these checksums. It is made after a sync, and withdrawn before the
//! entry changes. So after a power cut a broken promise is damage, and anything else is a write that was under way.
//!
//! The file has a line that names its format, [frames](journal_frames) with records as `postcard`, and then zeros.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redirector_base::file;
use redirector_policy::lease::History;
use serde::{Deserialize, Serialize};

use super::journal_frames::{self, Frames};
use crate::files::entry::EntryKind;
use crate::stream::operation::RecoveredFiles;

const FORMAT: &[u8] = b"redirector-manifest-2\n";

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
}

pub(super) struct Contents {
    pub(super) records: Vec<Record>,
    /// Whether records are lost, so that the history may be outdated.
    pub(super) is_damaged: bool,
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
    /// Opens or creates a journal, and returns it with its contents.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Contents)> {
        if !path.try_exists()? {
            file::replace(path, FORMAT, file::SECRET)?;
        }
        let bytes = fs::read(path)?;
        let Frames { payloads, end } = journal_frames::decode(&bytes, FORMAT.len());
        let mut is_damaged = !bytes.starts_with(FORMAT);
        let mut records = Vec::new();
        for payload in payloads {
            if let Some(frame) = payload.and_then(|payload| postcard::from_bytes::<Vec<Record>>(payload).ok()) {
                records.extend(frame);
            } else {
                // The lost frame may have withdrawn any earlier promise, so none of them can be trusted.
                records.push(Record::Withdraw("".into()));
                is_damaged = true;
            }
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
        Ok((Self { path, file: Arc::new(file), end, capacity, rewritten_end: 0 }, Contents { records, is_damaged }))
    }

    /// Adds records, all or none. They are durable after a sync of the returned file.
    pub(super) fn append(&mut self, records: &[Record]) -> io::Result<Arc<File>> {
        let frame = encode(records)?;
        self.file.write_all_at(&frame, self.end)?;
        self.end += frame.len() as u64;
        self.capacity = self.capacity.max(self.end);

        // On a full disk, the spare room is used up until there is space again.
        if self.capacity - self.end < PREALLOCATED_BYTES
            && self.file.write_all_at(&vec![0; PREALLOCATED_BYTES as usize], self.capacity).is_ok()
        {
            self.capacity += PREALLOCATED_BYTES;
        }
        Ok(self.file.clone())
    }

    /// Adds records, and waits until they are durable.
    pub(super) fn commit(&mut self, records: &[Record]) -> io::Result<()> {
        self.append(records)?.sync_data()
    }

    /// Returns whether most of its records may be obsolete.
    pub(super) fn is_long(&self) -> bool {
        self.end > 2 * self.rewritten_end + 4 * PREALLOCATED_BYTES
    }

    /// Replaces all records.
    pub(super) fn rewrite(&mut self, records: &[Record]) -> io::Result<()> {
        let mut bytes = [FORMAT, &encode(records)?].concat();
        let end = bytes.len() as u64;
        bytes.resize((end + PREALLOCATED_BYTES) as usize, 0);

        // The new file is open before it gets its name, so no failure leaves this journal with the old one.
        let next = self.path.with_extension("next");
        let file = File::create(&next)?;
        let written = file.write_all_at(&bytes, 0).and_then(|()| file.sync_all());
        written.and_then(|()| fs::rename(&next, &self.path)).inspect_err(|_| drop(fs::remove_file(&next)))?;
        self.file = Arc::new(file);
        self.end = end;
        self.capacity = end + PREALLOCATED_BYTES;
        self.rewritten_end = end;
        File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()
    }
}

fn encode(records: &[Record]) -> io::Result<Vec<u8>> {
    journal_frames::encode(&postcard::to_stdvec(records).map_err(io::Error::other)?)
}
