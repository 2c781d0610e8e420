//! Migration of a pool from one Maglev table to the next without breaking a flow.
//!
//! ```text
//! stable ──── announce: mark the entries that will change; both backends stay ──────────────► migrating
//! migrating ─ switch:   the current backend becomes the new one, the previous one stays ────► migrating
//! migrating ─ agree:    all flows are on the current backend; it becomes the previous, too ─► migrating
//! migrating ─ settle:   every node has done that ───────────────────────────────────────────► stable
//! ```
//!
//! The owner of a slot opens and records each of its flows on a migrating entry. A flow that no node knows
//! is older than the migration, and stays on the previous backend. So `previous_backend` keeps its value from before
//! the *first* change until the migration ends.
//!
//! An entry is *quiet* when all its flows are on the *current* backend. It is not enough that no flow is on the
//! previous one: after a second change during a migration, some flows may be on neither. Only the flow tables of all
//! owners together show whether an entry is quiet.
//!
//! The end takes two steps. Every node completes the first before any node begins the second. The reason:
//! a node that has ended the migration serves new flows without recording them. A node that has not would take later
//! packets of these flows for older than the migration, and send them to `previous_backend`. So first
//! `previous_backend` becomes `backend` on every node. After that both kinds of nodes choose the same backend.

use redirector_ebpf::tables::MaglevEntry;

/// Returns the entries of a pool that had no table before.
pub fn fresh(table: &[u16]) -> Vec<MaglevEntry> {
    table.iter().map(|&id| MaglevEntry::new(id, id, false)).collect()
}

/// Marks the entries at these indexes as migrating from the backend `previous`.
pub(crate) fn resume(entries: &mut [MaglevEntry], indexes: &[u32], previous: u16) {
    for &index in indexes {
        if let Some(entry) = entries.get_mut(index as usize) {
            *entry = MaglevEntry::new(entry.backend(), previous, true);
        }
    }
}

/// First step towards `table`: marks each entry whose backend will change as migrating. Backends stay as they are.
pub fn announce(entries: &[MaglevEntry], table: &[u16]) -> Vec<MaglevEntry> {
    paired(entries, table)
        .map(|(entry, id)| {
            MaglevEntry::new(entry.backend(), entry.previous_backend(), entry.is_migrating() || entry.backend() != id)
        })
        .collect()
}

/// Second step: entries name the backends of `table`. The previous backends stay those from before the migration.
pub fn switch(entries: &[MaglevEntry], table: &[u16]) -> Vec<MaglevEntry> {
    assert!(
        paired(entries, table).all(|(entry, id)| entry.is_migrating() || entry.backend() == id),
        "an entry must be announced before it gets another backend"
    );
    paired(entries, table)
        .map(|(entry, id)| MaglevEntry::new(id, entry.previous_backend(), entry.is_migrating()))
        .collect()
}

/// First step of the end, for entries that are quiet: unknown flows go to the current backend, as all known ones do.
/// Flows still go to their owner.
pub fn agree(entries: &[MaglevEntry], is_quiet: impl Fn(usize) -> bool) -> Vec<MaglevEntry> {
    end_quiet_entries(entries, is_quiet, true)
}

/// Ends the migration of quiet entries. Call it only after every node has applied [`agree`] to them.
pub fn settle(entries: &[MaglevEntry], is_quiet: impl Fn(usize) -> bool) -> Vec<MaglevEntry> {
    end_quiet_entries(entries, is_quiet, false)
}

fn end_quiet_entries(entries: &[MaglevEntry], is_quiet: impl Fn(usize) -> bool, migrating: bool) -> Vec<MaglevEntry> {
    let mut entries = entries.to_vec();
    for (index, entry) in entries.iter_mut().enumerate() {
        if entry.is_migrating() && is_quiet(index) {
            *entry = MaglevEntry::new(entry.backend(), entry.backend(), migrating);
        }
    }
    entries
}

/// Returns the table size for a pool that has `entries` entries and wants `wanted`. A table never shrinks: a smaller
/// one could not hold the previous backend of each flow.
pub fn size(entries: usize, wanted: usize) -> usize {
    entries.max(wanted)
}

/// Pairs each id of `table` with the present entry of the same flows. An entry of a smaller table stands for several.
fn paired<'a>(entries: &'a [MaglevEntry], table: &'a [u16]) -> impl Iterator<Item = (MaglevEntry, u16)> + 'a {
    assert!(table.len() >= entries.len(), "a Maglev table must not shrink");
    table.iter().enumerate().map(move |(index, &id)| (entries[index * entries.len() / table.len()], id))
}
