//! Syncs files, and keeps their *promises* true: the [journal](super::journal) records that say which data is durable,
//! with which checksums. A promise is made after a sync, and withdrawn before the data changes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redirector_policy::lease::{History, Position};
use rustix::fs::OFlags;

use super::checksums::{BLOCK, EXTENT};
use super::damage::Fault;
use super::journal::{Extents, Journal, Record};
use super::manifest::Item;
use super::{Store, plain};
use crate::files::entry::EntryKind;
use crate::stream::operation::SyncTarget;

/// A prepared sync of the disk. It runs without the store's lock, so that other calls can continue.
pub(crate) struct Flush {
    /// The manifest's clock when it began.
    began_at: u64,
    scope: Scope,
    /// The entries that are durable afterwards, with their sizes.
    covers: BTreeMap<PathBuf, u64>,
}

enum Scope {
    /// These files, each with whether `fdatasync` is enough.
    Files(BTreeMap<PathBuf, (File, bool)>),
    /// The file system of this directory.
    FileSystem(File),
}

impl Flush {
    /// Waits for the disk.
    pub(crate) fn run(&self) -> io::Result<()> {
        match &self.scope {
            Scope::Files(files) => {
                files.values().rev().try_for_each(|(file, is_data_only)| plain::sync(file, *is_data_only))
            }
            Scope::FileSystem(root) => Ok(rustix::fs::syncfs(root)?),
        }
    }

    /// Returns whether all its targets were durable already.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(&self.scope, Scope::Files(files) if files.is_empty())
    }

    /// Returns whether it makes the attributes of an entry durable too.
    fn has_attributes_of(&self, path: &Path) -> bool {
        match &self.scope {
            Scope::Files(files) => matches!(files.get(path), Some((_, false))),
            Scope::FileSystem(_) => true,
        }
    }

    /// Returns the dirty extents of an item that may be promised afterwards.
    fn cleaned_extents(&self, item: &Item) -> Vec<u64> {
        // `fsync` promises only appended extents. Overwrites tend to repeat, and each withdrawal costs a sync.
        let first = match self.scope {
            Scope::Files(_) => item.promised.unwrap_or(0).div_ceil(EXTENT),
            Scope::FileSystem(_) => 0,
        };
        item.dirty.range(first..).filter(|(_, at)| **at <= self.began_at).map(|(extent, _)| *extent).collect()
    }
}

impl Store {
    /// Prepares the sync of some entries, and of the directories that make them reachable.
    pub(crate) fn flush(&mut self, targets: &[SyncTarget]) -> io::Result<Flush> {
        let mut paths = BTreeMap::new();
        let mut covers = BTreeMap::new();
        for target in targets.iter().filter(|target| !self.is_skipped(target.path.as_ref())) {
            let mut path = Path::new(&target.path);
            // Skipping durable files speeds up PostgreSQL, which syncs every file after a crash.
            if self.manifest.get(path)?.is_durable_file() {
                continue;
            }
            *paths.entry(path).or_insert(true) &= target.is_data_only;
            covers.extend(self.synced_children(path)?);
            // A new name is durable only after a sync of its directory, which may be new too.
            loop {
                let item = self.manifest.get(path)?;
                covers.insert(path.to_owned(), item.size());
                let Some(parent) = path.parent().filter(|_| item.promised.is_none()) else { break };
                paths.insert(parent, false);
                path = parent;
            }
        }

        let mut files = BTreeMap::new();
        for (path, is_data_only) in paths {
            files.insert(path.to_owned(), (self.open(path, OFlags::RDONLY)?, is_data_only));
        }
        Ok(Flush { began_at: self.manifest.clock, scope: Scope::Files(files), covers })
    }

    /// Returns the entries of a directory that only need their new names to be durable, with their sizes.
    fn synced_children(&self, directory: &Path) -> io::Result<Vec<(PathBuf, u64)>> {
        let mut children = Vec::new();
        let below = self.manifest.unsettled.range(directory.to_owned()..).take_while(|it| it.starts_with(directory));
        for path in below.filter(|path| path.parent() == Some(directory)) {
            let item = self.manifest.get(path)?;
            if item.promised.is_none() && item.changed_at <= item.synced_at {
                children.push((path.clone(), item.size()));
            }
        }
        Ok(children)
    }

