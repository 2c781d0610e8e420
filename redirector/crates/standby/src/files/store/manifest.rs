//! The manifest: the in-memory index of all entries of the replicated directory, with attributes and checksums. It is
//! authoritative: the files on the disk are checked against it. For *promise*, see the [journal](super::journal).

use std::collections::{BTreeMap, BTreeSet};

use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use serde::Serialize;
use twox_hash::XxHash3_64;

use super::checksums::Checksums;
use crate::files::entry::{Attributes, EntryKind};

/// Entries are compared in this many buckets, by the hash of their paths.
pub(crate) const BUCKETS: usize = 4096;

/// One entry of the directory. Its times are values of [`Manifest::clock`].
pub(crate) struct Item {
    pub(super) kind: EntryKind,
    pub(super) attributes: Attributes,
    pub(super) checksums: Checksums,
    /// The size that the journal promises. `None` if the journal does not have this entry.
    pub(super) promised: Option<u64>,
    /// The extents for which the journal promises nothing, and when each last changed.
    pub(super) dirty: BTreeMap<u64, u64>,
    /// When it was last created, moved or shrunk. A sync that began before that proves nothing about it.
    pub(super) placed_at: u64,
    /// When its content or size last changed, and when its last sync began.
    pub(super) changed_at: u64,
    pub(super) synced_at: u64,
    /// When anything of it last changed. `None` if that is durable, with its attributes.
    pub(super) edited_at: Option<u64>,
    /// Cached until it changes.
    digest: Option<Digest>,
}

/// The hashes by which two hosts compare an entry.
#[derive(Clone, Copy)]
pub(super) struct Digest {
    pub(super) bucket: u16,
    /// Hash of the data alone.
    pub(super) content: u64,
    /// Hash of path, kind, attributes and data.
    pub(super) entry: u64,
}

impl Item {
    pub(super) fn new(kind: EntryKind, attributes: Attributes, now: u64) -> Self {
        Self {
            kind,
            attributes,
            checksums: Checksums::default(),
            promised: None,
            dirty: BTreeMap::new(),
            placed_at: now,
            changed_at: now,
            synced_at: 0,
            edited_at: Some(now),
            digest: None,
        }
    }

    pub(crate) fn kind(&self) -> &EntryKind {
        &self.kind
    }

    pub(crate) fn size(&self) -> u64 {
        self.attributes.size.unwrap_or(0)
    }

    pub(crate) fn checksums(&self) -> &Checksums {
        &self.checksums
    }

    /// Returns its size without holes.
    pub(super) fn data_bytes(&self) -> u64 {
        self.checksums.data_bytes().min(self.size())
    }

    /// Returns whether it is a file for which a sync has nothing to do.
    pub(super) fn is_durable_file(&self) -> bool {
        self.kind == EntryKind::File && self.promised == Some(self.size()) && self.edited_at.is_none()
    }

    /// Returns whether the entry was already lost at startup. Its attributes and its dirty extents are unknown then.
    pub(super) fn is_only_in_journal(&self) -> bool {
        self.attributes.user.is_none()
    }

    /// Returns whether the journal promises all of it.
    pub(super) fn is_settled(&self) -> bool {
        self.promised == Some(self.size()) && self.dirty.is_empty()
    }

    pub(super) fn digest(&mut self, path: &Path) -> Digest {
        *self.digest.get_or_insert_with(|| {
            // The kernel sets the time of a directory by each host's own clock.
            let modified = self.attributes.modified.filter(|_| self.kind != EntryKind::Directory);
            let attributes = Attributes { modified, ..self.attributes };
            let name = path.as_os_str().as_encoded_bytes();
            let content = hash(&[], &self.checksums);
            let bucket = (XxHash3_64::oneshot(name) % BUCKETS as u64) as u16;
            Digest { bucket, content, entry: hash(name, &(&self.kind, attributes, content)) }
        })
    }
}

