//! State of backends: which ones are suspect on this node, and which ones are down, start slowly or drain by the
//! committed state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_ebpf::tables::Pool;
use redirector_ebpf::tables::names::kind;
use serde::{Deserialize, Serialize};

use super::backend_drains::{BackendDrains, DrainStatus};
use super::backend_states::{self, DownCauses};
use super::config_change::summary;
use super::event_recorder::EventRecorder;
use super::paths::Paths;
use crate::config::{BackendState, Config};
use crate::consensus::state::{self, ClusterState, WARMTH};
use crate::dataplane::cluster_tables::ClusterTables;
use crate::dataplane::desired::DesiredTables;
use crate::dataplane::flows::now;
use crate::dataplane::install;
use crate::dataplane::liveness::LivenessTables as _;
use crate::dataplane::maps::{Maps, MapsError, written};
use crate::event_log::Kind;
use crate::paths::down_cause::DownCause;

/// Backends that are out, by pool.
pub(super) type Out = BTreeMap<String, BTreeSet<String>>;

/// Pools in panic mode, with the percentage of healthy weight.
pub(super) type Panics = BTreeMap<String, u8>;

/// Backends in slow start and their step, by pool.
type Warming = BTreeMap<String, BTreeMap<String, u8>>;

/// What this node has found, and the committed state of the backends.
#[derive(Debug, Default)]
pub(super) struct BackendTracker {
    /// Backends without a working path from this node, also removed ones.
    found: Out,
    /// The same backends by id, and since when.
    down: BTreeMap<u16, Duration>,
    /// Removed backends that may still have flows on this node.
    removed: Out,
    /// Why they are down.
    causes: DownCauses,
    /// Value of [`Paths::changes`] at the last check.
    checked: Option<u64>,
    /// Backends that get no new flows.
    out: Out,
    /// Pools in panic mode.
    panics: Panics,
    /// The same in the maps. `None` until this agent has written it.
    written: Option<Panics>,
    /// Whether the maps lack a change of the pools that serve.
    has_unwritten_services: bool,
    /// Slow-start steps.
    warming: Warming,
    /// Version of the last applied committed state.
    version: u64,
}

/// State of a backend, for `get backends`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackendStatus {
    /// Backend id.
    pub backend: u16,
    /// State:
    /// - `alive`
    /// - `unwatched`: used, but no check has found it alive
    /// - `slow-start`: alive again, with a part of its weight
    /// - `draining`: gets no new flows, and still has some
    /// - `drained`: has no flows left, or keeps none
    /// - `suspect`: without a working path from this node
    /// - `down`: gets no new flows
    /// - `panic`: without a working path, but used in panic mode
    /// - `removed`: not in the configuration any more, but may still have flows
    pub state: String,
    /// Why it is not alive, or how far slow start or drain is.
    pub reason: Option<String>,
    /// Progress of the drain, if it drains.
    #[serde(default)]
    pub drain: Option<DrainStatus>,
    /// Time without a working path, in ms.
    pub state_age_ms: Option<u64>,
}

impl BackendTracker {
    /// Returns the backends without a working path from this node, by pool.
    pub(super) fn found(&self) -> &Out {
        &self.found
    }

    /// Returns the names of the backends that this node does not reach, although the cluster considers them healthy.
    pub(super) fn unreached(&self) -> Vec<String> {
        let mut found = self.found.clone();
        found.retain(|pool, _| !self.panics.contains_key(pool));
        let (out, removed) = (names(&self.out), names(&self.removed));
        names(&found).into_iter().filter(|name| !out.contains(name) && !removed.contains(name)).collect()
    }

    /// Returns the removed backends that this node still watches, by pool.
    pub(super) fn removed(&self) -> &Out {
        &self.removed
    }

    /// Returns the backends of [`Self::found`] whose hosts refuse connections.
    pub(super) fn refusing(&self, desired: &DesiredTables) -> Out {
        let refusing = self.causes.iter().filter(|(_, cause)| **cause == DownCause::Refusing);
        by_pool(desired, refusing.map(|(id, _)| *id))
    }