    /// Prepares the sync of everything.
    pub(crate) fn flush_all(&self) -> io::Result<Flush> {
        let mut covers = BTreeMap::new();
        for path in self.manifest.unsettled.iter().filter(|path| !self.unverified.found.contains_key(*path)) {
            let item = self.manifest.get(path)?;
            // The dirty extents of an entry that was never read would be promised as holes.
            if !item.is_only_in_journal() {
                covers.insert(path.clone(), item.size());
            }
        }
        let scope = Scope::FileSystem(self.plain.root().try_clone()?);
        Ok(Flush { began_at: self.manifest.clock, scope, covers })
    }

    /// Records what a flush has made durable, and the position that it has reached. Returns the journal, for a sync.
    pub(crate) fn promise(&mut self, flush: &Flush, position: Option<Position>) -> io::Result<Arc<File>> {
        let mut records = Vec::new();
        let mut promised = Vec::new();
        for (path, &size) in &flush.covers {
            let Ok(item) = self.manifest.get(path) else { continue };
            // A flush that began later may have finished earlier.
            if item.placed_at.max(item.synced_at) > flush.began_at {
                continue;
            }
            let clean = flush.cleaned_extents(item);
            if item.promised != Some(size) || !clean.is_empty() {
                records.push(next_promise(path, item, size, &clean));
            }
            let edited_at = item.edited_at.filter(|at| *at > flush.began_at || !flush.has_attributes_of(path));
            promised.push((path, size, clean, edited_at));
        }

        // The role of this host may have changed during the flush.
        let history = position.and_then(|position| self.history_advanced_to(position));
        records.extend(history.clone().map(Record::History));
        let journal = self.journal()?.append(&records)?;

        for (path, size, clean, edited_at) in promised {
            let item = self.manifest.edit(path)?;
            item.promised = Some(size);
            item.synced_at = flush.began_at;
            item.edited_at = edited_at;
            item.dirty.retain(|extent, _| clean.binary_search(extent).is_err());
            if item.is_settled() {
                self.manifest.unsettled.remove(path);
            }
        }
        if let Some(history) = history {
            self.history = history;
            self.publish();
        }
        Ok(journal)
    }

    /// Returns the history with a new position. `None` unless that is a later one of the current generation.
    fn history_advanced_to(&self, next: Position) -> Option<History> {
        let current = self.history.position?;
        let mut history = self.history.clone();
        history.position = Some(next);
        (current.token == next.token && current.is_behind(next)).then_some(history)
    }

