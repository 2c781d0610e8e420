//! Panic mode in the maps, in the log and in warnings.

use redirector_base::event_log::Kind;
use redirector_config::{BackendState, Config};
use redirector_dataplane::desired::DesiredTables;
use redirector_dataplane::maps::committed::ClusterTables;
use redirector_dataplane::maps::{Maps, MapsError, written};
use redirector_ebpf::tables::Pool;
use redirector_ebpf::tables::names::kind;
use redirector_policy::backend::down_cause::DownCause;

use super::BackendTracker;
use super::verdicts::Panics;
use crate::events::EventRecorder;

impl BackendTracker {
    /// Sets the pools in panic mode, and logs changes. [`note_backups`](super::note_backups) logs those whose backups serve.
    pub(super) fn set_panics(&mut self, panics: Panics, desired: &DesiredTables, events: &EventRecorder) {
        let was_known = |pool: &String| self.panics.contains_key(pool) && !is_unused(pool, &self.panics, desired);
        let is_new = |pool: &String| !was_known(pool) && !is_unused(pool, &panics, desired);
        for (pool, healthy) in panics.iter().filter(|(pool, _)| is_new(pool)) {
            tracing::error!(pool, healthy, "panic mode on: too few backends are healthy, using all of them");
            let what = format!("panic mode: {healthy} % of pool {pool} is healthy, using all its backends");
            events.event_log.note(Kind::Backend, None, what);
        }
        for pool in self.panics.keys().filter(|pool| !panics.contains_key(*pool) && was_known(pool)) {
            tracing::warn!(pool, "panic mode off: enough backends are healthy");
            events.event_log.note(Kind::Backend, None, format!("panic mode off: enough of pool {pool} is healthy"));
        }
        self.panics = panics;
    }

    /// Returns a warning for each pool that a new configuration brings into panic mode, since some of its backends are
    /// down now.
    pub(crate) fn panics_after(&self, next: &Config, desired: &DesiredTables) -> Vec<String> {
        let mut warnings = Vec::new();
        for pool in next.pools.iter().filter(|pool| !pool.one_active && !self.panics.contains_key(&pool.name)) {
            let Some(down) = self.out.get(&pool.name).filter(|_| pool.health.panic_threshold > 0) else { continue };
            let active = pool.backends.iter().filter(|backend| backend.state == BackendState::Active);
            // Panic mode does not use backends that refuse or are silent.
            let cause = |name: &str| self.findings.causes.get(&desired.backend_id(&pool.name, name)?).copied();
            let (mut all, mut healthy) = (0, 0);
            for backend in active.filter(|backend| cause(&backend.name) < Some(DownCause::Refusing)) {
                all += u64::from(backend.weight);
                healthy += if down.contains(&backend.name) { 0 } else { u64::from(backend.weight) };
            }
            if healthy == 0 || healthy * 100 < all * u64::from(pool.health.panic_threshold) {
                let (name, share) = (&pool.name, healthy * 100 / all.max(1));
                warnings.push(format!(
                    "{share} % of pool {name} would be healthy, since backends are down: panic mode would use those too"
                ));
            }
        }
        warnings
    }

    /// Writes to the maps which pools are in panic mode. There, XDP does not redispatch new flows.
    pub(super) fn mark_panics(&self, maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
        for id in desired.pools.keys().copied() {
            let name = desired.registry.name(kind::POOL, u32::from(id));
            let lacks_backends = name.is_some_and(|name| self.panics.contains_key(name));
            let is_panic_mode = u16::from(lacks_backends && !never_panics(id, desired));
            let pool = ClusterTables::pool(maps, id)?;
            if pool.is_panic_mode != is_panic_mode {
                maps.pools.set(u32::from(id), Pool { is_panic_mode, ..pool }, 0).map_err(written("POOLS"))?;
            }
        }
        Ok(())
    }
}

/// Returns whether a pool without a healthy backend gets no new flows: its backup serves, or it has no panic mode.
pub(super) fn is_unused(pool: &str, panics: &Panics, desired: &DesiredTables) -> bool {
    let Some(healthy) = panics.get(pool) else { return false };
    let Some(id) = desired.registry.id(kind::POOL, pool).map(|id| id as u16) else { return false };
    *healthy == 0 && desired.backups.contains_key(&id) || never_panics(id, desired)
}

fn never_panics(pool: u16, desired: &DesiredTables) -> bool {
    desired.pools.get(&pool).is_some_and(|pool| pool.panic_threshold == 0)
}
