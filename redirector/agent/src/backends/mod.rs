//! State of backends: which ones are suspect on this node, and which ones are down, start slowly or drain by the
//! committed state.

pub(crate) mod diversions;
pub(crate) mod drain;
pub(crate) mod drain_counts;
mod drain_estimate;
mod handover;
mod map_state;
pub(crate) mod one_active;
mod panic_mode;
mod service_state;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use diversions::{Closed, Diversions};
use drain::{BackendDrains, DrainStatus};
use one_active::{Contact, Roles, Trust};
use panic_mode::is_unused;
use redirector_base::clock::Time;
use redirector_base::event_log::{Fact, FactKind, Kind};
use redirector_dataplane::desired::DesiredTables;
use redirector_dataplane::maps::peers::LivenessTables as _;
use redirector_dataplane::maps::{Maps, MapsError, install, written};
use redirector_ebpf::tables::names::kind;
use redirector_health::backend::checker::Paths;
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::planner::NodeReport;
use redirector_policy::state::{ClusterState, LogIndex, WARMTH};
use serde::{Deserialize, Serialize};
use verdicts::{DownCauses, Out, Panics, Verdicts};

use super::change::outcome::summary;
use super::events::EventRecorder;

/// After this time, a new agent has the first results of its checks, and has met the majority if there is one.
const FIRST_CHECKS: Duration = Duration::from_secs(2);

/// After a fault of this node, its paths recover within this time of each other.
const RECOVERY: Duration = Duration::from_millis(700);

/// Backends in slow start and their step, by pool.
type Warming = BTreeMap<String, BTreeMap<String, u8>>;

/// What this node has found, and the committed state of the backends.
#[derive(Debug, Default)]
pub(super) struct BackendTracker {
    /// Backends without a working path from this node, also removed ones.
    found: Out,
    /// The same backends by id, and since when.
    down: BTreeMap<u16, Time>,
    /// Removed backends that may still have flows on this node.
    removed: Out,
    /// What the last decision was made from.
    findings: Findings,
    /// Since when backends have been silent, by id.
    silent_since: BTreeMap<u16, Time>,
    /// Since when this node has had no majority, although it reaches some backend.
    alone_since: Option<Time>,
    /// When it last reached no backend at all.
    cut_off_at: Option<Time>,
    /// The services that an earlier agent had found closed, and until when they count.
    adopted: Option<(Closed, Time)>,
    /// Backends that are out in the committed state, and those that are joining or in a pool with `one_active`.
    awaited: [Vec<u16>; 2],
    /// Backends on nodes that drain.
    resting: Vec<u16>,
    pub(crate) diversions: Diversions,
    pub(crate) contact: Contact,
    roles: Roles,
    /// Value of [`Paths::changes`] at the last check.
    checked: Option<u64>,
    /// Backends that get no new flows.
    out: Out,
    /// Pools in panic mode.
    panics: Panics,
    /// The same in the maps. `None` until this agent has written it.
    written: Option<Panics>,
    /// Whether the maps lack a change, since a write has failed.
    has_failed: bool,
    /// Names of the services that are not up.
    down_services: BTreeSet<String>,
    /// How often they were judged.
    revision: u64,
    /// Slow-start steps.
    warming: Warming,
    /// Log index of the last applied committed state.
    index: LogIndex,
}

/// What this node's checks say.
#[derive(Debug, Default, PartialEq)]
struct Findings {
    causes: DownCauses,
    /// The causes for open connections: a short silence is uncertain.
    lasting_causes: DownCauses,
    closed: Closed,
    /// Backends that are out, and that this node has not found healthy.
    unverified: Vec<u16>,
    /// Backends that it has found healthy, and that are joining or in a pool with `one_active`.
    verified: Vec<u16>,
    /// Whether it decides without a majority.
    is_alone: bool,
    /// Whether the committed state is as new as the maps.
    is_current: bool,
    trust: Trust,
}

