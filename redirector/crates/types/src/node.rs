//! Node ids, and a process-wide table of node names, so that code that has only an id can log the name.

use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use parking_lot::RwLock;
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

    /// Returns the default id for a name. Hosts and certificates need it before they can ask a cluster, so it depends
    /// on the name alone, and this function must never change.
    ///
    /// The digits are added to a hash of the rest. So `lb1` to `lb254` all get different ids, and `n7` gets 7.
    pub fn of_name(name: &str) -> Self {
        const IDS: u32 = 254;
        let (digits, letters): (Vec<u8>, Vec<u8>) = name.bytes().partition(u8::is_ascii_digit);
        let number = digits.iter().fold(0, |number, digit| (number * 10 + u32::from(digit - b'0')) % IDS);
        let hash = letters.iter().fold(0, |hash, letter| (hash * 31 + u32::from(*letter)) % IDS);
        let index = (IDS + hash + number - u32::from(b'n') - 1) % IDS;
        Self(index as u8 + 1)
    }

    /// Returns the id of a name, or the next one if that is taken. `None` if all are.
    pub fn free_for(name: &str, is_taken: impl Fn(Self) -> bool) -> Option<Self> {
        let first = Self::of_name(name);
        Self::all().filter(|id| *id >= first).chain(Self::all()).find(|id| !is_taken(*id))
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

pub fn set_names(names: &BTreeMap<NodeId, String>) {
    let mut known = NAMES.write();
    if *known != *names {
        known.clone_from(names);
    }
}

/// Returns the name of a node or witness.
pub fn name(id: NodeId) -> String {
    let names = NAMES.read();
    names.get(&id).cloned().unwrap_or_else(|| format!("n{id}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Certificates and data directories have these ids.
    #[test]
    fn ids_of_names_never_change() {
        for (name, id) in [("lb1", 35), ("witness", 53), ("lb2.example.org", 40)] {
            assert_eq!(NodeId::of_name(name), NodeId(id), "{name}");
        }
        assert!(NodeId::all().all(|id| NodeId::of_name(&format!("n{id}")) == id));
    }

    #[test]
    fn numbered_names_have_different_ids() {
        let ids: BTreeSet<NodeId> = (1..=254).map(|number| NodeId::of_name(&format!("lb{number}.example"))).collect();
        assert!(ids.into_iter().eq(NodeId::all()));
    }

    #[test]
    fn taken_id_is_replaced_by_the_next_free_one() {
        assert_eq!(NodeId::free_for("n253", |id| id.0 > 250 || id.0 == 1), Some(NodeId(2)));
        assert_eq!(NodeId::free_for("n1", |_| true), None);
    }
}
