//! Reads and checks the log on a disk at start.

use std::collections::BTreeMap;
use std::io;

use redirector_policy::codec;
use redirector_policy::codec::{FrameError, Kind};
use redirector_types::node::NodeId;

use super::disk::{Batch, Disk, Key, key};
use super::{Damage, EntryChecksum, EntryId, Identity, Log, Position, checksum_record};
use crate::raft::message::Entry;

/// Content of a disk.
pub enum OpenedLog<D> {
    /// The disk cannot be read at present, for example because it is full and its file needs repair first.
    Unreadable(D, io::Error),
    /// The disk is empty.
    Empty(D),
    /// A log, with the records that are damaged. Repair these before you give the log to Raft.
    Loaded(Box<Log<D>>, Damage),
    /// There was a log, but its vote or acknowledgements are lost.
    Lost(D, String),
}

/// Why a disk cannot be used. It is left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot start consensus")]
    Io(#[from] io::Error),
    #[error("cannot read the {what} in the Raft log: {error}")]
    UnknownFormat { what: &'static str, error: FrameError },
    #[error(
        "the Raft log belongs to node {} of cluster {}: give this node its own `data_dir`",
        .0.node,
        .0.cluster
    )]
    Foreign(Identity),
}

impl<D: Disk> OpenedLog<D> {
    /// Reads and checks a disk.
    pub(crate) fn of(mut disk: D, cluster: u32, node: NodeId) -> Result<Self, OpenError> {
        let records = match disk.read() {
            Ok(records) => records,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(Self::Lost(disk, error.to_string())),
            Err(error) => return Ok(Self::Unreadable(disk, error)),
        };
        if records.is_empty() {
            return Ok(Self::Empty(disk));
        }
        // A newer format may have other kinds of records. Those that this build looks for would then seem to be lost.
        for frame in records.values() {
            if let Err(error @ FrameError::Newer { .. }) = codec::verified_payload(frame) {
                return Err(OpenError::UnknownFormat { what: "records", error });
            }
        }
        let lost = |what: &str| format!("its {what} is missing or damaged");
        let Some(identity) = record::<Identity>(&records, Kind::Identity, 0, "identity", codec::open_packed)? else {
            return Ok(Self::Lost(disk, lost("identity")));
        };
        if (identity.cluster, identity.node) != (cluster, node) {
            return Err(OpenError::Foreign(identity));
        }
        let Some(position) = record::<Position>(&records, Kind::Position, 0, "vote", codec::open_packed)? else {
            return Ok(Self::Lost(disk, lost("vote")));
        };
        if !position.is_valid() {
            return Ok(Self::Lost(disk, lost("vote")));
        }
        let mut log = Log::new(disk, identity, position);
        let mut damage = Damage::default();
        if position.snapshot.index > 0 {
            log.snapshot = record(&records, Kind::Snapshot, position.snapshot.index, "snapshot", codec::open)?;
            match &log.snapshot {
                Some(snapshot) => log.sealed = snapshot.seal(),
                None => damage.snapshot = Some(position.snapshot.index),
            }
        }
        let mut repair = Batch::default();
        for index in position.base.index + 1..=position.last {
            let entry = record::<Entry>(&records, Kind::Entry, index, "entry", codec::open_packed)?;
            match (entry, record::<EntryChecksum>(&records, Kind::Mark, index, "mark", codec::open_packed)?) {
                (Some(entry), checksum) => {
                    let computed = EntryChecksum::of(&entry);
                    if checksum != Some(computed) {
                        repair.puts.push(checksum_record(index, &computed));
                    }
                    log.entries.insert(index, entry.into());
                }
                (None, Some(checksum)) => drop(damage.entries.insert(index, checksum)),
                (None, None) => return Ok(Self::Lost(log.disk, lost(&format!("entry {index}")))),
            }
        }
        if !repair.puts.is_empty() {
            // If this write fails, the next start repeats the repair.
            let written = log.disk.write(&repair).is_ok();
            tracing::warn!(
                marks = repair.puts.len(),
                written,
                "damaged checksums in the Raft log rebuilt from the entries"
            );
        }
        log.drop_covered(&mut damage);
        Ok(Self::Loaded(Box::new(log), damage))
    }
}

/// Decodes a record. Returns `None` if it is missing or damaged.
fn record<T>(
    records: &BTreeMap<Key, Vec<u8>>,
    kind: Kind,
    index: u64,
    what: &'static str,
    open: fn(Kind, u64, &[u8]) -> Result<T, FrameError>,
) -> Result<Option<T>, OpenError> {
    match records.get(&key(kind, index)).map(|bytes| open(kind, index, bytes)) {
        Some(Ok(record)) => Ok(Some(record)),
        Some(Err(error @ (FrameError::Newer { .. } | FrameError::UnknownContent { .. }))) => {
            Err(OpenError::UnknownFormat { what, error })
        }
        Some(Err(FrameError::Damaged | FrameError::Foreign)) | None => Ok(None),
    }
}

impl<D> Log<D> {
    /// Drops damaged entries that the snapshot covers, and all entries before them. The new position is written to disk
    /// with the next write.
    fn drop_covered(&mut self, damage: &mut Damage) {
        let Some(snapshot) = &self.snapshot else { return };
        let Some((&base, &checksum)) = damage.entries.range(..=snapshot.index()).next_back() else { return };
        self.position.base = EntryId { index: base, term: checksum.term };
        self.entries = self.entries.split_off(&(base + 1));
        damage.entries = damage.entries.split_off(&(base + 1));
        tracing::warn!(index = base, "damaged log entries dropped: the snapshot covers them");
    }
}
