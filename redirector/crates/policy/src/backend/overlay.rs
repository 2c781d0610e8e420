//! The part of the maps that follows from the health of backends. The rest follows from the configuration alone.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::tables::{BackendState, Outage, PoolOverride};
use redirector_types::time::Time;

use super::catalog::{BackendId, Catalog, PoolId, PoolRules, ServiceId, ServiceSpec};

/// Health state on top of the configured tables. Without schedulers, it is empty while all backends are healthy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overlay {
    /// The states of all backends that are not active.
    pub states: BTreeMap<BackendId, BackendState>,
    /// The steps of weight that each backend lacks, as in slow start. Schedulers read this; Maglev tables have it built
    /// in.
    pub withheld_steps: BTreeMap<BackendId, u8>,
    /// The services with a scheduler. All their flows use the slot of the VIP. A service that loses its scheduler stays
    /// here until its pool override ends, since only that slot's owner knows its newest flows.
    pub scheduled: BTreeSet<ServiceId>,
    /// The services that avoid a backend, while its other services use it.
    pub closed: ClosedServices,
    /// Backends that are past their drain timeout. Their flow entries are deleted.
    pub drained: BTreeSet<BackendId>,
    /// The services whose flows are not all where their pool's Maglev table puts them.
    pub pool_overrides: BTreeMap<ServiceId, PoolOverride>,
    /// The TCP services that no backend serves. XDP lets their clients wait for a few seconds.
    pub outages: BTreeMap<ServiceId, Outage>,
    /// The services whose backup pools serve.
    pub on_backup: BTreeSet<ServiceId>,
    /// The pools in panic mode. XDP does not redispatch their new flows.
    pub panic_pools: BTreeSet<PoolId>,
}

/// The services that fail on a backend whose other services work.
pub type ClosedServices = BTreeMap<BackendId, BTreeSet<ServiceId>>;

impl Overlay {
    /// Returns the state of a backend.
    pub fn state(&self, backend: BackendId) -> BackendState {
        self.states.get(&backend).copied().unwrap_or_default()
    }

    /// Returns the rules of a pool. They also cover the services that have left it, and may still have flows there.
    pub fn pool_rules(&self, catalog: &Catalog, pool: PoolId) -> Option<PoolRules> {
        let moved = self.pool_overrides.iter().filter(|(_, pool_override)| pool_override.previous_pool == pool.0);
        let services = moved.filter_map(|(id, _)| catalog.services.get(id));
        Some(services.fold(catalog.pools.get(&pool)?.rules, PoolRules::with_service))
    }

    /// Returns the backends whose connections XDP resets, but did not with the overlay `before`.
    pub fn reset_since(&self, before: &Self) -> Vec<BackendId> {
        self.states.keys().copied().filter(|id| self.resets(*id) && !before.resets(*id)).collect()
    }

    fn resets(&self, backend: BackendId) -> bool {
        matches!(self.state(backend), BackendState::Unreachable | BackendState::Fenced)
    }

    /// Updates [`Self::scheduled`] after the services or the pool overrides have changed.
    pub(super) fn update_scheduled(&mut self, catalog: &Catalog) {
        self.scheduled.retain(|id| self.pool_overrides.contains_key(id));
        self.scheduled.extend(catalog.services.iter().filter(|(_, service)| service.is_scheduled).map(|(id, _)| id));
    }

    /// Adapts the overlay of the catalog `before` to the `next` one. This needs neither checks nor a committed state, so
    /// it also works while an agent starts.
    #[must_use]
    pub fn carry_over(&self, before: &Catalog, next: &Catalog, now: Time) -> Self {
        let mut overlay = Self { pool_overrides: BTreeMap::new(), ..self.clone() };
        overlay.panic_pools.retain(|pool| next.pools.contains_key(pool));
        overlay.outages.retain(|service, _| next.services.contains_key(service));
        overlay.on_backup.retain(|service| {
            let pool = next.services.get(service).and_then(|service| next.pools.get(&service.pool));
            pool.is_some_and(|pool| pool.backup.is_some())
        });

        for (&id, service) in &next.services {
            let pool_before = before.services.get(&id).map_or(service.pool, |before| before.pool);
            let mut installed = self.pool_overrides.get(&id).copied();
            if before.services.contains_key(&id) && self.scheduled.contains(&id) != service.is_scheduled {
                // The service gains or loses a scheduler. A pool override keeps its open flows on their backends.
                let kept =
                    installed.get_or_insert(PoolOverride { previous_pool: pool_before.0, ..PoolOverride::default() });
                // Its UDP flows were untracked so far, so unknown flows count as old for a while.
                if service.is_scheduled && !before.services[&id].is_stateful {
                    kept.migrating_until = (now + next.pools[&service.pool].rules.udp_settle).as_nanos();
                }
            }
            if let Some(kept) = carry_over_service(installed.as_ref(), pool_before, service, next, now) {
                overlay.pool_overrides.insert(id, kept);
            }
        }
        overlay.update_scheduled(next);

        // Only a commit makes a backend the active one. A new backend may be a replica.
        for &backend in next.pools.values().filter(|pool| pool.rules.has_one_active).flat_map(|pool| &pool.backends) {
            let may_be_active = matches!(self.state(backend), BackendState::Active | BackendState::Paused);
            if !may_be_active || !before.backends.contains_key(&backend) {
                overlay.states.insert(backend, BackendState::Fenced);
            }
        }
        // Likewise, only the committed state knows which backends have shown the role that a probe selects.
        let with_roles = next.pools.values().filter(|pool| pool.rules.probe_selects_role);
        for &backend in with_roles.flat_map(|pool| &pool.backends).filter(|id| !before.backends.contains_key(id)) {
            overlay.states.entry(backend).or_insert(BackendState::Closed);
        }
        overlay
    }
}

/// Returns a service's pool override under the new catalog. `None` if it had none, and has neither moved nor a canary.
fn carry_over_service(
    installed: Option<&PoolOverride>,
    pool_before: PoolId,
    service: &ServiceSpec,
    catalog: &Catalog,
    now: Time,
) -> Option<PoolOverride> {
    let mut previous = installed.map_or(pool_before, |installed| PoolId(installed.previous_pool));
    // A removed pool has no Maglev table in which to look up old flows.
    if !catalog.pools.contains_key(&previous) {
        previous = service.pool;
    }
    if installed.is_none() && previous == service.pool && service.canary.is_none() {
        return None;
    }

    let mut next =
        PoolOverride { previous_pool: previous.0, canary_share: 0, ..installed.copied().unwrap_or_default() };
    let last_canary = PoolId(next.canary_pool);
    match service.canary {
        Some(canary) => next = PoolOverride { canary_pool: canary.pool.0, canary_share: canary.share, ..next },
        None if last_canary == service.pool || !catalog.pools.contains_key(&last_canary) => next.canary_pool = 0,
        // The pool of a canary that has ended still has open flows.
        None => {}
    }

    let has_new_canary = service.canary.is_some_and(|canary| canary.pool != last_canary);
    let has_just_moved = previous != service.pool && previous == pool_before;
    if has_new_canary || has_just_moved {
        next.migrating_until = (now + catalog.pools.get(&previous)?.rules.udp_settle).as_nanos();
    }
    Some(next)
}
