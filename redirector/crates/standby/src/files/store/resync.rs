//! Both sides of the comparison of two manifests, and how a standby adopts the result.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::Store;
use super::manifest::BUCKETS;
use crate::files::entry::{Entry, EntryKind};
use crate::stream::operation::{Differences, ListedEntry, Listing, RecoveredFiles, Summary};

/// What a standby must change. All lists have parents before their children.
#[derive(Default)]
struct Plan {
    /// Entries that the active instance does not have, or has with another kind.
    obsolete: Vec<PathBuf>,
    /// Files with other content or another size.
    outdated: Vec<PathBuf>,
    /// Entries of either sort that are set aside instead, since they may be the only good version.
    kept: Vec<PathBuf>,
    /// Size of the data in the files that are missing, or that replace kept ones.
    incoming_bytes: u64,
}

/// Which of the entries that a resync replaces are set aside.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keep {
    All,
    /// See [`unverified`](super::unverified).
    Unverified,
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
            entries.push(ListedEntry { entry, content: digest.content, data_bytes: item.checksums.data_bytes() });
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

        // A damaged source may be unable to finish. After its first attempt, nothing of value is left to keep.
        let is_last_good_copy = listing.is_damaged && !self.history.is_inconsistent;
        let keep = if is_last_good_copy || !history.contains(&self.history) { Keep::All } else { Keep::Unverified };
        let plan = self.plan(listing, keep);
        self.check_space_to_set_aside(&plan)?;

        self.mark_inconsistent()?;
        if listing.buckets.len() == BUCKETS {
            self.damage.is_being_repaired |= !self.damage.is_empty();
            self.accept_damage()?;
        }
        let plan = self.plan(listing, keep);
        let replaced = plan.obsolete.iter().chain(&plan.outdated).chain(&plan.kept);
        self.withdraw(&replaced.map(PathBuf::as_path).collect::<Vec<_>>())?;
        self.set_aside_all(&plan)?;
        plan.obsolete.iter().rev().try_for_each(|path| self.remove(path))?;
        self.accept_unverified();

        // From here on, an interrupted resync has nothing more to set aside.
        history.is_inconsistent = true;
        self.store_history(history)?;
        self.adopt_entries(&listing.entries)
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

    fn plan(&mut self, listing: &Listing, keep: Keep) -> Plan {
        let mut listed: BTreeMap<&Path, &ListedEntry> =
            listing.entries.iter().map(|listed| (Path::new(&listed.entry.path), listed)).collect();
        let token = self.history.position.map(|position| position.token).unwrap_or_default();

        let mut plan = Plan::default();
        for (path, digest, item) in self.manifest.digests().filter(|(_, it, _)| listing.buckets.contains(&it.bucket)) {
            let is_file = item.kind == EntryKind::File;
            let must_keep =
                keep == Keep::All || is_file && self.unverified.must_keep(path, digest.content, token, listing);
            match listed.get(path.as_path()).filter(|listed| listed.entry.kind == item.kind) {
                Some(it) if it.content == digest.content && it.entry.attributes.size == item.attributes.size => {
                    listed.remove(path.as_path());
                }
                _ if must_keep => plan.kept.push(path.clone()),
                Some(_) => {
                    listed.remove(path.as_path());
                    plan.outdated.push(path.clone());
                }
                None => plan.obsolete.push(path.clone()),
            }
        }
        plan.incoming_bytes = listed.values().map(|listed| listed.data_bytes).sum();
        plan
    }

    fn check_space_to_set_aside(&self, plan: &Plan) -> io::Result<()> {
        if plan.kept.is_empty() || self.check_space(plan.incoming_bytes).is_ok() {
            return Ok(());
        }
        let why = format!(
            "no room to set aside the files that a resync would replace: it needs {} MiB. Free that space, or move \
             {} to another disk",
            plan.incoming_bytes.div_ceil(1 << 20),
            self.plain.path().display()
        );
        Err(io::Error::new(ErrorKind::StorageFull, why))
    }

    fn set_aside_all(&mut self, plan: &Plan) -> io::Result<()> {
        if plan.kept.is_empty() {
            return Ok(());
        }
        let place = self.place_to_set_aside();
        for path in &plan.kept {
            // It may have moved with its directory.
            if self.manifest.get(path).is_ok() {
                self.set_aside(path, &place)?;
                self.manifest.remove(path);
                self.damage.remove(path);
            }
        }
        Ok(rustix::fs::syncfs(self.plain.root())?)
    }

    fn adopt_entries(&mut self, entries: &[ListedEntry]) -> io::Result<Differences> {
        let mut differences = Differences::new();
        for (index, ListedEntry { entry, content, .. }) in (0..).zip(entries) {
            let path = Path::new(&entry.path);
            match self.manifest.get(path) {
                Ok(item) if item.attributes == entry.attributes => {}
                Ok(_) => self.set(path, &entry.attributes)?,
                Err(_) => self.create(entry)?,
            }
            let item = self.manifest.edit(path)?;
            if entry.kind == EntryKind::File && item.digest(path).content != *content {
                differences.push((index, item.checksums.clone()));
            }
        }
        Ok(differences)
    }
}
