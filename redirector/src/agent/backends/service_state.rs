//! The one definition of "a service is up". Views, hooks and the count of downtime all use it.
//!
//! A service is *up* while the pool that serves it has a backend that gets new flows and passes the checks for this
//! service. That pool may be the backup. A backend that only this node does not reach still counts, since packets take a
//! detour. Backends that only panic mode uses do not count.

use std::collections::BTreeSet;

use redirector_ebpf::tables::names::kind;

use super::BackendTracker;
use crate::cluster::state::LogIndex;
use crate::dataplane::desired::DesiredTables;

impl BackendTracker {
    /// Returns the names of the services that are not up.
    pub(crate) fn down_services(&self) -> &BTreeSet<String> {
        &self.down_services
    }

    /// Finds the services that are not up, after a change of the backends' states.
    pub(super) fn judge_services(&mut self, desired: &DesiredTables) {
        let services = desired.services.values().chain(desired.ranges.values());
        let down = services.filter(|service| !self.is_served(desired, service.id, service.pool));
        let names = down.filter_map(|service| desired.registry.name(kind::SERVICE, service.id.into()));
        self.down_services = names.map(str::to_owned).collect();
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
