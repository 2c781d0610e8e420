//! Definition and migration of a pool's Maglev table.
//!
//! The entries are not stored. They follow from the table before the first unfinished change and the steps since then,
//! see [`migration`]. So a node that joins during a migration computes the same entries as all others. Each node uses
//! its own ids of the backends.
//!
//! A migration takes hours, so a pool that changes often never settles. Its steps are folded into the base instead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use redirector_config::{BackendConfig, BackendState, ManagedObjects, Objects, PoolConfig, ResolvedBackends};
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::path::WEIGHT_STEPS;
use serde::{Deserialize, Serialize};

use super::{CommandError, EntrySelection, LogIndex};
use crate::maglev::{Member, TableCache, migration, stable_hash};
use crate::{codec, maglev};

/// A pool with this many unfinished steps accepts no further change.
const STEPS_MAX: usize = 512;

/// Steps are folded into the base when there are this many, since every node computes a table for each announcement.
const STEPS_TO_FOLD: usize = 16;

/// Steps of slow start. Each is a change of the pool that moves entries to the starting backend only.
pub const SLOW_START_STEPS: u8 = WEIGHT_STEPS;

/// The leader commits the progress of a drain timeout in this many parts. A change of leader repeats at most one.
pub const DRAIN_PARTS: u8 = 16;

/// Weights of a pool's backends. A Maglev table is computed from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolWeights(
    /// Weights by name. A draining backend has weight 0, and still counts for the table's size.
    pub BTreeMap<String, u32>,
);

/// A pool's Maglev table, as a base and the steps since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pool {
    pub configured: PoolWeights,
    /// Backends that are down on a majority of the nodes. They get no new flows, like draining ones, unless no other
    /// backend is left. Removed backends may be among them: then their old flows leave them.
    pub down: BTreeSet<String>,
    /// Backends from which a majority of the nodes gets no response at all, also if panic mode uses them. If a node
    /// cannot reach a backend that is not listed here, only its own path has failed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unreachable: BTreeSet<String>,
    /// Added backends before their first good check. They get no flows either.
    pub joining: BTreeSet<String>,
    /// Backends on nodes that drain. They get new flows only if no other backend can.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub last_resort: BTreeSet<String>,
    /// Backends that the configuration no longer has. Read it by [`Pool::removed_backends`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) removed: Vec<BackendConfig>,
    /// The table before the first unfinished change.
    pub base: PoolWeights,
    /// Size of that table in entries. It never shrinks.
    pub size: u32,
    /// The steps since then.
    pub steps: Vec<PoolChange>,
    /// Log index of the last step, or of the last failure of a backend or change of panic mode if that is later.
    pub since: LogIndex,
    /// Set if the pool has `one_active`. Then it has no steps, and no backend is down or joining.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_active: Option<OneActive>,
}

/// Which backend of a pool with `one_active` gets packets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum OneActive {
    /// No backend has been active yet.
    #[default]
    NoneYet,
    /// This backend is active.
    Serving(String),
    /// No backend is active. This one was the last.
    Stopped(String),
}

/// A step of a pool's migration; see [`migration`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolChange {
    /// The result of earlier steps: these entries of the base are migrating, by their previous backend.
    Folded(#[serde(with = "codec::packed")] BTreeMap<String, Vec<u32>>),
    /// The entries that will change are migrating.
    Announce(PoolWeights),
    /// The entries name their new backends.
    Switch,
    /// Unknown flows of these entries go to the current backend.
    Agree(EntrySelection),
    /// The migration of these entries has ended.
    Settle(EntrySelection),
}

/// The next step of a pool's migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationStep {
    /// The entries name their new backends.
    Switch,
    /// All flows of these entries are on their current backend.
    Agree(EntrySelection),
    /// The migration of the entries in the last [`MigrationStep::Agree`] ends.
    Settle,
    /// All steps so far become one. No entry changes. These removed backends may still have flows.
    Fold(BTreeSet<String>),
}

