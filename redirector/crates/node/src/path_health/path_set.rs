//! All paths of a node: updates their states from the results of their checks, and sums up their failures by backend.

use std::collections::BTreeMap;
use std::time::Duration;

use redirector_policy::backend::check_result::{CheckResult, PathFault};
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::backend::findings::CheckResults;
use redirector_policy::backend::{BackendPolicy, ServiceId};
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;

use super::backends::PathChecks;
use super::checked_path::CheckedPath;
use super::path_state::{Observation, PathAction, PathState, RecoveryPolicy};
use super::shared_probe::SharedProbe;

/// L4 checks time out for longer than this before a host is unreachable. Most other hosts are asked in this time.
const CONFIRMATION_WINDOW: Duration = Duration::from_millis(400);

/// What a host knows of a path, besides its L4 checks and its probe. See [`Observation`] for the fields of the same name.
#[derive(Clone, Copy, Debug, Default)]
pub struct PathSignals {
    /// Whether the timer has not suspected it since the agent marked it alive.
    pub on: bool,
    /// Whether its interface has a carrier.
    pub carrier: bool,
    /// Whether it gets heartbeats.
    pub has_monitor: bool,
    /// Number of heartbeats in a row with a reply. `None` if nothing ever replied.
    pub streak: Option<u32>,
    /// Whether enough heartbeats in a row timed out to suspect it.
    pub is_timed_out: bool,
    /// Whether the passive check keeps it out.
    pub is_ejected: bool,
    /// Whether its backend has several paths and none of them is used.
    pub is_needed: bool,
}

/// A change of a path's state or of its fault.
#[derive(Clone, Copy, Debug)]
pub struct PathChange {
    /// What to do with its alive bit.
    pub action: Option<PathAction>,
    /// Its state until now.
    pub state_before: PathState,
}

/// The maps, heartbeats and counters of a host's paths.
pub trait PathHost<P, T> {
    /// Reads what the host knows of a path. `is_used` says whether another path is used.
    fn signals(&self, id: u16, tracking: &T, is_used: impl Fn(u16) -> bool, now: Time) -> PathSignals;

    /// Writes a change to the maps.
    fn apply(&mut self, id: u16, path: &mut CheckedPath<P, T>, change: PathChange);
}

/// All paths of this node.
pub struct PathSet<P, T> {
    /// The paths by id. [`Self::handle_configuration`] must follow if any is added, removed or configured.
    pub paths: BTreeMap<u16, CheckedPath<P, T>>,
    /// How often a path became alive or was taken out, or a service closed or opened.
    changes: u64,
    /// Paths that fail a check, or whose state can change at any time.
    unsteady: Vec<u16>,
    /// Those of them that each step looks at. All others need a new result, a passive check or a change of a carrier.
    polled: Vec<u16>,
    /// The failures by backend. They are summed up only after a change, since thousands of backends may be dead for days.
    failures: CheckResults,
    /// When the last of the unreachable hosts was taken out.
    last_timeout: Option<Time>,
    /// How often the result of any check had changed at the last step.
    seen_changes: u64,
    /// Whether the next step must look at all paths.
    needs_full_pass: bool,
}

impl<P, T> Default for PathSet<P, T> {
    fn default() -> Self {
        Self {
            paths: BTreeMap::new(),
            changes: 0,
            unsteady: Vec::new(),
            polled: Vec::new(),
            failures: CheckResults::default(),
            last_timeout: None,
            seen_changes: 0,
            needs_full_pass: true,
        }
    }
}

impl<P: SharedProbe, T> PathSet<P, T> {
    /// Follows a change of [`Self::paths`].
    pub fn handle_configuration(&mut self) {
        self.needs_full_pass = true;
        // Adopted paths that are out count before the first step.
        self.classify_paths();
    }

    /// Makes the next step look at all paths, since a carrier or a passive check has changed.
    pub fn schedule_full_pass(&mut self) {
        self.needs_full_pass = true;
    }

    /// Updates the state of the paths and their alive bits. `result_changes` must rise whenever the result of any check
    /// changes, or the cause for which it is unhealthy.
    pub fn step(&mut self, host: &mut impl PathHost<P, T>, result_changes: u64, now: Time) {
        let has_results = std::mem::replace(&mut self.seen_changes, result_changes) != result_changes;
        let needs_full_pass = std::mem::take(&mut self.needs_full_pass);
        let mut has_changed = needs_full_pass || has_results;
        let due = if has_changed {
            let may_change =
                |path: &CheckedPath<P, T>| needs_full_pass || !path.is_steady() || path.results() != path.seen_results;
            self.paths.iter().filter(|(_, path)| may_change(path)).map(|(&id, _)| id).collect()
        } else {
            self.polled.clone()
        };

        for id in due {
            has_changed |= self.observe(id, host, now);
        }
        if has_changed {
            self.classify_paths();
        }
    }

    /// Returns the paths that fail a check, or whose state can change at any time.
    pub fn unsteady(&self) -> &[u16] {
        &self.unsteady
    }

    /// Returns the checked paths among these ids.
    pub fn with_ids<'a>(&'a self, ids: &'a [u16]) -> impl Iterator<Item = &'a CheckedPath<P, T>> {
        ids.iter().filter_map(|id| self.paths.get(id))
    }

