//! The files of the event log. Each line holds a version, a checksum and an event.
//!
//! ```text
//! 1 5f2a90c4 {"at_ms":1795819302653,"uptime_ms":81234,"boot":77,"kind":"peer","node":3,"message":"...","event":{...}}
//! ```
//! The checksum is the CRC-32C of the JSON text. A full file replaces the older one, so there are at most two files of
//! limited size.

use std::fs::{self, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use redirector_base::file::{self, OpenError, seal};
use serde::{Deserialize, Serialize};

use super::LoggedEvent;

pub(super) const VERSION: &str = "1";

/// A file of at least this size is full.
const MAX_FILE_BYTES: u64 = 1 << 20;

pub(super) const CURRENT_FILE: &str = "events.log";
const OLD_FILE: &str = "events.old";

/// The content of one line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
pub enum Entry {
    /// A valid event.
    Event(LoggedEvent),
    /// A line that cannot be used.
    Damaged {
        /// The file.
        #[schema(value_type = String)]
        file: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// What is wrong.
        damage: String,
    },
    /// A line that another release has written.
    Unknown {
        #[schema(value_type = String)]
        file: PathBuf,
        line: usize,
        /// Its format, and what to do.
        unknown_format: String,
    },
}

pub(super) struct File {
    data: PathBuf,
    open: Option<fs::File>,
}

impl File {
    pub(super) fn new(data: &Path) -> Self {
        Self { data: data.to_owned(), open: None }
    }

    /// Appends events and returns when they are on disk. After an error, the caller may append them again.
    pub(super) fn append(&mut self, events: &[LoggedEvent]) -> io::Result<()> {
        let path = self.data.join(CURRENT_FILE);
        let old = self.data.join(OLD_FILE);
        if self.open.as_ref().is_some_and(|file| file.metadata().is_ok_and(|about| about.len() >= MAX_FILE_BYTES)) {
            self.open = None;
            fs::rename(&path, old)?;
        }
        // After an error the file stays closed. Opening it again repairs a torn last line.
        let mut file = match self.open.take() {
            Some(file) => file,
            None => open(&self.data, &path)?,
        };
        let text: String = events.iter().map(|event| seal(VERSION, event)).collect::<io::Result<_>>()?;
        let end = file.metadata()?.len();
        if let Err(error) = file.write_all(text.as_bytes()).and_then(|()| file.sync_data()) {
            // Remove a partial write. If that fails, these events may appear twice.
            let _ = file.set_len(end);
            return Err(error);
        }
        self.open = Some(file);
        Ok(())
    }
}

/// Opens the file for appending. Ends a torn last line first, so that the next event starts a new line.
fn open(data: &Path, path: &Path) -> io::Result<fs::File> {
    fs::create_dir_all(data)?;
    let mut file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
    if file.metadata()?.len() > 0 {
        let mut last = [0];
        file.seek(SeekFrom::End(-1))?;
        file.read_exact(&mut last)?;
        if last != *b"\n" {
            file.write_all(b"\n")?;
        }
    }
    fs::File::open(data)?.sync_all()?;
    Ok(file)
}

/// Reads all stored events, oldest first.
///
/// # Errors
/// The disk fails. A missing file is not an error.
pub fn read(data: &Path) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for name in [OLD_FILE, CURRENT_FILE] {
        let path = data.join(name);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let is_torn = bytes.last().is_some_and(|last| *last != b'\n');
        let lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').collect();
        let count = lines.len() - usize::from(!is_torn);
        entries.extend(lines[..count].iter().zip(1..).map(|(bytes, line)| parse(bytes, &path, line)));
    }
    Ok(entries)
}

fn parse(bytes: &[u8], file: &Path, line: usize) -> Entry {
    match file::open(VERSION, &String::from_utf8_lossy(bytes)) {
        Ok(event) => Entry::Event(event),
        Err(OpenError::Unknown(why)) => Entry::Unknown { file: file.to_owned(), line, unknown_format: why.to_string() },
        Err(why @ OpenError::Damaged) => Entry::Damaged { file: file.to_owned(), line, damage: why.to_string() },
    }
}
