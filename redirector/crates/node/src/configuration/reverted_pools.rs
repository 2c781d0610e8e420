//! The Maglev tables of a node that has reverted an unconfirmed version by itself.
//!
//! The committed tables are still those of that version. The node adds the migration that the cluster will commit, so open
//! connections stay on their backends, before and after it is back in a quorum.

use std::collections::BTreeMap;

use redirector_ebpf::tables::MaglevEntry;
use redirector_policy::maglev::{Member, TableCache, migration};
use redirector_policy::state::Pool;
use redirector_tables::desired::DesiredPool;

/// Returns the `entries` of a `committed` pool, migrating to the backends of the `running` one. `id` returns the id of a
/// backend's name.
pub(crate) fn migrate(
    entries: Vec<MaglevEntry>,
    committed: &Pool,
    running: &DesiredPool,
    id: impl Fn(&str) -> u16,
    tables: &TableCache,
) -> Vec<MaglevEntry> {
    // Only a quorum may choose another active backend.
    if committed.one_active.is_some() {
        return entries;
    }
    let mut members: Vec<Member> = running.members.iter().copied().filter(|member| member.weight > 0).collect();
    let weights: BTreeMap<u16, u32> = members.iter().map(|member| (member.id, member.weight)).collect();
    let committed_weights = committed.configured.0.iter().filter(|(_, weight)| **weight > 0);
    let committed_weights: BTreeMap<u16, u32> = committed_weights.map(|(name, weight)| (id(name), *weight)).collect();
    if weights.is_empty() || weights == committed_weights {
        return entries;
    }

    // Leave out the backends that are down, unless all are: a Maglev table cannot be empty.
    let down: Vec<u16> = committed.down.iter().map(|name| id(name)).collect();
    if members.iter().any(|member| !down.contains(&member.id)) {
        members.retain(|member| !down.contains(&member.id));
    }
    let table = tables.get(members, migration::size(entries.len(), running.maglev_entries));
    migration::switch(&migration::announce(&entries, &table), &table)
}
