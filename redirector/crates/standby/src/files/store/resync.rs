//! Both sides of the comparison of two manifests, and how a standby adopts the result.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::damage::is_missing;
use super::manifest::BUCKETS;
use super::{Store, with_path};
use crate::files::entry::{Entry, EntryKind};
use crate::stream::operation::{Differences, ListedEntry, Listing, RecoveredFiles, Summary};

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
        Listing { history: self.history.clone(), is_damaged: !self.damage.is_empty(), buckets, entries, recovered }
    }

    /// Takes over the history and the entries of the active instance. Returns the files whose content must follow.
    pub(crate) fn adopt(&mut self, listing: &Listing) -> io::Result<Differences> {
        let mut history = listing.history.clone();
        if listing.buckets.is_empty() {
            self.accept_unverified();
            self.settle()?;
            self.store_history(history)?;
            return Ok(Differences::new());
        }

        // A resync from a damaged source may never finish, so keep a consistent copy. An inconsistent one is not worth
        // keeping.
        let is_last_good_copy = listing.is_damaged && !self.history.is_inconsistent;
        let may_be_better = is_last_good_copy || !history.contains(&self.history);
        // An entry with a corrupt inode can be neither removed nor replaced, but the directory above it can.
        let is_obstructed = !self.damage.is_empty()
            && self.plain.list(Path::new("")).unusable.iter().any(|(_, error)| !is_missing(error));
        let sets_copy_aside = |plan: &ResyncPlan| is_obstructed || may_be_better && !plan.replaced().is_empty();
        let plan = self.plan(listing);
        if sets_copy_aside(&plan) {
            self.check_space_to_set_aside(plan.final_bytes)?;
        } else if !plan.foreign.is_empty() {
            self.check_space_to_set_aside(plan.incoming_bytes)?;
        }

        self.mark_inconsistent()?;
        if listing.buckets.len() == BUCKETS {
            self.damage.is_being_repaired |= !self.damage.is_empty();
            self.accept_damage()?;
        }
        // With this history, an interrupted resync has nothing more to set aside.
        history.is_inconsistent = true;
        let plan = self.plan(listing);
        if sets_copy_aside(&plan) {
            self.set_copy_aside(&plan.obsolete, history)?;
        } else {
            self.make_room(&plan)?;
            self.store_history(history)?;
        }
        self.accept_unverified();
        self.adopt_entries(&listing.entries)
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
                self.remove(path).map_err(with_path(path))?;
            }
        }
        Ok(())
    }

    /// Makes the copy durable, and consistent. The active instance has sent all that differed.
    pub(crate) fn end_resync(&mut self) -> io::Result<()> {
        self.settle()?;
        self.store_recovered(RecoveredFiles::new())?;
        if !self.history.is_inconsistent {
            return Ok(());
        }
        if std::mem::take(&mut self.damage.is_being_repaired) {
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

    fn check_space_to_set_aside(&self, bytes: u64) -> io::Result<()> {
        if self.check_space(bytes).is_ok() {
            return Ok(());
        }
        let why = format!(
            "no room to set aside the files that a resync would replace: it needs {} MiB. Free that space, or move \
             {} to another disk",
            bytes.div_ceil(1 << 20),
            self.plain.path().display()
        );
        Err(io::Error::new(ErrorKind::StorageFull, why))
    }

    fn adopt_entries(&mut self, entries: &[ListedEntry]) -> io::Result<Differences> {
        let mut differences = Differences::new();
        for (index, ListedEntry { entry, content, .. }) in (0..).zip(entries) {
            let path = Path::new(&entry.path);
            match self.manifest.get(path) {
                Ok(item) if item.attributes == entry.attributes => {}
                Ok(_) => self.set(path, &entry.attributes).map_err(with_path(path))?,
                Err(_) => self.create(entry).map_err(with_path(path))?,
            }
            let item = self.manifest.edit(path)?;
            if entry.kind == EntryKind::File && item.digest(path).content != *content {
                differences.push((index, item.checksums.clone()));
            }
        }
        Ok(differences)
    }
}
