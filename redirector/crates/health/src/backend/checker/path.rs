//! One path, with the results of its checks.

use std::collections::BTreeSet;
use std::sync::Arc;

use redirector_dataplane::maps::paths::PathMaps;
use redirector_ebpf::abi::PATHS;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path_monitor::{NO_MONITOR, TrackedPath};
use redirector_node::path_health::path_state::{PathState, PathStateMachine, RecoveryPolicy};
use redirector_policy::backend::BackendId;
use redirector_policy::backend::check_result::{CheckResult, PathFault};
use redirector_policy::backend::down_cause::{CheckFailure, DownCause};
use redirector_tables::desired::DesiredTables;

use crate::backend::l4_check::ServiceResults;
use crate::backend::passive::Flows;
use crate::backend::probe::ProbeResults;

/// One path.
pub(super) struct MonitoredPath {
    /// Its backend and interface, for log lines.
    pub(super) name: String,
    pub(super) row: usize,
    pub(super) alive_epoch: u32,
    pub(super) monitor: Option<u16>,
    pub(super) interface: u8,
    pub(super) session: Option<usize>,
    /// Whether the BFD session has reported a state since the agent started.
    pub(super) session_has_reported: bool,
    pub(super) rules: RecoveryPolicy,
    pub(super) health: PathStateMachine,
    pub(super) backend: BackendId,
    /// All paths of that backend.
    pub(super) siblings: [u16; PATHS],
    pub(super) services: ServiceResults,
    /// The services that fail while the path is used.
    pub(super) closed: BTreeSet<u16>,
    pub(super) probed: Option<Arc<ProbeResults>>,
    /// Whether the probe goes the way of the packets. One to the backend's own address bypasses a tunnel.
    pub(super) probe_uses_path: bool,
    /// The results of both at the last observation.
    pub(super) seen_results: [CheckResult; 2],
    pub(super) flows: Flows,
}

/// Returns a path's name, such as `web/b1 by eth0`.
pub(super) fn name(desired: &DesiredTables, backend: u16, interface: u8) -> String {
    let name = |kind, id| desired.registry.name(kind, id).unwrap_or("?");
    let backend = name(kind::BACKEND, backend.into());
    let interface = name(kind::INTERFACE, u32::from(interface) + 1);
    format!("{backend} by {interface}")
}

impl MonitoredPath {
    /// Returns whether all L4 checks of its host time out.
    pub(super) fn is_host_unreachable(&self) -> bool {
        match self.services.result() {
            CheckResult::Healthy => false,
            CheckResult::Unhealthy => {
                self.services.failure().is_some_and(|failure| failure.cause == DownCause::Unreachable)
            }
            // After an agent restart, a host that was unreachable stays down until it responds to a check.
            CheckResult::Pending | CheckResult::Unknown => {
                !self.services.is_empty()
                    && !self.services.has_failure()
                    && self.health.is_out_for(PathFault::HostUnreachable)
            }
        }
    }

    /// Returns whether it is used, and all its checks have had their first result.
    pub(super) fn is_verified(&self) -> bool {
        let is_pending = self.services.is_pending() || self.probe_result() == CheckResult::Pending;
        self.health.admitted && !is_pending && !self.results().contains(&CheckResult::Unhealthy)
    }

    /// Returns why it is out.
    pub(super) fn down_cause(&self) -> DownCause {
        match self.health.state {
            // It responds, and only waits for the end of its hold-down.
            PathState::Recovering => DownCause::Unhealthy,
            _ => DownCause::of_path(self.health.why, self.failure().as_ref(), self.is_usable()),
        }
    }

    pub(super) fn probe_result(&self) -> CheckResult {
        self.probed.as_ref().map(|probe| probe.check_result()).unwrap_or_default()
    }

    /// Returns the result of its BFD session, given those of all sessions.
    pub(super) fn session(&self, results: &[CheckResult]) -> CheckResult {
        let Some(session) = self.session else { return CheckResult::Unknown };
        match results.get(session).copied().unwrap_or_default() {
            CheckResult::Unknown if !self.session_has_reported => CheckResult::Pending,
            result => result,
        }
    }

    /// Returns how many heartbeats in a row were answered. A path that has timed out stays out until some are.
    pub(super) fn streak(&self, maps: &PathMaps, time: u64) -> Option<u32> {
        let streak = maps.streak(self.monitor?, time);
        streak.or_else(|| self.health.is_out_for(PathFault::Unreachable).then_some(0))
    }

    /// Returns the results of the L4 checks and of the probe.
    pub(super) fn results(&self) -> [CheckResult; 2] {
        [self.services.result(), self.probe_result()]
    }

    /// Returns whether the last check succeeded that goes the way of the packets.
    pub(super) fn is_usable(&self) -> bool {
        let [services, probe] = self.results();
        services == CheckResult::Healthy || self.probe_uses_path && probe == CheckResult::Healthy
    }

    /// Returns whether only a new result, a passive check or the loss of a carrier can change its state.
    pub(super) fn is_steady(&self) -> bool {
        let is_healthy = !self.seen_results.contains(&CheckResult::Unhealthy)
            && !self.services.has_failure()
            && self.closed.is_empty();
        self.health.admitted && self.monitor.is_none() && is_healthy && self.session.is_none()
    }

    /// Returns whether it is out, and stays so until a check has another result.
    pub(super) fn awaits_new_result(&self) -> bool {
        let [services, probe] = self.seen_results;
        // Single services close after some time, and that can change why the path is out.
        let fails =
            services == CheckResult::Unhealthy || probe == CheckResult::Unhealthy && !self.services.has_failure();
        fails && self.health.state == PathState::Suspect
    }

    /// Returns why the path is out, or why it last was.
    pub(super) fn why(&self) -> Option<String> {
        let fault = self.health.why?;
        let detail = match fault {
            PathFault::PassiveCheckFails => self.flows.fault(),
            _ => self.failure().map(|failure| failure.to_string()),
        };
        Some(detail.map_or_else(|| fault.to_string(), |detail| format!("{fault}: {detail}")))
    }

    /// Returns how the check failed that took it out.
    pub(super) fn failure(&self) -> Option<CheckFailure> {
        match self.health.why? {
            PathFault::ProbesFail => self.probed.as_ref()?.failure(),
            PathFault::ServiceFails | PathFault::HostUnreachable => self.services.failure(),
            _ => None,
        }
    }
}

/// Returns the entry of a path in the timer's list. `down` are the interfaces without a carrier.
pub(super) fn tracked_path(path: u16, monitored: &MonitoredPath, down: &[u8]) -> TrackedPath {
    let has_no_carrier = down.contains(&monitored.interface);
    TrackedPath {
        path,
        monitor: monitored.monitor.unwrap_or(NO_MONITOR),
        has_no_carrier,
        alive_epoch: monitored.alive_epoch,
    }
}
