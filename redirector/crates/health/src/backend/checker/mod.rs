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
use path::{KernelPaths, MonitoredPath, Tracking, name, tracked_path, why};
use redirector_base::boot::boot_id;
use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_config::Config;
use redirector_dataplane::maps::paths::PathMaps;
use redirector_ebpf::tables::path_monitor::{MONITORS, PathMonitorConfig, TrackedPath};
use redirector_node::heartbeats::{REPLY_TIMEOUT_DIVISOR, REPLY_TIMEOUT_MIN};
use redirector_node::path_health::backends::PathChecks;
use redirector_node::path_health::monitor_ids;
use redirector_node::path_health::passive::TICK;
use redirector_node::path_health::path_set::PathSet;
use redirector_node::path_health::path_state::{PathState, RecoveryPolicy};
use redirector_policy::backend::check_result::PathFault;
use redirector_policy::backend::findings::CheckResults;
use redirector_policy::backend::{BackendId, BackendPolicy};
use redirector_tables::desired::{DesiredTables, PathMonitor};
use redirector_types::time::Time;
use status::PathStatus;

use super::l4_check::L4Checker;
use super::passive;
use super::passive::{CheckedPaths, Flows};
use super::probe;
use super::probe::{ProbeResults, Prober};
use crate::heartbeat::{MonitorTarget, PathMonitorPlan, PathMonitorStats};

/// Limit for the heartbeats of all path monitors together, per second. With more monitors, each interval gets longer.
const MAX_HEARTBEATS_PER_SECOND: u64 = 50_000;

/// All paths of this node.
pub struct Paths {
    maps: PathMaps,
    states: PathSet<ProbeResults, Tracking>,
    /// What the paths were last configured from.
    input: Option<PathsInput>,
    /// Paths in the maps of an earlier agent, with their row in the timer's list. Used by the first `configure`.
    previous: BTreeMap<u16, (usize, TrackedPath)>,
    /// Ids of the path monitors. A monitor keeps its id while it is used.
    monitors: HashMap<PathMonitor, u16>,
    /// Interfaces without a carrier.
    without_carrier: Vec<u8>,
    prober: Prober,
    l4_checker: L4Checker,
    monitor_config: PathMonitorConfig,
    /// Time of the last passive check.
    checked_at: Time,
    checked: CheckedPaths,
    without_large_pings: BTreeSet<BackendId>,
    /// The only paths of the backends that new flows avoid because of the passive check, or that are on trial.
    avoided: Vec<u16>,
}

