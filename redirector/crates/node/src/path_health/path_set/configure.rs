//! Applies a configuration to the paths and their monitors, and adopts the states that an earlier agent has left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use redirector_config::{Config, PassiveCheckMode};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::kind::{NAT, SNAT};
use redirector_ebpf::tables::path_monitor::{MONITORS, PathMonitorConfig, TrackedPath};
use redirector_policy::backend::check_result::PathFault;
use redirector_policy::backend::{BackendId, ServiceId};
use redirector_tables::desired::DesiredTables;
use redirector_tables::paths::PathTables;
use redirector_types::time::Time;

use super::PathSet;
use crate::heartbeats::reply_timeout;
use crate::path_health::checked_path::CheckedPath;
use crate::path_health::monitor_ids;
use crate::path_health::monitor_plan::{MonitorTarget, PathMonitorPlan};
use crate::path_health::passive_check::replies::ReplyRoute;
use crate::path_health::service_results::ServiceResults;
use crate::path_health::shared_probe::SharedProbe;
use crate::path_health::tracking::Tracking;

/// Limit for the heartbeats of all path monitors together, per second. With more monitors, each interval gets longer.
const MAX_HEARTBEATS_PER_SECOND: u64 = 50_000;

/// The results of the checks that the caller runs, by path id.
pub struct RunningChecks<P> {
    /// Those of the L4 checks.
    pub services: BTreeMap<u16, ServiceResults<P>>,
    /// Those of the probes.
    pub probes: BTreeMap<u16, Arc<P>>,
}

impl<P: SharedProbe, M: PathTables> PathSet<P, M> {
    /// Applies a configuration, and returns the plan for heartbeats. Paths that stay keep their states.
    pub fn configure(
        &mut self,
        config: &Config,
        desired: &DesiredTables,
        checks: RunningChecks<P>,
        now: Time,
    ) -> Result<PathMonitorPlan> {
        self.remove_unwatched(desired);
        self.assign_monitor_ids(desired);
        let ends = self.configure_monitors(desired);
        self.configure_paths(desired, checks, now)?;

        let (key, key_id) = config.cluster.path_heartbeat_key.map_or(([0; 2], 0), |key| (key.words(), key.number()));
        let rows = self.paths.values().map(|path| path.tracking.row as u32 + 1).max().unwrap_or(0);
        self.monitor_config = PathMonitorConfig { key, paths: rows, key_id, pad: [0; 3] };
        self.maps.set_monitor_config(&self.monitor_config).context("paths")?;

        self.needs_full_pass = true;
        // Paths that an earlier agent left down must count as failures even before the first step.
        self.classify_paths();
        Ok(PathMonitorPlan {
            node: config.node.id,
            cluster: config.cluster.id,
            boot_id: self.boot_id,
            key: (key, key_id),
            ends,
        })
    }

    fn remove_unwatched(&mut self, desired: &DesiredTables) {
        for (_, row) in self.inherited_rows.extract_if(.., |id, _| !desired.watched.contains_key(id)) {
            self.maps.set_tracked_path(row, TrackedPath::default());
        }
        for (_, path) in self.paths.extract_if(.., |id, _| !desired.watched.contains_key(id)) {
            self.maps.set_tracked_path(path.tracking.row, TrackedPath::default());
        }
    }

    /// Writes the timing of each path monitor, and returns their targets.
    fn configure_monitors(&self, desired: &DesiredTables) -> Vec<MonitorTarget> {
        let timings = monitor_ids::timings(desired.watched.values());
        let min_interval = 1_000_000_000 * self.monitors.len() as u64 / MAX_HEARTBEATS_PER_SECOND;
        let mut ends = Vec::new();
        for (monitor, &number) in &self.monitors {
            let Some(timing) = timings.get(monitor) else { continue };
            let interface = desired.interfaces[usize::from(monitor.path.interface)];
            let interval = (timing.interval.as_nanos() as u64).max(min_interval);
            self.set_timing(number, interval, timing.multiplier);
            ends.push(MonitorTarget {
                number,
                monitor: monitor.clone(),
                interface: interface.ifindex,
                mac: interface.mac,
                interval,
            });
        }
        ends.sort_by_key(|end| end.number);
        ends
    }

    /// Writes a path monitor's interval, in ns, and what follows from it to the maps.
    fn set_timing(&self, monitor: u16, interval: u64, multiplier: u32) {
        let tx = self.maps.monitor_tx(monitor);
        tx.interval.store(interval);
        tx.reply_timeout_ns.store(reply_timeout(Duration::from_nanos(interval)).as_nanos() as u64);
        tx.multiplier.store(multiplier.into());
    }

    /// Assigns ids to path monitors. A monitor of an earlier agent keeps its id and its replies, so that a target that
    /// has since become unreachable is detected. A reused id loses the replies of its previous monitor.
    fn assign_monitor_ids(&mut self, desired: &DesiredTables) {
        let mut assigned = BTreeSet::new();
        let inherited = self.inherited_rows.values().map(|row| self.maps.tracked_path(*row));
        for previous in inherited.filter(|previous| usize::from(previous.monitor) < MONITORS) {
            let monitor = desired.watched.get(&previous.path).and_then(|watched| watched.monitor.as_ref());
            if let Some(monitor) = monitor.filter(|monitor| !self.monitors.contains_key(monitor))
                && assigned.insert(previous.monitor)
            {
                self.monitors.insert(monitor.clone(), previous.monitor);
            }
        }
        let used = desired.watched.values().filter_map(|watched| watched.monitor.as_ref());
        let ids = monitor_ids::assign(&self.monitors, used);
        ids.new.into_iter().for_each(|number| self.maps.monitor_rx(number).answered.store(0));
        self.monitors = ids.by_monitor;
        if ids.unassigned != 0 {
            tracing::warn!(
                next_hops_and_tunnels = ids.unassigned,
                "no heartbeats for these next hops and tunnels, the limit is {MONITORS}: use [pool.probe] for their \
                 pools"
            );
        }
    }

