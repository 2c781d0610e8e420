//! One network path to a backend. It combines the results of the path's L4 checks, probe, heartbeats and passive check
//! into a verdict. A path is *out* while it is not marked alive.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use redirector_config::ProbeKind;
use redirector_ebpf::abi::PATHS;
use redirector_policy::backend::BackendId;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::check_result::{CheckResult, PathFault};
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_tables::desired::DesiredTables;
use redirector_types::time::Time;

use super::passive_check::{PassiveCheck, PassiveCheckStatus, Scope};
use super::path_state::{Observation, PathState, PathStateMachine};
use super::rise_fall::ProbeStateMachine;
use super::service_results::ServiceResults;
use super::shared_probe::SharedProbe;
use super::tracking::Tracking;

/// How badly a path fails. If none of a backend's paths is alive, packets take the one with the lowest severity.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Severity {
    has_no_carrier: bool,
    /// For each failed check, the worst first: whether it has timed out, and its verdict. Any response is better than a
    /// timeout, since it shows that the path carries packets.
    failures: Vec<(bool, BackendVerdict)>,
}

/// One path to a backend: its state, and the checks that decide it.
pub struct CheckedPath<P> {
    /// Whether it is used, and why not.
    pub health: PathStateMachine,
    /// The backend that the path leads to.
    pub backend: BackendId,
    /// All paths of that backend.
    pub siblings: [u16; PATHS],
    /// The results of its L4 checks.
    pub services: ServiceResults<P>,
    /// The services that fail while the path is used, or while others pass their L4 checks.
    pub closed: BTreeSet<u16>,
    /// As `closed`, but kept while the whole path fails.
    pub(super) closed_by_checks: BTreeSet<u16>,
    /// The results of its probe.
    pub probed: Option<Arc<P>>,
    /// Its backend and interface, for log lines.
    pub(super) name: String,
    pub(super) tracking: Tracking,
    pub(super) passive: PassiveCheck,
    /// Whether the probe takes the same path as the clients' packets. A probe to the backend's own address bypasses a
    /// tunnel.
    probe_uses_path: bool,
    /// Whether the probe uses UDP, where only the application responds, and not its host.
    has_udp_probe: bool,
    /// Whether the operator has taken its backend out of service.
    is_in_maintenance: bool,
    /// The results of L4 checks and probe at the last observation.
    pub(super) seen_results: [CheckResult; 2],
    /// How badly it failed at the last observation.
    pub(super) seen_severity: Severity,
}

impl<P: SharedProbe> CheckedPath<P> {
    /// Creates a path without checks. It must be marked alive.
    pub(super) fn new(name: String, tracking: Tracking, now: Time) -> Self {
        Self {
            health: PathStateMachine::new(now),
            backend: BackendId(0),
            siblings: Default::default(),
            services: ServiceResults::default(),
            closed: BTreeSet::new(),
            closed_by_checks: BTreeSet::new(),
            probed: None,
            name,
            tracking,
            passive: PassiveCheck::default(),
            probe_uses_path: false,
            has_udp_probe: false,
            is_in_maintenance: false,
            seen_results: [CheckResult::Unknown; 2],
            seen_severity: Severity::default(),
        }
    }

    /// Applies a configuration to the path with this id.
    pub(super) fn configure(&mut self, id: u16, backend: BackendId, desired: &DesiredTables) {
        let (Some(row), Some(watched)) = (desired.registry.paths.get(&id), desired.watched.get(&id)) else { return };
        self.backend = backend;
        self.passive.mode = watched.passive;
        self.siblings = desired.registry.backends.get(&backend.0).copied().unwrap_or_default().paths;
        self.probe_uses_path = !row.is_tunnel() || watched.probe.as_ref().is_some_and(|probe| probe.vips.is_some());
        self.has_udp_probe = watched.probe.as_ref().is_some_and(|target| {
            matches!(target.probe.request, ProbeKind::Udp { .. } | ProbeKind::Dns { .. } | ProbeKind::Sip { .. })
        });

        // Restarts during a drain must not count as flapping. The flag is still that of the previous configuration.
        if self.is_in_maintenance {
            self.forget_outages();
        }
        self.is_in_maintenance = desired.catalog.backends.get(&backend).is_some_and(|spec| !spec.admin.is_active());
    }