/// State of a pool's migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationPhase {
    /// No entry is migrating.
    Settled,
    /// Entries are migrating and name their old backends.
    Announced,
    /// Entries are migrating and name their new backends.
    Switched,
    /// The migration of some entries is about to end.
    Agreed,
}

impl PoolWeights {
    /// Returns the weights of all pools, by name. Only active backends have one.
    pub(super) fn of_all(
        objects: &Objects,
        managed: &ManagedObjects,
        resolved: &ResolvedBackends,
    ) -> BTreeMap<String, Self> {
        let pools = objects.pools().iter().chain(managed.pools());
        pools.map(|pool| (pool.name.clone(), Self::of(pool, resolved))).collect()
    }

    fn of(pool: &PoolConfig, resolved: &ResolvedBackends) -> Self {
        let weights = resolved.backends_of(pool).map(|backend| {
            (backend.name.clone(), if backend.state == BackendState::Active { backend.weight } else { 0 })
        });
        Self(weights.collect())
    }

    pub(crate) fn has_weight(&self, backend: &str) -> bool {
        self.0.get(backend).is_some_and(|weight| *weight > 0)
    }

    /// Returns its table of this size, with this node's backend ids.
    fn table(&self, size: usize, id: &impl Fn(&str) -> u16, tables: &TableCache) -> Arc<[u16]> {
        let members = self.0.iter().map(|(name, &weight)| Member { hash: stable_hash(name), weight, id: id(name) });
        tables.get(members.collect(), size)
    }

    fn size(&self) -> usize {
        maglev::maglev_entries(self.0.len())
    }
}

impl PoolChange {
    fn names(&self, backend: &str) -> bool {
        match self {
            Self::Folded(previous) => previous.contains_key(backend),
            Self::Announce(definition) => definition.0.contains_key(backend),
            Self::Switch | Self::Agree(_) | Self::Settle(_) => false,
        }
    }

    fn definition(&self) -> Option<&PoolWeights> {
        match self {
            Self::Announce(definition) => Some(definition),
            _ => None,
        }
    }
}

/// The result of the nodes' votes on the backends of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedBackends {
    /// The next [`Pool::down`].
    pub down: BTreeSet<String>,
    /// The next [`Pool::unreachable`].
    pub unreachable: BTreeSet<String>,
}

impl Pool {
    /// Creates a pool without migrating entries.
    pub fn settled(definition: PoolWeights, since: LogIndex) -> Self {
        let size = definition.size() as u32;
        Self { configured: definition.clone(), base: definition, size, since, ..Self::default() }
    }

    /// Returns the backends that the configuration no longer has, but its migration still names. They may have flows.
    pub fn removed_backends(&self) -> impl Iterator<Item = &BackendConfig> {
        self.removed.iter().filter(|backend| self.is_removed(&backend.name))
    }

    pub(super) fn is_removed(&self, backend: &str) -> bool {
        !self.configured.0.contains_key(backend)
            && (self.base.0.contains_key(backend) || self.steps.iter().any(|step| step.names(backend)))
    }

    /// Returns its active backend, if it has `one_active` and serves.
    pub fn active(&self) -> Option<&String> {
        match &self.one_active {
            Some(OneActive::Serving(backend)) => Some(backend),
            _ => None,
        }
    }

    /// Starts or ends `one_active`, or changes the active backend.
    pub(super) fn set_one_active(
        &mut self,
        next: Option<OneActive>,
        slow_start: &BTreeMap<String, u8>,
        index: LogIndex,
    ) {
        self.one_active = next;
        self.since = index;
        self.start_migration(slow_start, index);
    }

