//! Path liveness within the agent. Keeps the timer's list of paths and the path monitors in step with the
//! configuration, and decides from their results which paths are alive.

pub mod faults;
mod input;
mod last_seen;
mod path;
pub mod status;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path as FilePath;
use std::time::Duration;

use anyhow::{Context as _, Result};
use input::PathsInput;
use path::{MonitoredPath, name, tracked_path};
use redirector_base::boot::boot_id;
use redirector_base::breaker::Breakers;
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_config::Config;
use redirector_dataplane::maps::paths::PathMaps;
use redirector_ebpf::tables::path_monitor::{MONITORS, PathMonitorConfig, TrackedPath};
use redirector_node::heartbeats::{REPLY_TIMEOUT_DIVISOR, REPLY_TIMEOUT_MIN};
use redirector_node::path_health::backends::PathChecks;
use redirector_node::path_health::monitor_ids;
use redirector_node::path_health::passive::TICK;
use redirector_node::path_health::path_state::{Observation, PathAction, PathState, PathStateMachine, RecoveryPolicy};
use redirector_policy::backend::check_result::{CheckResult, PathFault};
use redirector_policy::backend::down_cause::DownCause;
use redirector_policy::backend::findings::CheckResults;
use redirector_policy::backend::{BackendId, BackendPolicy, ServiceId};
use redirector_tables::desired::{DesiredTables, PathMonitor};
use redirector_types::time::Time;
use status::PathStatus;

use super::l4_check::{L4Checker, ServiceResults};
use super::passive;
use super::passive::{CheckedPaths, Flows};
use super::probe;
use super::probe::Prober;
use crate::heartbeat::{MonitorTarget, PathMonitorPlan, PathMonitorStats};

/// Limit for the heartbeats of all path monitors together, per second. With more monitors, each interval gets longer.
const MAX_HEARTBEATS_PER_SECOND: u64 = 50_000;

/// L4 checks time out for longer than this before a host is unreachable. Most other hosts are asked in this time.
const CONFIRMATION_WINDOW: Duration = Duration::from_millis(400);

/// All paths of this node.
pub struct Paths {
    maps: PathMaps,
    paths: BTreeMap<u16, MonitoredPath>,
    /// What the paths were last configured from.
    input: Option<PathsInput>,
    /// Paths in the maps of an earlier agent, with their row in the timer's list. Used by the first `configure`.
    previous: BTreeMap<u16, (usize, TrackedPath)>,
    /// Ids of the path monitors. A monitor keeps its id while it is used.
    monitors: HashMap<PathMonitor, u16>,
    /// Interfaces without a carrier.
    without_carrier: Vec<u8>,
    /// How often a path became alive or was taken out, or a service closed or opened.
    changes: u64,
    prober: Prober,
    l4_checker: L4Checker,
    breakers: Breakers,
    /// State of the BFD sessions, in the order of the configuration.
    sessions: Vec<CheckResult>,
    monitor_config: PathMonitorConfig,
    /// Time of the last passive check.
    checked_at: Time,
    checked: CheckedPaths,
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

impl Paths {
    /// Creates a checker for the maps that are pinned in `directory`.
    ///
    /// # Errors
    /// If a map cannot be opened.
    pub fn open(directory: &FilePath, breakers: &Breakers) -> Result<Self> {
        let maps = PathMaps::open(directory)?;
        let rows = (0..maps.rows()).map(|row| (row, maps.tracked_path(row)));
        let previous = rows
            .filter(|(_, previous)| previous.path != 0)
            .map(|(row, previous)| (previous.path, (row, previous)))
            .collect();
        Ok(Self {
            maps,
            paths: BTreeMap::new(),
            input: None,
            previous,
            monitors: HashMap::new(),
            without_carrier: Vec::new(),
            changes: 0,
            prober: Prober::new(directory),
            l4_checker: L4Checker::new(directory),
            breakers: breakers.clone(),
            sessions: Vec::new(),
            monitor_config: PathMonitorConfig::default(),
            checked_at: Time::ZERO,
            checked: CheckedPaths::default(),
            unsteady: Vec::new(),
            polled: Vec::new(),
            failures: CheckResults::default(),
            last_timeout: None,
            seen_changes: 0,
            needs_full_pass: true,
        })
    }

