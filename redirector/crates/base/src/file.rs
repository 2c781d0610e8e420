//! Writes of small files that survive a crash.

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

/// Parses a line of [`seal`]. Returns `None` if it has another `format`, or is damaged.
pub fn open<T: DeserializeOwned>(format: &str, text: &str) -> Option<T> {
    let (checksum, json) = text.strip_suffix('\n')?.strip_prefix(format)?.strip_prefix(' ')?.split_once(' ')?;
    let is_intact = checksum == format!("{:08x}", crc32c::crc32c(json.as_bytes()));
    serde_json::from_str(json).ok().filter(|_| is_intact)
}

#[cfg(test)]
mod tests {
    use super::*;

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