    /// Gives a pool with `one_active` its table at once: no flow may stay on another backend, so nothing migrates. Without
    /// an active backend, the table names all backends, and each rejects its clients.
    fn replace_table(&mut self, index: LogIndex) {
        self.down.clear();
        self.unreachable.clear();
        self.joining.clear();
        if let Some(drained) = self.active().filter(|backend| self.weight(backend) == 0).cloned() {
            self.one_active = Some(OneActive::Stopped(drained));
            self.since = index;
        }
        let mut target = self.configured.clone();
        if let Some(active) = self.active() {
            target.0.iter_mut().for_each(|(backend, weight)| *weight = u32::from(backend == active));
        }
        if self.base != target || !self.steps.is_empty() {
            self.size = migration::size(self.size as usize, target.size()) as u32;
            self.base = target;
            self.steps = Vec::new();
            self.since = index;
        }
    }

    /// Returns the state of its migration.
    pub fn phase(&self) -> MigrationPhase {
        match self.steps.last() {
            None => MigrationPhase::Settled,
            Some(PoolChange::Announce(_)) => MigrationPhase::Announced,
            Some(PoolChange::Folded(_) | PoolChange::Switch | PoolChange::Settle(_)) => MigrationPhase::Switched,
            Some(PoolChange::Agree(_)) => MigrationPhase::Agreed,
        }
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.phase() != MigrationPhase::Settled
    }

    pub(crate) fn is_announced(&self) -> bool {
        self.phase() == MigrationPhase::Announced
    }

    /// Returns the pool as it will be once its announced table is in use. `None` if no table is announced.
    pub fn switched(&self) -> Option<Self> {
        let mut pool = self.is_announced().then(|| self.clone())?;
        pool.steps.push(PoolChange::Switch);
        Some(pool)
    }

    /// Returns the weights of its newest table, which may not be in use yet.
    pub(crate) fn latest(&self) -> &PoolWeights {
        self.steps.iter().rev().find_map(PoolChange::definition).unwrap_or(&self.base)
    }

    /// Returns the backends that are down and that no entry uses for new flows, now or after the present change.
    pub(crate) fn unreferenced_backends(&self) -> impl Iterator<Item = &String> {
        self.unreferenced(self.down.iter())
    }