    /// Applies a configuration. Returns the plan for the heartbeats to path ends. `None`: nothing about paths has changed.
    ///
    /// # Errors
    /// A thread for checks cannot start, the timer has no room for a path, or a map cannot be written.
    pub fn configure(&mut self, config: &Config, desired: &DesiredTables) -> Result<Option<PathMonitorPlan>> {
        let input = PathsInput::of(config, desired);
        if self.input.as_ref().is_some_and(|last| last.is_same(&input)) {
            return Ok(None);
        }
        // If this fails, the next call tries again.
        self.input = None;
        let clock = Time::now();
        let previous = std::mem::take(&mut self.previous);
        for (_, (row, _)) in previous.iter().filter(|(id, _)| !desired.watched.contains_key(id)) {
            self.maps.set_tracked_path(*row, TrackedPath::default());
        }
        self.assign_monitor_ids(desired, &previous);
        let timings = monitor_ids::timings(desired.watched.values());
        let key = config.cluster.path_heartbeat_key.map_or(([0; 2], 0), |key| (key.words(), key.number()));
        let min_interval = 1_000_000_000 * self.monitors.len() as u64 / MAX_HEARTBEATS_PER_SECOND;
        let mut ends: BTreeMap<u16, MonitorTarget> = BTreeMap::new();
        let targets = desired.watched.iter().filter_map(|(&id, watched)| Some((id, watched.probe.clone()?)));
        let probed = self.prober.configure(targets.collect(), &self.breakers).context("probes")?;
        let services = desired.watched.iter().filter_map(|(&id, watched)| Some((id, watched.services.as_ref()?)));
        let mut checked = self.l4_checker.configure(services)?;
        for (_, monitored) in self.paths.extract_if(.., |id, _| !desired.watched.contains_key(id)) {
            self.maps.set_tracked_path(monitored.row, TrackedPath::default());
        }
        let path_ranks = passive::path_ranks(desired);
        let free: Vec<usize> = (0..self.maps.rows()).filter(|row| self.maps.tracked_path(*row).path == 0).collect();
        let mut free = free.into_iter();
        for (&id, watched) in desired.watched.iter() {
            let Some(path_rank) = path_ranks.get(&id) else { continue };
            let flows = Flows::new(&self.maps, id, *path_rank, watched.passive, clock);
            let monitor = watched.monitor.as_ref().and_then(|monitor| self.monitors.get(monitor).copied());
            let Some(row) = desired.registry.paths.get(&id) else { continue };
            let rules = RecoveryPolicy::STANDARD;
            if let (Some(number), Some(monitor)) = (monitor, &watched.monitor) {
                let interface = desired.interfaces[usize::from(row.interface)];
                let timing = timings.get(monitor).copied().unwrap_or(watched.heartbeats);
                let interval = (timing.interval.as_nanos() as u64).max(min_interval);
                self.set_timing(number, interval, timing.multiplier);
                ends.entry(number).or_insert_with(|| MonitorTarget {
                    number,
                    monitor: monitor.clone(),
                    interface: interface.ifindex,
                    mac: interface.mac,
                    interval,
                });
            }
            let mut monitored = match self.paths.remove(&id) {
                Some(mut monitored) => {
                    monitored.monitor = monitor;
                    monitored.rules = rules;
                    monitored.flows.configure(flows);
                    monitored
                }
                None => {
                    let old_row = previous.get(&id).map(|(row, _)| *row);
                    let mut monitored = MonitoredPath {
                        name: name(desired, path_rank.0, row.interface),
                        row: old_row.or_else(|| free.next()).context("the table of tracked paths is full")?,
                        alive_epoch: 0,
                        monitor,
                        interface: row.interface,
                        session: None,
                        session_has_reported: false,
                        rules,
                        health: PathStateMachine::new(clock),
                        backend: BackendId(path_rank.0),
                        siblings: Default::default(),
                        services: ServiceResults::default(),
                        closed: BTreeSet::new(),
                        probed: None,
                        probe_uses_path: false,
                        seen_results: [CheckResult::Unknown; 2],
                        flows,
                    };
                    self.adopt(id, &mut monitored, old_row.is_some(), clock);
                    monitored
                }
            };
            let backend = desired.registry.backends.get(&path_rank.0).copied().unwrap_or_default();
            monitored.backend = BackendId(path_rank.0);
            monitored.siblings = backend.paths;
            monitored.services = checked.remove(&id).unwrap_or_default();
            monitored.probed = probed.get(&id).cloned();
            monitored.probe_uses_path =
                !row.is_tunnel() || watched.probe.as_ref().is_some_and(|probe| probe.vips.is_some());
            monitored.session = watched.session;
            self.maps.set_tracked_path(monitored.row, tracked_path(id, &monitored, &self.without_carrier));
            self.paths.insert(id, monitored);
        }
        let rows = self.paths.values().map(|monitored| monitored.row as u32 + 1).max().unwrap_or(0);
        self.checked = CheckedPaths::of(self.paths.iter().map(|(&id, monitored)| (id, &monitored.flows)));
        let sampling = if self.checked.is_empty() { 0 } else { self.monitor_config.sampling.max(1) };
        self.monitor_config = PathMonitorConfig { key: key.0, paths: rows, key_id: key.1, sampling, pad: [0; 2] };
        self.maps.set_monitor_config(&self.monitor_config).context("paths")?;
        self.needs_full_pass = true;
        // Adopted paths that are out count before the first step.
        self.classify_paths();
        let ends = ends.into_values().collect();
        self.input = Some(input);
        Ok(Some(PathMonitorPlan { node: config.node.id, cluster: config.cluster.id, boot_id: boot_id(), key, ends }))
    }

