//! Files in the data directory: the running configuration with its version, a copy of the operator's file, the last
//! incarnation, and the key of a node whose configuration has none.
//!
//! Each file is written under a second name and then renamed, and has a checksum. A damaged file is not used. One of
//! an unknown format is an error, and stays as it is. A start needs no write, since the disk may be full or read-only.
//!
//! The configuration takes two files: a small *record* (version, history, keys) and the *content* (text and objects).
//! So a large content is written once per version, and not each time that the record changes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use redirector_base::file::{self, PUBLIC, SECRET, UnknownFormat};
use redirector_base::worker;
use redirector_node::heartbeats::incarnation::{Incarnation, IncarnationHistory};
use redirector_policy::change::SavedConfig;
use redirector_policy::codec::{self, FrameError};
use redirector_policy::event::{Event, Moment};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::event_log::EventLog;
use crate::moment;

/// The file with the record.
#[derive(Serialize, Deserialize)]
struct Stored<R> {
    format: u32,
    checksum: u32,
    /// Names the file with the content.
    content: u64,
    record: R,
}

const FORMAT: u32 = 1;

/// The format field, which all versions can read.
#[derive(Deserialize)]
struct Format {
    format: serde_json::Value,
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

/// Covers the record's JSON as it was written. So a record with other fields than this build has is still intact.
fn checksum(content: u64, record: &str) -> u32 {
    crc32c::crc32c(format!("[{content},{record}]").as_bytes())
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
    match decode(data, &bytes)? {
        Some(record) => Ok(Some(record)),
        None => {
            tracing::error!(file = %path.display(), "the saved configuration is damaged: renaming it to *.damaged");
            event_log.record(Event::SavedConfigDamaged);
            if let Err(error) = set_damaged_aside(data) {
                tracing::error!(%error, "cannot rename the damaged configuration");
            }
            Ok(None)
        }
    }
}

fn set_damaged_aside(data: &Path) -> io::Result<()> {
    let path = path(data);
    fs::rename(&path, path.with_extension("damaged"))?;
    // Move the content too, or the next write of this version would reuse the damaged file.
    contents(data)?.into_iter().try_for_each(|file| fs::rename(file, path.with_extension("damaged.bin")))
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

/// Fails if another release has saved the configuration in a format that this one does not know.
pub fn check_format(data: &Path) -> io::Result<()> {
    match peek(data) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(error),
        _ => Ok(()),
    }
}

/// Decodes a record, and reads its content. `None` if one of them is damaged or missing.
///
/// # Errors
/// One of them has an unknown format, or the content cannot be read. They may be intact, so they must stay.
fn decode(data: &Path, bytes: &[u8]) -> io::Result<Option<SavedConfig>> {
    let Ok(Format { format }) = serde_json::from_slice(bytes) else { return Ok(None) };
    if format != FORMAT {
        return Err(UnknownFormat::version(format, FORMAT).in_file(&path(data)));
    }
    let Some((key, json)) = intact_record(bytes) else { return Ok(None) };
    let record: SavedConfig =
        serde_json::from_str(json).map_err(|error| UnknownFormat::content(FORMAT, error).in_file(&path(data)))?;

    let sealed = match fs::read(content_path(data, key)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    let unknown = match codec::open(codec::Kind::Content, key, &sealed) {
        Ok(content) => return Ok(Some(SavedConfig { content, ..record })),
        Err(FrameError::Damaged | FrameError::Foreign) => return Ok(None),
        Err(FrameError::Newer { found, known }) => UnknownFormat::version(found, known),
        Err(FrameError::UnknownContent { format }) => UnknownFormat::content(format, "other fields"),
    };
    Err(unknown.in_file(&content_path(data, key)))
}

/// Returns the key of the content and the JSON of the record, if their checksum is right.
fn intact_record(bytes: &[u8]) -> Option<(u64, &str)> {
    let stored: Stored<IgnoredAny> = serde_json::from_slice(bytes).ok()?;
    let (_, last_field) = str::from_utf8(bytes).ok()?.split_once("\"record\":")?;
    let json = last_field.trim_end().strip_suffix('}')?;
    (checksum(stored.content, json) == stored.checksum).then_some((stored.content, json))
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
    let checksum = checksum(key, &serde_json::to_string(record)?);
    let stored = Stored { format: FORMAT, checksum, content: key, record };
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

const INCARNATION_FILE: &str = "incarnation";

/// Time between two attempts to store an incarnation.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Returns an incarnation greater than all stored ones of this host, and adds it to the history on disk if it can.
///
/// # Errors
/// Another release has written the history.
pub(crate) fn next_incarnation(data: &Path, event_log: &EventLog) -> io::Result<Incarnation> {
    let clock = std::time::UNIX_EPOCH.elapsed().map_or(1, |time| time.as_secs() as u32);
    let unstored = |history: IncarnationHistory, error: io::Error| {
        tracing::error!(data = %data.display(), %error, "cannot store the incarnation, will retry");
        Ok(history.unstored(clock, getrandom::u32().map_err(io::Error::other)?))
    };
    let stored = match read_incarnations(data, event_log) {
        Ok(stored) => stored,
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Err(error),
        Err(error) => return unstored(IncarnationHistory::default(), error),
    };

    let mut history = stored;
    let next = history.advance(clock);
    match write_incarnations(data, &history) {
        Ok(()) => Ok(next),
        Err(error) => unstored(stored, error),
    }
}

/// Starts a thread that adds the running incarnation to the history, as soon as the disk takes it. From then on the
/// cluster can commit that number, and the next one must exceed it whatever the clock says.
pub(crate) fn keep_incarnation(data: &Path, number: u32) -> io::Result<()> {
    let data = data.to_owned();
    let store = move || {
        let mut history = read_incarnations(&data, &EventLog::none())?;
        if history.include(number) { write_incarnations(&data, &history) } else { Ok(()) }
    };
    worker::spawn("incarnation", move || {
        while store().is_err() {
            thread::sleep(RETRY_PAUSE);
        }
    })
    .map(drop)
}

/// Reads the history. It is empty if its file is missing or damaged.
fn read_incarnations(data: &Path, event_log: &EventLog) -> io::Result<IncarnationHistory> {
    let path = data.join(INCARNATION_FILE);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(IncarnationHistory::default()),
        result => result?,
    };
    let Some(content) = verify_checksum(&bytes) else {
        tracing::error!(file = %path.display(), "{}", Event::IncarnationDamaged);
        event_log.record(Event::IncarnationDamaged);
        return Ok(IncarnationHistory::default());
    };
    let history = String::from_utf8_lossy(content).parse();
    history.map_err(|_| UnknownFormat::content(FORMAT, "other fields").in_file(&path))
}

fn write_incarnations(data: &Path, history: &IncarnationHistory) -> io::Result<()> {
    let path = data.join(INCARNATION_FILE);
    let text = history.to_string();
    let sum = checksum_line(text.as_bytes());
    let bytes = (text + &sum).into_bytes();
    // A full disk has no block for a second file, but most file systems can overwrite the one that the file has.
    replace(&path, &bytes, PUBLIC).or_else(|error| overwrite(&path, &bytes).map_err(|_| error))
}

fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

/// Returns the key of a node whose configuration has none. The first call creates it.
///
/// While the data directory cannot take the key, it is in the run directory: another key would move open connections.
pub fn own_key(data: &Path, run: &Path) -> io::Result<[u8; 16]> {
    let path = data.join("key");
    if let Some(key) = read_key(&path)? {
        return Ok(key);
    }

    let unsaved = run.join("unsaved-key");
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(io::Error::other)?;
    let key = read_key(&unsaved)?.unwrap_or(random);
    match write_with_checksum(&path, &key, SECRET) {
        // Usually there is no such file.
        Ok(()) => _ = fs::remove_file(&unsaved),
        Err(error) => {
            tracing::error!(file = %path.display(), %error, "cannot save the key of the flow hash");
            write_with_checksum(&unsaved, &key, SECRET).map_err(|_| error)?;
        }
    }
    Ok(key)
}

fn read_key(path: &Path) -> io::Result<Option<[u8; 16]>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    let Some(key) = verify_checksum(&bytes) else {
        let advice = "remove it, and run `redirector unload` before the next start";
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged: {advice}", path.display())));
    };
    key.try_into().map(Some).map_err(|_| UnknownFormat::content(FORMAT, "another length").in_file(path))
}

#[cfg(test)]
mod tests {
    use redirector_config::ConfigVersion;
    use redirector_policy::state::{Content, HeartbeatKeys};
    use redirector_policy::version::ClusterVersion;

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

