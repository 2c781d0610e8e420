//! The agent's side of a path: its row in the timer's list, its heartbeats and its passive check.

use redirector_dataplane::maps::paths::PathMaps;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path_monitor::{NO_MONITOR, TrackedPath};
use redirector_node::path_health::checked_path::CheckedPath;
use redirector_node::path_health::path_set::{PathChange, PathHost, PathSignals};
use redirector_node::path_health::path_state::{PathAction, PathState};
use redirector_policy::backend::check_result::PathFault;
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;

use crate::backend::passive::Flows;
use crate::backend::probe::ProbeResults;

/// One path.
pub(super) type MonitoredPath = CheckedPath<ProbeResults, Tracking>;

/// What the agent knows of a path, besides its L4 checks and its probe.
pub(super) struct Tracking {
    /// Its backend and interface, for log lines.
    pub(super) name: String,
    pub(super) row: usize,
    pub(super) alive_epoch: u32,
    pub(super) monitor: Option<u16>,
    pub(super) interface: u8,
    pub(super) flows: Flows,
}

/// Connects the states of paths to the kernel's maps.
pub(super) struct KernelPaths<'a> {
    pub(super) maps: &'a PathMaps,
    pub(super) without_carrier: &'a [u8],
}

impl PathHost<ProbeResults, Tracking> for KernelPaths<'_> {
    fn signals(&self, id: u16, path: &Tracking, is_used: impl Fn(u16) -> bool, now: Time) -> PathSignals {
        let time = now.as_nanos();
        PathSignals {
            on: path.alive_epoch != 0 && self.maps.latch(id).alive_epoch.load() != u64::from(path.alive_epoch),
            carrier: !self.without_carrier.contains(&path.interface),
            has_monitor: path.monitor.is_some(),
            streak: path.monitor.and_then(|monitor| self.maps.streak(monitor, time)),
            is_timed_out: path.monitor.is_some_and(|monitor| self.maps.is_timed_out(monitor, time)),
            is_ejected: path.flows.is_ejected(now, &is_used),
            is_needed: path.flows.has_no_other_path(&is_used),
        }
    }

    fn apply(&mut self, id: u16, monitored: &mut MonitoredPath, change: PathChange) {
        let alive_epoch = &mut monitored.tracking.alive_epoch;
        match change.action {
            Some(PathAction::MarkAlive) => *alive_epoch = self.maps.next_alive_epoch(id, *alive_epoch),
            Some(PathAction::ClearAlive) => *alive_epoch = 0,
            None => {}
        }
        let fault = monitored.health.why.filter(|_| !monitored.health.admitted);
        self.maps.latch(id).why.store(fault.map_or(0, |fault| fault as u64));

        // A first success is not logged: a large site has tens of thousands.
        let before = change.state_before;
        let after = monitored.health.state;
        if after != before && (before, after) != (PathState::Unchecked, PathState::Alive) {
            self.maps.set_tracked_path(monitored.tracking.row, tracked_path(id, monitored, self.without_carrier));
            let why = why(monitored);
            tracing::info!(path = monitored.tracking.name, from = ?before, to = ?after, why, "path state changed");
        }
    }
}

/// Returns a path's name, such as `web/b1 by eth0`.
pub(super) fn name(desired: &DesiredTables, backend: u16, interface: u8) -> String {
    let name = |kind, id| desired.registry.name(kind, id).unwrap_or("?");
    let backend = name(kind::BACKEND, backend.into());
    let interface = name(kind::INTERFACE, u32::from(interface) + 1);
    format!("{backend} by {interface}")
}

/// Returns why a path is out, or why it last was.
pub(super) fn why(monitored: &MonitoredPath) -> Option<String> {
    let fault = monitored.health.why?;
    let detail = match fault {
        PathFault::PassiveCheckFails => monitored.tracking.flows.fault(),
        _ => monitored.failure().map(|failure| failure.to_string()),
    };
    Some(detail.map_or_else(|| fault.to_string(), |detail| format!("{fault}: {detail}")))
}

/// Returns the entry of a path in the timer's list. `down` are the interfaces without a carrier.
pub(super) fn tracked_path(path: u16, monitored: &MonitoredPath, down: &[u8]) -> TrackedPath {
    let has_no_carrier = down.contains(&monitored.tracking.interface);
    TrackedPath {
        path,
        monitor: monitored.tracking.monitor.unwrap_or(NO_MONITOR),
        has_no_carrier,
        alive_epoch: monitored.tracking.alive_epoch,
    }
}
