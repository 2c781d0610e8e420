//! Background work on the replicated directory: a periodic sync, a scan for lost files, and a scrub for bad blocks.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io, thread};

use redirector_base::clock::TimeExt as _;
use redirector_types::time::Time;

use super::Files;
use super::inodes::ROOT;
use super::store::checksums::BLOCK;
use super::store::set_aside_in;

const TICK: Duration = Duration::from_millis(100);

/// Time between two syncs of all changes. The kernel writes dirty pages after the same time by default.
const SETTLE_INTERVAL: Duration = Duration::from_secs(30);

/// A scan checks that all entries exist. It also runs when a standby connects.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
const SCANNED_PER_TICK: usize = 500;

/// A scrub reads all data, and checks it against the manifest.
const FIRST_SCRUB_DELAY: Duration = Duration::from_secs(5);
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// These limits give 10 MiB or 320 files a second.
const SCRUBBED_BYTES_PER_TICK: u64 = 1 << 20;
const SCRUBBED_FILE_BYTES_MIN: u64 = 32 << 10;

pub(super) struct Maintenance {
    files: Weak<Files>,
    set_aside: PathBuf,
    /// When to sync next, and the number of changes at the last sync.
    settle_at: Time,
    settled_changes: u64,
    /// When the next scan begins, and where the present one goes on.
    scan_at: Time,
    scanning: Option<PathBuf>,
    /// When the next scrub begins, and the file and block at which the current one continues.
    scrub_at: Time,
    scrubbing: Option<(PathBuf, u64)>,
}

impl Maintenance {
    pub(super) fn new(files: &Arc<Files>, storage: &Path) -> Self {
        let now = Time::now();
        Self {
            files: Arc::downgrade(files),
            set_aside: set_aside_in(storage),
            settle_at: now + SETTLE_INTERVAL,
            settled_changes: 0,
            scan_at: now + SCAN_INTERVAL,
            scanning: None,
            scrub_at: now + FIRST_SCRUB_DELAY,
            scrubbing: None,
        }
    }

    /// Works until the files are dropped.
    pub(super) fn run(mut self) {
        while let Some(files) = self.files.upgrade() {
            let has_set_aside = fs::read_dir(&self.set_aside).is_ok_and(|mut entries| entries.next().is_some());
            files.has_set_aside.store(has_set_aside, Relaxed);
            if let Err(error) = self.settle(&files) {
                tracing::warn!(%error, "cannot sync the replicated directory");
            }
            self.scan(&files);
            self.scrub(&files);

            drop(files);
            thread::sleep(TICK);
        }
    }

    fn settle(&mut self, files: &Files) -> io::Result<()> {
        if Time::now() < self.settle_at {
            return Ok(());
        }
        self.settle_at = Time::now() + SETTLE_INTERVAL;
        let changes = files.lock().store.changes();
        if changes == self.settled_changes {
            return Ok(());
        }

        files.settle()?;
        self.settled_changes = changes;
        // Advance the position, so that a restored disk image counts as older even if the application never calls
        // `fsync`. On a standby, this does nothing.
        drop(files.sync(ROOT, None, true));
        files.lock().store.compact()
    }

    fn scan(&mut self, files: &Files) {
        if self.scanning.is_none() && (files.needs_scan.swap(false, Relaxed) || Time::now() >= self.scan_at) {
            self.scanning = Some(PathBuf::new());
            self.scan_at = Time::now() + SCAN_INTERVAL;
        }
        if let Some(from) = self.scanning.take() {
            self.scanning = files.lock().store.scan(&from, SCANNED_PER_TICK);
        }
    }

    fn scrub(&mut self, files: &Files) {
        if self.scrubbing.is_none() && Time::now() >= self.scrub_at {
            self.scrubbing = Some(Default::default());
            self.scrub_at = Time::now() + SCRUB_INTERVAL;
        }
        let mut bytes = 0;
        while bytes < SCRUBBED_BYTES_PER_TICK {
            let Some((path, block)) = self.scrubbing.take().and_then(|from| next_data(files, from)) else { return };
            bytes += scrub_part(files, &path, block * BLOCK).max(SCRUBBED_FILE_BYTES_MIN);
            self.scrubbing = Some((path, block + SCRUBBED_BYTES_PER_TICK / BLOCK));
        }
    }
}

/// Returns the first file and block with data, at or after the given ones.
fn next_data(files: &Files, (from, block): (PathBuf, u64)) -> Option<(PathBuf, u64)> {
    files.lock().store.manifest().starting_at(&from).find_map(|(path, item)| {
        let block = item.checksums().next_block(if *path == from { block } else { 0 })?;
        Some((path.clone(), block))
    })
}

/// Checks a part of a file, and returns its size. The store records any damage.
fn scrub_part(files: &Files, path: &Path, offset: u64) -> u64 {
    let Ok(read) = files.lock().store.prepare_read(path, offset, SCRUBBED_BYTES_PER_TICK) else { return 0 };
    read.bypass_cache();
    // A checksum mismatch may come from a concurrent write. Only a read under the lock proves damage.
    let data = read.run().or_else(|_| files.lock().store.read(path, offset, SCRUBBED_BYTES_PER_TICK));
    data.map_or(SCRUBBED_BYTES_PER_TICK, |data| data.len() as u64)
}
