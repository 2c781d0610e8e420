//! Reads the files that users and configurations name. Any path may lead to a disk image or a device.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Largest file, and largest request to the API. 32,767 backends with three paths each need half of it.
pub const BYTES_MAX: u64 = 64 << 20;

/// Reads a file that a user names. It may be a pipe.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    check_length(file.metadata()?.len())?;
    read_from(file)
}

/// As [`read`], for an open stream.
pub fn read_from(stream: impl Read) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    stream.take(BYTES_MAX + 1).read_to_end(&mut content)?;
    check_length(content.len() as u64)?;
    Ok(content)
}

/// As [`read`], for UTF-8. Removes the byte order mark that editors on Windows write.
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut text = String::from_utf8(read(path)?).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = memchr::memchr_iter(b'\n', valid).count() + 1;
        io::Error::new(io::ErrorKind::InvalidData, format!("line {line} is not UTF-8 text: save the file as UTF-8"))
    })?;
    if text.starts_with('\u{feff}') {
        text.remove(0);
    }
    Ok(text)
}

/// Checks that this many bytes may be read.
pub fn check_length(bytes: u64) -> io::Result<()> {
    if bytes > BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {} MiB", BYTES_MAX >> 20)));
    }
    Ok(())
}

/// Reads a file that a configuration names, which may come from another host. It must be a regular one: a device might
/// never end, and a FIFO would block.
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
    fn text_is_bounded_and_has_no_byte_order_mark() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "\u{feff}[node]").unwrap();
        assert_eq!(read_text(file.path()).unwrap(), "[node]");
        file.as_file().set_len(1 << 40).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            assert_eq!(read_text(path).unwrap_err().to_string(), "it is larger than 64 MiB");
        }
    }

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
