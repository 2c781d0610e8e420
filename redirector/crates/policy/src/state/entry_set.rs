//! Sets of Maglev entries, for the steps of a pool's migration.

use serde::{Deserialize, Serialize};

use crate::codec;

/// A selection of a table's entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntrySelection {
    All,
    Some(EntrySet),
}

/// A set of entries, one bit each.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntrySet(#[serde(with = "codec::packed")] Vec<u8>);

impl EntrySelection {
    pub(super) fn contains(&self, entry: usize) -> bool {
        match self {
            Self::All => true,
            Self::Some(entries) => entries.contains(entry),
        }
    }
}

impl EntrySet {
    /// Returns whether it contains an entry.
    pub(crate) fn contains(&self, entry: usize) -> bool {
        self.0.get(entry / 8).is_some_and(|byte| byte >> (entry % 8) & 1 == 1)
    }

    pub(crate) fn insert(&mut self, entry: usize) {
        if self.0.len() <= entry / 8 {
            self.0.resize(entry / 8 + 1, 0);
        }
        self.0[entry / 8] |= 1 << (entry % 8);
    }

    /// Adds all entries of another set.
    pub(crate) fn extend(&mut self, other: &Self) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        self.0.iter_mut().zip(&other.0).for_each(|(own, other)| *own |= other);
    }

    /// Returns whether it is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|&byte| byte == 0)
    }
}

impl FromIterator<usize> for EntrySet {
    fn from_iter<T: IntoIterator<Item = usize>>(entries: T) -> Self {
        let mut set = Self::default();
        entries.into_iter().for_each(|entry| set.insert(entry));
        set
    }
}
