//! The one definition of "a service is up". Views, hooks and the count of downtime all use it.
//!
//! A service is *up* while the pool that serves it has a backend that gets new flows and passes the checks for this
//! service. That pool may be the backup. A backend that only this node does not reach still counts, since packets take a
//! detour. Backends that only panic mode uses do not count.

use std::collections::BTreeSet;

use redirector_base::clock::Time;
use redirector_dataplane::desired::DesiredTables;
use redirector_ebpf::tables::names::kind;
use redirector_health::backend::checker::Paths;
use redirector_policy::state::LogIndex;

use super::{BackendTracker, names};

impl BackendTracker {
    /// Returns the names of the services that are not up.
    pub(crate) fn down_services(&self) -> &BTreeSet<String> {
        &self.down_services
    }

    /// Finds the services that are not up, after a change of the backends' states.
    pub(super) fn judge_services(&mut self, desired: &DesiredTables) {
        let services = desired.services.values().chain(desired.ranges.values());
        let down = services.filter(|service| !self.is_served(desired, service.id, service.pool));
        let down = down.filter_map(|service| desired.registry.name(kind::SERVICE, service.id.into()));
        self.down_services = down.map(str::to_owned).collect();
        self.revision += 1;
    }

    /// Returns the name of a service whose canary fails its checks, and of the backend or pool that does.
    pub(crate) fn failed_canary<'a>(&self, desired: &'a DesiredTables) -> Option<(&'a str, &'a str)> {
        desired.canaries.iter().find_map(|(&service, &(pool, _))| {
            let name = desired.registry.name(kind::POOL, pool.into())?;
            let failed = desired.pools.get(&pool)?.members.iter().find_map(|member| {
                let backend = desired.registry.name(kind::BACKEND, member.id.into())?;
                let (_, short) = backend.split_once('/')?;
                let is_out = self.out.get(name).is_some_and(|out| out.contains(short));
                (is_out || self.findings.closed.contains(&(service, member.id))).then_some(backend)
            });
            let failed = failed.or(self.panics.contains_key(name).then_some(name))?;
            Some((desired.registry.name(kind::SERVICE, service.into())?, failed))
        })
    }

    fn is_served(&self, desired: &DesiredTables, service: u16, pool: u16) -> bool {
        // No packet takes a detour in panic mode, or before there is a cluster.
        let has_detours = || {
            let name = desired.registry.name(kind::POOL, pool.into()).unwrap_or_default();
            self.index != LogIndex::NONE && !self.panics.contains_key(name)
        };
        desired.pools.get(&pool).into_iter().flat_map(|pool| &pool.members).any(|backend| {
            !desired.backend_states.contains_key(&backend.id)
                && !self.findings.closed.contains(&(service, backend.id))
                && (!self.down.contains_key(&backend.id) || has_detours())
        })
    }
}

/// What the observer of faults needs. All times are monotonic.
impl BackendTracker {
    /// Returns a number that changes with the states of backends and services.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns when this node last reached no backend at all.
    pub(crate) fn cut_off_at_ms(&self) -> Option<u64> {
        self.cut_off_at.map(Time::as_millis)
    }

    /// Returns the configured backends that this node does not reach, or that get no new flows for their health.
    pub(crate) fn troubled_backends(&self) -> BTreeSet<String> {
        self.with_those_out(names(&self.found))
    }

    /// Returns the configured backends that get no new flows for their health, or only since panic mode uses them.
    pub(crate) fn down_backends(&self) -> BTreeSet<String> {
        let mut in_panic = self.found.clone();
        in_panic.retain(|pool, _| self.panics.contains_key(pool));
        self.with_those_out(names(&in_panic))
    }

    /// Adds the backends that get no new flows for their health, and leaves out standbys and removed backends.
    fn with_those_out(&self, mut backends: BTreeSet<String>) -> BTreeSet<String> {
        let removed = names(&self.removed);
        backends.extend(names(&self.out));
        backends.retain(|name| !removed.contains(name) && !self.is_standby(name));
        backends
    }

    /// Returns the last sign of life of a backend such as `web/b1`. `None` if this node reaches it.
    pub(crate) fn backend_alive_at_ms(&self, name: &str, desired: &DesiredTables, paths: &Paths) -> Option<u64> {
        let id = desired.registry.id(kind::BACKEND, name)? as u16;
        let alive_at = paths.alive_at(&desired.backends.get(&id)?.paths, None);
        self.down.contains_key(&id).then_some(alive_at.as_millis())
    }

    /// Returns when a backend of a service's pool or of its backup last passed the checks for the service.
    pub(crate) fn service_alive_at_ms(&self, name: &str, desired: &DesiredTables, paths: &Paths) -> u64 {
        let service = desired.registry.id(kind::SERVICE, name).map(|id| id as u16);
        let own = service.and_then(|id| desired.service_pools.get(&id));
        let pools = [own, own.and_then(|own| desired.backups.get(own))].into_iter().flatten();
        let members = pools.filter_map(|pool| desired.pools.get(pool)).flat_map(|pool| &pool.members);
        let backends = members.filter_map(|member| desired.backends.get(&member.id));
        backends.map(|backend| paths.alive_at(&backend.paths, service)).max().map_or(0, Time::as_millis)
    }
}
