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
    let next = next_file(path)?;
    let written = write_new(&next, content, mode).and_then(|()| fs::rename(&next, path));
    if written.is_err() {
        // On a full disk, a partly written file would take the space that the next one needs.
        let _ = fs::remove_file(&next);
    }
    written?;
    // An empty parent means the working directory.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

/// Returns the name of the new file, and removes an old one: an interrupted call may have left it with other
/// permissions.
fn next_file(path: &Path) -> io::Result<PathBuf> {
    let mut next = path.as_os_str().to_owned();
    next.push(".next");
    match fs::remove_file(&next) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(next.into()),
    }
}

fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Returns a line with the version of the format, the CRC-32C of the JSON in hex, and the JSON.
///
/// # Errors
/// The value cannot be serialized as JSON.
pub fn seal(format: &str, value: &impl Serialize) -> io::Result<String> {
    let json = serde_json::to_string(value)?;
    Ok(format!("{format} {:08x} {json}\n", crc32c::crc32c(json.as_bytes())))
}

/// Reads the value of [`seal`]. Returns `None` if the format is another one, or the text is damaged.
pub fn open<T: DeserializeOwned>(format: &str, text: &str) -> Option<T> {
    let (sum, json) = text.strip_suffix('\n')?.strip_prefix(format)?.strip_prefix(' ')?.split_once(' ')?;
    let is_whole = sum == format!("{:08x}", crc32c::crc32c(json.as_bytes()));
    serde_json::from_str(json).ok().filter(|_| is_whole)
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
