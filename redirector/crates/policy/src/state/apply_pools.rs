//! Applies the Raft commands about pools to the committed state: their backends, backend health, and migrations.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use redirector_config::{BackendConfig, ConfigVersion, ManagedObjects, Objects};

use super::command::{ActiveStep, PreviousPoolUpdate};
use super::pool::{MigrationStep, OneActive, Pool, PoolWeights};
use super::{ClusterState, CommandError, FailedBackends, LogIndex, PreviousPool};

/// Sets the backends of all pools from the configuration, the managed objects and DNS. `answers` are new DNS results by
/// pool; the other pools keep their last ones.
pub(super) fn set_backends(
    state: &mut ClusterState,
    index: LogIndex,
    objects: &Objects,
    managed: ManagedObjects,
    answers: &BTreeMap<String, Vec<BackendConfig>>,
) -> Result<(), CommandError> {
    let resolved = state.resolved.updated(answers, objects.pools());
    let resolved = resolved.with_former_addresses(state.config.content.objects.named(), objects.named());
    let resolved = resolved.with_first_addresses(&state.config.content.objects, objects);
    let weights = PoolWeights::of_all(objects, &managed, &resolved);
    let unprobed: Vec<String> =
        pools_with_roles(objects).filter(|name| has_only_new_backends(state, name, &weights[*name])).cloned().collect();
    set_pools(state, index, &weights)?;
    // Their Maglev tables name backends that may have the wrong role, so none counts as healthy yet.
    state.pools_in_panic.extend(unprobed.into_iter().map(|name| (name, 0)));
    record_removed_backends(state);
    state.resolved = resolved;
    state.managed = managed;
    Ok(())
}

/// Returns the pools whose probe selects a role. Those with `one_active` have their own way to wait for it.
pub(super) fn pools_with_roles(objects: &Objects) -> impl Iterator<Item = &String> {
    objects.pools().iter().filter(|pool| pool.health.probe_selects_role && !pool.one_active).map(|pool| &pool.name)
}

/// Returns whether none of the backends that get flows by the `next` weights has joined the pool yet.
fn has_only_new_backends(state: &ClusterState, name: &str, next: &PoolWeights) -> bool {
    let Some(pool) = state.pools.get(name) else { return true };
    pool.configured.0.keys().all(|backend| pool.joining.contains(backend) || !next.has_weight(backend))
}

/// Keeps the definitions of backends that their pools have just lost. A node that reboots needs them for old flows.
fn record_removed_backends(state: &mut ClusterState) {
    for config in state.config.content.objects.pools().iter().chain(state.managed.pools()) {
        let Some(pool) = state.pools.get_mut(&config.name) else { continue };
        let known = pool.removed.iter().map(Cow::Borrowed).chain(state.resolved.backends_of(config));
        let removed: Vec<BackendConfig> =
            known.filter(|backend| pool.is_removed(&backend.name)).map(Cow::into_owned).collect();
        if removed != pool.removed {
            Arc::make_mut(pool).removed = removed;
        }
    }
}

/// Starts or ends `one_active` in the pools whose configuration says so.
pub(super) fn follow_one_active(state: &mut ClusterState, index: LogIndex) {
    for config in state.config.content.objects.pools() {
        let pool = state.pools.get_mut(&config.name);
        if let Some(pool) = pool.filter(|pool| pool.one_active.is_some() != config.one_active) {
            let next = config.one_active.then_some(OneActive::NoneYet);
            Arc::make_mut(pool).set_one_active(next, slow_start(&state.slow_start, &config.name), index);
        }
    }
    state.follow_groups(index);
}

pub(super) fn set_active(state: &mut ClusterState, index: LogIndex, step: &ActiveStep) {
    // The pool of a standby group follows its lease, not the planner.
    let pool = state.pools.get_mut(&step.pool).filter(|_| !state.groups.contains_key(&step.pool));
    if let Some(pool) = pool.filter(|pool| pool.since == step.since && pool.one_active.is_some()) {
        Arc::make_mut(pool).set_one_active(Some(step.next.clone()), slow_start(&state.slow_start, &step.pool), index);
    }
}

