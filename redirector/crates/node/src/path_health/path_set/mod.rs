//! All paths of a node: updates their states from the results of their checks, and sums up their failures by backend.

mod configure;
mod passive;
mod queries;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use redirector_ebpf::tables::path_monitor::PathMonitorConfig;
use redirector_policy::backend::catalog::{BackendName, Catalog};
use redirector_policy::backend::check_result::{CheckResult, PathFault};
use redirector_policy::backend::findings::CheckResults;
use redirector_policy::backend::overlay::ClosedServices;
use redirector_policy::backend::verdict::BackendVerdict;
use redirector_policy::backend::{BackendId, BackendPolicy, ServiceId};
use redirector_tables::desired::{DesiredTables, PathMonitor};
use redirector_tables::paths::PathTables;
use redirector_types::time::Time;

pub use self::configure::RunningChecks;
use self::passive::PassiveRounds;
use super::backends::PathChecks;
use super::checked_path::CheckedPath;
use super::passive_check::Scope;
use super::path_state::{Observation, PathAction, PathState};
use super::shared_probe::SharedProbe;
use crate::flow_report::PeerFlowReports;

/// A timeout may be this node's own fault. The host is blamed only if another host has responded since this long before
/// the timeout. L4 checks take longer than this to fail, and most other hosts are checked in that time.
const CONFIRMATION_WINDOW: Duration = Duration::from_millis(400);

/// Most faulty paths that are reported. The agent's loop collects them, and a large site may lose all its paths at
/// once.
pub const FAULTY_MAX: usize = 1000;

/// All paths of this node. `P` holds the results of a check, which another thread may run, and `M` are the maps.
pub struct PathSet<P, M> {
    maps: M,
    paths: BTreeMap<u16, CheckedPath<P>>,
    /// The rows of an earlier agent's paths in the timer's list, until this agent has adopted them.
    inherited_rows: BTreeMap<u16, usize>,
    /// Ids of the path monitors. A monitor keeps its id while it is used.
    monitors: HashMap<PathMonitor, u16>,
    monitor_config: PathMonitorConfig,
    boot_id: u64,
    /// Interfaces without a carrier.
    without_carrier: Vec<u8>,
    /// Backends that have stopped answering large pings. Only passed on to [`CheckResults`].
    without_large_pings: BTreeSet<BackendId>,
    passive: PassiveRounds,

    /// How often a path became alive or was taken out, or a service closed or opened.
    changes: u64,
    /// Paths that fail a check, or whose state can change at any time.
    unsteady: Vec<u16>,
    /// The unsteady paths that each step updates. All others change only with a new result, a passive check or a
    /// carrier.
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

impl<P: SharedProbe, M: PathTables> PathSet<P, M> {
    /// Starts without paths. [`Self::configure`] adopts those that an earlier agent has left in the maps.
    pub fn new(maps: M, boot_id: u64) -> Self {
        let rows = (0..maps.rows()).map(|row| (maps.tracked_path(row).path, row));
        Self {
            inherited_rows: rows.filter(|(path, _)| *path != 0).collect(),
            maps,
            paths: BTreeMap::new(),
            monitors: HashMap::new(),
            monitor_config: PathMonitorConfig::default(),
            boot_id,
            without_carrier: Vec::new(),
            without_large_pings: BTreeSet::new(),
            passive: PassiveRounds::default(),
            changes: 0,
            unsteady: Vec::new(),
            polled: Vec::new(),
            failures: CheckResults::default(),
            last_timeout: None,
            seen_changes: 0,
            needs_full_pass: true,
        }
    }

    /// Returns the paths by id.
    pub fn paths(&self) -> &BTreeMap<u16, CheckedPath<P>> {
        &self.paths
    }

    /// Records whether an interface has a carrier. The timer learns it at once.
    pub fn set_carrier(&mut self, interface: u8, has_carrier: bool) {
        self.without_carrier.retain(|other| *other != interface);
        if !has_carrier {
            self.without_carrier.push(interface);
        }
        self.needs_full_pass = true;
        for path in self.paths.values().filter(|path| path.tracking.interface == interface) {
            path.tracking.write(&self.maps, &self.without_carrier);
        }
    }

    /// Updates the paths whose state may have changed.
    fn update_states(&mut self, result_changes: u64, now: Time) {
        let has_results = std::mem::replace(&mut self.seen_changes, result_changes) != result_changes;
        let needs_full_pass = std::mem::take(&mut self.needs_full_pass);
        let mut has_changed = needs_full_pass || has_results;
        let due = if has_changed {
            let paths = self.paths.iter();
            let due =
                paths.filter(|(_, path)| needs_full_pass || !path.is_steady() || path.results() != path.seen_results);
            due.map(|(&id, _)| id).collect()
        } else {
            self.polled.clone()
        };

        for id in due {
            has_changed |= self.observe(id, now);
        }
        if has_changed {
            self.classify_paths();
            self.choose_fallbacks();
        }
    }

