//! A cache of Maglev tables. Each phase of a migration needs the same tables again, and so does the audit.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::table::{Member, build};

/// Greatest number of entries in all tables together: enough for all backends that the maps can hold. They take 16 MiB.
const ENTRIES_MAX: usize = 1 << 23;

/// The cache may always have this many entries. They take 1 MiB.
const ENTRIES_MIN: usize = 1 << 19;

/// Room for each pool. A migration needs a table for each of its changes, until they are folded.
const TABLES_PER_POOL: usize = 16;

/// Tables by their members and size.
#[derive(Debug, Default)]
pub struct TableCache(Mutex<Tables>);

#[derive(Debug, Default)]
struct Tables {
    tables: HashMap<(Vec<Member>, usize), Arc<[u16]>>,
    entries: usize,
    /// Entries in one table of each pool.
    entries_in_use: usize,
}

impl TableCache {
    /// Sizes the cache for pools whose tables have this many entries in all. Otherwise, a small site would fill it with
    /// the tables of past changes.
    pub fn set_entries_in_use(&self, entries: usize) {
        self.0.lock().entries_in_use = entries;
    }

    /// Returns the table that [`build`] returns.
    pub fn get(&self, mut members: Vec<Member>, size: usize) -> Arc<[u16]> {
        // Neither members without weight nor the order of the others change the table.
        members.retain(|member| member.weight > 0);
        members.sort_unstable_by_key(|member| (member.hash, member.id));
        let mut cache = self.0.lock();
        let key = (members, size);
        if let Some(table) = cache.tables.get(&key) {
            return table.clone();
        }
        let table: Arc<[u16]> = build(&key.0, size).into();
        // Start again when the cache is full. Tables that are still needed are built once more.
        if cache.entries + size > (cache.entries_in_use * TABLES_PER_POOL).clamp(ENTRIES_MIN, ENTRIES_MAX) {
            cache.tables.clear();
            cache.entries = 0;
        }
        cache.entries += size;
        cache.tables.insert(key, table.clone());
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_built_once_while_there_is_room() {
        let cache = TableCache::default();
        let members = |id| vec![Member { hash: 7, weight: 1, id }, Member { hash: 8, weight: 2, id: id + 1 }];
        let first = cache.get(members(1), 1024);
        assert_eq!(*first, build(&members(1), 1024)[..]);
        assert!(Arc::ptr_eq(&first, &cache.get(members(1), 1024)));
        assert_eq!(*cache.get(members(3), 1024), build(&members(3), 1024)[..]);

        cache.set_entries_in_use(ENTRIES_MIN);
        cache.get(members(5), ENTRIES_MIN);
        assert!(Arc::ptr_eq(&first, &cache.get(members(1), 1024)));
        cache.set_entries_in_use(1024);
        cache.get(members(7), 1024);
        assert!(!Arc::ptr_eq(&first, &cache.get(members(1), 1024)));
    }
}