    fn configure_paths(&mut self, desired: &DesiredTables, mut checks: RunningChecks<P>, now: Time) -> Result<()> {
        let ranks = path_ranks(desired);
        let nat_services = nat_services(desired);
        let udp_services = desired.catalog.services.iter().filter(|(_, service)| !service.is_tcp);
        self.passive.udp_services = udp_services.map(|(id, _)| *id).collect();
        self.passive.checked.clear();
        self.passive.nat_paths.clear();
        let mut free_rows = (0..self.maps.rows()).filter(|row| self.maps.tracked_path(*row).path == 0);
        for (&id, watched) in desired.watched.iter() {
            let (Some(&(backend, rank)), Some(entry)) = (ranks.get(&id), desired.registry.paths.get(&id)) else {
                continue;
            };
            let monitor = watched.monitor.as_ref().and_then(|monitor| self.monitors.get(monitor).copied());
            let mut path = if let Some(mut path) = self.paths.remove(&id) {
                path.tracking.monitor = monitor;
                path
            } else {
                let row = self.inherited_rows.remove(&id).or_else(|| free_rows.next());
                let row = row.context("the table of tracked paths is full")?;
                let interface = entry.interface;
                let tracking = Tracking { path: id, row, alive_epoch: 0, monitor, interface, is_bypassed: false };
                let mut path = CheckedPath::new(name(desired, backend, interface), tracking, now);
                self.adopt(&mut path, now);
                path
            };

            path.configure(id, BackendId(backend), desired);
            path.passive.replies.route =
                reply_route(entry.kind, nat_services.get(&backend), &self.passive.udp_services);
            path.services = checks.services.remove(&id).unwrap_or_default();
            path.probed = checks.probes.remove(&id);
            path.tracking.write(&self.maps, &self.without_carrier);
            self.paths.insert(id, path);
            if watched.passive != PassiveCheckMode::Off {
                self.passive.checked.insert((backend, rank), id);
                self.passive.nat_paths.extend((entry.kind == NAT).then_some(id));
            }
        }
        Ok(())
    }

    /// Sets the state of a path that is new to this agent. If an earlier agent left it in the maps, its state is kept.
    fn adopt(&self, CheckedPath { tracking, health, .. }: &mut CheckedPath<P>, now: Time) {
        let latch = self.maps.latch(tracking.path);
        let in_maps = self.maps.tracked_path(tracking.row);
        if in_maps.path != tracking.path {
            latch.why.store(0);
            tracking.alive_epoch = self.maps.next_alive_epoch(tracking.path, 0);
            return;
        }

        tracking.alive_epoch = in_maps.alive_epoch;
        tracking.is_bypassed = in_maps.is_bypassed;
        if !tracking.is_on(&self.maps) {
            // The timer records no reason, and suspects only a path that has answered before.
            let has_answered =
                tracking.monitor.is_some_and(|monitor| self.maps.monitor_rx(monitor).answered.load() != 0);
            let why = PathFault::from_number(latch.why.load()).or(has_answered.then_some(PathFault::Unreachable));
            health.adopt_down(now, why);
        }
    }
}

/// Returns the backend of each path, and the path's rank there.
fn path_ranks(desired: &DesiredTables) -> BTreeMap<u16, (u16, u8)> {
    let mut ranks = BTreeMap::new();
    for (&id, backend) in desired.registry.backends.iter() {
        for (rank, path) in (0..).zip(backend.paths).filter(|(_, path)| *path != 0) {
            ranks.insert(path, (id, rank));
        }
    }
    ranks
}

/// Returns the services of each backend in mode `nat`.
fn nat_services(desired: &DesiredTables) -> BTreeMap<u16, BTreeSet<ServiceId>> {
    let mut services: BTreeMap<u16, BTreeSet<_>> = BTreeMap::new();
    for source in desired.nat_sources.values() {
        services.entry(source.backend).or_default().insert(ServiceId(source.service));
    }
    services
}

fn reply_route(path_kind: u8, services: Option<&BTreeSet<ServiceId>>, udp: &BTreeSet<ServiceId>) -> ReplyRoute {
    match path_kind {
        NAT if services.is_some_and(|all| all.len() == 1 && all.is_subset(udp)) => ReplyRoute::GatewayOfOneUdpService,
        NAT => ReplyRoute::Gateway,
        SNAT => ReplyRoute::SameNode,
        _ => ReplyRoute::Direct,
    }
}

/// Returns a path's name, such as `web/b1 by eth0`.
fn name(desired: &DesiredTables, backend: u16, interface: u8) -> String {
    let backend = desired.registry.name(kind::BACKEND, backend.into()).unwrap_or("?");
    let interface = desired.registry.name(kind::INTERFACE, u32::from(interface) + 1).unwrap_or("?");
    format!("{backend} by {interface}")
}