    /// Filters `backends`: returns those that no entry uses for new flows, now or after the present change.
    pub(crate) fn unreferenced<'a>(
        &'a self,
        backends: impl Iterator<Item = &'a String>,
    ) -> impl Iterator<Item = &'a String> {
        let [current, next] = self.tables_in_use();
        backends.filter(move |name| !current.has_weight(name) && !next.has_weight(name))
    }

    /// Returns whether its table has no backend for new flows, now or after the present change.
    pub(crate) fn is_drained(&self) -> bool {
        self.tables_in_use().iter().any(|table| table.0.values().all(|weight| *weight == 0))
    }

    /// Returns the weights by which new flows are spread now, and after the present change.
    fn tables_in_use(&self) -> [&PoolWeights; 2] {
        let mut current = &self.base;
        let mut next = &self.base;
        for step in &self.steps {
            match step {
                PoolChange::Announce(definition) => next = definition,
                PoolChange::Switch => current = next,
                PoolChange::Folded(_) | PoolChange::Agree(_) | PoolChange::Settle(_) => {}
            }
        }
        [current, next]
    }

    /// Returns whether the announced changes together take new flows from a backend that is down.
    pub(crate) fn removes_failed_backend(&self) -> bool {
        let [current, next] = self.tables_in_use();
        self.down.iter().any(|name| current.has_weight(name) && !next.has_weight(name))
    }

    /// Computes the entries with temporary backend ids. Also returns the backends' names, indexed by these ids.
    pub fn named_entries(&self) -> (Vec<MaglevEntry>, Vec<&str>) {
        // The empty name has the id 0, which means no backend.
        let mut names: BTreeSet<&str> = self.base.0.keys().map(String::as_str).chain([""]).collect();
        for step in &self.steps {
            match step {
                PoolChange::Folded(previous) => names.extend(previous.keys().map(String::as_str)),
                PoolChange::Announce(definition) => names.extend(definition.0.keys().map(String::as_str)),
                PoolChange::Switch | PoolChange::Agree(_) | PoolChange::Settle(_) => {}
            }
        }
        let names: Vec<&str> = names.into_iter().collect();
        (self.maglev_entries(|name| names.binary_search(&name).unwrap_or(0) as u16), names)
    }

    /// Computes its entries, with this node's backend ids.
    pub(crate) fn maglev_entries(&self, id: impl Fn(&str) -> u16) -> Vec<MaglevEntry> {
        self.maglev_entries_from(id, &TableCache::default())
    }

    /// Like [`Pool::maglev_entries`], but builds no table that is in the cache.
    pub fn maglev_entries_from(&self, id: impl Fn(&str) -> u16, tables: &TableCache) -> Vec<MaglevEntry> {
        let mut entries = migration::fresh(&self.base.table(self.size as usize, &id, tables));
        let mut table = Arc::default();
        for step in &self.steps {
            entries = match step {
                PoolChange::Folded(previous) => {
                    previous.iter().for_each(|(name, indexes)| migration::resume(&mut entries, indexes, id(name)));
                    entries
                }
                PoolChange::Announce(definition) => {
                    table = definition.table(migration::size(entries.len(), definition.size()), &id, tables);
                    migration::announce(&entries, &table)
                }
                PoolChange::Switch => migration::switch(&entries, &table),
                PoolChange::Agree(quiet) => migration::agree(&entries, |entry| quiet.contains(entry)),
                PoolChange::Settle(quiet) => migration::settle(&entries, |entry| quiet.contains(entry)),
            }
        }
        entries
    }

    /// Returns whether [`Self::change`] would change nothing, if no backend is in slow start.
    pub(super) fn follows(&self, definition: &PoolWeights) -> bool {
        self.down.is_empty() && self.configured == *definition && self.latest() == definition
    }

    /// Sets the configured backends. Starts a migration if the table changes.
    pub(super) fn change(&mut self, definition: &PoolWeights, slow_start: &BTreeMap<String, u8>, index: LogIndex) {
        self.joining.extend(definition.0.keys().filter(|backend| !self.configured.0.contains_key(*backend)).cloned());
        self.configured.clone_from(definition);
        self.down.retain(|backend| definition.0.contains_key(backend));
        self.joining.retain(|backend| definition.0.contains_key(backend));
        // If only new backends can serve, they do not wait for their first check.
        if definition.0.iter().all(|(backend, weight)| *weight == 0 || self.joining.contains(backend)) {
            self.joining.clear();
        }
        self.start_migration(slow_start, index);
    }

    /// Sets the backends that are down. Starts a migration if the table changes.
    pub(super) fn set_down(&mut self, failed: &FailedBackends, slow_start: &BTreeMap<String, u8>, index: LogIndex) {
        let FailedBackends { down, unreachable } = failed;
        // A draining or removed backend has no entries, so its failure starts no migration. But it has flows, and
        // `since` shows which nodes still send them there.
        if !down.is_subset(&self.down) {
            self.since = index;
        }
        self.down.clone_from(down);
        self.unreachable.clone_from(unreachable);
        self.start_migration(slow_start, index);
    }

    /// Returns the weights that its table should have. Weights are relative: if one backend is in slow start, the
    /// weights of all others are multiplied by [`SLOW_START_STEPS`].
    fn target(&self, slow_start: &BTreeMap<String, u8>) -> PoolWeights {
        let has_slow_start =
            self.configured.0.keys().any(|name| slow_start.contains_key(name) && !self.down.contains(name));
        let mut target = self.configured.clone();
        for (name, weight) in &mut target.0 {
            if self.down.contains(name) || self.joining.contains(name) {
                *weight = 0;
            } else if has_slow_start {
                let step = slow_start.get(name).map_or(SLOW_START_STEPS, |&step| step.clamp(1, SLOW_START_STEPS));
                *weight = weight.saturating_mul(step.into());
            }
        }
        if target.0.iter().any(|(name, &weight)| weight > 0 && !self.last_resort.contains(name)) {
            let last_resort = target.0.iter_mut().filter(|(name, _)| self.last_resort.contains(*name));
            last_resort.for_each(|(_, weight)| *weight = 0);
        }
        // A Maglev table cannot be empty. If no backend is left, it names all of them.
        if target.0.values().all(|&weight| weight == 0) { self.configured.clone() } else { target }
    }

    /// Starts a migration to the table that it should have, unless it has that already.
    pub(super) fn start_migration(&mut self, slow_start: &BTreeMap<String, u8>, index: LogIndex) {
        if self.one_active.is_some() {
            return self.replace_table(index);
        }
        let target = self.target(slow_start);
        if *self.latest() != target {
            self.steps.push(PoolChange::Announce(target));
            self.since = index;
        }
    }

    /// Returns the configured weight of a backend; 0 if it is joining or removed.
    pub fn weight(&self, backend: &str) -> u32 {
        self.configured.0.get(backend).copied().filter(|_| !self.joining.contains(backend)).unwrap_or(0)
    }

    /// Returns whether a backend is configured and draining.
    pub(crate) fn drains(&self, backend: &str) -> bool {
        self.configured.0.get(backend) == Some(&0)
    }

    /// Returns whether its steps should be folded now.
    pub(crate) fn needs_folding(&self) -> bool {
        self.steps.len() >= STEPS_TO_FOLD && self.phase() == MigrationPhase::Switched
    }

    /// Returns whether it accepts a change.
    pub(crate) fn accepts_change(&self) -> bool {
        self.steps.len() < STEPS_MAX
    }

    /// Takes the next step of its migration.
    pub(super) fn advance(&mut self, step: &MigrationStep, index: LogIndex) -> Result<(), CommandError> {
        match (step, self.phase()) {
            (MigrationStep::Switch, MigrationPhase::Announced) => self.steps.push(PoolChange::Switch),
            (MigrationStep::Agree(entries), MigrationPhase::Switched) => {
                self.steps.push(PoolChange::Agree(entries.clone()));
            }
            (MigrationStep::Settle, MigrationPhase::Agreed) => self.settle(),
            (MigrationStep::Fold(in_use), MigrationPhase::Switched) => {
                self.fold(in_use);
                // No entry changes, so no node is behind.
                return Ok(());
            }
            _ => return Err(CommandError::Outdated),
        }
        self.since = index;
        Ok(())
    }

    /// Replaces all steps by one with the same result.
    fn fold(&mut self, in_use: &BTreeSet<String>) {
        let (entries, names) = self.named_entries();
        // No entry names a backend that came and went during the migration. A node that boots must still learn of it, or
        // it could not store the replicas of its flows.
        let mut previous: BTreeMap<&str, Vec<u32>> = in_use.iter().map(|name| (name.as_str(), Vec::new())).collect();
        for (index, entry) in (0..).zip(&entries).filter(|(_, entry)| entry.is_migrating()) {
            previous.entry(names[usize::from(entry.previous_backend())]).or_default().push(index);
        }
        let previous = previous.into_iter().map(|(name, indexes)| (name.to_owned(), indexes)).collect();
        self.base = self.latest().clone();
        self.size = entries.len() as u32;
        self.steps = vec![PoolChange::Folded(previous)];
    }

    /// Ends the migration of the entries in the last [`PoolChange::Agree`].
    fn settle(&mut self) {
        match self.steps.pop() {
            Some(PoolChange::Agree(EntrySelection::Some(entries))) => match self.steps.last_mut() {
                Some(PoolChange::Settle(EntrySelection::Some(settled))) => settled.extend(&entries),
                _ => self.steps.push(PoolChange::Settle(EntrySelection::Some(entries))),
            },
            _ => {
                let definitions = self.steps.iter().filter_map(PoolChange::definition);
                let size = definitions.fold(self.size as usize, |size, one| migration::size(size, one.size()));
                self.size = size as u32;
                self.base = self.latest().clone();
                self.steps.clear();
                self.removed.clear();
            }
        }
    }
}