    /// Sets whether this node's own link seems to lose frames. L4 checks then need more timeouts to fail.
    pub fn set_lossy_link(&self, is_lossy: bool) {
        self.l4_checker.set_lossy_link(is_lossy);
    }

    /// Writes a path monitor's interval, in ns, and what follows from it to the maps.
    fn set_timing(&self, monitor: u16, interval: u64, multiplier: u32) {
        let tx = self.maps.monitor_tx(monitor);
        let reply_timeout = Duration::from_nanos(interval / u64::from(REPLY_TIMEOUT_DIVISOR)).max(REPLY_TIMEOUT_MIN);
        tx.interval.store(interval);
        tx.reply_timeout_ns.store(reply_timeout.as_nanos() as u64);
        tx.multiplier.store(multiplier.into());
    }

    /// Assigns ids to path monitors. A monitor of an earlier agent keeps its id, so that a target that has become
    /// silent is detected. A new monitor starts without the replies to its id's last one.
    fn assign_monitor_ids(&mut self, desired: &DesiredTables, previous: &BTreeMap<u16, (usize, TrackedPath)>) {
        let mut assigned = BTreeSet::new();
        for (id, (_, previous)) in previous.iter().filter(|(_, (_, previous))| usize::from(previous.monitor) < MONITORS)
        {
            let monitor = desired.watched.get(id).and_then(|watched| watched.monitor.as_ref());
            if let Some(monitor) = monitor.filter(|monitor| !self.monitors.contains_key(monitor))
                && assigned.insert(previous.monitor)
            {
                self.monitors.insert(monitor.clone(), previous.monitor);
            }
        }
        let used = desired.watched.values().filter_map(|watched| watched.monitor.as_ref());
        let numbers = monitor_ids::numbers(&self.monitors, used);
        numbers.new.into_iter().for_each(|number| self.maps.monitor_rx(number).answered.store(0));
        self.monitors = numbers.of;
        if numbers.without != 0 {
            tracing::warn!(
                next_hops_and_tunnels = numbers.without,
                "no heartbeats for these next hops and tunnels, the limit is {MONITORS}: use [pool.probe] for their \
                 pools"
            );
        }
    }