    /// Returns the number of changes of paths that [`BackendTracker::found`] knows.
    pub(super) fn checked(&self) -> Option<u64> {
        self.checked
    }

    /// Makes the next check look at all pools, after a change of the configuration.
    pub(super) fn forget(&mut self) {
        (self.checked, self.written) = (None, None);
    }

    /// Checks all backends, and applies their committed state.
    pub(super) fn update(
        &mut self,
        desired: &mut DesiredTables,
        paths: &Paths,
        state: Option<&ClusterState>,
        maps: &mut Maps,
        events: &EventRecorder,
    ) {
        let checked = self.look(desired, paths);
        let mut is_same = true;
        if let Some(state) = state {
            let causes = self.find_causes(desired, paths);
            is_same = !checked && self.version == state.version && causes == self.causes;
            self.causes = causes;
            self.follow(state, desired, events);
        }
        let is_current = state.is_some_and(|state| is_current(state, maps));
        let has_new_panics = is_current && self.written.as_ref() != Some(&self.panics);
        let has_new_services = has_new_panics && set_backups(desired, &self.panics);
        if let Some(state) = state.filter(|_| !is_same || has_new_services) {
            backend_states::write(maps, desired, state, &self.causes);
        }
        if has_new_services {
            self.note_backups(desired, events);
            self.has_unwritten_services = true;
        }
        if has_new_panics {
            match self.write(maps, desired) {
                Ok(()) => (self.written, self.has_unwritten_services) = (Some(self.panics.clone()), false),
                Err(error) => {
                    self.written = None;
                    tracing::error!("cannot write panic mode to the maps, will retry: {:#}", anyhow::Error::new(error));
                }
            }
        }
    }

    /// Finds out why backends are down.
    fn find_causes(&self, desired: &DesiredTables, paths: &Paths) -> DownCauses {
        let cause = |id: &u16| Some((*id, paths.down_cause(&desired.registry.backends.get(id)?.paths)?));
        self.down.keys().filter_map(cause).collect()
    }

    /// Returns why backends are down, as this node sees it.
    pub(super) fn causes(&self) -> &DownCauses {
        &self.causes
    }

    /// Checks all backends if paths have changed. Returns whether it did.
    fn look(&mut self, desired: &DesiredTables, paths: &Paths) -> bool {
        if self.checked.replace(paths.changes()) == Some(paths.changes()) {
            return false;
        }
        let time = Duration::from_nanos(now());
        let down = paths.down_backends(&desired.registry.backends);
        self.down = down.into_iter().map(|id| (id, self.down.get(&id).copied().unwrap_or(time))).collect();
        let found = by_pool(desired, self.down.keys().copied());
        if found != self.found {
            let (before, after) = (names(&self.found), names(&found));
            let suspect: Vec<String> = after.difference(&before).cloned().collect();
            let recovered: Vec<String> = before.difference(&after).cloned().collect();
            if !suspect.is_empty() {
                tracing::warn!(backends = summary(&suspect), "suspect backends: no path to them works");
            }
            if !recovered.is_empty() {
                tracing::info!(backends = summary(&recovered), "a path to these backends works again");
            }
        }
        self.found = found;
        self.removed = by_pool(desired, desired.removed_backends().map(|(id, _)| id));
        true
    }

    /// Takes over the backends' states from the committed state, and logs changes.
    fn follow(&mut self, state: &ClusterState, desired: &DesiredTables, events: &EventRecorder) {
        if state.version != self.version {
            self.version = state.version;
            self.warming.clone_from(&state.warming);
            self.set_panics(state.panicking.clone(), desired, events);
            self.set_out(backends_out(state), desired, events);
        }
    }

