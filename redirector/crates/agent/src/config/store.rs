//! Files in the data directory: the running configuration with its version, a copy of the operator's file, the last
//! incarnation, and the key of a node whose configuration has none.
//!
//! Each file is written under a second name and then renamed, and has a checksum. A damaged file is not used.
//!
//! The configuration takes two files: a small *record* (version, history, keys) and the *content* (text and objects).
//! So a large content is written once per version, and not each time that the record changes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use redirector_base::file::{self, PUBLIC, SECRET};
use redirector_node::heartbeats::incarnation::{Incarnation, IncarnationHistory};
use redirector_policy::change::SavedConfig;
use redirector_policy::codec;
use redirector_policy::event::{Event, Moment};
use serde::{Deserialize, Serialize};

use crate::event_log::EventLog;
use crate::moment;

/// File format.
#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    checksum: u32,
    /// Names the file with the content.
    content: u64,
    record: SavedConfig,
}

const FORMAT: u32 = 1;

/// The format field, which all versions can read.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

fn path(data: &Path) -> PathBuf {
    data.join("committed.json")
}

/// Name prefix of the content files.
const CONTENT: &str = "committed-";

/// Returns the path of a content.
fn content_path(data: &Path, key: u64) -> PathBuf {
    data.join(format!("{CONTENT}{key:016x}.bin"))
}

/// Returns the key of a record's content. It includes the version: a changed default gives the same text other objects.
fn content_key(record: &SavedConfig) -> u64 {
    let digest = siphasher::sip::SipHasher24::new_with_keys(0, 0).hash(record.content.text.as_bytes());
    digest.wrapping_add(record.running_version().0)
}

fn checksum(content: u64, record: &SavedConfig) -> io::Result<u32> {
    Ok(crc32c::crc32c(&serde_json::to_vec(&(content, record))?))
}

/// Replaces a file atomically. After a crash, either the old or the new file is there.
fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(directory)?;
    let next = path.with_extension("next");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&next)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&next, path)?;
    // Without this, a power loss could undo the rename.
    File::open(directory)?.sync_all()
}

/// Returns the last line of a small file: the checksum of everything before it.
fn checksum_line(content: &[u8]) -> String {
    format!("\ncrc32c {:08x}\n", crc32c::crc32c(content))
}

/// Returns a small file without its checksum line, or `None` if the checksum is missing or wrong.
fn verify_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (content, line) = bytes.split_at(bytes.len().checked_sub(checksum_line(&[]).len())?);
    (line == checksum_line(content).as_bytes()).then_some(content)
}

/// Writes a small file with its checksum.
fn write_with_checksum(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    replace(path, &[content, checksum_line(content).as_bytes()].concat(), mode)
}

/// Name of the copy of the operator's file.
const APPLIED_FILE: &str = "applied-file";

/// Returns the text that the operator's file had when all its edits were last applied. `None` if the copy is missing or
/// damaged.
pub fn applied_file(data: &Path) -> Option<String> {
    let bytes = fs::read(data.join(APPLIED_FILE)).ok()?;
    str::from_utf8(verify_checksum(&bytes)?).ok().map(str::to_owned)
}

/// Writes the text for [`applied_file`].
pub(super) fn write_applied_file(data: &Path, text: &str) -> io::Result<()> {
    write_with_checksum(&data.join(APPLIED_FILE), text.as_bytes(), SECRET)
}

/// File with two times of the last unconfirmed version: when it was proposed (its id), and when this node saved it.
const UNCONFIRMED_FILE: &str = "committed.since";

/// Returns when this node has first saved a version that awaits its confirmation.
pub(super) fn unconfirmed_since(data: &Path, record: &SavedConfig) -> Option<Moment> {
    let bytes = fs::read(data.join(UNCONFIRMED_FILE)).ok()?;
    let (proposed_at_ms, since): (u64, Moment) = serde_json::from_slice(verify_checksum(&bytes)?).ok()?;
    (proposed_at_ms == record.history.present.at_ms).then_some(since)
}

/// Writes the time for [`unconfirmed_since`], if the version needs one and has none.
pub(super) fn note_unconfirmed(data: &Path, record: &SavedConfig) -> io::Result<()> {
    if !record.history.is_unconfirmed() || unconfirmed_since(data, record).is_some() {
        return Ok(());
    }
    let bytes = serde_json::to_vec(&(record.history.present.at_ms, moment::now()))?;
    write_with_checksum(&data.join(UNCONFIRMED_FILE), &bytes, SECRET)
}

