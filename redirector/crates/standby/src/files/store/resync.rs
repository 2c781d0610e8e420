//! The store's part of a [resync](crate::files::resync): comparing two manifests, and adopting the result on a standby.
//! Entries are hashed by path into *buckets*. Only the entries of buckets whose digests differ are exchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::Store;
use super::checksums::BLOCK;
use super::damage::is_missing;
use super::manifest::BUCKETS;
use crate::files::entry::{Entry, EntryKind};
use crate::stream::operation::{Differences, FileChange, ListedEntry, Listing, RecoveredFiles, Summary};

/// What a standby must change. All lists have parents before their children.
#[derive(Default)]
struct ResyncPlan {
    /// Entries that the active instance does not have, or has with another kind.
    obsolete: Vec<PathBuf>,
    /// Files with other content or another size.
    outdated: Vec<PathBuf>,
    /// Obsolete or outdated files that another program has created.
    foreign: Vec<PathBuf>,
    /// Obsolete or outdated files whose version on the active instance is [unverified](super::unverified).
    unverified_on_source: Vec<PathBuf>,
    /// Size of the data in the files that are missing, or that replace foreign ones.
    incoming_bytes: u64,
    /// Size of the data in all files after the resync.
    final_bytes: u64,
}

impl ResyncPlan {
    fn replaced(&self) -> Vec<&Path> {
        self.obsolete.iter().chain(&self.outdated).map(PathBuf::as_path).collect()
    }
}

impl Store {
    /// Returns a digest of each bucket. A damaged copy returns none, so that it gets all entries.
    pub(crate) fn summary(&mut self) -> Summary {
        if self.damage.is_empty() { self.bucket_digests() } else { Summary::new() }
    }

    fn bucket_digests(&mut self) -> Summary {
        let mut buckets = vec![0; BUCKETS];
        for (_, digest, _) in self.manifest.digests() {
            buckets[usize::from(digest.bucket)] ^= digest.entry;
        }
        buckets
    }

    /// Lists the buckets in which a standby differs.
    pub(crate) fn listing(&mut self, standby: &Summary) -> Listing {
        let own = (0..).zip(self.bucket_digests());
        let differing = own.filter(|(bucket, digest)| standby.get(usize::from(*bucket)) != Some(digest));
        let buckets: BTreeSet<u16> = differing.map(|(bucket, _)| bucket).collect();

        let mut entries = Vec::new();
        for (path, digest, item) in self.manifest.digests().filter(|(_, it, _)| buckets.contains(&it.bucket)) {
            let entry = Entry { path: path.into(), kind: item.kind.clone(), attributes: item.attributes };
            entries.push(ListedEntry { entry, content: digest.content, data_bytes: item.data_bytes() });
        }
        let recovered = self.unverified.recovered.clone();
        let damaged = self.damage.entries.keys().map(Into::into).collect();
        Listing { history: self.history.clone(), damaged, buckets, entries, recovered }
    }

    /// Returns the changes that copy consecutive blocks to a standby. A bad block does not hold up the others.
    pub(crate) fn copy_blocks(&mut self, path: &Path, blocks: &[u64]) -> io::Result<Vec<FileChange>> {
        let block = blocks[0];
        let offset = block * BLOCK;
        let read = self.read(path, offset, blocks.len() as u64 * BLOCK);
        let item = self.manifest.get(path)?;
        let modified = item.attributes.modified.unwrap_or_default();
        match read {
            Ok(data) => Ok(vec![FileChange::Write { path: path.into(), offset, data, modified }]),
            Err(error) if Errno::from_io_error(&error) != Some(Errno::IO) => Err(error),
            Err(_) if blocks.len() == 1 => {
                Ok(vec![FileChange::Invalidate { path: path.into(), block, checksum: item.checksums.get(block) }])
            }
            Err(_) => {
                let mut changes = Vec::new();
                for block in blocks.chunks(1) {
                    changes.extend(self.copy_blocks(path, block)?);
                }
                Ok(changes)
            }
        }
    }

    /// Takes over the history and the entries of the active instance. Returns the files whose content must follow.
    pub(crate) fn adopt(&mut self, listing: &Listing) -> io::Result<Differences> {
        self.skipped.clear();
        let mut history = listing.history.clone();
        if listing.buckets.is_empty() {
            self.accept_unverified();
            self.settle()?;
            self.store_history(history)?;
            return Ok(Differences::new());
        }

        let plan = self.plan(listing);
        let may_be_better = self.may_have_last_good_version(listing, &plan) || !history.contains(&self.history);
        // An entry with a corrupt inode can be neither removed nor replaced, but the directory above it can.
        let is_obstructed = !self.damage.is_empty()
            && self.plain.list(Path::new("")).unusable.iter().any(|(_, error)| !is_missing(error))
            && self.can_move_aside()?;
        let sets_copy_aside = |plan: &ResyncPlan| is_obstructed || (may_be_better && !plan.replaced().is_empty());
        if sets_copy_aside(&plan) {
            let sizes: Vec<u64> = self.manifest.starting_at(Path::new("")).map(|(_, item)| item.data_bytes()).collect();
            let bytes = if self.can_move_aside()? { plan.final_bytes } else { sizes.iter().sum() };
            self.check_room_to_set_aside(bytes, sizes.len() as u64)?;
        } else if !plan.foreign.is_empty() {
            self.check_room_to_set_aside(plan.incoming_bytes, plan.foreign.len() as u64)?;
        }

        self.mark_inconsistent()?;
        if listing.buckets.len() == BUCKETS {
            self.damage.is_being_repaired |= !self.damage.is_empty();
            self.accept_damage()?;
        }
        // Once the new history is stored, a resync that is interrupted and repeated sets nothing aside a second time.
        history.is_inconsistent = true;
        let plan = self.plan(listing);
        if !sets_copy_aside(&plan) {
            self.make_room(&plan)?;
            self.store_history(history)?;
        } else if self.can_move_aside()? {
            self.move_all_aside(&plan.obsolete, history)?;
        } else {
            self.copy_all_aside()?;
            self.store_history(history)?;
            self.make_room(&ResyncPlan { foreign: Vec::new(), ..plan })?;
        }
        self.accept_unverified();
        self.adopt_entries(&listing.entries)
    }