fn set_pools(
    state: &mut ClusterState,
    index: LogIndex,
    pools: &BTreeMap<String, PoolWeights>,
) -> Result<(), CommandError> {
    let blocked = state.pools.iter().find(|(name, pool)| {
        !pool.accepts_change() && pools.get(*name).is_some_and(|definition| *definition != pool.configured)
    });
    if let Some((name, _)) = blocked {
        return Err(CommandError::Unsettled(name.clone()));
    }
    state.pools.retain(|name, _| pools.contains_key(name));
    state.slow_start.retain(|name, steps| {
        steps.retain(|backend, _| pools.get(name).is_some_and(|pool| pool.0.contains_key(backend)));
        !steps.is_empty()
    });
    state.pools_in_panic.retain(|name, _| pools.contains_key(name));
    state.drains.retain(|name, parts| {
        parts.retain(|backend, _| pools.get(name).is_some_and(|pool| pool.0.get(backend) == Some(&0)));
        !parts.is_empty()
    });
    for (name, definition) in pools {
        match state.pools.get_mut(name) {
            // Leave an unchanged pool shared with the previous state, instead of copying it.
            Some(pool) if pool.follows(definition) && !state.slow_start.contains_key(name) => {}
            Some(pool) => Arc::make_mut(pool).change(definition, slow_start(&state.slow_start, name), index),
            None => drop(state.pools.insert(name.clone(), Pool::settled(definition.clone(), index).into())),
        }
    }
    Ok(())
}

/// Marks the backends on draining nodes as last resort, so that other backends get the new flows.
pub(super) fn update_last_resort(state: &mut ClusterState, index: LogIndex) {
    let objects = &state.config.content.objects;
    let members = objects.members().iter().filter(|member| state.is_draining(member.id));
    let addresses: Vec<IpAddr> = members.map(|member| member.address).collect();
    for config in objects.pools().iter().chain(state.managed.pools()) {
        let backends = state.resolved.backends_of(config);
        let backends = backends.filter(|backend| addresses.contains(&backend.address));
        let last_resort: BTreeSet<String> = backends.map(|backend| backend.name.clone()).collect();
        if let Some(pool) = state.pools.get_mut(&config.name).filter(|pool| pool.last_resort != last_resort) {
            let pool = Arc::make_mut(pool);
            pool.last_resort = last_resort;
            pool.start_migration(slow_start(&state.slow_start, &config.name), index);
        }
    }
}

/// Returns the slow-start steps of a pool's backends.
fn slow_start<'a>(all: &'a BTreeMap<String, BTreeMap<String, u8>>, pool: &str) -> &'a BTreeMap<String, u8> {
    static NONE: BTreeMap<String, u8> = BTreeMap::new();
    all.get(pool).unwrap_or(&NONE)
}

/// Sets the pools that have too few healthy backends, each with its healthy share.
pub(super) fn set_panic_mode(state: &mut ClusterState, index: LogIndex, healthy_shares: &BTreeMap<String, u8>) {
    let before = std::mem::replace(&mut state.pools_in_panic, healthy_shares.clone());
    // A pool may have been removed after the proposal.
    state.pools_in_panic.retain(|name, _| state.pools.contains_key(name));
    for (name, pool) in &mut state.pools {
        // A pool may begin to reject its clients with the same table. `since` shows which nodes still serve them.
        if before.contains_key(name) != healthy_shares.contains_key(name) {
            Arc::make_mut(pool).since = index;
        }
    }
}

