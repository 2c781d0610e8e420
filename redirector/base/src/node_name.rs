//! Names of the cluster's nodes, for log lines and messages. Code that writes one knows only the id.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

/// The names that the cluster has committed. All other nodes are called `n` and their id.
static NAMES: RwLock<BTreeMap<u8, String>> = RwLock::new(BTreeMap::new());

/// Replaces all names.
pub fn set(names: &BTreeMap<u8, String>) {
    let mut known = NAMES.write().unwrap_or_else(PoisonError::into_inner);
    if *known != *names {
        known.clone_from(names);
    }
}

/// Returns the name of a node or witness.
pub fn name(id: u8) -> String {
    let names = NAMES.read().unwrap_or_else(PoisonError::into_inner);
    names.get(&id).cloned().unwrap_or_else(|| format!("n{id}"))
}