    /// Sets the state of a path that is new to this agent. If an earlier agent left it in the maps, its state is kept.
    fn adopt(&self, id: u16, monitored: &mut MonitoredPath, is_in_maps: bool, clock: Time) {
        let latch = self.maps.latch(id);
        if !is_in_maps {
            latch.why.store(0);
            monitored.alive_epoch = self.maps.next_alive_epoch(id, 0);
            return;
        }
        monitored.alive_epoch = self.maps.tracked_path(monitored.row).alive_epoch;
        if monitored.alive_epoch == 0 || latch.alive_epoch.load() == u64::from(monitored.alive_epoch) {
            let answered = monitored.monitor.is_some_and(|monitor| self.maps.monitor_rx(monitor).answered.load() != 0);
            let why = PathFault::from_number(latch.why.load()).or(answered.then_some(PathFault::Unreachable));
            monitored.health.adopt_down(clock, &monitored.rules, why);
        }
    }

    /// Records whether an interface has a carrier.
    pub fn set_carrier(&mut self, interface: u8, carrier: bool) {
        self.without_carrier.retain(|other| *other != interface);
        if !carrier {
            self.without_carrier.push(interface);
        }
        self.needs_full_pass = true;
        for (&id, monitored) in self.paths.iter().filter(|(_, monitored)| monitored.interface == interface) {
            self.maps.set_tracked_path(monitored.row, tracked_path(id, monitored, &self.without_carrier));
        }
    }

    /// Applies new states of the BFD sessions at once.
    pub fn set_sessions(&mut self, check_results: Vec<CheckResult>) {
        self.sessions = check_results;
        for monitored in self.paths.values_mut() {
            let check_result = monitored.session.and_then(|at| self.sessions.get(at));
            monitored.session_has_reported |=
                check_result.is_some_and(|check_result| *check_result != CheckResult::Unknown);
        }
        self.needs_full_pass = true;
        self.step();
    }

    /// Updates the state of the paths and their alive bits.
    pub fn step(&mut self) {
        let clock = Time::now();
        let time = clock.as_nanos();
        self.run_passive_checks(clock);
        let changes = probe::changes();
        let has_results = std::mem::replace(&mut self.seen_changes, changes) != changes;
        let needs_full_pass = std::mem::take(&mut self.needs_full_pass);
        if needs_full_pass || has_results {
            let may_change = |monitored: &MonitoredPath| {
                needs_full_pass || !monitored.is_steady() || monitored.results() != monitored.seen_results
            };
            let paths = self.paths.iter().filter(|(_, monitored)| may_change(monitored));
            self.observe(paths.map(|(&id, _)| id).collect(), time);
            self.classify_paths();
        } else if self.observe(self.polled.clone(), time) {
            self.classify_paths();
        }
    }

    /// Sorts the paths by the attention that they need, and sums up their failures.
    fn classify_paths(&mut self) {
        self.unsteady = self.paths.iter().filter(|(_, monitored)| !monitored.is_steady()).map(|(&id, _)| id).collect();
        self.polled = self.unsteady.iter().copied().filter(|id| !self.paths[id].awaits_new_result()).collect();
        self.failures = self.sum_up_failures();

        let unreachable = self.monitored_paths(&self.unsteady).filter(|monitored| monitored.is_host_unreachable());
        self.last_timeout = unreachable.map(|monitored| monitored.health.since).max();
    }