/// Reads the saved configuration. Returns `None` if there is none or it is damaged.
///
/// # Errors
/// Fails if the disk fails, or if a newer version wrote the file. That file stays as it is.
pub(crate) fn read(data: &Path, event_log: &EventLog) -> io::Result<Option<SavedConfig>> {
    let path = path(data);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let format = serde_json::from_slice::<Format>(&bytes).map_or(FORMAT, |stored| stored.format);
    // After a downgrade, the file of the newer release would otherwise count as damaged and be moved aside.
    if format > FORMAT {
        let message = format!(
            "{} is of format {format}, but this version reads formats up to {FORMAT}: upgrade this node",
            path.display()
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }
    match decode(data, &bytes)? {
        Some(record) => Ok(Some(record)),
        None => {
            let aside = path.with_extension("damaged");
            tracing::error!(file = %path.display(), moved_to = %aside.display(), "the saved configuration is damaged");
            event_log.record(Event::SavedConfigDamaged);
            fs::rename(&path, aside)?;
            // Move the content too, or the next write of this version would reuse the damaged file.
            contents(data)?.into_iter().try_for_each(|file| fs::rename(file, path.with_extension("damaged.bin")))?;
            Ok(None)
        }
    }
}

/// Reads the saved configuration for a command. An agent may run, and the files stay as they are.
pub fn peek(data: &Path) -> io::Result<SavedConfig> {
    let path = path(data);
    let mut bytes = fs::read(&path)?;
    loop {
        if let Some(record) = decode(data, &bytes)? {
            return Ok(record);
        }
        // The agent may have just replaced the record and deleted the old content: retry if the record has changed.
        let newer = fs::read(&path)?;
        if newer == bytes {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", path.display())));
        }
        bytes = newer;
    }
}

/// Decodes a record, and reads its content. `None` if one of them is damaged or missing.
///
/// # Errors
/// The content cannot be read. It may be intact, so it must not be moved aside.
fn decode(data: &Path, bytes: &[u8]) -> io::Result<Option<SavedConfig>> {
    let Ok(Stored { format, checksum: expected, content: key, record }) = serde_json::from_slice(bytes) else {
        return Ok(None);
    };
    if format != FORMAT || checksum(key, &record).ok() != Some(expected) {
        return Ok(None);
    }
    let sealed = match fs::read(content_path(data, key)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    let content = codec::open(codec::Kind::Content, key, &sealed).ok();
    Ok(content.map(|content| SavedConfig { content, ..record }))
}

/// Writes the saved configuration atomically.
///
/// # Errors
/// Fails if the disk fails. The old configuration is still there.
pub(crate) fn write(data: &Path, record: &SavedConfig) -> io::Result<()> {
    let key = content_key(record);
    let content = content_path(data, key);
    // The content is written first, so that a crash never leaves a record without its content.
    if !content.exists() {
        file::replace(&content, &codec::seal(codec::Kind::Content, key, &record.content), SECRET)?;
    }
    let stored = Stored { format: FORMAT, checksum: checksum(key, record)?, content: key, record: record.clone() };
    replace(&path(data), &serde_json::to_vec(&stored)?, SECRET)?;
    let old = |files: Vec<PathBuf>| files.into_iter().filter(|file| *file != content).try_for_each(fs::remove_file);
    // The new configuration is saved already, so a leftover file must not fail the change.
    if let Err(error) = contents(data).and_then(old) {
        tracing::warn!(data = %data.display(), %error, "cannot remove the content of an older configuration");
    }
    Ok(())
}

/// Returns the files with contents.
fn contents(data: &Path) -> io::Result<Vec<PathBuf>> {
    let files = fs::read_dir(data)?.collect::<io::Result<Vec<_>>>()?;
    let is_content = |file: &fs::DirEntry| file.file_name().as_encoded_bytes().starts_with(CONTENT.as_bytes());
    Ok(files.iter().filter(|file| is_content(file)).map(fs::DirEntry::path).collect())
}

/// Returns an incarnation greater than all earlier ones of this host, and adds it to the history on disk.
pub(crate) fn next_incarnation(data: &Path, event_log: &EventLog) -> io::Result<Incarnation> {
    let path = data.join("incarnation");
    let parse = |bytes: &[u8]| str::from_utf8(verify_checksum(bytes)?).ok()?.trim().parse().ok();
    let mut history = match fs::read(&path) {
        Ok(bytes) => parse(&bytes).unwrap_or_else(|| {
            tracing::error!(file = %path.display(), "{}", Event::IncarnationDamaged);
            event_log.record(Event::IncarnationDamaged);
            IncarnationHistory::default()
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => IncarnationHistory::default(),
        Err(error) => return Err(error),
    };
    let clock = std::time::UNIX_EPOCH.elapsed().map_or(1, |time| time.as_secs() as u32);
    let next = history.advance(clock);
    write_with_checksum(&path, history.to_string().as_bytes(), PUBLIC)?;
    Ok(next)
}

/// Returns the key of a node whose configuration has none. The first call creates it.
pub fn own_key(data: &Path) -> io::Result<[u8; 16]> {
    let path = data.join("key");
    match fs::read(&path) {
        Ok(bytes) => verify_checksum(&bytes).and_then(|key| key.try_into().ok()).ok_or_else(|| {
            let file = path.display();
            let message = format!("{file} is damaged: remove it, and run `redirector unload` before the next start");
            io::Error::new(io::ErrorKind::InvalidData, message)
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let mut key = [0; 16];
            getrandom::fill(&mut key).map_err(io::Error::other)?;
            write_with_checksum(&path, &key, SECRET)?;
            Ok(key)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use redirector_config::ConfigVersion;
    use redirector_policy::state::{Content, HeartbeatKeys};

    use super::*;

    fn record() -> SavedConfig {
        let seed = |salt| redirector_policy::state::KeySeed { salt, ca: None };
        let heartbeat_keys =
            HeartbeatKeys { current: seed(u128::MAX), previous: Some(seed(7)), ..HeartbeatKeys::default() };
        let content = Content::of_text("# one");
        SavedConfig { version: ConfigVersion(3), content, is_committed: true, heartbeat_keys, ..SavedConfig::default() }
    }

    #[test]
    fn incarnations_increase_after_clock_is_set_back() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let next = || next_incarnation(data, &EventLog::none()).unwrap().number;
        let first = next();
        assert!(next() > first);
        write_with_checksum(&data.join("incarnation"), (u32::MAX - 9).to_string().as_bytes(), PUBLIC).unwrap();
        assert_eq!((next(), next()), (u32::MAX - 8, u32::MAX - 7));
    }

    #[test]
    fn newer_format_is_rejected_and_kept() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        write(data, &record()).unwrap();
        let newer = fs::read_to_string(path(data))
            .unwrap()
            .replace(&format!("\"format\":{FORMAT}"), &format!("\"format\":{}", FORMAT + 1));
        fs::write(path(data), &newer).unwrap();
        let rejected = read(data, &EventLog::none()).unwrap_err();
        let expected = format!("is of format {}", FORMAT + 1);
        assert!(rejected.to_string().contains(&expected) && rejected.to_string().contains("upgrade"), "{rejected}");
        assert_eq!(fs::read_to_string(path(data)).unwrap(), newer);
    }

    #[test]
    fn unreadable_content_is_an_error_and_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        write(data, &record()).unwrap();
        let content = content_path(data, content_key(&record()));
        fs::remove_file(&content).unwrap();
        // Even root cannot read a directory as a file.
        fs::create_dir(&content).unwrap();
        assert!(read(data, &EventLog::none()).is_err());
        assert!(path(data).exists());
    }

    #[test]
    fn flipped_bit_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        for path in [path(data), content_path(data, content_key(&record()))] {
            write(data, &record()).unwrap();
            let valid = fs::read(&path).unwrap();
            // Each byte gets another of its bits flipped.
            for bit in (0..valid.len()).map(|byte| byte * 8 + byte % 8) {
                write(data, &record()).unwrap();
                fs::write(&path, flipped(&valid, bit)).unwrap();
                // The flipped bit may change the format field. That file is not used either.
                let found = read(data, &EventLog::none()).unwrap_or(None);
                assert!(found.is_none() || found == Some(record()), "bit {bit} was flipped and {found:?} was read");
            }
        }
    }

    fn flipped(valid: &[u8], bit: usize) -> Vec<u8> {
        let mut damaged = valid.to_vec();
        damaged[bit / 8] ^= 1 << (bit % 8);
        damaged
    }

    #[test]
    fn flipped_bit_in_key_or_incarnation_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let key = own_key(data).unwrap();
        assert_eq!(own_key(data).unwrap(), key);
        next_incarnation(data, &EventLog::none()).unwrap();
        for file in ["key", "incarnation"] {
            let valid = fs::read(data.join(file)).unwrap();
            for bit in 0..valid.len() * 8 {
                assert_eq!(verify_checksum(&flipped(&valid, bit)), None, "bit {bit} of {file}");
            }
        }
        let path = data.join("key");
        let valid = fs::read(data.join("key")).unwrap();
        fs::write(&path, flipped(&valid, 3)).unwrap();
        assert!(own_key(data).unwrap_err().to_string().contains("is damaged"));
        let path = data.join("incarnation");
        fs::write(&path, [b"4294967290".as_slice(), b"\ncrc32c 00000000\n"].concat()).unwrap();
        let next = next_incarnation(data, &EventLog::none()).unwrap().number;
        assert!(next < u32::MAX - 9, "a damaged incarnation was used");
        assert_eq!(verify_checksum(&fs::read(&path).unwrap()), Some(format!("{next} 0 0 0").as_bytes()));
    }
}
