//! Ids of the cluster's nodes, and their names for log lines and messages. Code that writes one knows only the id.

use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::{PoisonError, RwLock};

use serde::{Deserialize, Serialize};

/// Id of a node or witness, 1 to 254. Maps and packets hold the bare number.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NodeId(pub u8);

impl NodeId {
    /// Stands for no node in a list of fixed length.
    pub const NONE: Self = Self(0);

    /// Returns all valid ids. Formats reserve 255.
    pub fn all() -> impl Iterator<Item = Self> + Clone {
        Self::up_to(254)
    }

    /// Returns the ids from 1 to `last`.
    pub fn up_to(last: u8) -> impl DoubleEndedIterator<Item = Self> + Clone {
        (1..=last).map(Self)
    }

    /// Returns whether a node may have this id.
    pub fn is_valid(self) -> bool {
        (1..=254).contains(&self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for NodeId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        text.parse().map(Self)
    }
}

/// For tables with one element for each id.
impl From<NodeId> for usize {
    fn from(id: NodeId) -> Self {
        id.0.into()
    }
}

/// The names that the cluster has committed. All other nodes are called `n` and their id.
static NAMES: RwLock<BTreeMap<NodeId, String>> = RwLock::new(BTreeMap::new());

/// Replaces all names.
pub fn set_names(names: &BTreeMap<NodeId, String>) {
    let mut known = NAMES.write().unwrap_or_else(PoisonError::into_inner);
    if *known != *names {
        known.clone_from(names);
    }
}

/// Returns the name of a node or witness.
pub fn name(id: NodeId) -> String {
    let names = NAMES.read().unwrap_or_else(PoisonError::into_inner);
    names.get(&id).cloned().unwrap_or_else(|| format!("n{id}"))
}
