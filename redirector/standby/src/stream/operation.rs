//! What the active instance sends to a standby. Paths are relative to the replicated directory.

use std::ffi::OsString;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// One step of the stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Operation {
    /// These sections replace all others.
    Sections(Vec<(String, Arc<Section>)>),
    /// Whole commits. `None` deletes a section.
    Commit(Vec<(String, Option<Arc<Section>>)>),
    /// The directory has exactly these entries, each after its parent. Their content follows.
    Listing(Vec<Entry>),
    /// Asks which blocks of a file have other hashes, from an offset on.
    Compare { path: OsString, offset: u64, hashes: Vec<BlockHash> },
    /// A change of the directory.
    File(FileChange),
    /// Writes all earlier changes to the disk.
    SyncAll,
}

/// SHA-256 of a block.
pub(crate) type BlockHash = [u8; 32];

/// The content of a checkpoint, with the CRC-32C that it came with.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Section {
    #[serde(with = "serde_bytes")]
    pub(crate) data: Vec<u8>,
    pub(crate) checksum: u32,
}

impl Section {
    pub(crate) fn is_intact(&self) -> bool {
        crc32c::crc32c(&self.data) == self.checksum
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FileChange {
    Create(Entry),
    Write {
        path: OsString,
        offset: u64,
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    Set {
        path: OsString,
        attributes: Attributes,
    },
    Remove {
        path: OsString,
    },
    Rename {
        from: OsString,
        to: OsString,
    },
    /// `fsync`, or `fdatasync`.
    Sync {
        path: OsString,
        is_data_only: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) path: OsString,
    pub(crate) kind: EntryKind,
    pub(crate) attributes: Attributes,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryKind {
    File,
    Directory,
    /// With its target.
    Symlink(OsString),
}

/// `None` leaves an attribute as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) size: Option<u64>,
    /// Permission bits.
    pub(crate) mode: Option<u32>,
    pub(crate) user: Option<u32>,
    pub(crate) group: Option<u32>,
    /// Seconds since 1970, and nanoseconds.
    pub(crate) modified: Option<(i64, i64)>,
}