/// Hashes the encoded value, which is the same on all architectures.
fn hash(prefix: &[u8], value: &impl Serialize) -> u64 {
    XxHash3_64::oneshot(&postcard::to_extend(value, prefix.to_vec()).expect("all its parts have known lengths"))
}

/// All entries. Paths sort by their components, so a directory is followed by everything below it.
#[derive(Default)]
pub(crate) struct Manifest {
    items: BTreeMap<PathBuf, Item>,
    /// The entries that the journal may not fully promise yet: see [`Item::is_settled`].
    pub(super) unsettled: BTreeSet<PathBuf>,
    /// Logical clock, advanced by each change.
    pub(super) clock: u64,
}

impl Manifest {
    pub(crate) fn get(&self, path: &Path) -> io::Result<&Item> {
        self.items.get(path).ok_or_else(|| Errno::NOENT.into())
    }

    /// Returns an entry for a change.
    pub(super) fn edit(&mut self, path: &Path) -> io::Result<&mut Item> {
        let item = self.items.get_mut(path).ok_or(Errno::NOENT)?;
        item.edited_at = Some(self.clock);
        item.digest = None;
        if !self.unsettled.contains(path) {
            self.unsettled.insert(path.to_owned());
        }
        Ok(item)
    }

    /// Counts a change, and returns its time.
    pub(super) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn insert(&mut self, path: PathBuf, mut item: Item) {
        item.digest = None;
        if !item.is_settled() {
            self.unsettled.insert(path.clone());
        }
        self.items.insert(path, item);
    }

    /// Removes an entry and everything below it, and returns them.
    pub(super) fn remove(&mut self, path: &Path) -> Vec<(PathBuf, Item)> {
        let removed = take_subtree(&mut self.items, path);
        for (path, _) in &removed {
            self.unsettled.remove(path);
        }
        removed
    }

    /// Returns the entries at and after a path.
    pub(crate) fn starting_at(&self, path: &Path) -> impl Iterator<Item = (&PathBuf, &Item)> + use<'_> {
        self.items.range::<Path, _>((Bound::Included(path), Bound::Unbounded))
    }

    /// Returns an entry and everything below it.
    pub(super) fn subtree<'a>(&'a self, top: &'a Path) -> impl Iterator<Item = (&'a PathBuf, &'a Item)> {
        self.starting_at(top).take_while(move |(path, _)| path.starts_with(top))
    }

    /// Returns the entries of a directory, without a visit to those further below.
    pub(crate) fn children(&self, directory: &Path) -> Vec<(&PathBuf, &Item)> {
        let mut children = Vec::new();
        let mut next = self.starting_at(directory).nth(1);
        while let Some((path, item)) = next.filter(|(path, _)| path.starts_with(directory)) {
            children.push((path, item));
            next = self.starting_at(&after_subtree(path)).next();
        }
        children
    }

    pub(super) fn digests(&mut self) -> impl Iterator<Item = (&PathBuf, Digest, &Item)> {
        self.items.iter_mut().map(|(path, item)| (path, item.digest(path), &*item))
    }

    /// Returns whether it contains only the root, and perhaps `lost+found`.
    pub(super) fn is_empty(&self) -> bool {
        self.items.keys().skip(1).all(|path| path == Path::new("lost+found"))
    }
}

/// Returns the least path that sorts after everything below a path. No file has it.
fn after_subtree(path: &Path) -> PathBuf {
    let mut after = path.as_os_str().to_owned();
    after.push("\0");
    after.into()
}

/// Removes a path and everything below it from a map, and returns them.
pub(super) fn take_subtree<T>(map: &mut BTreeMap<PathBuf, T>, top: &Path) -> Vec<(PathBuf, T)> {
    if top.as_os_str().is_empty() {
        return std::mem::take(map).into_iter().collect();
    }
    map.extract_if(top.to_owned()..after_subtree(top), |_, _| true).collect()
}

/// Returns where a path below `from` is after a rename.
pub(super) fn moved(path: &Path, from: &Path, to: &Path) -> PathBuf {
    to.iter().chain(path.iter().skip(from.iter().count())).collect()
}
