//! The Raft log. Raft reads it from memory; every change is on disk before Raft goes on.
//!
//! At start each record is checked. Each entry has a second record with its term and checksum: an [`EntryChecksum`],
//! stored as [`Kind::Mark`]. If one of the two is damaged, the other still shows what was there:
//! - A damaged [`EntryChecksum`] is written again from the entry.
//! - A damaged entry is fetched from a peer, and recognised by its checksum.
//!
//! A damaged vote cannot be repaired. The disk is then [`OpenedLog::Lost`], and the node rejoins with a new disk UUID.

pub mod disk;
mod open;
pub(crate) mod redb;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;

use disk::{Batch, Disk, Key, key};
pub use open::{OpenError, OpenedLog};
use raft::eraftpb::{self, ConfState, HardState};
use raft::{GetEntriesContext, RaftState, StorageError};
use redirector_policy::codec;
use redirector_policy::codec::Kind;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::message::{Entry, Snapshot};

/// Entries kept before a snapshot. So a peer that is slightly behind needs no snapshot.
const RETAINED_ENTRIES: u64 = 256;

/// Most bytes in those entries, and in the entries after the snapshot. All are in memory, and one may have megabytes.
const ENTRY_BYTES_MAX: usize = 4 << 20;

/// The owner of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster id. A log of another cluster is not opened.
    pub cluster: u32,
    /// The node id. A log of another node is not opened.
    pub node: NodeId,
    /// UUID of the disk.
    pub disk: u128,
}

/// Term, vote, and the extent of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Position {
    term: u64,
    vote: u64,
    commit: u64,
    /// The entry before the first one kept.
    base: EntryId,
    /// The last entry that the snapshot covers.
    snapshot: EntryId,
    last: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct EntryId {
    index: u64,
    term: u64,
}

impl Position {
    fn is_valid(&self) -> bool {
        let Self { commit, base, snapshot, last, .. } = self;
        base.index <= snapshot.index && snapshot.index <= *commit && commit <= last
    }
}

/// Term and checksum of an entry, stored apart from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryChecksum {
    /// Term of the entry.
    pub term: u64,
    /// Checksum of the entry's record.
    pub checksum: u32,
}

impl EntryChecksum {
    pub(crate) fn of(entry: &Entry) -> Self {
        Self { term: entry.term, checksum: crc32c::crc32c(&codec::seal_packed(Kind::Entry, entry.index, entry)) }
    }
}

/// Damaged records that a peer can supply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Damage {
    /// The missing entries, with their terms and checksums.
    pub entries: BTreeMap<u64, EntryChecksum>,
    /// Index of the missing snapshot.
    pub snapshot: Option<u64>,
}

impl Damage {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.snapshot.is_none()
    }
}

/// The Raft log on a disk.
pub struct Log<D> {
    pub(crate) disk: D,
    pub(super) identity: Identity,
    position: Position,
    /// The snapshot in encoded form; empty if there is none.
    sealed: Vec<u8>,
    snapshot: Option<Snapshot>,
    entries: BTreeMap<u64, eraftpb::Entry>,
    /// Bytes of the entries that were added since the last compaction.
    added_bytes: usize,
    /// Whether Raft needs a newer snapshot, for example for a peer that is not in the present one.
    needs_newer_snapshot: Cell<bool>,
}

impl<D: Disk> Log<D> {
    /// Creates a log with nothing loaded into memory yet.
    fn new(disk: D, identity: Identity, position: Position) -> Self {
        Self {
            disk,
            identity,
            position,
            sealed: Vec::new(),
            snapshot: None,
            entries: BTreeMap::new(),
            added_bytes: 0,
            needs_newer_snapshot: Cell::new(false),
        }
    }

    /// Creates a log on an empty disk. An error returns the disk.
    pub(crate) fn create(disk: D, identity: Identity) -> Result<Self, (D, io::Error)> {
        let position = Position::default();
        let mut log = Self::new(disk, identity, position);
        let mut batch = Batch::default();
        batch.puts.push((key(Kind::Identity, 0), codec::seal_packed(Kind::Identity, 0, &identity)));
        match log.write(batch, position) {
            Ok(()) => Ok(log),
            Err(error) => Err((log.disk, error)),
        }
    }

    /// Returns whether an entry may still be replaced, since it is not known to be committed.
    pub(crate) fn is_uncommitted(&self, index: u64) -> bool {
        index > self.position.commit
    }

    /// Returns the commit index, as far as it is known.
    pub(crate) fn commit(&self) -> u64 {
        self.position.commit
    }

