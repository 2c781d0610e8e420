//! What a host stores beside its plain files: which copy they are, and of whose data.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use redirector_base::file;
use serde::{Deserialize, Serialize};

use crate::lease::CopyId;

const FORMAT: &str = "redirector-copy-1";

/// The content of the file.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) copy: CopyId,
    /// Copies of the same data have the same number. Files with another one are never overwritten.
    pub(crate) lineage: u64,
}

/// Returns the directory of the plain files.
pub(crate) fn files_in(storage: &Path) -> PathBuf {
    storage.join("files")
}

impl Identity {
    /// Returns the identity in a storage directory, and whether it was there before. Lost files are a new copy.
    pub(crate) fn load(storage: &Path) -> io::Result<(Self, bool)> {
        let known = match fs::read(storage.join("identity")) {
            Ok(bytes) => file::open(FORMAT, &String::from_utf8_lossy(&bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if let Some(known) = known.filter(|_| files_in(storage).is_dir()) {
            return Ok((known, true));
        }
        let new = Self { copy: CopyId(getrandom::u64()? | 1), lineage: getrandom::u64()? };
        new.save(storage)?;
        fs::create_dir_all(files_in(storage))?;
        Ok((new, false))
    }

    pub(crate) fn save(&self, storage: &Path) -> io::Result<()> {
        file::replace(&storage.join("identity"), file::seal(FORMAT, self)?.as_bytes(), file::SECRET)
    }
}