    /// Updates the state of these paths. Returns whether any has changed.
    fn observe(&mut self, paths: Vec<u16>, time: u64) -> bool {
        let mut has_changed = false;
        let clock = Time::from_nanos(time);
        for id in paths {
            let Some(monitored) = self.paths.get(&id) else { continue };
            let is_used = |path: u16| self.paths.get(&path).is_some_and(|monitored| monitored.health.admitted);
            // Read first, so that a result that comes in between is seen at the next step.
            let results = monitored.results();
            let mut closed = monitored.services.closed(clock);
            // If a service fails on this path only, the backend's next path serves.
            let serves_all = |other: &MonitoredPath| other.is_verified() && !other.services.has_failure();
            let has_better_path = !closed.is_empty() && self.monitored_paths(&monitored.siblings).any(serves_all);
            let seen = Observation {
                on: monitored.alive_epoch != 0
                    && self.maps.latch(id).alive_epoch.load() != u64::from(monitored.alive_epoch),
                carrier: !self.without_carrier.contains(&monitored.interface),
                streak: monitored.streak(&self.maps, time),
                is_timed_out: monitored.monitor.is_some_and(|monitor| self.maps.is_timed_out(monitor, time)),
                services: if has_better_path { CheckResult::Unhealthy } else { monitored.services.result() },
                is_host_unreachable: monitored.is_host_unreachable(),
                probes: monitored.probe_result(),
                session: monitored.session(&self.sessions),
                flows: if monitored.flows.is_ejected(clock, is_used) {
                    CheckResult::Unhealthy
                } else {
                    CheckResult::Unknown
                },
                is_needed: monitored.flows.has_no_other_path(is_used),
            };
            let Some(monitored) = self.paths.get_mut(&id) else { continue };
            monitored.seen_results = results;
            let before = monitored.health.state;
            let why = monitored.health.why;
            let action = monitored.health.observe(clock, &monitored.rules, &seen);
            match action {
                Some(PathAction::MarkAlive) => {
                    monitored.alive_epoch = self.maps.next_alive_epoch(id, monitored.alive_epoch);
                }
                Some(PathAction::ClearAlive) => monitored.alive_epoch = 0,
                None => {}
            }
            closed.retain(|_| monitored.health.admitted);
            self.changes += u64::from(action.is_some() || closed != monitored.closed);
            has_changed |=
                monitored.health.state != before || monitored.health.why != why || closed != monitored.closed;
            monitored.closed = closed;
            if action.is_some() || monitored.health.why != why {
                let why = monitored.health.why.filter(|_| !monitored.health.admitted);
                self.maps.latch(id).why.store(why.map_or(0, |why| why as u64));
            }
            // A first success is not logged: a large site has tens of thousands.
            if monitored.health.state != before
                && (before, monitored.health.state) != (PathState::Unchecked, PathState::Alive)
            {
                self.maps.set_tracked_path(monitored.row, tracked_path(id, monitored, &self.without_carrier));
                let why = monitored.why();
                let after = monitored.health.state;
                tracing::info!(path = monitored.name, from = ?before, to = ?after, why, "path state changed");
            }
        }
        has_changed
    }

    /// Runs the passive checks once per [`TICK`].
    fn run_passive_checks(&mut self, clock: Time) {
        if clock - self.checked_at < TICK {
            return;
        }
        self.checked_at = clock;
        let active = self.checked.take_active(&self.maps);
        let mut pools = BTreeMap::new();
        for id in &active {
            if let Some(monitored) = self.paths.get_mut(id) {
                monitored.flows.tick(&self.maps, &mut pools);
            }
        }
        for id in &active {
            if let Some(monitored) = self.paths.get_mut(id) {
                monitored.flows.evaluate(&monitored.name, &pools);
            }
        }
        let is_eligible = |path: u16| {
            self.paths
                .get(&path)
                .is_some_and(|monitored| monitored.health.admitted && monitored.flows.complaint().is_none())
        };
        let should_eject =
            |monitored: &MonitoredPath| monitored.health.admitted && monitored.flows.should_eject(is_eligible);
        let ejected: Vec<u16> =
            active.iter().copied().filter(|id| self.paths.get(id).is_some_and(should_eject)).collect();
        for id in &ejected {
            if let Some(monitored) = self.paths.get_mut(id) {
                monitored.flows.eject(clock);
            }
        }
        self.needs_full_pass |= !ejected.is_empty();
        let evaluated = active.iter().filter_map(|id| Some((*id, &self.paths.get(id)?.flows)));
        let opened = evaluated.clone().map(|(_, flows)| flows.opened()).sum();
        self.checked.put_back(evaluated);
        let sampling =
            if self.checked.is_empty() { 0 } else { passive::sampling_rate(self.monitor_config.sampling, opened) };
        if sampling != self.monitor_config.sampling {
            self.monitor_config.sampling = sampling;
            if let Err(error) = self.maps.set_monitor_config(&self.monitor_config) {
                tracing::error!("cannot set the sampling rate of passive checks: {}", with_causes(&error));
            }
        }
    }

