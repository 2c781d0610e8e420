//! Small files that survive a crash, and that name their format.

use std::fmt::Display;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Permissions of a file that all users can read.
pub const PUBLIC: u32 = 0o644;
/// Permissions of a file with a secret.
pub const SECRET: u32 = 0o600;

/// Replaces a file atomically: readers see either the old content or the new one, also after a crash.
///
/// # Errors
/// The temporary file cannot be written or renamed: the old content stays. Or the directory cannot be synced: the new
/// content is in place, but may not survive a crash.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let temporary = temporary_path(path)?;
    let written = write_new(&temporary, content, mode).and_then(|()| fs::rename(&temporary, path));
    if written.is_err() {
        // On a full disk, a partly written file would take the space that the next one needs.
        let _ = fs::remove_file(&temporary);
    }
    written?;
    // An empty parent means the working directory.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

/// Returns the path of the temporary file. Removes a leftover of an interrupted call, which may have other permissions.
fn temporary_path(path: &Path) -> io::Result<PathBuf> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".next");
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(temporary.into()),
    }
}

fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Serializes a value as one line with a checksum: `format`, the CRC-32C of the JSON in hex, and the JSON.
pub fn seal(format: &str, value: &impl Serialize) -> io::Result<String> {
    let json = serde_json::to_string(value)?;
    Ok(format!("{format} {:08x} {json}\n", crc32c::crc32c(json.as_bytes())))
}

/// Stored data that another release has written. It is not damaged, so its reader must leave it as it is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownFormat {
    #[error("written in format {found}, but this release reads only format {known}: run the release that wrote it")]
    Version { found: String, known: String },
    /// The checksum is right, so the writer has changed the format without raising its version.
    #[error("written in an unknown variant of format {format} ({why}): run the release that wrote it")]
    Content { format: String, why: String },
}

impl UnknownFormat {
    pub fn version(found: impl Display, known: impl Display) -> Self {
        Self::Version { found: found.to_string(), known: known.to_string() }
    }

    pub fn content(format: impl Display, why: impl Display) -> Self {
        Self::Content { format: format.to_string(), why: why.to_string() }
    }

    /// Returns an error of the kind [`io::ErrorKind::Unsupported`] that names the file.
    pub fn in_file(self, path: &Path) -> io::Error {
        io::Error::new(io::ErrorKind::Unsupported, format!("{} was {self}", path.display()))
    }
}

/// Why [`open`] rejects a line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error("damaged: wrong checksum")]
    Damaged,
    #[error(transparent)]
    Unknown(#[from] UnknownFormat),
}

/// Parses a line of [`seal`]. Every format starts with its number and a space; another one may differ in all the rest.
pub fn open<T: DeserializeOwned>(format: &str, text: &str) -> Result<T, OpenError> {
    let (found, rest) = text.split_once(' ').ok_or(OpenError::Damaged)?;
    if found != format {
        let found: u8 = found.parse().map_err(|_| OpenError::Damaged)?;
        return Err(UnknownFormat::version(found, format).into());
    }
    let (checksum, json) = rest.trim_end_matches('\n').split_once(' ').ok_or(OpenError::Damaged)?;
    if checksum != format!("{:08x}", crc32c::crc32c(json.as_bytes())) {
        return Err(OpenError::Damaged);
    }
    serde_json::from_str(json).map_err(|error| UnknownFormat::content(format, error).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_format_is_not_damage() {
        let line = seal("1", &[7]).unwrap();
        assert_eq!(open("1", &line), Ok([7]));
        assert_eq!(open::<[u8; 1]>("1", &line.replace("[7]", "[6]")), Err(OpenError::Damaged));
        assert_eq!(open::<[u8; 1]>("1", "some other text"), Err(OpenError::Damaged));
        assert_eq!(open::<[u8; 1]>("1", "2 anything"), Err(UnknownFormat::version(2, 1).into()));
        assert!(matches!(open::<String>("1", &line), Err(OpenError::Unknown(UnknownFormat::Content { .. }))));
    }

    #[test]
    fn failed_replacement_leaves_no_file() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path().join("directory");
        // A file cannot replace a directory that is not empty.
        let path = directory.join("taken");
        fs::create_dir_all(path.join("by")).unwrap();
        assert!(replace(&path, b"text", PUBLIC).is_err());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }
}