pub(super) fn set_slow_start(
    state: &mut ClusterState,
    index: LogIndex,
    name: &str,
    steps: &BTreeMap<String, u8>,
) -> Result<(), CommandError> {
    let pool = state.pools.get_mut(name).map(Arc::make_mut).ok_or(CommandError::Outdated)?;
    if !pool.accepts_change() {
        return Err(CommandError::Unsettled(name.to_owned()));
    }
    // A backend may have been removed after the proposal.
    let configured = steps.iter().filter(|(backend, _)| pool.configured.0.contains_key(*backend));
    let steps: BTreeMap<String, u8> = configured.map(|(backend, step)| (backend.clone(), *step)).collect();
    pool.start_migration(&steps, index);
    if steps.is_empty() {
        state.slow_start.remove(name);
    } else {
        state.slow_start.insert(name.to_owned(), steps);
    }
    Ok(())
}

pub(super) fn set_drain_progress(
    state: &mut ClusterState,
    name: &str,
    version: ConfigVersion,
    parts: &BTreeMap<String, u8>,
) -> Result<(), CommandError> {
    let pool = state.pools.get(name).ok_or(CommandError::Outdated)?;
    // Progress from an older version may belong to an earlier drain, and would shorten the present one.
    if version != state.config.version || !parts.keys().all(|backend| pool.drains(backend)) {
        return Err(CommandError::Outdated);
    }
    if parts.is_empty() {
        state.drains.remove(name);
    } else {
        state.drains.insert(name.to_owned(), parts.clone());
    }
    Ok(())
}

pub(super) fn pool_step(
    state: &mut ClusterState,
    index: LogIndex,
    name: &str,
    since: LogIndex,
    advance: &MigrationStep,
) -> Result<(), CommandError> {
    let pool = state.pools.get_mut(name).filter(|pool| pool.since == since).ok_or(CommandError::Outdated)?;
    Arc::make_mut(pool).advance(advance, index)
}

pub(super) fn set_down(state: &mut ClusterState, index: LogIndex, by_pool: &BTreeMap<String, FailedBackends>) {
    for (name, backends) in by_pool {
        if let Some(pool) = state.pools.get_mut(name).map(Arc::make_mut) {
            pool.set_down(backends, slow_start(&state.slow_start, name), index);
        }
    }
}

pub(super) fn admit(state: &mut ClusterState, index: LogIndex, by_pool: &BTreeMap<String, BTreeSet<String>>) {
    for (name, backends) in by_pool {
        if let Some(pool) = state.pools.get_mut(name).map(Arc::make_mut) {
            pool.joining.retain(|backend| !backends.contains(backend));
            pool.start_migration(slow_start(&state.slow_start, name), index);
        }
    }
}

pub(super) fn set_previous(
    state: &mut ClusterState,
    since: LogIndex,
    updates: &BTreeMap<String, Option<PreviousPoolUpdate>>,
) {
    let all = Arc::make_mut(&mut state.previous_pools);
    for (service, update) in updates.clone() {
        match update {
            Some(PreviousPoolUpdate { pool, has_override, was_scheduled }) => {
                all.insert(service, PreviousPool { pool, has_override, was_scheduled, since })
            }
            None => all.remove(&service),
        };
    }
}

/// Drops the migration and the health state of each pool whose new mode ends its connections. Both are of the old mode.
pub(super) fn reset_pools_with_new_mode(state: &mut ClusterState, index: LogIndex, next: &Objects) {
    let changed = state.config.content.objects.named().changed_pools(next.named());
    for (_, config) in changed.filter(|(old, new)| !old.mode.keeps_connections_in(new.mode)) {
        state.slow_start.remove(&config.name);
        state.drains.remove(&config.name);
        state.pools_in_panic.remove(&config.name);
        // A pool with `one_active` has no migration or health state to drop, and must keep its active backend.
        if let Some(pool) = state.pools.get_mut(&config.name).filter(|pool| pool.one_active.is_none()) {
            let settled = Pool::settled(pool.configured.clone(), index);
            *pool = Arc::new(Pool { size: settled.size.max(pool.size), ..settled });
            if config.health.probe_selects_role {
                state.pools_in_panic.insert(config.name.clone(), 0);
            }
        }
    }
}