impl Paths {
    /// Creates a checker for the maps that are pinned in `directory`.
    ///
    /// # Errors
    /// If a map cannot be opened.
    pub fn open(directory: &FilePath) -> Result<Self> {
        let maps = PathMaps::open(directory)?;
        let rows = (0..maps.rows()).map(|row| (row, maps.tracked_path(row)));
        let previous = rows
            .filter(|(_, previous)| previous.path != 0)
            .map(|(row, previous)| (previous.path, (row, previous)))
            .collect();
        Ok(Self {
            maps,
            states: PathSet::default(),
            input: None,
            previous,
            monitors: HashMap::new(),
            without_carrier: Vec::new(),
            prober: Prober::new(directory),
            l4_checker: L4Checker::new(directory),
            monitor_config: PathMonitorConfig::default(),
            checked_at: Time::ZERO,
            checked: CheckedPaths::default(),
            without_large_pings: BTreeSet::new(),
            avoided: Vec::new(),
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
        let probed = self.prober.configure(targets.collect()).context("probes")?;
        let services = desired.watched.iter().filter_map(|(&id, watched)| Some((id, watched.services.as_ref()?)));
        let mut checked = self.l4_checker.configure(services)?;
        for (_, monitored) in self.states.paths.extract_if(.., |id, _| !desired.watched.contains_key(id)) {
            self.maps.set_tracked_path(monitored.tracking.row, TrackedPath::default());
        }
        let path_ranks = passive::path_ranks(desired);
        let free: Vec<usize> = (0..self.maps.rows()).filter(|row| self.maps.tracked_path(*row).path == 0).collect();
        let mut free = free.into_iter();
        for (&id, watched) in desired.watched.iter() {
            let Some(path_rank) = path_ranks.get(&id) else { continue };
            let flows = Flows::new(&self.maps, id, *path_rank, watched.passive, clock);
            let monitor = watched.monitor.as_ref().and_then(|monitor| self.monitors.get(monitor).copied());
            let Some(row) = desired.registry.paths.get(&id) else { continue };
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
            let mut monitored = match self.states.paths.remove(&id) {
                Some(mut monitored) => {
                    monitored.tracking.monitor = monitor;
                    monitored.tracking.flows.configure(flows);
                    monitored
                }
                None => {
                    let old_row = previous.get(&id).map(|(row, _)| *row);
                    let tracking = Tracking {
                        name: name(desired, path_rank.0, row.interface),
                        row: old_row.or_else(|| free.next()).context("the table of tracked paths is full")?,
                        alive_epoch: 0,
                        monitor,
                        interface: row.interface,
                        flows,
                    };
                    let mut monitored = MonitoredPath::new(tracking, clock);
                    self.adopt(id, &mut monitored, old_row.is_some(), clock);
                    monitored
                }
            };
            monitored.configure(id, BackendId(path_rank.0), desired, monitor.is_some());
            monitored.services = checked.remove(&id).unwrap_or_default();
            monitored.probed = probed.get(&id).cloned();
            self.maps.set_tracked_path(monitored.tracking.row, tracked_path(id, &monitored, &self.without_carrier));
            self.states.paths.insert(id, monitored);
        }
        let rows = self.states.paths.values().map(|monitored| monitored.tracking.row as u32 + 1).max().unwrap_or(0);
        self.checked =
            CheckedPaths::of(self.states.paths.iter().map(|(&id, monitored)| (id, &monitored.tracking.flows)));
        let sampling = if self.checked.is_empty() { 0 } else { self.monitor_config.sampling.max(1) };
        self.monitor_config = PathMonitorConfig { key: key.0, paths: rows, key_id: key.1, sampling, pad: [0; 2] };
        self.maps.set_monitor_config(&self.monitor_config).context("paths")?;
        self.states.handle_configuration();
        let ends = ends.into_values().collect();
        self.input = Some(input);
        Ok(Some(PathMonitorPlan { node: config.node.id, cluster: config.cluster.id, boot_id: boot_id(), key, ends }))
    }

    /// Sets whether this node's own link seems to lose frames. L4 checks then need more timeouts to fail.
    pub fn set_lossy_link(&self, is_lossy: bool) {
        self.l4_checker.set_lossy_link(is_lossy);
    }

    /// Sets the backends that have stopped answering large pings.
    pub fn set_without_large_pings(&mut self, backends: BTreeSet<BackendId>) {
        self.without_large_pings = backends;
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
            monitored.tracking.alive_epoch = self.maps.next_alive_epoch(id, 0);
            return;
        }
        monitored.tracking.alive_epoch = self.maps.tracked_path(monitored.tracking.row).alive_epoch;
        if monitored.tracking.alive_epoch == 0 || latch.alive_epoch.load() == u64::from(monitored.tracking.alive_epoch)
        {
            let answered =
                monitored.tracking.monitor.is_some_and(|monitor| self.maps.monitor_rx(monitor).answered.load() != 0);
            let why = PathFault::from_number(latch.why.load()).or(answered.then_some(PathFault::Unreachable));
            monitored.health.adopt_down(clock, &RecoveryPolicy::STANDARD, why);
        }
    }

    /// Records whether an interface has a carrier.
    pub fn set_carrier(&mut self, interface: u8, carrier: bool) {
        self.without_carrier.retain(|other| *other != interface);
        if !carrier {
            self.without_carrier.push(interface);
        }
        self.states.schedule_full_pass();
        for (&id, monitored) in
            self.states.paths.iter().filter(|(_, monitored)| monitored.tracking.interface == interface)
        {
            self.maps.set_tracked_path(monitored.tracking.row, tracked_path(id, monitored, &self.without_carrier));
        }
    }

    /// Updates the state of the paths and their alive bits.
    pub fn step(&mut self) {
        let clock = Time::now();
        self.run_passive_checks(clock);
        let mut host = KernelPaths { maps: &self.maps, without_carrier: &self.without_carrier };
        self.states.step(&mut host, probe::changes(), clock);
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
            if let Some(monitored) = self.states.paths.get_mut(id) {
                monitored.tracking.flows.tick(&self.maps, &mut pools);
            }
        }
        for id in &active {
            if let Some(monitored) = self.states.paths.get_mut(id) {
                let fails_active_check =
                    !monitored.health.admitted && !monitored.health.is_out_for(PathFault::PassiveCheckFails);
                if fails_active_check
                    || !monitored.closed.is_empty()
                    || self.without_large_pings.contains(&monitored.backend)
                {
                    monitored.tracking.flows.note_outage(clock);
                }
                monitored.tracking.flows.evaluate(&monitored.tracking.name, &pools, clock);
            }
        }
        self.avoid_outliers(&active, clock);
        self.eject_paths(&active, clock);
        let evaluated = active.iter().filter_map(|id| Some((*id, &self.states.paths.get(id)?.tracking.flows)));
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

    /// Takes out the paths on which flows fail, if their backends have a better one.
    fn eject_paths(&mut self, active: &[u16], clock: Time) {
        let is_eligible = |path: u16| {
            self.states
                .paths
                .get(&path)
                .is_some_and(|monitored| monitored.health.admitted && monitored.tracking.flows.complaint().is_none())
        };
        let should_eject =
            |monitored: &MonitoredPath| monitored.health.admitted && monitored.tracking.flows.should_eject(is_eligible);
        let ejected: Vec<u16> =
            active.iter().copied().filter(|id| self.states.paths.get(id).is_some_and(should_eject)).collect();
        for id in &ejected {
            if let Some(monitored) = self.states.paths.get_mut(id) {
                monitored.tracking.flows.eject(clock);
            }
        }
        if !ejected.is_empty() {
            self.states.schedule_full_pass();
        }
    }

    /// Lets new flows avoid a backend on which they fail, while they work on another one of its pool.
    fn avoid_outliers(&mut self, active: &[u16], now: Time) {
        let paths = &mut self.states.paths;
        self.avoided.retain(|id| paths.get(id).is_some_and(|path| path.tracking.flows.why_avoided(now).is_some()));
        let mut pools: BTreeSet<u16> =
            active.iter().filter_map(|id| paths.get(id)?.tracking.flows.working_pool()).collect();
        // A client can fake this fault, so it must not cost a pool more than one backend.
        for flows in self.avoided.iter().map(|id| &paths[id].tracking.flows).filter(|flows| flows.is_avoided(now)) {
            pools.remove(&flows.pool());
        }
        for id in active {
            let Some(Tracking { flows, name, .. }) = paths.get_mut(id).map(|path| &mut path.tracking) else { continue };
            if flows.may_avoid_backend() && pools.remove(&flows.pool()) {
                tracing::warn!(path = name, "new flows avoid this backend until its next trial");
                flows.eject(now);
                self.avoided.retain(|other| other != id);
                self.avoided.push(*id);
            }
        }
    }

    /// Returns why a service fails on these paths, while others work.
    pub fn why_closed(&self, paths: &[u16]) -> Option<String> {
        let failure = self.states.with_ids(paths).find(|monitored| !monitored.closed.is_empty())?.services.failure()?;
        Some(format!("only its other services use it: {failure}"))
    }

    /// Returns whether a check has found any of these paths alive.
    pub fn have_answered(&self, paths: &[u16]) -> bool {
        let mut watched = self.states.with_ids(paths);
        watched.any(|monitored| monitored.health.state != PathState::Unchecked)
    }

    /// Returns why the first of these paths that is out is out.
    pub fn why_down(&self, paths: &[u16]) -> Option<String> {
        let down = self.states.with_ids(paths).find(|monitored| !monitored.health.admitted)?;
        why(down).map(|why| format!("no path to it is alive; the first: {why}"))
    }

    /// Returns the state of all paths, for `get backends`.
    pub fn status(&self, stats: &BTreeMap<u16, PathMonitorStats>) -> Vec<PathStatus> {
        let clock = Time::now();
        let statuses =
            self.states.paths.iter().map(|(&path, monitored @ MonitoredPath { tracking, health, probed, .. })| {
                PathStatus {
                    path,
                    state: health.state,
                    state_age_ms: (clock - health.since).as_millis() as u64,
                    reason: why(monitored),
                    failures: health.falls,
                    heartbeats: tracking.monitor.and_then(|monitor| stats.get(&monitor).copied()),
                    services: status::of_services(&monitored.services),
                    probe: probed.as_ref().map(|probed| probed.status()),
                    passive_check: tracking.flows.status(self.monitor_config.sampling),
                }
            });
        statuses.collect()
    }
}

impl PathChecks for Paths {
    fn results(&self, desired: &DesiredTables, policy: &BackendPolicy) -> CheckResults {
        let mut results = self.states.results(desired, policy);
        results.without_large_pings.clone_from(&self.without_large_pings);
        let is_avoided = |path: &&MonitoredPath| path.health.admitted && path.tracking.flows.is_avoided(Time::now());
        results
            .behind_faulty_links
            .extend(self.states.with_ids(&self.avoided).filter(is_avoided).map(|path| path.backend));
        results
    }

    fn changes(&self) -> u64 {
        self.states.changes()
    }
}
