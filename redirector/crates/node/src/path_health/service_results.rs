//! The results of all L4 checks of a path. A path works while any of its services does.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::check_result::CheckResult;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_types::time::Time;

use super::shared_probe::SharedProbe;

/// If a host or its only server fails, its services fail within this time of each other.
const FAILURE_SPREAD: Duration = Duration::from_millis(300);

/// After an outage of a host or its path, its services respond again within this time of each other. The host resolves
/// this node's address for each IP version separately, and retries that once a second (RFC 4861, section 10).
const RECOVERY_SPREAD: Duration = Duration::from_millis(1300);

/// The results of a path's ports, each with its service's id. Empty for a path without L4 checks.
#[derive(Debug)]
pub struct ServiceResults<P>(pub Vec<(u16, Arc<P>)>);

impl<P> Default for ServiceResults<P> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<P: SharedProbe> ServiceResults<P> {
    fn with_result(&self, result: CheckResult) -> impl Iterator<Item = &(u16, Arc<P>)> {
        self.0.iter().filter(move |(_, port)| port.check_result() == result)
    }

    /// Returns whether the check of any port fails.
    pub(crate) fn has_failure(&self) -> bool {
        self.with_result(CheckResult::Unhealthy).next().is_some()
    }

    /// Returns whether some service has a port with this result, and no port that fails.
    fn has_open_service(&self, result: CheckResult) -> bool {
        let failed: BTreeSet<u16> = self.with_result(CheckResult::Unhealthy).map(|(service, _)| *service).collect();
        self.with_result(result).any(|(service, _)| !failed.contains(service))
    }

    /// Returns the result for the whole path.
    pub fn result(&self) -> CheckResult {
        if self.has_open_service(CheckResult::Healthy) {
            return CheckResult::Healthy;
        }
        if !self.has_failure() && !self.is_pending() {
            return CheckResult::Unknown;
        }
        if self.has_open_service(CheckResult::Pending) {
            return CheckResult::Pending;
        }
        // A service without a result may work, unless the host is unreachable.
        let is_reachable = self.failure().is_some_and(|failure| !failure.verdict.is_unreachable());
        if is_reachable && self.has_open_service(CheckResult::Unknown) {
            CheckResult::Unknown
        } else {
            CheckResult::Unhealthy
        }
    }

    /// Returns the services that fail while the host works. Leaves out a service that may only be the first to fail, or
    /// the last to recover, in an outage of the whole host. `before` is the previous result.
    pub fn closed(&self, before: &BTreeSet<u16>, now: Time) -> BTreeSet<u16> {
        let healthy_since = self.with_result(CheckResult::Healthy).map(|(_, other)| other.machine().since).min();
        let mut closed = BTreeSet::new();
        for (service, port) in self.with_result(CheckResult::Unhealthy) {
            let port = port.machine();
            let is_sure = match port.failure.as_ref().map(|failure| failure.verdict) {
                // An outage of the host must not reopen a port that its firewall drops.
                _ if before.contains(service) => true,
                // The whole host may have been unreachable. So the port must time out once more while the others
                // respond.
                Some(verdict) if verdict.is_timeout() => healthy_since.is_some_and(|since| {
                    let sure_at =
                        if port.since < since { since + RECOVERY_SPREAD } else { port.since + FAILURE_SPREAD };
                    sure_at <= port.failed_at
                }),
                _ => port.since + FAILURE_SPREAD <= now,
            };
            closed.extend(is_sure.then_some(*service));
        }
        closed
    }

    /// Returns when `service` last passed its check, if it fails. Otherwise, if the whole path fails, when any service
    /// last did.
    pub fn failed_after(&self, service: Option<u16>) -> Option<Time> {
        let own =
            self.0.iter().filter(|(id, _)| Some(*id) == service).filter_map(|(_, port)| port.failed_after()).min();
        let all = self.0.iter().filter_map(|(_, port)| port.failed_after()).max();
        own.or(all.filter(|_| self.result() == CheckResult::Unhealthy))
    }

    /// Returns whether the host has responded after this time. A refusal is a response too.
    pub(crate) fn have_response_after(&self, time: Time) -> bool {
        self.0.iter().any(|(_, port)| {
            let port = port.machine();
            let was_refused = port.failure.as_ref().is_some_and(|failure| failure.verdict.is_refusal());
            port.succeeded_at > time || (was_refused && port.failed_at > time)
        })
    }

    /// Returns whether there are no checks.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a first result is still to come.
    pub fn is_pending(&self) -> bool {
        self.with_result(CheckResult::Pending).next().is_some()
    }

    /// Returns the least severe of the current failures, or else a past one.
    pub fn failure(&self) -> Option<CheckFailure> {
        let present = self.with_result(CheckResult::Unhealthy).filter_map(|(_, port)| port.failure());
        let mildest = present.min_by_key(|failure| failure.verdict);
        let mut failure = mildest.or_else(|| self.0.iter().find_map(|(_, port)| port.failure()))?;
        // Another port responds, so the host is reachable, and its connections must not be reset.
        if failure.verdict.is_unreachable() && self.with_result(CheckResult::Healthy).next().is_some() {
            failure.verdict = BackendVerdict::NotReady(ServerState::Unhealthy);
        }
        Some(failure)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::{Deref, Range};
    use std::sync::Mutex;

    use redirector_config::L4CheckTiming;

    use super::*;
    use crate::path_health::host_check::new_machine;
    use crate::path_health::rise_fall::ProbeStateMachine;

    impl SharedProbe for Mutex<ProbeStateMachine> {
        fn machine(&self) -> impl Deref<Target = ProbeStateMachine> {
            self.lock().unwrap()
        }

        fn update(&self, change: impl FnOnce(&mut ProbeStateMachine)) {
            change(&mut self.lock().unwrap());
        }

        fn check_result(&self) -> CheckResult {
            self.machine().check_result
        }
    }

    /// Checks two services, which time out in these ranges of milliseconds. Returns the times at which either is closed.
    fn closed_at(outages: [Range<u64>; 2]) -> Vec<u64> {
        let port = || Arc::new(Mutex::new(new_machine(L4CheckTiming::DEFAULT, Time::ZERO)));
        let results = ServiceResults(vec![(1, port()), (2, port())]);
        let mut closed = BTreeSet::new();
        let mut times = Vec::new();
        for ms in (0..10_000).step_by(100) {
            let now = Time::from_millis(ms);
            for ((_, port), outage) in results.0.iter().zip(&outages) {
                let timeout = CheckFailure::new(BackendVerdict::Down, "no response".to_owned());
                port.update(|machine| {
                    machine.record_result(now, if outage.contains(&ms) { Err(timeout) } else { Ok(None) })
                });
            }
            closed = results.closed(&closed, now);
            times.extend((!closed.is_empty()).then_some(ms));
        }
        times
    }

    #[test]
    fn service_that_recovers_a_second_after_the_others_is_not_closed() {
        assert!(closed_at([1_000..5_000, 1_000..6_000]).is_empty());
        assert!(!closed_at([1_000..5_000, 1_000..7_000]).is_empty());
        assert!(!closed_at([0..0, 1_000..2_000]).is_empty());
    }

    #[test]
    fn closed_service_stays_closed_through_an_outage_of_its_host() {
        assert_eq!(closed_at([3_000..5_000, 1_000..8_000]), closed_at([0..0, 1_000..8_000]));
    }
}
