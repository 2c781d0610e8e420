//! The Maglev stage (consistent hashing): looks up the flow's entry in its pool's table. The entry has the current and
//! the previous backend, and shows whether the flow must be tracked.

use crate::flow_hash::{FlowHash, HashKey, hash_by};
use crate::packet::{Packet, Tuple, protocol};
use crate::reason::{Reason, StageResult};
use crate::tables::{MaglevEntry, Pool, Service, Tables};

/// Result of the lookup.
#[derive(Clone, Copy, Debug, Default)]
pub struct MaglevLookup {
    /// The Maglev entry.
    pub maglev_entry: MaglevEntry,
    /// [`MaglevEntry::migrating_until`].
    pub migrating_until: u64,
    /// Whether the flow is tracked: the service is stateful or has a pool override, or the entry is migrating.
    pub is_tracked: bool,
}

impl MaglevLookup {
    /// Whether all nodes send the packet's connection to this entry's backend, even those that do not know it.
    #[inline(always)]
    pub(super) fn is_stable(&self, service: &Service, packet: &Packet) -> bool {
        service.has_hash_fallback(packet.tuple.protocol) && !service.has_override() && !self.maglev_entry.is_migrating()
    }

    /// Whether this packet starts its unknown flow. Otherwise the flow may predate the pool's last change. Only TCP
    /// shows the start of a flow, so other unknown flows count as old for a while after a change.
    #[inline(always)]
    pub fn opens_flow<T: Tables>(&self, tables: &T, packet: &Packet) -> bool {
        packet.is_syn() || packet.tuple.protocol != protocol::TCP && tables.now() >= self.migrating_until
    }
}

/// Returns the hash that selects the flow's Maglev entry. `hash` is that of the whole flow.
#[inline(always)]
pub fn entry_hash(service: &Service, key: &HashKey, tuple: &Tuple, v6: bool, hash: FlowHash) -> FlowHash {
    if service.hash_by == hash_by::FLOW { hash } else { FlowHash::of_parts(key, tuple, v6, service.hash_by) }
}

/// As [`find`], in the pool for new flows: the service's or its canary's. With a pool override, the previous backend is
/// that of the previous pool.
///
/// # Errors
/// [`Reason::TablesMissing`] if `pool` or its table is missing. A missing previous pool is ignored.
#[inline(always)]
pub fn find_with_previous_pool<T: Tables>(
    tables: &T,
    service: &Service,
    pool: u16,
    hash: FlowHash,
) -> StageResult<MaglevLookup> {
    let mut lookup = find(tables, &Service { pool, ..*service }, hash)?;
    if service.has_override()
        && let Some(pool_override) = tables.pool_override(service.id)
        && pool_override.previous_pool != pool
        && let Ok(in_previous_pool) = find(tables, &Service { pool: pool_override.previous_pool, ..*service }, hash)
    {
        let previous = in_previous_pool.maglev_entry.previous_backend();
        lookup.maglev_entry = MaglevEntry::new(lookup.maglev_entry.backend(), previous, false);
        lookup.migrating_until = pool_override.migrating_until;
    }
    Ok(lookup)
}

/// Finds the Maglev entry in the service's pool. `hash` comes from [`entry_hash`].
///
/// # Errors
/// [`Reason::TablesMissing`] if the pool or its table is missing.
#[inline(always)]
pub fn find<T: Tables>(tables: &T, service: &Service, hash: FlowHash) -> StageResult<MaglevLookup> {
    let pool = tables.pool(service.pool).ok_or(Reason::TablesMissing)?;
    let &Pool { table, maglev_entries, .. } = pool;
    let maglev_entry =
        tables.maglev_entry(table.into(), hash.maglev_index(maglev_entries)).ok_or(Reason::TablesMissing)?;
    Ok(MaglevLookup {
        maglev_entry,
        migrating_until: maglev_entry.migrating_until(pool),
        is_tracked: service.tracking != 0 || maglev_entry.is_migrating(),
    })
}