    fn monitored_paths<'a>(&'a self, paths: &'a [u16]) -> impl Iterator<Item = &'a MonitoredPath> {
        paths.iter().filter_map(|path| self.paths.get(path))
    }

    fn sum_up_failures(&self) -> CheckResults {
        let mut results = CheckResults::default();
        for monitored in self.monitored_paths(&self.unsteady) {
            if !monitored.health.admitted
                && let Some(cause) = self.down_cause(&monitored.siblings)
            {
                results.failed.insert(monitored.backend, cause);
                results
                    .failed_probes
                    .extend((monitored.probe_result() == CheckResult::Unhealthy).then_some(monitored.backend));
            }
            if !monitored.closed.is_empty() {
                results
                    .closed
                    .entry(monitored.backend)
                    .or_default()
                    .extend(monitored.closed.iter().copied().map(ServiceId));
            }
        }
        results.is_isolated =
            results.failed.values().any(|cause| *cause == DownCause::Unreachable) && !self.is_any_reachable();
        results
    }

    /// Returns whether the L4 checks of a host have timed out, and no other host has responded while they did.
    fn has_unconfirmed_timeout(&self) -> bool {
        let Some(failed_at) = self.last_timeout else { return false };
        !self.paths.values().any(|monitored| monitored.services.have_response_after(failed_at - CONFIRMATION_WINDOW))
    }

    /// Returns why a service fails on these paths, while others work.
    pub fn why_closed(&self, paths: &[u16]) -> Option<String> {
        let failure = self.monitored_paths(paths).find(|monitored| !monitored.closed.is_empty())?.services.failure()?;
        Some(format!("only its other services use it: {failure}"))
    }

    /// Returns whether anything responds on any path.
    fn is_any_reachable(&self) -> bool {
        self.paths.values().any(|monitored| match monitored.health.state {
            PathState::Alive | PathState::Recovering => true,
            PathState::Suspect => monitored.down_cause() != DownCause::Unreachable,
            PathState::Unchecked => false,
        })
    }

    /// Returns whether none of these paths is alive. `false` if none of them is monitored.
    fn are_down(&self, paths: &[u16]) -> bool {
        let mut watched = self.monitored_paths(paths).peekable();
        watched.peek().is_some() && watched.all(|monitored| !monitored.health.admitted)
    }

    /// Returns why a backend with these paths is down; `None` if a path is alive.
    fn down_cause(&self, paths: &[u16]) -> Option<DownCause> {
        let watched = self.monitored_paths(paths);
        watched.map(MonitoredPath::down_cause).min().filter(|_| self.are_down(paths))
    }

    /// Returns whether a check has found any of these paths alive.
    pub fn have_answered(&self, paths: &[u16]) -> bool {
        let mut watched = self.monitored_paths(paths);
        watched.any(|monitored| monitored.health.state != PathState::Unchecked)
    }

    /// Returns why the first of these paths that is out is out.
    pub fn why_down(&self, paths: &[u16]) -> Option<String> {
        let down = self.monitored_paths(paths).find(|monitored| !monitored.health.admitted)?;
        down.why().map(|why| format!("no path to it is alive; the first: {why}"))
    }

    /// Returns the state of all paths, for `get backends`.
    pub fn status(&self, stats: &BTreeMap<u16, PathMonitorStats>) -> Vec<PathStatus> {
        let clock = Time::now();
        let statuses =
            self.paths.iter().map(|(&path, monitored @ MonitoredPath { monitor, health, probed, .. })| PathStatus {
                path,
                state: health.state,
                state_age_ms: (clock - health.since).as_millis() as u64,
                reason: monitored.why(),
                failures: health.falls,
                heartbeats: monitor.and_then(|monitor| stats.get(&monitor).copied()),
                services: monitored.services.status(),
                probe: probed.as_ref().map(|probed| probed.status()),
                passive_check: monitored.flows.status(self.monitor_config.sampling),
            });
        statuses.collect()
    }
}

impl PathChecks for Paths {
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
            if self.monitored_paths(&backend.paths).any(MonitoredPath::is_verified) {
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
