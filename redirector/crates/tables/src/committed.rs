//! Writes the tables that follow the committed cluster state: slots and Maglev entries. The same code updates the
//! kernel's maps and tables in memory.
//!
//! After a Maglev entry changes its backend, unknown UDP flows count as *old flows* until a deadline, and go to the
//! previous backend. Each pool has one deadline. An entry that changed earlier has a *head start*, which shortens it.

use std::collections::HashMap;
use std::time::Duration;

use redirector_ebpf::tables::{MaglevEntry, Pool, Slot};
use redirector_policy::backend::PoolId;
use redirector_policy::maglev::{TableCache, migration};

use crate::desired::{DesiredPool, DesiredTables};
use crate::error::MapsError;

/// New Maglev entries of a pool.
#[derive(Clone, Debug)]
pub struct MaglevChange {
    /// Id of the pool.
    pub id: u16,
    /// The pool, which names the table for the entries.
    pub pool: Pool,
    /// The whole new table.
    pub entries: Vec<MaglevEntry>,
}

/// Access to the slot table and the pools' Maglev entries.
pub trait ClusterTables {
    /// Returns the current slot table; empty if there is none yet.
    fn slots(&self) -> Result<Vec<Slot>, MapsError>;

    /// Returns the slot table as last read or written by this process. Reading it from the maps takes as long as
    /// writing another.
    fn known_slots(&self) -> Result<Vec<Slot>, MapsError> {
        self.slots()
    }

    /// Replaces the slot table atomically.
    fn set_slots(&mut self, slots: &[Slot]) -> Result<(), MapsError>;

    /// Returns a pool; all zeros if there is none.
    fn pool(&self, id: u16) -> Result<Pool, MapsError>;

    /// Returns the current Maglev table of a pool; empty if it has none yet.
    fn maglev_table(&self, pool: &Pool) -> Result<Vec<MaglevEntry>, MapsError>;

    /// Returns a pool's Maglev table in the form of the committed state, without this node's migration deadlines.
    fn maglev_entries(&self, pool: &Pool) -> Result<Vec<MaglevEntry>, MapsError> {
        Ok(self.maglev_table(pool)?.into_iter().map(MaglevEntry::without_head_start).collect())
    }

    /// Writes Maglev entries to the tables that the pools name, then writes the pools.
    ///
    /// # Errors
    /// Fails if a table cannot be created or a map cannot be written. Some of the changes may be applied then.
    fn set_maglev_entries(&mut self, changes: &[MaglevChange]) -> Result<(), MapsError>;

    /// Returns the monotonic time in nanoseconds.
    fn now(&self) -> u64;
}

/// Writes slots and Maglev entries to the tables, and nothing else. With committed entries, it looks at their pools only:
/// there may be thousands of others.
pub fn follow(tables: &mut impl ClusterTables, desired: &DesiredTables) -> Result<(), MapsError> {
    slots(tables, desired)?;
    let Some(committed) = &desired.committed_entries else { return pools(tables, desired) };
    let mut changes = Vec::new();
    for (&id, entries) in committed {
        if let Some(target) = desired.pools.get(&id) {
            changes.extend(committed_entries(tables, id, entries, old_flow_time(desired, target))?);
        }
    }
    tables.set_maglev_entries(&changes)
}

/// Restarts the period in which these pools send unknown UDP flows to their previous backend. A pool with half of that
/// period left is skipped, so repeated calls write nothing.
pub fn expect_old_flows(
    tables: &mut impl ClusterTables,
    desired: &DesiredTables,
    pools: impl Iterator<Item = PoolId>,
) -> Result<(), MapsError> {
    let now = tables.now();
    let mut changes = Vec::new();
    for PoolId(id) in pools {
        let Some(target) = desired.pools.get(&id) else { continue };
        let pool = tables.pool(id)?;
        let old_for = target.rules.udp_settle.as_nanos() as u64;
        if old_for == 0 || pool.migrating_until == 0 {
            continue;
        }
        let table = tables.maglev_table(&pool)?;
        if table.iter().any(|entry| entry.is_migrating() && entry.migrating_until(&pool) <= now + old_for / 2) {
            let entries = table.into_iter().map(MaglevEntry::without_head_start).collect();
            changes.push(replacement(id, &pool, entries, now + old_for));
        }
    }
    tables.set_maglev_entries(&changes)
}

