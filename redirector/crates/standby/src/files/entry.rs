//! An entry of the replicated directory, as the store keeps it and the stream carries it.

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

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
    /// A symbolic link, with its target.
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
    pub(crate) modified: Option<Timestamp>,
}

/// Seconds since 1970, and nanoseconds.
pub(crate) type Timestamp = (i64, i64);