    /// Sorts the paths by the attention that they need, and sums up their failures.
    fn classify_paths(&mut self) {
        self.unsteady = self.paths.iter().filter(|(_, path)| !path.is_steady()).map(|(&id, _)| id).collect();
        self.polled = self.unsteady.iter().copied().filter(|id| !self.paths[id].awaits_new_result()).collect();
        self.failures = self.sum_up_failures();

        let unreachable = self.with_ids(&self.unsteady).filter(|path| path.is_host_unreachable());
        self.last_timeout = unreachable.map(|path| path.health.since).max();
    }

    /// Updates the state of a path. Returns whether it has changed.
    fn observe(&mut self, id: u16, host: &mut impl PathHost<P, T>, now: Time) -> bool {
        let Some(path) = self.paths.get(&id) else { return false };
        // Read first, so that a result that comes in between is seen at the next step.
        let results = path.results();
        let mut closed = path.services.closed(now);
        let is_used = |other: u16| self.paths.get(&other).is_some_and(|other| other.health.admitted);
        let mut seen = observation(path, host.signals(id, &path.tracking, is_used, now));
        // If a service fails on this path only, the backend's next path serves.
        let serves_all = |other: &CheckedPath<P, T>| other.is_verified() && !other.services.has_failure();
        if !closed.is_empty() && self.with_ids(&path.siblings).any(serves_all) {
            seen.services = CheckResult::Unhealthy;
        }

        let Some(path) = self.paths.get_mut(&id) else { return false };
        path.seen_results = results;
        let state_before = path.health.state;
        let why_before = path.health.why;
        let action = path.health.observe(now, &RecoveryPolicy::STANDARD, &seen);
        closed.retain(|_| path.health.admitted);
        let has_other_services = closed != path.closed;
        path.closed = closed;
        self.changes += u64::from(action.is_some() || has_other_services);

        let has_other_state = path.health.state != state_before || path.health.why != why_before;
        if has_other_state {
            host.apply(id, path, PathChange { action, state_before });
        }
        has_other_state || has_other_services
    }

    fn sum_up_failures(&self) -> CheckResults {
        let mut results = CheckResults::default();
        for path in self.with_ids(&self.unsteady) {
            if !path.health.admitted
                && let Some(cause) = self.down_cause(&path.siblings)
            {
                results.failed.insert(path.backend, cause);
                results.failed_probes.extend((path.probe_result() == CheckResult::Unhealthy).then_some(path.backend));
            }
            if !path.closed.is_empty() {
                results.closed.entry(path.backend).or_default().extend(path.closed.iter().copied().map(ServiceId));
            }
        }
        results.is_isolated =
            results.failed.values().any(|cause| *cause == DownCause::Unreachable) && !self.is_any_reachable();
        results
    }

    /// Returns whether the L4 checks of a host have timed out, and no other host has responded while they did.
    fn has_unconfirmed_timeout(&self) -> bool {
        let Some(failed_at) = self.last_timeout else { return false };
        !self.paths.values().any(|path| path.services.have_response_after(failed_at - CONFIRMATION_WINDOW))
    }

    /// Returns whether anything responds on any path.
    fn is_any_reachable(&self) -> bool {
        self.paths.values().any(|path| match path.health.state {
            PathState::Alive | PathState::Recovering => true,
            PathState::Suspect => path.down_cause() != DownCause::Unreachable,
            PathState::Unchecked => false,
        })
    }

    /// Returns whether none of these paths is alive. `false` if none of them is checked.
    pub fn are_down(&self, paths: &[u16]) -> bool {
        let mut watched = self.with_ids(paths).peekable();
        watched.peek().is_some() && watched.all(|path| !path.health.admitted)
    }

    /// Returns why a backend with these paths is down; `None` if a path is alive.
    fn down_cause(&self, paths: &[u16]) -> Option<DownCause> {
        let watched = self.with_ids(paths);
        watched.map(CheckedPath::down_cause).min().filter(|_| self.are_down(paths))
    }
}

impl<P: SharedProbe, T> PathChecks for PathSet<P, T> {
    fn results(&self, desired: &DesiredTables, policy: &BackendPolicy) -> CheckResults {
        let mut results = self.failures.clone();
        let mut failed = self.failures.failed.keys().peekable();
        for id in policy.awaited() {
            // Most awaited backends are still dead. Both lists are in order, so these need no look-up.
            while failed.next_if(|other| **other < id).is_some() {}
            if failed.next_if_eq(&&id).is_some() {
                continue;
            }
            let Some(backend) = desired.registry.backends.get(&id.0) else { continue };
            if self.with_ids(&backend.paths).any(CheckedPath::is_verified) {
                results.verified.insert(id);
            }
        }
        results.has_unconfirmed_timeout = !results.is_isolated && self.has_unconfirmed_timeout();
        results
    }

    fn changes(&self) -> u64 {
        self.changes
    }
}

/// Combines the results of a path's checks with what its host knows.
fn observation<P: SharedProbe, T>(path: &CheckedPath<P, T>, signals: PathSignals) -> Observation {
    // A path that has timed out stays out until some heartbeats are answered.
    let awaits_reply = signals.has_monitor && path.health.is_out_for(PathFault::Unreachable);
    Observation {
        on: signals.on,
        carrier: signals.carrier,
        streak: signals.streak.or(awaits_reply.then_some(0)),
        is_timed_out: signals.is_timed_out,
        services: path.services.result(),
        is_host_unreachable: path.is_host_unreachable(),
        probes: path.probe_result(),
        flows: if signals.is_ejected { CheckResult::Unhealthy } else { CheckResult::Unknown },
        is_needed: signals.is_needed,
    }
}