    /// Forgets its outages so far, so that they neither count as flapping nor lengthen a hold-down.
    pub(super) fn forget_outages(&mut self) {
        self.health.forget_failures();
        self.checks().for_each(|check| check.update(ProbeStateMachine::forget_outages));
    }

    /// Returns whether all L4 checks of its host time out.
    pub fn is_host_unreachable(&self) -> bool {
        match self.services.result() {
            CheckResult::Healthy => false,
            CheckResult::Unhealthy => self.services.failure().is_some_and(|failure| failure.verdict.is_unreachable()),
            // After an agent restart, a host that was unreachable stays down until it responds to a check.
            CheckResult::Pending | CheckResult::Unknown => {
                !self.services.is_empty()
                    && !self.services.has_failure()
                    && self.health.is_out_for(PathFault::HostUnreachable)
            }
        }
    }

    /// Returns whether the first result of any check is still to come.
    pub(super) fn is_pending(&self) -> bool {
        self.services.is_pending() || self.probe_result() == CheckResult::Pending
    }

    /// Returns whether it is used, and all its checks have had their first result.
    pub(super) fn is_verified(&self) -> bool {
        self.health.admitted && !self.is_pending() && !self.results().contains(&CheckResult::Unhealthy)
    }

    /// Returns how badly it fails. Missed heartbeats and a failed passive check each count as a check without any response.
    pub(super) fn severity(&self, seen: &Observation, now: Time) -> Severity {
        let failed = self.checks().filter(|check| check.check_result() == CheckResult::Unhealthy);
        let mut verdicts: Vec<BackendVerdict> = failed.filter_map(|check| check.machine().verdict()).collect();
        verdicts.extend(seen.is_timed_out.then_some(BackendVerdict::Down));
        verdicts.extend(self.passive.ejected(Scope::Path, now).next().map(|_| BackendVerdict::Down));

        let mut failures: Vec<_> = verdicts.into_iter().map(|verdict| (verdict.is_timeout(), verdict)).collect();
        failures.sort_unstable_by_key(|failure| Reverse(*failure));
        Severity { has_no_carrier: !seen.carrier, failures }
    }

    /// Returns whether it is out although its checks get responses, so that the fault is the server's.
    pub(super) fn is_out_for_server(&self) -> bool {
        let fails_check =
            self.health.is_out_for(PathFault::ServiceFails) || self.health.is_out_for(PathFault::ProbesFail);
        fails_check && self.failure().is_some_and(|failure| !failure.verdict.is_timeout())
    }

    /// Returns the verdict on a path that is out.
    pub(super) fn verdict(&self) -> BackendVerdict {
        // It responds, and only waits for the end of its hold-down.
        if self.health.state == PathState::Recovering {
            return BackendVerdict::NotReady(ServerState::Unhealthy);
        }
        // A restarted agent gets no result from a dead host that has only UDP services.
        if self.services.result() == CheckResult::Unknown && self.is_host_unreachable() {
            return BackendVerdict::Down;
        }
        let Some(CheckFailure { verdict, .. }) = self.failure() else { return self.verdict_without_result() };
        let only_probe_fails = self.health.why == Some(PathFault::ProbesFail) && self.carries_packets();
        // A frozen server accepts connections only until its listen queue is full.
        let has_stalled = self.probed.as_ref().is_some_and(|probe| probe.machine().stalls > 0);
        match verdict {
            // The flows of a frozen UDP server must move, but the TCP connections of its host may work.
            BackendVerdict::Down if only_probe_fails && (self.has_udp_probe || has_stalled) => {
                BackendVerdict::NotReady(ServerState::Stalled)
            }
            // A lost probe or a filtered port must not end the flows of a host that responds to its L4 checks.
            BackendVerdict::Down if only_probe_fails => BackendVerdict::NotReady(ServerState::Unhealthy),
            verdict => verdict.max(BackendVerdict::NotReady(ServerState::Unhealthy)),
        }
    }

