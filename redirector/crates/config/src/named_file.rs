//! Reads a file that a configuration names. The path is untrusted, since it may come from another host.

use std::fs::{self, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Reads a regular file. A device might never end, and a FIFO would block.
pub fn read_regular(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    // Check before opening, since opening a device can have an effect, such as starting a watchdog.
    checked_size(&fs::metadata(path)?, bytes_max)?;
    // Check again after opening, since the file may have been replaced in between.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
    let size = checked_size(&file.metadata()?, bytes_max)?;

    // Read no more than the reported size: endless streams such as /proc/kmsg are regular files of size 0.
    let mut content = Vec::new();
    file.take(size).read_to_end(&mut content)?;
    Ok(content)
}

fn checked_size(metadata: &fs::Metadata, bytes_max: u64) -> io::Result<u64> {
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if metadata.len() > bytes_max {
        return Err(io::Error::other(format!("it is larger than {bytes_max} bytes")));
    }
    Ok(metadata.len())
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
}