    /// Sets the pools in panic mode, and logs changes. [`BackendTracker::note_backups`] logs those whose backups serve.
    fn set_panics(&mut self, panics: Panics, desired: &DesiredTables, events: &EventRecorder) {
        let was_known = |pool: &String| self.panics.contains_key(pool) && !is_replaced(pool, &self.panics, desired);
        let is_new = |pool: &String| !was_known(pool) && !is_replaced(pool, &panics, desired);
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
    pub(super) fn panics_after(&self, next: &Config) -> Vec<String> {
        let mut warnings = Vec::new();
        for pool in next.pools.iter().filter(|pool| !self.panics.contains_key(&pool.name)) {
            let Some(down) = self.out.get(&pool.name) else { continue };
            let active = pool.backends.iter().filter(|backend| backend.state == BackendState::Active);
            let (mut all, mut healthy) = (0, 0);
            for backend in active {
                all += u64::from(backend.weight);
                healthy += if down.contains(&backend.name) { 0 } else { u64::from(backend.weight) };
            }
            if healthy * 100 < all * u64::from(pool.health.panic_threshold) {
                let (name, share) = (&pool.name, healthy * 100 / all);
                warnings.push(format!(
                    "{share} % of pool {name} would be healthy, since backends are down: panic mode would use those too"
                ));
            }
        }
        warnings
    }

    /// Logs for which pools their backups serve now.
    fn note_backups(&self, desired: &DesiredTables, events: &EventRecorder) {
        let exhausted = self.panics.keys().filter(|pool| is_replaced(pool, &self.panics, desired));
        let pools: Vec<&str> = exhausted.map(String::as_str).collect();
        let what = match pools.is_empty() {
            true => "no backup pool serves any more".to_owned(),
            false => format!("no backend is healthy in {}: their backup pools serve", pools.join(", ")),
        };
        tracing::warn!("{what}");
        events.event_log.note(Kind::Backend, None, what);
    }

    /// Writes to the maps which pools are in panic mode, and which pools serve instead.
    fn write(&self, maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
        self.mark_panics(maps, desired)?;
        if self.has_unwritten_services { install::vips_and_services(maps, desired) } else { Ok(()) }
    }

    /// Writes to the maps which pools are in panic mode. There, XDP does not redispatch new flows.
    fn mark_panics(&self, maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
        for id in desired.pools.keys().copied() {
            let name = desired.registry.name(kind::POOL, u32::from(id));
            let is_panic_mode = u16::from(name.is_some_and(|name| self.panics.contains_key(name)));
            let pool = ClusterTables::pool(maps, id)?;
            if pool.is_panic_mode != is_panic_mode {
                maps.pools.set(u32::from(id), Pool { is_panic_mode, ..pool }, 0).map_err(written("POOLS"))?;
            }
        }
        Ok(())
    }

    /// Sets the backends that are out, and logs changes.
    fn set_out(&mut self, out: Out, desired: &DesiredTables, events: &EventRecorder) {
        let (before, after) = (names(&self.out), names(&out));
        for name in after.difference(&before) {
            events.event_log.note(Kind::Backend, None, format!("{name} is down: it gets no new flows"));
        }
        let is_used =
            |name: &String| name.split_once('/').is_none_or(|(pool, _)| !is_replaced(pool, &self.panics, desired));
        for name in before.difference(&after).filter(|name| is_used(name)) {
            events.event_log.note(Kind::Backend, None, format!("{name} gets new flows again"));
        }
        self.out = out;
    }

    /// Returns the state of all backends for `get backends`.
    pub(super) fn status(&self, desired: &DesiredTables, paths: &Paths, drains: &BackendDrains) -> Vec<BackendStatus> {
        let time = Duration::from_nanos(now());
        let statuses = desired.registry.backends.iter().map(|(&id, maglev_entry)| {
            let name = desired.registry.name(kind::BACKEND, u32::from(id)).unwrap_or_default();
            let (pool, backend) = name.split_once('/').unwrap_or_default();
            let since = self.down.get(&id);
            let is_out = self.out.get(pool).is_some_and(|out| out.contains(backend));
            let step =
                self.warming.get(pool).and_then(|steps| steps.get(backend)).filter(|_| !is_out && since.is_none());
            let drain = drains.status(id);
            let drains = drain.as_ref().filter(|_| !is_out && since.is_none());
            let state = match since {
                _ if !desired.backends.contains_key(&id) => "removed",
                Some(_) if is_replaced(pool, &self.panics, desired) => "down",
                Some(_) if self.panics.contains_key(pool) => "panic",
                _ if is_out => "down",
                Some(_) => "suspect",
                None if step.is_some() => "slow-start",
                None if drains.is_none() && !paths.have_answered(&maglev_entry.paths) => "unwatched",
                None => drains.map_or("alive", DrainStatus::state),
            };
            BackendStatus {
                backend: id,
                state: state.to_owned(),
                reason: match step {
                    Some(step) => Some(format!("slow start: it has {step}/{WARMTH} of its weight")),
                    None if drains.is_some() => drains.map(DrainStatus::why),
                    None => since.and_then(|_| paths.why_down(&maglev_entry.paths)),
                },
                drain,
                state_age_ms: since.map(|since| time.saturating_sub(*since).as_millis() as u64),
            }
        });
        statuses.collect()
    }
}

/// Returns whether the backup of a pool serves instead of it.
fn is_replaced(pool: &str, panics: &Panics, desired: &DesiredTables) -> bool {
    let has_backup =
        || desired.registry.id(kind::POOL, pool).is_some_and(|id| desired.backups.contains_key(&(id as u16)));
    panics.get(pool) == Some(&0) && has_backup()
}

/// Returns whether a state is as new as the maps. After a restart, a node's log may lack the last change.
fn is_current(state: &ClusterState, maps: &Maps) -> bool {
    state.version >= maps.liveness.condition().applied.load()
}

/// Lets the backup pools serve that new tables need: as in the committed state, or as in the maps while those are newer.
///
/// # Errors
/// [`MapsError::Use`].
pub(super) fn choose_backups(
    desired: &mut DesiredTables,
    state: Option<&ClusterState>,
    maps: &Maps,
) -> Result<(), MapsError> {
    match state.filter(|state| is_current(state, maps)) {
        Some(state) => {
            set_backups(desired, &state.panicking);
            Ok(())
        }
        None => adopt_backups(desired, maps),
    }
}

/// Lets the backup pools serve that do so in the maps.
///
/// # Errors
/// [`MapsError::Use`].
pub(super) fn adopt_backups(desired: &mut DesiredTables, maps: &Maps) -> Result<(), MapsError> {
    let mut exhausted = BTreeSet::new();
    for service in maps.services()? {
        let Some(&own) = desired.service_pools.get(&service.id) else { continue };
        // A service can also have moved from that pool to its own one.
        if desired.backups.get(&own) == Some(&service.pool) && ClusterTables::pool(maps, own)?.is_panic_mode != 0 {
            exhausted.insert(own);
        }
    }
    desired.use_backups(&exhausted);
    Ok(())
}

/// Lets backup pools serve for pools without a healthy backend. Returns whether any service has changed.
fn set_backups(desired: &mut DesiredTables, panics: &Panics) -> bool {
    let exhausted = panics.iter().filter(|(_, healthy)| **healthy == 0);
    let ids = exhausted.filter_map(|(pool, _)| desired.registry.id(kind::POOL, pool));
    let ids = ids.map(|id| id as u16).collect();
    desired.use_backups(&ids)
}

/// Returns the configured backends that are out in the committed state.
fn backends_out(state: &ClusterState) -> Out {
    let out = |(name, pool): (&String, &Arc<state::Pool>)| {
        let out: BTreeSet<String> =
            pool.out.iter().filter(|name| pool.configured.0.contains_key(*name)).cloned().collect();
        (!out.is_empty()).then(|| (name.clone(), out))
    };
    state.pools.iter().filter_map(out).collect()
}

/// Returns the backends' names with their pools.
fn names(out: &Out) -> BTreeSet<String> {
    out.iter().flat_map(|(pool, names)| names.iter().map(move |name| format!("{pool}/{name}"))).collect()
}

/// Returns the names of these backends by pool.
fn by_pool(desired: &DesiredTables, backends: impl Iterator<Item = u16>) -> Out {
    let mut pools = Out::new();
    for id in backends {
        let name = desired.registry.name(kind::BACKEND, id.into()).and_then(|name| name.split_once('/'));
        if let Some((pool, backend)) = name {
            pools.entry(pool.to_owned()).or_default().insert(backend.to_owned());
        }
    }
    pools
}