/// Replaces the slot table if it changed.
pub fn slots(tables: &mut impl ClusterTables, desired: &DesiredTables) -> Result<(), MapsError> {
    if tables.known_slots()? == desired.slots { Ok(()) } else { tables.set_slots(&desired.slots) }
}

/// Updates all pools to the committed Maglev entries. A pool without committed entries gets those of its configuration.
pub fn pools(tables: &mut impl ClusterTables, desired: &DesiredTables) -> Result<(), MapsError> {
    let mut changes = Vec::new();
    for (&id, target) in desired.pools.iter() {
        let change = match desired.committed_entries.as_ref().map(|committed| committed.get(&id)) {
            Some(Some(entries)) => committed_entries(tables, id, entries, old_flow_time(desired, target))?,
            Some(None) if tables.pool(id)?.maglev_entries != 0 => None,
            _ => configured_entries(tables, id, target, &desired.maglev_tables)?,
        };
        changes.extend(change);
    }
    tables.set_maglev_entries(&changes)
}

/// Returns how long unknown UDP flows count as old flows after a change. Zero on a syncing node, which gets the old
/// flows from its peers: its migrations may be hours old, so it would send new flows to a removed backend.
fn old_flow_time(desired: &DesiredTables, pool: &DesiredPool) -> Duration {
    if desired.is_syncing { Duration::ZERO } else { pool.rules.udp_settle }
}

/// Returns the change to a pool's committed Maglev entries, if they differ. An entry that leaves its backend treats
/// packets of unknown flows as old flows until `old_for` has passed.
fn committed_entries(
    tables: &impl ClusterTables,
    id: u16,
    entries: &[MaglevEntry],
    old_for: Duration,
) -> Result<Option<MaglevChange>, MapsError> {
    let pool = tables.pool(id)?;
    let present = tables.maglev_table(&pool)?;
    if present.iter().map(|entry| entry.without_head_start()).eq(entries.iter().copied()) {
        return Ok(None);
    }
    let starts_migrating = |(old, new): (&MaglevEntry, &MaglevEntry)| {
        new.is_migrating() && (!old.is_migrating() || old.backend() != new.backend())
    };
    let is_new_migration = present.len() != entries.len() || present.iter().zip(entries).any(starts_migrating);
    let is_migrating = entries.iter().any(|entry| entry.is_migrating());
    let old_until =
        if is_new_migration && is_migrating { tables.now() + old_for.as_nanos() as u64 } else { pool.migrating_until };

    let mut entries = entries.to_vec();
    let size = entries.len();
    for (index, entry) in entries.iter_mut().enumerate() {
        // An entry that was migrating already keeps its own deadline. Otherwise a backend that was drained or removed
        // earlier would get new UDP flows again.
        if let Some(old) = present.get(index * present.len() / size)
            && old.previous_backend() != old.backend()
            && old.previous_backend() == entry.previous_backend()
        {
            let head_start = Duration::from_nanos(old_until.saturating_sub(old.migrating_until(&pool)));
            entry.head_start_ms = head_start.as_millis().try_into().unwrap_or(u32::MAX);
        }
    }
    Ok(Some(replacement(id, &pool, entries, old_until)))
}

/// Returns the change to the Maglev entries that a pool's configuration gives, if they differ.
fn configured_entries(
    tables: &impl ClusterTables,
    id: u16,
    target: &DesiredPool,
    maglev_tables: &TableCache,
) -> Result<Option<MaglevChange>, MapsError> {
    let pool = tables.pool(id)?;
    let present = tables.maglev_entries(&pool)?;
    let size = migration::size(present.len(), target.maglev_entries);
    let entries = migration::fresh(&maglev_tables.get(target.members.clone(), size));
    Ok((entries != present).then(|| replacement(id, &pool, entries, 0)))
}

/// Returns the change that puts Maglev entries into the unused one of the pool's two tables, and switches to it.
fn replacement(id: u16, pool: &Pool, entries: Vec<MaglevEntry>, migrating_until: u64) -> MaglevChange {
    let even = id * 2;
    let table = if pool.maglev_entries != 0 && pool.table == even { even + 1 } else { even };
    MaglevChange { id, pool: Pool { table, maglev_entries: entries.len() as u32, migrating_until, ..*pool }, entries }
}

/// Returns the number of Maglev entries of each pool.
pub fn sizes(tables: &impl ClusterTables, desired: &DesiredTables) -> Result<HashMap<u16, u32>, MapsError> {
    desired.pools.keys().map(|&id| Ok((id, tables.pool(id)?.maglev_entries))).collect()
}
