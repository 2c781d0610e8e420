//! Follows the event log like `tail -F`, while another thread or process writes and rotates it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::file::{CURRENT_FILE, Entry, read};

/// Reads each event of a data directory once.
#[derive(Debug)]
pub struct Follower {
    data: PathBuf,
    /// Inode and length of the current file at the last read.
    file: Option<(u64, u64)>,
    /// The last event that was returned.
    last: Option<Entry>,
}

impl Follower {
    /// Returns all stored entries, oldest first, and a follower for later ones.
    pub fn start(data: &Path) -> io::Result<(Self, Vec<Entry>)> {
        let (file, entries) = read_all(data)?;
        let last = entries.iter().rfind(|entry| is_event(entry)).cloned();
        Ok((Self { data: data.to_owned(), file, last }, entries))
    }

    /// Returns the events since the last call. It skips damaged lines, since the writer may still complete the last one.
    pub fn news(&mut self) -> io::Result<Vec<Entry>> {
        if current_file(&self.data) == self.file {
            return Ok(Vec::new());
        }
        let (file, mut entries) = read_all(&self.data)?;
        entries.retain(is_event);
        let known = entries.iter().rposition(|entry| Some(entry) == self.last.as_ref());
        let news = entries.split_off(known.map_or(0, |last| last + 1));
        self.file = file;
        if let Some(last) = news.last() {
            self.last = Some(last.clone());
        }
        Ok(news)
    }
}

fn is_event(entry: &Entry) -> bool {
    matches!(entry, Entry::Event(_))
}

fn current_file(data: &Path) -> Option<(u64, u64)> {
    fs::metadata(data.join(CURRENT_FILE)).ok().map(|file| (file.ino(), file.len()))
}

type Reading = (Option<(u64, u64)>, Vec<Entry>);

/// Reads both files. Reads again if the writer has renamed the current one in between, which would hide its events.
fn read_all(data: &Path) -> io::Result<Reading> {
    loop {
        let before = current_file(data);
        let entries = read(data)?;
        if before.map(|(inode, _)| inode) == current_file(data).map(|(inode, _)| inode) {
            return Ok((before, entries));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::file::File;
    use super::super::tests::logged;
    use super::*;

    #[test]
    fn follower_returns_each_event_once_also_when_the_file_is_full() {
        let data = tempfile::tempdir().unwrap();
        let mut file = File::new(data.path());
        let (mut follower, stored) = Follower::start(data.path()).unwrap();
        assert!(stored.is_empty());
        // The third batch goes into a new file.
        for batch in 0..4 {
            let event = |number| logged(&format!("{batch} {number:400}"));
            let events: Vec<_> = (0..600).map(event).collect();
            file.append(&events).unwrap();
            assert!(follower.news().unwrap().into_iter().eq(events.into_iter().map(Entry::Event)));
            assert!(follower.news().unwrap().is_empty());
        }
        assert_eq!(fs::read_dir(data.path()).unwrap().count(), 2);
    }
}
