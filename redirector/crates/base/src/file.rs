//! Small files: writes that survive a crash, and reads of paths that another host has named.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Permissions of a file that all users can read.
pub const PUBLIC: u32 = 0o644;
/// Permissions of a file with a secret.
pub const SECRET: u32 = 0o600;

/// Reads a regular file. A device might never end, and a FIFO would block.
///
/// # Errors
/// It cannot be read, is not a regular file, or is larger than `bytes_max`.
pub fn read_regular(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let check = |metadata: fs::Metadata| match metadata.len() {
        _ if !metadata.is_file() => Err(io::Error::other("it is not a regular file")),
        size if size > bytes_max => Err(io::Error::other(format!("it is larger than {bytes_max} bytes"))),
        size => Ok(size),
    };
    // Opening a device can have an effect: it starts a watchdog, for example.
    check(fs::metadata(path)?)?;
    // The path may lead to another file by now.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
    let size = check(file.metadata()?)?;

    // Streams such as /proc/kmsg are regular files of size 0.
    let mut content = Vec::new();
    file.take(size).read_to_end(&mut content)?;
    Ok(content)
}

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
    fn only_regular_files_of_bounded_size_are_read() {
        let scratch = tempfile::tempdir().unwrap();
        let fifo = scratch.path().join("fifo");
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
        for path in [Path::new("/dev/zero"), &fifo, scratch.path()] {
            assert_eq!(read_regular(path, 4).unwrap_err().to_string(), "it is not a regular file");
        }

        let file = scratch.path().join("file");
        fs::write(&file, "text").unwrap();
        assert_eq!(read_regular(&file, 4).unwrap(), b"text");
        assert_eq!(read_regular(&file, 3).unwrap_err().to_string(), "it is larger than 3 bytes");
        assert_eq!(read_regular(Path::new("/proc/self/status"), 4).unwrap(), b"");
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