/// State of a backend, for `get backends`.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackendStatus {
    /// Backend id.
    pub backend: u16,
    /// State:
    /// - `alive`
    /// - `active`: the backend that serves a pool with `one_active`
    /// - `standby`: another backend of that pool that answers, also if its probe fails
    /// - `unwatched`: used, but no check has found it alive
    /// - `joining`: added, and not used before its first good check
    /// - `partial`: some services are closed on it, and use other backends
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
    /// Adds what this node has found to its report.
    pub(super) fn report(&self, desired: &DesiredTables, report: NodeReport) -> NodeReport {
        let with_cause = |wanted: DownCause| {
            by_pool(desired, self.findings.causes.iter().filter(|(_, cause)| **cause == wanted).map(|(id, _)| *id))
        };
        NodeReport {
            dead: self.dead(desired),
            refusing: with_cause(DownCause::Refusing),
            unreachable: with_cause(DownCause::Silent),
            verified: by_pool(desired, self.findings.verified.iter().copied()),
            diverted: self.diversions.report(desired),
            removed: self.removed.clone(),
            ..report
        }
    }

    /// Returns the backends that should be out for this node. One that is out needs a good check to come back.
    fn dead(&self, desired: &DesiredTables) -> Out {
        by_pool(desired, self.down.keys().chain(&self.findings.unverified).copied())
    }

    /// Returns the names of the backends that this node does not reach, although the cluster considers them healthy.
    pub(super) fn unreached(&self) -> BTreeSet<String> {
        let mut found = self.found.clone();
        found.retain(|pool, _| !self.panics.contains_key(pool));
        let (out, removed) = (names(&self.out), names(&self.removed));
        let is_used = |name: &String| !out.contains(name) && !removed.contains(name) && !self.is_standby(name);
        names(&found).into_iter().filter(is_used).collect()
    }

    /// Returns the number of changes of paths that [`BackendTracker::report`] knows.
    pub(crate) fn checked(&self) -> Option<u64> {
        self.checked
    }

    /// Makes the next check look at all pools, after a change of the configuration.
    pub(crate) fn forget(&mut self) {
        (self.checked, self.written) = (None, None);
    }

    /// Checks all backends, and applies their state to the maps.
    pub(crate) fn update(
        &mut self,
        desired: &mut DesiredTables,
        paths: &Paths,
        state: Option<&ClusterState>,
        has_majority: bool,
        maps: &mut Maps,
        events: &EventRecorder,
    ) {
        let has_new_paths = self.look(desired, paths);
        let Some(state) = state else {
            if has_new_paths {
                self.set_roles(desired, paths, &mut Verdicts::default(), events);
                self.judge_services(desired);
            }
            return;
        };
        let is_new = has_new_paths || self.index != state.index;
        if is_new {
            self.follow(state, desired);
        }
        let findings = Findings { is_current: is_current(state, maps), ..self.find(desired, paths, has_majority) };
        if !is_new && !self.has_failed && findings == self.findings {
            return;
        }
        self.findings = findings;
        let before = (desired.backend_states.clone(), desired.closed_services.clone());
        let (diversions, on_backup) = (desired.diversions.clone(), desired.services_on_backup());
        let mut verdicts = self.decide(desired, state);
        self.set_roles(desired, paths, &mut verdicts, events);
        self.set_panics(verdicts.panics, desired, events);
        self.set_out(verdicts.out, desired, events);
        self.judge_services(desired);
        let mut has_new_services = self.has_failed || diversions != desired.diversions;
        if on_backup != desired.services_on_backup() {
            note_backups(desired, events);
            has_new_services = true;
        }
        let mut changed = differing(&before.0, &desired.backend_states);
        changed.extend(differing(&before.1, &desired.closed_services));
        if self.has_failed {
            changed.extend(desired.registry.backends.keys());
        }
        let result = self.write(maps, desired, &changed, has_new_services);
        self.has_failed = result.is_err();
        if let Err(error) = result {
            tracing::error!("cannot write the states of backends, will retry: {:#}", anyhow::Error::new(error));
        }
    }

    /// Sets the states of backends and the diversions in the desired tables.
    pub(super) fn decide(&mut self, desired: &mut DesiredTables, state: &ClusterState) -> Verdicts {
        let verdicts = match self.findings.is_alone {
            true => Verdicts::local(state, desired, &self.dead(desired), &self.findings.causes),
            false => Verdicts::committed(state),
        };
        let one_active = self.choose_active(desired, state);
        map_state::set(desired, state, &verdicts, &self.findings.lasting_causes);
        map_state::fence(desired, &one_active);
        if self.findings.is_current || self.findings.is_alone {
            self.diversions.plan(desired, state, &verdicts, &self.findings.closed);
        }
        verdicts
    }

    /// Returns what the checks say now.
    fn find(&mut self, desired: &DesiredTables, paths: &Paths, has_majority: bool) -> Findings {
        let time = Time::now();
        let backend = |id: &u16| desired.registry.backends.get(id).copied().unwrap_or_default();
        let cause = |id: &u16| Some((*id, paths.down_cause(&backend(id).paths)?));
        let causes: DownCauses = self.down.keys().filter_map(cause).collect();
        let silent = causes.iter().filter(|(_, cause)| **cause == DownCause::Silent);
        self.silent_since = silent.map(|(id, _)| (*id, self.silent_since.get(id).copied().unwrap_or(time))).collect();

        // A node that reaches no backend at all must assume that the fault is its own.
        if !self.silent_since.is_empty() && !paths.reach_any() {
            self.cut_off_at = Some(time);
        }
        let (adopted, until) =
            self.adopted.get_or_insert_with(|| (diversions::closed_in(desired), time + FIRST_CHECKS));
        let is_alone = !has_majority && time >= *until && self.cut_off_at.is_none_or(|at| time >= at + RECOVERY);
        self.alone_since = is_alone.then(|| self.alone_since.unwrap_or(time));

        // A backend's silence says nothing while this node's own fault may be the cause.
        let own_fault_until = self.alone_since.max(self.cut_off_at).unwrap_or_default();
        let mut lasting_causes = causes.clone();
        for (id, since) in &self.silent_since {
            let wait = desired.pools.get(&backend(id).pool).map_or(Duration::ZERO, |pool| pool.reset_after);
            if time < own_fault_until.max(*since) + wait {
                lasting_causes.insert(*id, DownCause::Uncertain);
            }
        }
        let mut closed = paths.closed_services();
        closed.extend(adopted.iter().filter(|_| time < *until));
        // A backend that has died with its node may have taken the leader or the majority along. So nobody waits for them.
        for id in self.silent_since.keys() {
            closed.extend(desired.services_on_peer(&backend(id)).into_iter().map(|service| (service, *id)));
        }
        let [mut unverified, mut verified] = self.awaited.clone();
        unverified.retain(|id| !paths.are_verified(&backend(id).paths));
        verified.retain(|id| paths.are_verified(&backend(id).paths));
        let trust = self.contact.trust;
        Findings { causes, lasting_causes, closed, unverified, verified, is_alone, is_current: false, trust }
    }

    /// Checks all backends if paths have changed. Returns whether it did.
    fn look(&mut self, desired: &DesiredTables, paths: &Paths) -> bool {
        if self.checked.replace(paths.changes()) == Some(paths.changes()) {
            return false;
        }
        let time = Time::now();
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

    /// Takes over which backends start slowly, are out or are joining.
    fn follow(&mut self, state: &ClusterState, desired: &DesiredTables) {
        self.index = state.index;
        self.warming.clone_from(&state.warming);
        self.awaited = Default::default();
        self.resting.clear();
        for (name, pool) in &state.pools {
            self.resting.extend(pool.resting.iter().filter_map(|backend| desired.backend_id(name, backend)));
            for (ids, backends) in self.awaited.iter_mut().zip([&pool.out, &pool.joining]) {
                ids.extend(backends.iter().filter_map(|backend| desired.backend_id(name, backend)));
            }
            if pool.one_active.is_some() {
                let [_, awaits_checks] = &mut self.awaited;
                awaits_checks.extend(pool.configured.0.keys().filter_map(|backend| desired.backend_id(name, backend)));
            }
        }
    }

    /// Writes these backends to the maps, the pools in panic mode, and perhaps the services.
    fn write(
        &mut self,
        maps: &mut Maps,
        desired: &DesiredTables,
        backends: &BTreeSet<u16>,
        has_new_services: bool,
    ) -> Result<(), MapsError> {
        for (id, backend) in backends.iter().filter_map(|id| Some((*id, desired.effective_backend(*id)?))) {
            maps.backends.set(id.into(), backend, 0).map_err(written("BACKENDS"))?;
        }
        if (self.findings.is_current || self.findings.is_alone) && self.written.as_ref() != Some(&self.panics) {
            self.written = None;
            self.mark_panics(maps, desired)?;
            self.written = Some(self.panics.clone());
        }
        if has_new_services { install::vips_and_services(maps, desired) } else { Ok(()) }
    }

    /// Sets the backends that are out, and logs changes.
    fn set_out(&mut self, out: Out, desired: &DesiredTables, events: &EventRecorder) {
        let (before, after) = (names(&self.out), names(&out));
        for name in after.difference(&before) {
            let fact = Fact::new(FactKind::BackendDown, [name.clone()]);
            events.event_log.note_fact(Kind::Backend, None, format!("{name} is down: it gets no new flows"), fact);
        }
        let is_used =
            |name: &String| name.split_once('/').is_none_or(|(pool, _)| !is_unused(pool, &self.panics, desired));
        for name in before.difference(&after).filter(|name| is_used(name) && !self.is_standby(name)) {
            events.event_log.note(Kind::Backend, None, format!("{name} gets new flows again"));
        }
        self.out = out;
    }

    /// Returns the state of all backends for `get backends`.
    pub(crate) fn status(&self, desired: &DesiredTables, paths: &Paths, drains: &BackendDrains) -> Vec<BackendStatus> {
        let time = Time::now();
        let statuses = desired.registry.backends.iter().map(|(&id, maglev_entry)| {
            let name = desired.registry.name(kind::BACKEND, u32::from(id)).unwrap_or_default();
            let (pool, backend) = name.split_once('/').unwrap_or_default();
            let since = self.down.get(&id);
            let is_out = self.out.get(pool).is_some_and(|out| out.contains(backend));
            let step =
                self.warming.get(pool).and_then(|steps| steps.get(backend)).filter(|_| !is_out && since.is_none());
            let drain = drains.status(id);
            let drains = drain.as_ref().filter(|_| !is_out && since.is_none());
            let (closed, [_, joining]) = (paths.why_closed(&maglev_entry.paths), &self.awaited);
            let state = match since {
                _ if !desired.backends.contains_key(&id) => "removed",
                _ if self.is_standby(name) && drains.is_none() => "standby",
                None if self.roles.active.contains(name) => "active",
                Some(_) if is_unused(pool, &self.panics, desired) => "down",
                _ if is_out => "down",
                Some(_) if self.panics.contains_key(pool) => "panic",
                Some(_) => "suspect",
                None if joining.contains(&id) && !self.is_standby(name) => "joining",
                None if self.resting.contains(&id) => "draining",
                None if step.is_some() => "slow-start",
                None if drains.is_none() && closed.is_some() => "partial",
                None if drains.is_none() && !paths.have_answered(&maglev_entry.paths) => "unwatched",
                None => drains.map_or("alive", DrainStatus::state),
            };
            BackendStatus {
                backend: id,
                state: state.to_owned(),
                reason: match step {
                    Some(step) => Some(format!("slow start: it has {step}/{WARMTH} of its weight")),
                    None if drains.is_some() => drains.map(DrainStatus::why),
                    None if state == "draining" => Some("its node drains".to_owned()),
                    None => since
                        .and_then(|_| paths.why_down(&maglev_entry.paths))
                        .or(closed)
                        .or_else(|| self.why_role(name)),
                },
                drain,
                state_age_ms: since.map(|since| (time - *since).as_millis() as u64),
            }
        });
        statuses.collect()
    }
}

/// Returns whether a state is as new as the maps. After a restart, a node's log may lack the last change.
fn is_current(state: &ClusterState, maps: &Maps) -> bool {
    state.index.0 >= maps.liveness.condition().applied.load()
}

/// Logs for which services their backups serve now.
fn note_backups(desired: &DesiredTables, events: &EventRecorder) {
    let name = |id: u16| desired.registry.name(kind::SERVICE, id.into()).map(str::to_owned);
    let services: Vec<String> = desired.services_on_backup().into_iter().filter_map(name).collect();
    let what = match services.is_empty() {
        true => "no backup pool serves any more".to_owned(),
        false => format!("no backend is healthy for {}: their backup pools serve", summary(&services)),
    };
    tracing::warn!("{what}");
    events.event_log.note(Kind::Backend, None, what);
}

/// Returns the keys whose values differ.
fn differing<V: PartialEq>(one: &BTreeMap<u16, V>, other: &BTreeMap<u16, V>) -> BTreeSet<u16> {
    one.keys().chain(other.keys()).copied().filter(|key| one.get(key) != other.get(key)).collect()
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