    /// Returns the snapshot, unless there is none or it is damaged.
    pub(crate) fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// Returns an entry, if it is kept.
    pub(crate) fn entry(&self, index: u64) -> Option<&eraftpb::Entry> {
        self.entries.get(&index)
    }

    /// Writes what Raft needs on disk before it continues. After an error nothing has changed, and the call may be
    /// repeated.
    pub(crate) fn persist(
        &mut self,
        snapshot: Option<Snapshot>,
        entries: &[eraftpb::Entry],
        hard_state: Option<&HardState>,
    ) -> io::Result<()> {
        let mut position = self.position;
        let mut batch = Batch::default();
        if let Some(hard_state) = hard_state {
            position.term = hard_state.term;
            position.vote = hard_state.vote;
            position.commit = hard_state.commit;
        }
        if let Some(snapshot) = &snapshot {
            position = replaced_by(snapshot, position, &mut batch);
        }
        if let Some(first) = entries.first() {
            position.last = first.index + entries.len() as u64 - 1;
            batch.puts.extend(entries.iter().flat_map(records_of));
            drop_entries(&mut batch, position.last + 1, u64::MAX);
        }
        self.write(batch, position)?;
        if let Some(snapshot) = snapshot {
            self.entries.clear();
            self.sealed = snapshot.seal();
            self.snapshot = Some(snapshot);
        }
        if let Some(first) = entries.first() {
            self.entries.split_off(&first.index);
            self.entries.extend(entries.iter().map(|entry| (entry.index, entry.clone())));
            self.added_bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        }
        Ok(())
    }

    /// Sets the commit index. It is written to disk with the next write.
    pub(crate) fn set_commit(&mut self, commit: u64) {
        self.position.commit = self.position.commit.max(commit);
    }

    /// Returns whether a snapshot is due, however few entries it replaces.
    pub(crate) fn needs_compaction(&self) -> bool {
        self.needs_newer_snapshot.get() || self.added_bytes > ENTRY_BYTES_MAX
    }

    /// Returns the index of the last entry to drop for a snapshot at `index`.
    fn base_for(&self, index: u64) -> u64 {
        let mut bytes = 0;
        for (&at, entry) in self.entries.range(..=index).rev() {
            bytes += entry.data.len();
            if index - at >= RETAINED_ENTRIES || bytes > ENTRY_BYTES_MAX {
                return at;
            }
        }
        self.position.base.index
    }

    /// Stores a snapshot and drops the entries before it, except the last ones. After an error nothing has changed.
    pub(crate) fn compact(&mut self, snapshot: Snapshot) -> io::Result<()> {
        let mut position = self.position;
        let base = self.base_for(snapshot.index());
        position.base =
            EntryId { index: base, term: self.entries.get(&base).map_or(position.base.term, |entry| entry.term) };
        position.snapshot = EntryId { index: snapshot.index(), term: snapshot.term };
        position.commit = position.commit.max(snapshot.index());
        let mut batch = Batch::default();
        batch.drops.push(key(Kind::Snapshot, 0)..=key(Kind::Snapshot, u64::MAX));
        drop_entries(&mut batch, 0, base);
        let sealed = snapshot.seal();
        batch.puts.push((key(Kind::Snapshot, snapshot.index()), sealed.clone()));
        self.write(batch, position)?;
        self.entries = self.entries.split_off(&(base + 1));
        self.sealed = sealed;
        self.snapshot = Some(snapshot);
        self.needs_newer_snapshot.set(false);
        self.added_bytes = 0;
        Ok(())
    }

    /// Restores a damaged entry.
    pub(crate) fn restore(&mut self, entry: Entry) -> io::Result<()> {
        let entry = eraftpb::Entry::from(entry);
        self.write(Batch { puts: records_of(&entry).into(), ..Batch::default() }, self.position)?;
        self.entries.insert(entry.index, entry);
        Ok(())
    }

    /// Drops all entries from an index on, because the committed entry at that index has another term.
    pub(crate) fn truncate(&mut self, from: u64) -> io::Result<()> {
        debug_assert!(self.is_uncommitted(from), "a committed entry is never dropped");
        let mut batch = Batch::default();
        drop_entries(&mut batch, from, u64::MAX);
        self.write(batch, Position { last: from - 1, ..self.position })?;
        self.entries.split_off(&from);
        Ok(())
    }