    /// Returns whether a resync may replace the last intact version of a file that is damaged on the active instance.
    fn may_have_last_good_version(&self, listing: &Listing, plan: &ResyncPlan) -> bool {
        if self.history.is_inconsistent {
            return false;
        }
        listing.damaged.iter().map(PathBuf::from).filter(|path| !self.damage.has(path)).any(|path| {
            // A file that is unknown here may be an obsolete one under a new name.
            let may_be_renamed = self.manifest.get(&path).is_err() && !plan.obsolete.is_empty();
            plan.outdated.binary_search(&path).is_ok() || may_be_renamed
        })
    }

    /// Removes the entries that cannot be updated in place.
    fn make_room(&mut self, plan: &ResyncPlan) -> io::Result<()> {
        if let Err(error) = self.keep_until_next_crash(&plan.unverified_on_source) {
            tracing::warn!(%error, "cannot keep a copy of the files that differ after the crash");
        }
        self.withdraw(&plan.replaced())?;
        self.set_files_aside(&plan.foreign)?;
        for path in plan.obsolete.iter().rev() {
            if self.manifest.get(path).is_ok() {
                self.change_or_skip(path, |store| store.remove(path))?;
            }
        }
        Ok(())
    }

    /// Makes the copy durable, and consistent unless it skips entries. The active instance has sent all that differed.
    pub(crate) fn end_resync(&mut self) -> io::Result<()> {
        self.settle()?;
        self.store_recovered(RecoveredFiles::new())?;
        if !self.history.is_inconsistent || !self.skipped.is_empty() {
            return Ok(());
        }
        if std::mem::take(&mut self.damage.is_being_repaired) && self.damage.is_empty() {
            tracing::warn!("damaged files repaired from the active instance");
            self.damage.repairs += 1;
        }
        let mut history = self.history.clone();
        history.is_inconsistent = false;
        self.store_history(history)
    }

    fn plan(&mut self, listing: &Listing) -> ResyncPlan {
        let mut listed: BTreeMap<&Path, &ListedEntry> =
            listing.entries.iter().map(|listed| (Path::new(&listed.entry.path), listed)).collect();
        let token = self.history.position.map(|position| position.token).unwrap_or_default();

        let mut plan =
            ResyncPlan { final_bytes: listed.values().map(|listed| listed.data_bytes).sum(), ..ResyncPlan::default() };
        for (path, digest, item) in self.manifest.digests() {
            if !listing.buckets.contains(&digest.bucket) {
                plan.final_bytes += item.data_bytes();
                continue;
            }
            match listed.get(path.as_path()).filter(|listed| listed.entry.kind == item.kind) {
                Some(it) if it.content == digest.content && it.entry.attributes.size == item.attributes.size => {
                    listed.remove(path.as_path());
                    continue;
                }
                Some(_) => plan.outdated.push(path.clone()),
                None => plan.obsolete.push(path.clone()),
            }
            if item.kind != EntryKind::File {
                continue;
            }
            if self.unverified.is_foreign(path) {
                plan.foreign.push(path.clone());
                continue;
            }
            listed.remove(path.as_path());
            let recovered = listing.recovered.get(path.as_os_str());
            if recovered.is_some_and(|recovered| token < recovered.token && digest.content != recovered.content) {
                plan.unverified_on_source.push(path.clone());
            }
        }
        plan.incoming_bytes = listed.values().map(|listed| listed.data_bytes).sum();
        plan
    }

    fn adopt_entries(&mut self, entries: &[ListedEntry]) -> io::Result<Differences> {
        let mut differences = Differences::new();
        for (index, ListedEntry { entry, content, data_bytes }) in (0..).zip(entries) {
            let path = Path::new(&entry.path);
            self.change_or_skip(path, |store| store.adopt_entry(entry, *data_bytes))?;
            if self.is_skipped(path) {
                continue;
            }
            let item = self.manifest.edit(path)?;
            if entry.kind == EntryKind::File && item.digest(path).content != *content {
                differences.push((index, item.checksums.clone()));
            }
        }
        Ok(differences)
    }

    fn adopt_entry(&mut self, entry: &Entry, data_bytes: u64) -> io::Result<()> {
        let path = Path::new(&entry.path);
        let present = self.manifest.get(path).ok();
        // Reject a file that cannot fit: it would fill the disk, and stop the replication of all other files.
        let needed = data_bytes.saturating_sub(present.map_or(0, |item| item.data_bytes()));
        if (1..needed).contains(&self.room()?.bytes) {
            return Err(io::Error::new(ErrorKind::FileTooLarge, "it is larger than the free space"));
        }
        match present {
            Some(item) if item.attributes == entry.attributes => Ok(()),
            Some(_) => self.set(path, &entry.attributes),
            None => self.create(entry),
        }
    }
}