    /// Syncs and promises everything.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        let flush = self.flush_all()?;
        flush.run()?;
        self.promise(&flush, None)?.sync_data()
    }

    pub(super) fn store_history(&mut self, history: History) -> io::Result<()> {
        self.journal()?.commit(&[Record::History(history.clone())])?;
        self.history = history;
        self.publish();
        Ok(())
    }

    /// Withdraws the promises for these entries and everything below them.
    pub(super) fn withdraw(&mut self, tops: &[&Path]) -> io::Result<()> {
        let mut records = Vec::new();
        let mut promised = Vec::new();
        for top in tops {
            let known = promised.len();
            let below = self.manifest.subtree(top).filter(|(_, item)| item.promised.is_some());
            promised.extend(below.map(|(path, _)| path.clone()));
            if promised.len() > known {
                records.push(Record::Withdraw(top.into()));
            }
        }
        if !records.is_empty() {
            self.journal()?.commit(&records)?;
        }

        let now = self.manifest.tick();
        for path in promised {
            let item = self.manifest.edit(&path)?;
            item.promised = None;
            item.placed_at = now;
        }
        Ok(())
    }

    /// Withdraws the promises for some extents of a file, and for its bytes beyond `size`.
    pub(super) fn withdraw_extents(&mut self, path: &Path, extents: Range<u64>, size: u64) -> io::Result<()> {
        let item = self.manifest.get(path)?;
        if let Some(promised) = item.promised {
            let is_promised = |extent: &u64| extent * EXTENT < promised && !item.dirty.contains_key(extent);
            let withdrawn: Extents = extents.clone().filter(is_promised).map(|extent| (extent, None)).collect();
            if !withdrawn.is_empty() || size < promised {
                let size = size.min(promised);
                let mut records = Vec::from_iter(self.damage.has(path).then(|| self.bad_blocks(path, item, &extents)));
                records.push(Record::Amend { path: path.into(), size, extents: withdrawn });
                self.journal()?.commit(&records)?;
            }
        }

        let now = self.manifest.tick();
        let item = self.manifest.edit(path)?;
        item.promised = item.promised.map(|promised| promised.min(size));
        item.dirty.extend(extents.map(|extent| (extent, now)));
        item.changed_at = now;
        Ok(())
    }

    /// Returns the record of a file's bad blocks in the extents that are dirty, or are being `withdrawn`.
    fn bad_blocks(&self, path: &Path, item: &Item, withdrawn: &Range<u64>) -> Record {
        let mut checksums = BTreeMap::new();
        if let Some(bad) = self.damage.entries.get(path).and_then(Fault::blocks) {
            for extent in item.dirty.keys().copied().chain(withdrawn.clone()) {
                let blocks = bad.range(extent * EXTENT / BLOCK..(extent + 1) * EXTENT / BLOCK);
                checksums.extend(blocks.map(|&block| (block, item.checksums.get(block))));
            }
        }
        checksums.split_off(&item.promised.unwrap_or(0).div_ceil(BLOCK));
        Record::BadBlocks { path: path.into(), checksums }
    }

    /// Forgets the bad blocks of a file that have new content. The next `fsync` makes that durable.
    pub(super) fn clear_bad_blocks(&mut self, path: &Path, new: Range<u64>) -> io::Result<()> {
        if self.damage.clear_blocks(path, new) {
            self.publish();
            let record = self.bad_blocks(path, self.manifest.get(path)?, &(0..0));
            self.journal()?.append(&[record])?;
        }
        Ok(())
    }

    /// Rewrites the journal if it has become long.
    pub(crate) fn compact(&mut self) -> io::Result<()> {
        if self.journal.is_long() { self.rewrite_journal() } else { Ok(()) }
    }

    /// Returns the journal for a new record. If another program has destroyed it, it is written again from memory.
    pub(super) fn journal(&mut self) -> io::Result<&mut Journal> {
        if self.journal.is_lost() {
            self.rewrite_journal()?;
        }
        Ok(&mut self.journal)
    }

    pub(super) fn rewrite_journal(&mut self) -> io::Result<()> {
        let mut records =
            vec![Record::History(self.history.clone()), Record::Recovered(self.unverified.recovered.clone())];
        // The new journal must not hide the damage of this one from the next supervisor.
        records.extend(self.damage.is_in_journal.then_some(Record::Lost));
        for (path, item) in self.manifest.starting_at(Path::new("")) {
            records.extend(item.promised.map(|size| first_promise(path, item, size, &[])));
            records.extend(self.damage.has(path).then(|| self.bad_blocks(path, item, &(0..0))));
        }
        self.journal.rewrite(&records)
    }
}

/// Returns the record that promises a size, and all extents that are not dirty or are in `clean`.
fn next_promise(path: &Path, item: &Item, size: u64, clean: &[u64]) -> Record {
    let Some(promised) = item.promised else { return first_promise(path, item, size, clean) };
    let is_changed = |extent: &u64| extent * EXTENT >= promised || clean.binary_search(extent).is_ok();
    let extents = dirty_extents(item, clean).filter(|(extent, _)| is_changed(extent)).collect();
    Record::Amend { path: path.into(), size, extents }
}

pub(super) fn first_promise(path: &Path, item: &Item, size: u64, clean: &[u64]) -> Record {
    let mut extents: Extents = dirty_extents(item, clean).collect();
    if item.kind == EntryKind::File {
        let others = item.checksums.extents().filter(|extent| !item.dirty.contains_key(extent));
        extents.extend(others.map(|extent| (extent, Some(item.checksums.extent(extent).to_vec()))));
    }
    Record::Promise { path: path.into(), kind: item.kind.clone(), size, extents }
}

/// Returns the dirty extents, with checksums for those in `clean`.
fn dirty_extents(item: &Item, clean: &[u64]) -> impl Iterator<Item = (u64, Option<Vec<u64>>)> {
    item.dirty
        .keys()
        .map(|&extent| (extent, clean.binary_search(&extent).is_ok().then(|| item.checksums.extent(extent).to_vec())))
}