    /// Makes the replacement of a file fail, also for root. Returns the obstacle.
    fn block_replacement(data: &Path, name: &str) -> PathBuf {
        let obstacle = data.join(name).with_extension("next");
        fs::create_dir(&obstacle).unwrap();
        obstacle
    }

    #[test]
    fn incarnation_is_overwritten_if_it_cannot_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        write_with_checksum(&data.join(INCARNATION_FILE), b"4000000000", PUBLIC).unwrap();
        block_replacement(data, INCARNATION_FILE);
        let next = || next_incarnation(data, &EventLog::none()).unwrap().number;
        assert_eq!([next(), next()], [4_000_000_001, 4_000_000_002]);
    }

    #[test]
    fn incarnation_is_stored_when_the_disk_takes_it() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let obstacle = block_replacement(data, INCARNATION_FILE);
        let unstored = next_incarnation(data, &EventLog::none()).unwrap();
        assert_eq!(unstored.boot_range_rested_for, Some(Duration::ZERO));

        keep_incarnation(data, unstored.number).unwrap();
        fs::remove_dir(obstacle).unwrap();
        let is_stored = (0..6000).any(|_| {
            thread::sleep(Duration::from_millis(10));
            data.join(INCARNATION_FILE).exists()
        });
        assert!(is_stored);
        assert!(read_incarnations(data, &EventLog::none()).unwrap().advance(0).number > unstored.number);
    }

    #[test]
    fn key_stays_the_same_until_the_disk_takes_it() {
        let [data, run] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let own_key = || own_key(data.path(), run.path()).unwrap();
        let obstacle = block_replacement(data.path(), "key");
        let key = own_key();
        assert_eq!(own_key(), key);

        fs::remove_dir(obstacle).unwrap();
        assert_eq!(own_key(), key);
        assert_eq!(fs::read_dir(run.path()).unwrap().count(), 0);
        assert_eq!(own_key(), key);
    }

    #[test]
    fn damaged_configuration_is_ignored_if_it_cannot_be_renamed() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        fs::write(path(data), "damage").unwrap();
        fs::create_dir(path(data).with_extension("damaged")).unwrap();
        assert_eq!(read(data, &EventLog::none()).unwrap(), None);
    }

    #[test]
    fn unknown_format_is_refused_and_kept() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let key = content_key(&record());
        let content = content_path(data, key);
        let renamed = serde_json::to_string(&record()).unwrap().replace("is_committed", "committed");
        let sum = checksum(key, &renamed);
        let renamed = format!(r#"{{"format":1,"checksum":{sum},"content":{key},"record":{renamed}}}"#);

        for (file, bytes, format) in [
            (path(data), br#"{"format":2,"anything":[]}"#.to_vec(), "written in format 2"),
            (path(data), br#"{"format":0}"#.to_vec(), "written in format 0"),
            (path(data), renamed.into_bytes(), "variant of format 1"),
            (content.clone(), codec::seal_for(ClusterVersion(9), codec::Kind::Content, key, &()), "format 9"),
            (content.clone(), codec::seal(codec::Kind::Content, key, &7), "variant of format 1"),
        ] {
            write(data, &record()).unwrap();
            fs::write(&file, &bytes).unwrap();
            for refusal in [read(data, &EventLog::none()).map(drop), peek(data).map(drop), check_format(data)] {
                let refusal = refusal.unwrap_err().to_string();
                assert!(refusal.contains(format) && !refusal.contains("damaged"), "{refusal}");
            }
            assert_eq!(fs::read(&file).unwrap(), bytes);
            assert_eq!(fs::read_dir(data).unwrap().count(), 2);
            fs::remove_file(&content).unwrap();
        }
    }

    #[test]
    fn key_and_incarnation_of_an_unknown_format_are_refused_and_kept() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let files = ["key", "incarnation"].map(|name| data.join(name));
        files.iter().for_each(|file| write_with_checksum(file, b"other", SECRET).unwrap());
        for refusal in [own_key(data, data).map(drop), next_incarnation(data, &EventLog::none()).map(drop)] {
            assert!(refusal.unwrap_err().to_string().contains("unknown variant of format 1"));
        }
        assert!(files.iter().all(|file| fs::read(file).unwrap().starts_with(b"other")));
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
        let key = own_key(data, data).unwrap();
        assert_eq!(own_key(data, data).unwrap(), key);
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
        assert!(own_key(data, data).unwrap_err().to_string().contains("is damaged"));
        let path = data.join("incarnation");
        fs::write(&path, [b"4294967290".as_slice(), b"\ncrc32c 00000000\n"].concat()).unwrap();
        let next = next_incarnation(data, &EventLog::none()).unwrap().number;
        assert!(next < u32::MAX - 9, "a damaged incarnation was used");
        assert_eq!(verify_checksum(&fs::read(&path).unwrap()), Some(format!("{next} 0 0 0").as_bytes()));
    }
}