    /// Makes the timer bypass all but the least faulty paths of a backend that has no live path. Otherwise its remaining
    /// flows would hang on a dead first path, although the second one fails only the probe.
    fn choose_fallbacks(&mut self) {
        for id in &self.unsteady {
            let path = &self.paths[id];
            // A restarted agent keeps its predecessor's choice until it has results of its own.
            if self.with_ids(&path.siblings).any(CheckedPath::is_pending) {
                continue;
            }
            let is_bypassed = self.are_down(&path.siblings)
                && self.other_paths(*id).any(|other| other.seen_severity < path.seen_severity);
            if let Some(path) = self.paths.get_mut(id).filter(|path| path.tracking.is_bypassed != is_bypassed) {
                path.tracking.is_bypassed = is_bypassed;
                path.tracking.write(&self.maps, &self.without_carrier);
            }
        }
    }

    /// Returns the paths that fail a check, or whose state can change at any time.
    pub fn unsteady(&self) -> &[u16] {
        &self.unsteady
    }

    /// Returns the checked paths among these ids.
    pub fn with_ids<'a>(&'a self, ids: &'a [u16]) -> impl Iterator<Item = &'a CheckedPath<P>> {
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
    fn observe(&mut self, id: u16, now: Time) -> bool {
        let Some(path) = self.paths.get(&id) else { return false };
        // Another thread updates the results. Read them first, so that a concurrent change is seen at the next step.
        let results = path.results();
        let mut closed = path.services.closed(&path.closed_by_checks, now);
        let mut seen = self.observation(path, now);
        // If a service fails on this path only, the backend's next path serves.
        let is_fully_healthy = |other: &CheckedPath<P>| other.is_verified() && !other.services.has_failure();
        if !closed.is_empty() && self.with_ids(&path.siblings).any(is_fully_healthy) {
            seen.services = CheckResult::Unhealthy;
        }

        let Some(path) = self.paths.get_mut(&id) else { return false };
        path.seen_results = results;
        path.closed_by_checks.clone_from(&closed);
        let severity = path.severity(&seen, now);
        let has_changed_severity = severity != path.seen_severity;
        path.seen_severity = severity;
        let state_before = path.health.state;
        let why_before = path.health.why;
        let action = path.health.observe(now, &seen);
        let [l4_result, _] = results;
        closed.retain(|_| path.health.admitted || l4_result == CheckResult::Healthy);
        let has_changed_services = closed != path.closed;
        path.closed = closed;
        self.changes += u64::from(action.is_some() || has_changed_services);

        let has_changed_state = path.health.state != state_before || path.health.why != why_before;
        if has_changed_state {
            self.write_change(id, action, state_before);
        }
        has_changed_state || has_changed_services || has_changed_severity
    }

    /// Combines the results of a path's checks with what the maps say.
    fn observation(&self, path: &CheckedPath<P>, now: Time) -> Observation {
        let monitor = path.monitor();
        let streak = monitor.and_then(|monitor| self.maps.streak(monitor, now.as_nanos()));
        // A path that has timed out stays out until some heartbeats are answered.
        let awaits_reply = monitor.is_some() && path.health.is_out_for(PathFault::Unreachable);
        let is_other_used = self.other_paths(path.tracking.path).any(|other| other.health.admitted);
        let is_ejected = is_other_used && path.passive.ejected(Scope::Path, now).next().is_some();
        // The hold-down is shortened only if another path is out for a fault of its own. A server that flaps fails on
        // all paths, and must be held down in full.
        let has_other_path_fault = self.other_paths(path.tracking.path).any(|other| !other.is_out_for_server());
        Observation {
            on: path.tracking.is_on(&self.maps),
            carrier: !self.without_carrier.contains(&path.tracking.interface),
            streak: streak.or(awaits_reply.then_some(0)),
            is_timed_out: monitor.is_some_and(|monitor| self.maps.is_timed_out(monitor, now.as_nanos())),
            services: path.services.result(),
            is_host_unreachable: path.is_host_unreachable(),
            probes: path.probe_result(),
            flows: if is_ejected { CheckResult::Unhealthy } else { CheckResult::Unknown },
            is_needed: !is_other_used && has_other_path_fault,
        }
    }

    /// Returns the other paths to the same backend.
    fn other_paths(&self, id: u16) -> impl Iterator<Item = &CheckedPath<P>> {
        let all = self.paths.get(&id).into_iter().flat_map(|path| self.with_ids(&path.siblings));
        all.filter(move |other| other.tracking.path != id)
    }

    /// Writes a path's new state or fault to the maps.
    fn write_change(&mut self, id: u16, action: Option<PathAction>, before: PathState) {
        let Some(path) = self.paths.get_mut(&id) else { return };
        let alive_epoch = &mut path.tracking.alive_epoch;
        match action {
            Some(PathAction::MarkAlive) => *alive_epoch = self.maps.next_alive_epoch(id, *alive_epoch),
            Some(PathAction::ClearAlive) => *alive_epoch = 0,
            None => {}
        }
        path.tracking.is_bypassed &= !path.health.admitted;
        let fault = path.health.why.filter(|_| !path.health.admitted);
        self.maps.latch(id).why.store(fault.map_or(0, |fault| fault as u64));

        // A first success is not logged: a large site has tens of thousands.
        let after = path.health.state;
        if after != before && (before, after) != (PathState::Unchecked, PathState::Alive) {
            path.tracking.write(&self.maps, &self.without_carrier);
            tracing::info!(path = path.name, from = ?before, to = ?after, why = path.why(), "path state changed");
        }
    }

    fn sum_up_failures(&self) -> CheckResults {
        let mut results = CheckResults::default();
        for path in self.with_ids(&self.unsteady) {
            let closed = path.closed.iter().copied().map(ServiceId);
            if !path.health.admitted
                && let Some(verdict) = self.verdict(&path.siblings)
            {
                results.failed.insert(path.backend, verdict);
                results.closed_on_failed.extend(closed.clone().map(|service| (path.backend, service)));
                let [l4_checks, probe] = path.results();
                results.failed_l4_checks.extend((l4_checks == CheckResult::Unhealthy).then_some(path.backend));
                results.failed_probes.extend((probe == CheckResult::Unhealthy).then_some(path.backend));
            }
            if path.health.admitted
                && let Some(since) = path.busy_since()
            {
                results.busy.insert(path.backend, since);
            }
            if path.health.admitted && !path.closed.is_empty() {
                results.closed.entry(path.backend).or_default().extend(closed);
            }
        }
        results.is_isolated =
            results.failed.values().any(|verdict| verdict.is_unreachable()) && !self.is_any_reachable();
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
            PathState::Suspect => !path.verdict().is_unreachable(),
            PathState::Unchecked => false,
        })
    }

