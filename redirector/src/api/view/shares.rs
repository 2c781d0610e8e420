//! Computes each backend's share of new flows from its entries in the pool's Maglev table. Large sites have millions of
//! entries, so the counts are cached.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use redirector_dataplane::maps::{Maps, read};
use redirector_ebpf::tables::path::ClosedService;
use redirector_ebpf::tables::{Backend, BackendState, MaglevEntry};
use redirector_tables::error::MapsError;

use super::Names;

/// A backend's part of a Maglev table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Share {
    /// Entries that send new flows to it.
    pub(crate) current: usize,
    /// Entries that move away from it.
    pub(crate) leaving: usize,
}

/// Shares by backend id.
type Shares = Vec<(u16, Share)>;

/// A cache of the counted tables, by pool id. Each has the kernel's id of its map, since a changed table is a new map.
#[derive(Clone, Default)]
pub(crate) struct KnownShares(Arc<Mutex<HashMap<u16, (u32, Shares)>>>);

impl KnownShares {
    /// Returns the shares of the backends of these pools, by id.
    pub(super) fn read(&self, maps: &Maps, pools: HashSet<u16>) -> Result<HashMap<u16, Share>, MapsError> {
        let mut known = self.0.lock();
        let mut all = HashMap::new();
        let mut scratch = Vec::new();
        for id in pools {
            let pool = maps.pools.get(id);
            let Some(table) = maps.maglev_table_id(&pool)? else { continue };
            // If the agent replaces the table now, the new one is cached under the old id. That id is never reused.
            if known.get(&id).is_none_or(|(counted, _)| *counted != table) {
                known.insert(id, (table, count(&maps.maglev_table(&pool)?, &mut scratch)));
            }
            all.extend(known[&id].1.iter().copied());
        }
        Ok(all)
    }
}

/// Counts one table. `by_id` is scratch space, and all zero between calls. A hash map would be much slower.
fn count(entries: &[MaglevEntry], by_id: &mut Vec<Share>) -> Shares {
    by_id.resize(usize::from(u16::MAX) + 1, Share::default());
    let mut backends = Vec::new();
    let mut add = |backend: u16, current: usize, leaving: usize| {
        let share = &mut by_id[usize::from(backend)];
        if *share == Share::default() {
            backends.push(backend);
        }
        share.current += current;
        share.leaving += leaving;
    };
    for entry in entries {
        add(entry.backend(), 1, 0);
        if entry.is_migrating() && entry.previous_backend() != entry.backend() {
            add(entry.previous_backend(), 0, 1);
        }
    }
    backends.into_iter().map(|backend| (backend, std::mem::take(&mut by_id[usize::from(backend)]))).collect()
}

/// Returns each backend's share of its pool's new flows in per cent, by id. Backends that get none may be missing.
///
/// An ejected or busy backend keeps its Maglev entries, but their new flows go to the other backends.
pub(super) fn new_flow_percents(
    maps: &Maps,
    names: &Names,
    rows: &[(u16, &Backend)],
    shares: &HashMap<u16, Share>,
) -> Result<HashMap<u16, f64>, MapsError> {
    let avoided = avoided_backends(maps, names)?;
    let mut entries_by_pool: HashMap<u16, usize> = HashMap::new();
    let mut used = Vec::new();
    for &(id, row) in rows {
        let Some(share) = shares.get(&id).filter(|_| !avoided.contains(&id)) else { continue };
        *entries_by_pool.entry(row.pool).or_default() += share.current;
        // A Maglev table cannot be empty, so it still lists failed backends while the backup pool serves.
        if matches!(BackendState::from_number(row.state), BackendState::Active | BackendState::Draining) {
            used.push((id, row.pool, share.current));
        }
    }
    Ok(used.into_iter().map(|(id, pool, entries)| (id, percent(entries, entries_by_pool[&pool]))).collect())
}

/// Returns the backends that are closed for all services of their pool.
fn avoided_backends(maps: &Maps, names: &Names) -> Result<HashSet<u16>, MapsError> {
    let closed: HashSet<ClosedService> =
        maps.closed_services.keys().collect::<Result<_, _>>().map_err(read("CLOSED_SERVICES"))?;
    let mut backends: HashSet<u16> = closed.iter().map(|closed| closed.backend).collect();
    if backends.is_empty() {
        return Ok(backends);
    }

    let services = maps.services()?;
    backends.retain(|&backend| {
        let pool = names.registry.backends.get(&backend).map(|row| row.pool);
        let mut of_pool = services.iter().filter(|service| Some(service.pool) == pool);
        of_pool.all(|service| closed.contains(&ClosedService { backend, service: service.id }))
    });
    Ok(backends)
}

/// Returns a part of a whole in per cent, with one decimal.
pub(crate) fn percent(part: usize, whole: usize) -> f64 {
    (part as f64 * 1000.0 / whole.max(1) as f64).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_counted_apart() {
        let entries = [(1, 1), (1, 2), (3, 3)].map(|(current, previous)| MaglevEntry::new(current, previous, false));
        let share = |current, leaving| Share { current, leaving };
        let mut scratch = Vec::new();
        assert_eq!(count(&entries, &mut scratch), [(1, share(2, 0)), (2, share(0, 1)), (3, share(1, 0))]);
        assert_eq!(count(&entries[..1], &mut scratch), [(1, share(1, 0))]);
    }
}