    /// Replaces a damaged snapshot or damaged entries by a peer's snapshot. Later entries are kept if they follow it,
    /// since this node may have acknowledged them to a leader.
    pub(crate) fn adopt(&mut self, snapshot: Snapshot, damage: &mut Damage) -> io::Result<()> {
        let index = snapshot.index();
        let damaged_term = damage.entries.get(&index).map(|checksum| checksum.term);
        let own_term = raft::Storage::term(self, index).ok().or(damaged_term);
        let follows = own_term == Some(snapshot.term);
        let is_kept = |at: &u64| follows && *at > index;

        let mut batch = Batch::default();
        let position = replaced_by(&snapshot, self.position, &mut batch);
        let last = if follows { self.position.last } else { index };
        batch.puts.extend(self.entries.iter().filter(|(at, _)| is_kept(at)).flat_map(|(_, entry)| records_of(entry)));
        let damaged = damage.entries.iter().filter(|(at, _)| is_kept(at));
        batch.puts.extend(damaged.map(|(&at, checksum)| checksum_record(at, checksum)));
        self.write(batch, Position { last, ..position })?;
        self.entries.retain(|at, _| is_kept(at));
        damage.entries.retain(|at, _| is_kept(at));
        self.sealed = snapshot.seal();
        self.snapshot = Some(snapshot);
        damage.snapshot = None;
        Ok(())
    }

    /// Turns the log into that of a new disk UUID, starting with a snapshot. Earlier votes and acknowledgements no
    /// longer count. After an error nothing has changed.
    pub(crate) fn reset_to_snapshot(&mut self, identity: Identity, snapshot: Snapshot) -> io::Result<()> {
        let mut batch = Batch::default();
        let position = replaced_by(&snapshot, self.position, &mut batch);
        batch.puts.push((key(Kind::Identity, 0), codec::seal_packed(Kind::Identity, 0, &identity)));
        self.write(batch, position)?;
        self.identity = identity;
        self.entries.clear();
        self.sealed = snapshot.seal();
        self.snapshot = Some(snapshot);
        Ok(())
    }

    fn write(&mut self, mut batch: Batch, position: Position) -> io::Result<()> {
        batch.puts.push((key(Kind::Position, 0), codec::seal_packed(Kind::Position, 0, &position)));
        self.disk.write(&batch)?;
        self.position = position;
        Ok(())
    }
}

/// Replaces the whole log by a snapshot. Returns the new position.
fn replaced_by(snapshot: &Snapshot, position: Position, batch: &mut Batch) -> Position {
    let at = EntryId { index: snapshot.index(), term: snapshot.term };
    drop_entries(batch, 0, u64::MAX);
    batch.drops.push(key(Kind::Snapshot, 0)..=key(Kind::Snapshot, u64::MAX));
    batch.puts.push((key(Kind::Snapshot, at.index), snapshot.seal()));
    let term = position.term.max(at.term);
    let commit = position.commit.max(at.index);
    let vote = if term == position.term { position.vote } else { 0 };
    Position { term, vote, commit, base: at, snapshot: at, last: at.index }
}

fn drop_entries(batch: &mut Batch, from: u64, to: u64) {
    for kind in [Kind::Entry, Kind::Mark] {
        batch.drops.push(key(kind, from)..=key(kind, to));
    }
}

fn records_of(entry: &eraftpb::Entry) -> [(Key, Vec<u8>); 2] {
    let entry = Entry::from(entry);
    let sealed = codec::seal_packed(Kind::Entry, entry.index, &entry);
    let checksum = EntryChecksum { term: entry.term, checksum: crc32c::crc32c(&sealed) };
    [(key(Kind::Entry, entry.index), sealed), checksum_record(entry.index, &checksum)]
}

fn checksum_record(index: u64, checksum: &EntryChecksum) -> (Key, Vec<u8>) {
    (key(Kind::Mark, index), codec::seal_packed(Kind::Mark, index, checksum))
}

impl<D: Disk> raft::Storage for Log<D> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let Position { term, vote, commit, .. } = self.position;
        let hard_state = HardState { term, vote, commit, ..HardState::default() };
        let conf_state = |snapshot: &Snapshot| ConfState::from((snapshot.voters.clone(), snapshot.learners.clone()));
        Ok(RaftState::new(hard_state, self.snapshot.as_ref().map(conf_state).unwrap_or_default()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        if low <= self.position.base.index {
            return Err(StorageError::Compacted.into());
        }
        let mut entries: Vec<_> = self.entries.range(low..high).map(|(_, entry)| entry.clone()).collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.position.base.index {
            return Ok(self.position.base.term);
        }
        match self.entries.get(&index) {
            Some(entry) => Ok(entry.term),
            None if index < self.position.base.index => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.position.base.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.position.last)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<eraftpb::Snapshot> {
        match &self.snapshot {
            Some(snapshot) if snapshot.index() >= request_index && snapshot.has_member(to) => {
                Ok(snapshot.to_raft(&self.sealed))
            }
            _ => {
                self.needs_newer_snapshot.set(true);
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            }
        }
    }
}
