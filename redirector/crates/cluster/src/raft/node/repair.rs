//! Fetches damaged records from peers, before Raft reads the log. Until the log is complete the node neither votes nor
//! acknowledges. So its earlier votes and acknowledgements stay valid.

use std::collections::BTreeMap;

use redirector_policy::codec;
use redirector_types::node::NodeId;

use super::{Action, Event, NodeCommon, RETRY_TICKS};
use crate::raft::log::disk::Disk;
use crate::raft::log::{Damage, EntryChecksum, Log};
use crate::raft::message::{Body, Entry, Snapshot};

const MAX_ENTRIES: usize = 256;

/// Maximum bytes of entries per response. With a snapshot they still fit into a message.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// After this many useless responses a peer counts as having none of the damaged records. If that is true for more than
/// half of the peers, the repair fails.
const MAX_USELESS: u32 = 8;

pub(super) struct Repair<D> {
    pub(super) log: Log<D>,
    pub(super) damage: Damage,
    useless_responses: BTreeMap<NodeId, u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairProgress {
    Incomplete,
    Complete,
    GaveUp,
}

impl<D: Disk> Repair<D> {
    pub(super) fn new(log: Log<D>, damage: Damage) -> Self {
        debug_assert!(!damage.is_empty(), "an intact log needs no repair");
        Self { log, damage, useless_responses: BTreeMap::new() }
    }

    pub(super) fn tick(&self, own: &mut NodeCommon) {
        if own.tick.is_multiple_of(RETRY_TICKS) {
            let entries: Vec<u64> = self.damage.entries.keys().take(MAX_ENTRIES).copied().collect();
            for peer in own.peers() {
                let body = Body::Fetch { entries: entries.clone(), snapshot: self.damage.snapshot };
                own.send(peer, self.log.identity.disk, body);
            }
        }
    }

    /// Restores what it can from a peer's response.
    pub(super) fn handle_fetched(
        &mut self,
        own: &mut NodeCommon,
        from: NodeId,
        entries: Vec<Entry>,
        commit: u64,
        snapshot: Option<Vec<u8>>,
    ) -> RepairProgress {
        let before = self.damage.clone();
        let opened = snapshot.and_then(|sealed| Snapshot::open(codec::key(&sealed)?, &sealed).ok());
        let written = match opened.filter(|snapshot| self.needs_snapshot(snapshot)) {
            Some(snapshot) => self.log.adopt(snapshot, &mut self.damage),
            None => Ok(()),
        };
        let written =
            written.and_then(|()| entries.into_iter().try_for_each(|entry| self.restore_entry(entry, commit)));
        if let Err(error) = written {
            own.record_disk_failure(&error);
            return RepairProgress::Incomplete;
        }
        own.record_disk_success();
        if self.damage.is_empty() {
            own.counters.repaired += 1;
            own.out.push(Action::Event(Event::Repaired { from }));
            return RepairProgress::Complete;
        }
        if self.damage == before {
            *self.useless_responses.entry(from).or_default() += 1;
        }
        let exhausted_peers = self.useless_responses.values().filter(|&&count| count >= MAX_USELESS).count();
        if exhausted_peers * 2 > own.peers().len() { RepairProgress::GaveUp } else { RepairProgress::Incomplete }
    }

    /// Responds to a peer's request. Records that are damaged there may be intact here.
    pub(super) fn respond(&self, wanted: &[u64], snapshot: Option<u64>) -> Body {
        respond(&self.log, self.log.commit(), wanted, snapshot, || self.log.snapshot().cloned())
    }

    /// Returns whether a snapshot replaces damaged records.
    fn needs_snapshot(&self, snapshot: &Snapshot) -> bool {
        let oldest = self.damage.snapshot.or(self.log.snapshot().map(Snapshot::index)).unwrap_or(0);
        let holds_a_damaged_entry = self.damage.entries.keys().next().is_some_and(|&index| index <= snapshot.index());
        snapshot.index() >= oldest && (self.damage.snapshot.is_some() || holds_a_damaged_entry)
    }

    /// Restores an entry that equals the damaged one. If a committed entry of another term has this index, the damaged
    /// entry and all later ones were never committed, and are dropped.
    fn restore_entry(&mut self, entry: Entry, commit: u64) -> std::io::Result<()> {
        let index = entry.index;
        match self.damage.entries.get(&index) {
            Some(&checksum) if checksum == EntryChecksum::of(&entry) => {
                self.log.restore(entry)?;
                self.damage.entries.remove(&index);
            }
            Some(checksum) if checksum.term != entry.term && index <= commit && self.log.is_uncommitted(index) => {
                self.log.truncate(index)?;
                self.damage.entries.split_off(&index);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Responds to a peer's request for records. `take_snapshot` creates a snapshot of the present state.
pub(super) fn respond<D: Disk>(
    log: &Log<D>,
    commit: u64,
    wanted: &[u64],
    snapshot: Option<u64>,
    take_snapshot: impl FnOnce() -> Option<Snapshot>,
) -> Body {
    let mut bytes = 0;
    let fits = |entry: &&raft::eraftpb::Entry| {
        bytes += entry.data.len() + entry.context.len();
        bytes <= MAX_RESPONSE_BYTES
    };
    let entries = wanted.iter().take(MAX_ENTRIES).filter_map(|&index| log.entry(index)).take_while(fits);
    let entries: Vec<Entry> = entries.map(Entry::from).collect();
    let kept_from = raft::Storage::first_index(log).unwrap_or(0);
    let needs_snapshot = snapshot.is_some() || wanted.iter().any(|&index| index < kept_from);
    let snapshot = if needs_snapshot { take_snapshot().map(|snapshot| snapshot.seal()) } else { None };
    Body::Fetched { entries, commit, snapshot }
}
