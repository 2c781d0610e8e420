//! Brings a map to a desired content. New entries are written before old ones are deleted.

use std::borrow::BorrowMut;
use std::collections::HashMap as Table;
use std::hash::Hash;

use aya::Pod;
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{HashMap, MapData, MapError};
use redirector_tables::error::MapsError;

use super::{read, written};

/// Updates a hash map to `target`: writes new and changed entries, then deletes the others.
pub(super) fn update<K, V>(
    map: &mut HashMap<MapData, K, V>,
    target: &Table<K, V>,
    name: &'static str,
) -> Result<(), MapsError>
where
    K: Pod + Eq + Hash,
    V: Pod + PartialEq,
{
    for (key, value) in target {
        // Unchanged entries are not rewritten, because packets look them up at the same time.
        if map.get(key, 0).ok().as_ref() != Some(value) {
            map.insert(key, value, 0).map_err(written(name))?;
        }
    }
    let present: Vec<K> = map.keys().collect::<Result<_, MapError>>().map_err(read(name))?;
    for key in present.iter().filter(|key| !target.contains_key(key)) {
        map.remove(key).map_err(written(name))?;
    }
    Ok(())
}

/// Updates a prefix map to `target`, whose keys are (prefix length, data).
///
/// # Errors
/// [`MapsError::Use`] if a prefix cannot be inserted, listed or removed. New prefixes are inserted first, so the map
/// needs room for both old and new ones.
pub fn update_trie<M, K, V>(
    map: &mut LpmTrie<M, K, V>,
    target: &Table<(u32, K), V>,
    name: &'static str,
) -> Result<(), MapsError>
where
    M: BorrowMut<MapData>,
    K: Pod + Eq + Hash,
    V: Pod,
{
    for ((bits, data), value) in target {
        map.insert(&Key::new(*bits, *data), value, 0).map_err(written(name))?;
    }
    let present: Vec<Key<K>> = map.keys().collect::<Result<_, MapError>>().map_err(read(name))?;
    for key in present.iter().filter(|key| !target.contains_key(&(key.prefix_len(), key.data()))) {
        map.remove(key).map_err(written(name))?;
    }
    Ok(())
}
