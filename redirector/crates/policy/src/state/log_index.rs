//! The place of an entry in the Raft log.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Place of an entry in the Raft log. It also names the state after that entry. The `raft` crate, the log on disk and
/// the maps hold the bare number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LogIndex(pub u64);

impl LogIndex {
    /// Before the first entry: no state is known.
    pub const NONE: Self = Self(0);
    /// The index of a cluster's first state.
    pub const FIRST: Self = Self(1);

    /// Returns the index after this one.
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
