//! Builds the manifest at startup, from the [journal](super::journal) and the files on the disk. Only data whose
//! checksums the journal does not record (*promise*) is read.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use redirector_policy::lease::History;
use rustix::fs::OFlags;

use super::checksums::{BLOCK, EXTENT};
use super::damage::{Damage, is_missing};
use super::journal::{Extents, Journal, Record};
use super::manifest::{Item, Manifest, take_subtree};
use super::plain::Plain;
use super::unverified::{Author, Unverified};
use super::{Store, files_in};
use crate::files::entry::{Attributes, Entry, EntryKind};
use crate::stream::operation::RecoveredFiles;

/// What the journal promises for one entry.
struct Promise {
    kind: EntryKind,
    size: u64,
    extents: BTreeMap<u64, Option<Vec<u64>>>,
    bad_blocks: BTreeMap<u64, u64>,
}

/// What the journal says after its last record.
#[derive(Default)]
struct Replayed {
    history: History,
    promises: BTreeMap<PathBuf, Promise>,
    recovered: RecoveredFiles,
    is_damaged: bool,
}

impl Store {
    /// Opens the copy in a storage directory.
    pub(crate) fn load(storage: &Path) -> io::Result<Self> {
        let plain = Plain::open(&files_in(storage))?;
        let (mut journal, records) = Journal::open(&storage.join("manifest/journal"))?;
        // The last supervisor may have left attributes that are not durable.
        rustix::fs::syncfs(plain.root())?;
        let Replayed { history, mut promises, recovered, is_damaged } = replay(records);
        // Until the copy is part of a standby group, the operator may put any files there.
        if history.position.is_none() {
            journal.commit(&[Record::Withdraw("".into())])?;
            promises.clear();
        }

        let mut store = Self {
            storage: storage.to_owned(),
            plain,
            journal,
            history,
            manifest: Manifest::default(),
            damage: Damage::default(),
            unverified: Unverified { found: BTreeMap::new(), recovered },
            skipped: BTreeMap::new(),
            status: Default::default(),
        };
        store.damage.is_in_journal = is_damaged;
        for entry in store.find_entries(Path::new("")) {
            let path = PathBuf::from(&entry.path);
            let size = entry.attributes.size.unwrap_or(0);
            if promises.get(&path).is_none_or(|promise| promise.kind == entry.kind && promise.size <= size) {
                store.add_found(entry, promises.remove(&path));
            }
        }
        // The remaining promises are broken: their entries are missing, too short, or of another kind.
        for (path, promise) in promises {
            let attributes = Attributes { size: Some(promise.size), ..Attributes::default() };
            store.manifest.insert(path.clone(), promised_item(promise, attributes));
            store.damage.mark_lost(path);
        }
        store.publish();
        Ok(store)
    }

    /// Lists the plain files at and below a path. Special files are set aside, and unreadable entries are damage.
    fn find_entries(&mut self, top: &Path) -> Vec<Entry> {
        let found = self.plain.list(top);
        let destination = self.set_aside_directory();
        for (path, error) in found.unusable.into_iter().filter(|(_, error)| !is_missing(error)) {
            tracing::warn!(file = %self.plain.path().join(&path).display(), %error, "cannot replicate a stored file");
            if error.kind() != ErrorKind::Unsupported || self.set_aside(&path, &destination).is_err() {
                self.damage.mark_unusable(path);
            }
        }
        found.entries
    }

    /// Adds an entry that was found on the disk. Data that its promise does not cover is accepted unverified.
    fn add_found(&mut self, entry: Entry, promise: Option<Promise>) {
        let path = PathBuf::from(entry.path);
        let now = self.manifest.tick();
        let bad_blocks = promise.as_ref().map(|promise| promise.bad_blocks.clone()).unwrap_or_default();
        let mut item = match promise {
            Some(promise) => promised_item(promise, entry.attributes),
            None => Item::new(entry.kind, entry.attributes, now),
        };

        if let Err(error) = self.read_unpromised(&path, &mut item, now) {
            tracing::warn!(file = %self.plain.path().join(&path).display(), %error, "cannot read a stored file");
            self.damage.mark_unusable(path.clone());
        }
        for (block, checksum) in bad_blocks {
            item.checksums.set(block, checksum);
            self.damage.add_block(&path, block);
        }
        item.edited_at = (!item.is_settled()).then_some(now);
        if !item.is_settled() {
            item.changed_at = now;
        }
        if !item.is_settled() && item.kind == EntryKind::File {
            // An empty file counts as the group's: a crash may have come before its ownership xattr was set.
            let is_own = item.promised.is_some() || item.size() == 0 || self.plain.is_own(&path).unwrap_or(false);
            self.unverified.found.insert(path.clone(), if is_own { Author::Group } else { Author::OtherProgram });
        }
        self.manifest.insert(path, item);
    }

    /// Computes the checksums that the journal does not have.
    fn read_unpromised(&self, path: &Path, item: &mut Item, now: u64) -> io::Result<()> {
        let beyond = item.promised.unwrap_or(0).div_ceil(EXTENT)..item.size().div_ceil(EXTENT);
        if beyond.is_empty() && item.dirty.is_empty() {
            return Ok(());
        }
        let file = self.plain.file(path, OFlags::RDONLY)?;
        for &extent in item.dirty.keys() {
            item.checksums.read(&file, extent..extent + 1)?;
        }
        let found = item.checksums.read(&file, beyond)?;
        item.dirty.extend(found.into_iter().map(|extent| (extent, now)));
        Ok(())
    }

    /// Adds an entry and everything below it to the manifest, unverified.
    pub(super) fn add_tree(&mut self, top: &Path) {
        self.find_entries(top).into_iter().for_each(|entry| self.add_found(entry, None));
    }
}

fn promised_item(promise: Promise, attributes: Attributes) -> Item {
    let mut item = Item::new(promise.kind, attributes, 0);
    item.promised = Some(promise.size);
    for (extent, checksums) in promise.extents {
        match checksums {
            Some(checksums) => item.checksums.set_extent(extent, checksums),
            None => drop(item.dirty.insert(extent, 0)),
        }
    }
    item
}

impl Promise {
    fn amend(&mut self, size: u64, extents: Extents) {
        self.size = size;
        self.extents.extend(extents);
        self.extents.split_off(&size.div_ceil(EXTENT));
        self.bad_blocks.split_off(&size.div_ceil(BLOCK));
    }
}

fn replay(records: Vec<Record>) -> Replayed {
    let mut replayed = Replayed::default();
    for record in records {
        match record {
            Record::History(history) => replayed.history = history,
            Record::Recovered(recovered) => replayed.recovered = recovered,
            Record::Lost => {
                replayed.promises.clear();
                replayed.is_damaged = true;
            }
            Record::Withdraw(path) => drop(take_subtree(&mut replayed.promises, path.as_ref())),
            Record::Promise { path, kind, size, extents } => {
                let mut promise = Promise { kind, size, extents: BTreeMap::new(), bad_blocks: BTreeMap::new() };
                promise.amend(size, extents);
                replayed.promises.insert(path.into(), promise);
            }
            Record::BadBlocks { path, checksums } => {
                if let Some(promise) = replayed.promises.get_mut(Path::new(&path)) {
                    promise.bad_blocks = checksums;
                }
            }
            Record::Amend { path, size, extents } => {
                if let Some(promise) = replayed.promises.get_mut(Path::new(&path)) {
                    promise.amend(size, extents);
                }
            }
        }
    }
    replayed
}