    /// Returns whether none of these paths is alive. `false` if none of them is checked.
    pub fn are_down(&self, paths: &[u16]) -> bool {
        let mut watched = self.with_ids(paths).peekable();
        watched.peek().is_some() && watched.all(|path| !path.health.admitted)
    }

    /// Returns the verdict on a backend with these paths; `None` if a path is alive.
    fn verdict(&self, paths: &[u16]) -> Option<BackendVerdict> {
        self.with_ids(paths).map(CheckedPath::verdict).min().filter(|_| self.are_down(paths))
    }
}

impl<P: SharedProbe, M: PathTables> PathChecks for PathSet<P, M> {
    fn step(&mut self, result_changes: u64, without_large_pings: BTreeSet<BackendId>, now: Time) {
        self.without_large_pings = without_large_pings;
        self.run_passive_checks(now);
        self.update_states(result_changes, now);
    }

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
        results.without_large_pings.clone_from(&self.without_large_pings);
        results.ejected.clone_from(&self.passive.ejected);
        results
    }

    fn set_peer_ejections(&mut self, ejected: &ClosedServices) {
        self.passive.ejected_by_peers.clone_from(ejected);
    }

    fn forget_outages_from_link_faults(&mut self, checks: &CheckResults) {
        for id in &self.unsteady {
            if let Some(path) = self.paths.get_mut(id)
                && (checks.has_link_fault || checks.behind_faulty_links.contains(&path.backend))
            {
                path.forget_outages();
            }
        }
    }

    fn count_nat_replies<'a>(
        &mut self,
        catalog: &'a Catalog,
        peers: &PeerFlowReports,
        counted_until: Time,
        now: Time,
    ) -> Vec<(&'a BackendName, u64)> {
        let mut own_counts = Vec::new();
        for id in &self.passive.nat_paths {
            if let Some(path) = self.paths.get_mut(id)
                && let Some(backend) = catalog.backends.get(&path.backend)
            {
                let own = self.maps.reply_count(path.backend.0);
                path.passive.replies.count(own, peers.nat_replies(&backend.name), counted_until, now);
                own_counts.push((&backend.name, own));
            }
        }
        own_counts
    }

    fn first_fault(&self, paths: &[u16]) -> Option<String> {
        self.with_ids(paths).find(|path| !path.health.admitted)?.why()
    }

    fn changes(&self) -> u64 {
        self.changes
    }

    fn alive_at(&self, paths: &[u16], service: Option<u16>, now: Time) -> Time {
        self.with_ids(paths).map(|path| self.worked_at(path, service).unwrap_or(now)).max().unwrap_or(now)
    }
}
