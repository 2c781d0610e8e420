//! Counts the Maglev entries of each backend. Large sites have millions of entries, so each table is counted once.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use redirector_dataplane::maps::read;
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::names::kind;
use redirector_tables::error::MapsError;

use super::LocalMaps;

/// A backend's part of a Maglev table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    /// Entries that send new flows to it.
    pub(super) current: usize,
    /// Entries that move away from it.
    pub(super) leaving: usize,
    /// All entries of the table.
    pub(super) whole: usize,
}

/// Shares by backend id.
type Shares = Vec<(u16, Share)>;

/// The tables that were counted last time, by the kernel's id.
#[derive(Clone, Default)]
pub(crate) struct KnownShares(Arc<Mutex<HashMap<u32, Shares>>>);

impl KnownShares {
    /// Returns the shares of all backends, by id.
    pub(super) fn read(&self, local: &LocalMaps) -> Result<HashMap<u16, Share>, MapsError> {
        let mut known = self.0.lock();
        let mut tables = HashMap::new();
        let mut scratch = Vec::new();
        for (id, _) in local.names.registry.of(kind::POOL) {
            let pool = local.maps.pools.get(&id, 0).map_err(read("POOLS"))?;
            let Some(table) = local.maps.maglev_table_id(&pool)? else { continue };
            // If the agent replaces the table now, its successor is counted. The old id does not come back.
            let shares = match known.remove(&table) {
                Some(shares) => shares,
                None => count(&local.maps.maglev_table(&pool)?, &mut scratch),
            };
            tables.insert(table, shares);
        }
        *known = tables;
        Ok(known.values().flatten().copied().collect())
    }
}

/// Counts one table. `by_id` is empty before and after: an index is much faster than a hash for each entry.
fn count(entries: &[MaglevEntry], by_id: &mut Vec<Share>) -> Shares {
    by_id.resize(usize::from(u16::MAX) + 1, Share::default());
    let mut backends = Vec::new();
    let mut add = |backend: u16, current: usize, leaving: usize| {
        let share = &mut by_id[usize::from(backend)];
        if share.whole == 0 {
            backends.push(backend);
        }
        *share = Share { current: share.current + current, leaving: share.leaving + leaving, whole: entries.len() };
    };
    for entry in entries {
        add(entry.backend(), 1, 0);
        if entry.is_migrating() && entry.previous_backend() != entry.backend() {
            add(entry.previous_backend(), 0, 1);
        }
    }
    backends.into_iter().map(|backend| (backend, std::mem::take(&mut by_id[usize::from(backend)]))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_counted_apart() {
        let entries = [(1, 1), (1, 2), (3, 3)].map(|(current, previous)| MaglevEntry::new(current, previous, false));
        let share = |current, leaving, whole| Share { current, leaving, whole };
        let mut scratch = Vec::new();
        assert_eq!(count(&entries, &mut scratch), [(1, share(2, 0, 3)), (2, share(0, 1, 3)), (3, share(1, 0, 3))]);
        assert_eq!(count(&entries[..1], &mut scratch), [(1, share(1, 0, 1))]);
    }
}