    /// Returns the verdict if neither an L4 check nor a probe of this agent has taken it out.
    fn verdict_without_result(&self) -> BackendVerdict {
        match self.health.why {
            // A restarted agent knows only which check has failed. No connection may be reset before a new result.
            None | Some(PathFault::ProbesFail | PathFault::ServiceFails | PathFault::HostUnreachable) => {
                BackendVerdict::NotReady(ServerState::Unhealthy)
            }
            Some(PathFault::Unreachable) if self.carries_packets() => BackendVerdict::NotReady(ServerState::Stalled),
            Some(_) => BackendVerdict::Down,
        }
    }

    pub(super) fn probe_result(&self) -> CheckResult {
        self.probed.as_ref().map(|probe| probe.check_result()).unwrap_or_default()
    }

    /// Returns since when its probe has found the server at its limit.
    pub(super) fn busy_since(&self) -> Option<Time> {
        self.probed.as_ref()?.machine().busy_since
    }

    /// Returns the last failure of a check that flaps.
    pub(super) fn flapping_failure(&self) -> Option<CheckFailure> {
        self.checks().find(|check| check.machine().is_flapping)?.failure()
    }

    /// As [`Self::flapping_failure`], without the probe.
    pub(super) fn flapping_l4_failure(&self) -> Option<CheckFailure> {
        self.services.0.iter().find(|(_, check)| check.machine().is_flapping)?.1.failure()
    }

    /// Returns its L4 checks and its probe.
    pub(super) fn checks(&self) -> impl Iterator<Item = &Arc<P>> {
        self.services.0.iter().map(|(_, port)| port).chain(&self.probed)
    }

    /// Returns the results of the L4 checks and of the probe.
    pub(super) fn results(&self) -> [CheckResult; 2] {
        [self.services.result(), self.probe_result()]
    }

    /// Returns whether a check that takes the same path as the clients' packets is healthy.
    fn carries_packets(&self) -> bool {
        let [services, probe] = self.results();
        services == CheckResult::Healthy || (self.probe_uses_path && probe == CheckResult::Healthy)
    }

    /// Returns whether only a new result, a passive check or the loss of a carrier can change its state.
    pub(super) fn is_steady(&self) -> bool {
        let is_healthy = !self.seen_results.contains(&CheckResult::Unhealthy)
            && !self.services.has_failure()
            && self.closed.is_empty()
            && self.busy_since().is_none()
            && self.flapping_failure().is_none();
        // A missed heartbeat raises no event, so a path with heartbeats must be polled.
        self.health.admitted && is_healthy && self.tracking.monitor.is_none()
    }

    /// Returns whether it is out, and stays so until a check has another result.
    pub(super) fn awaits_new_result(&self) -> bool {
        let [services, probe] = self.seen_results;
        // Single services close after some time, and that can change why the path is out.
        let fails =
            services == CheckResult::Unhealthy || (probe == CheckResult::Unhealthy && !self.services.has_failure());
        // Missed heartbeats can still make another path the fallback.
        fails && self.health.state == PathState::Suspect && self.tracking.monitor.is_none()
    }

    /// Returns the id of its path monitor. `None` if it gets no heartbeats.
    pub fn monitor(&self) -> Option<u16> {
        self.tracking.monitor
    }

    /// Returns its passive check for `get backends`. `None` if that is off.
    pub fn passive_status(&self) -> Option<PassiveCheckStatus> {
        self.passive.status()
    }

    /// Returns why it is out, or why it last was.
    pub fn why(&self) -> Option<String> {
        let fault = self.health.why?;
        let detail = match fault {
            PathFault::PassiveCheckFails => self.passive.fault().map(|fault| fault.to_string()),
            _ => self.failure().map(|failure| failure.to_string()),
        };
        Some(detail.map_or_else(|| fault.to_string(), |detail| format!("{fault}: {detail}")))
    }

    /// Returns how the check failed that took it out.
    pub fn failure(&self) -> Option<CheckFailure> {
        match self.health.why? {
            PathFault::ProbesFail => self.probed.as_ref()?.failure(),
            PathFault::ServiceFails | PathFault::HostUnreachable => self.services.failure(),
            _ => None,
        }
    }
}
