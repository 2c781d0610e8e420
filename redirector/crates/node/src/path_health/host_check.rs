//! Schedules and evaluates the L4 checks of one backend host: a state machine without sockets and clocks.
//!
//! Each service is checked once per interval, and more often while its result is changing. A host with thousands of
//! services has a long interval, but two rules detect its death as fast as any other:
//!
//! - An unexpected result makes some other services due at once.
//! - If several services time out and the host sends no response in between, all of them have failed.
//!
//! A server with a full listen queue drops SYNs, and so looks like a dead host. But its connections must not be reset. So
//! while a service times out, a *control request* goes to a closed port at the same address, which a live host refuses.
//! A firewall may drop that too, so a host in the same segment is also asked by ARP or ND.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use redirector_config::L4CheckTiming;
use redirector_policy::backend::check_failure::CheckFailure;
use redirector_policy::backend::check_result::CheckResult;
use redirector_policy::backend::verdict::{BackendVerdict, ServerState};
use redirector_tables::desired::checks::{CheckedService, DISCARD, Expected};
use redirector_types::time::Time;

use super::rise_fall::{ProbeStateMachine, Rules};
use super::shared_probe::SharedProbe;

/// Hosts rate-limit ICMP errors to one per second and address. So closed UDP ports are checked in turn, at this pace.
const ICMP_PACE: Duration = Duration::from_millis(1100);

/// How long an ICMP error about a closed UDP port counts.
const DATAGRAM_REFUSED: Duration = Duration::from_millis(2500);

/// Least time between two regular checks of a host: 200 per second.
const HOST_PACE: Duration = Duration::from_millis(5);

/// Least time between two control requests for a service. Two of them fit into the time before connections are reset.
const CONTROL_PACE: Duration = Duration::from_secs(2);

/// The first control request is sent with this unanswered request, so that its result is in when the service fails.
const CONTROL_FROM: u8 = 3;

/// Successes after which an unhealthy service is healthy.
const RISE: u32 = 2;

/// Most services that an unexpected result makes due at once.
const EXPEDITED_MAX: usize = 16;

/// Number of services that must time out until the whole host counts as unreachable.
const UNREACHABLE_SERVICES: usize = 4;

/// Requests without any response after which a service is unreachable. The last one may still be on its way.
const MISSED_REQUESTS: u8 = 4;

/// Most timeouts in a row that are blamed on this node's own lossy link. Even at 50 % loss each way, more are rare.
const LOSSY_TIMEOUTS: u8 = 20;

/// How this node itself loses requests or responses. It must not blame a backend for that.
#[derive(Clone, Copy, Debug)]
pub struct OwnLoss {
    /// When its sockets last dropped packets.
    pub dropped_at: Option<Time>,
    /// Whether its link seems to lose frames.
    pub is_link_lossy: bool,
}

impl OwnLoss {
    fn explains_timeout<P>(self, service: &Service<P>) -> bool {
        self.dropped_at >= Some(service.sent) || (self.is_link_lossy && service.unanswered <= LOSSY_TIMEOUTS)
    }
}

/// The results of a host's services.
pub type HostResults<P> = BTreeMap<CheckedService, Arc<P>>;

/// The state of a host's checks.
#[derive(Debug)]
pub struct HostCheck<P> {
    /// In the order of [`CheckedService`].
    services: Vec<Service<P>>,
    /// When to act next for each service.
    schedule: BTreeSet<(Time, usize)>,
    timing: L4CheckTiming,
    /// Time between two checks of a service while its result is sure.
    interval: Duration,
    /// Whether the host can be asked by ARP or ND.
    is_neighbour: bool,
    neighbour_answered_at: Time,
    answered_at: Time,
    /// When other services were last made due.
    expedited_at: Time,
    /// Services that have timed out since the host's last response.
    unreachable_services: usize,
    /// The control request to send next.
    control: Option<CheckedService>,
}

/// A request to send.
#[derive(Clone, Copy, Debug)]
pub struct DueCheck {
    /// The service to ask.
    pub service: CheckedService,
    /// Whether to ask by ARP or ND too.
    pub asks_neighbour: bool,
}

/// What a response says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ResponseKind {
    /// The port accepts the connection.
    Accepted,
    /// The port is closed, or a firewall rejects the connection.
    Refused,
    /// The UDP port is closed.
    DatagramRefused,
}

/// Why a check fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    ConnectionRefused,
    PortUnreachable,
    NoResponse,
    OnlyHostResponds,
    OnlyNeighbourResponds,
    NoNeighbour,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ConnectionRefused => "connection refused",
            Self::PortUnreachable => "port unreachable",
            Self::NoResponse => "no response",
            Self::OnlyHostResponds => "no response, but its host responds",
            Self::OnlyNeighbourResponds => "no response, but its host answers ARP or ND",
            Self::NoNeighbour => "its host does not answer ARP or ND",
        })
    }
}

#[derive(Debug)]
struct Service<P> {
    checked: CheckedService,
    results: Arc<P>,
    due: Time,
    /// Its regular checks are due a whole number of intervals after this time.
    phase: Time,
    /// When the last request was sent.
    sent: Time,
    /// Whether that request has no result yet.
    is_pending: bool,
    /// When its host last responded to a SYN.
    answered_at: Option<Time>,
    /// When its host last said that the UDP port is closed. `None` while the port is open.
    refused_at: Option<Time>,
    /// Requests since its last response.
    unanswered: u8,
    /// When its last control request was sent. `None` while it responds.
    control_sent_at: Option<Time>,
    /// What a timeout means, by the responses to that request. Before it is sent, the last response decides.
    on_timeout: Failure,
}

impl<P> Service<P> {
    fn new(checked: CheckedService, results: Arc<P>, due: Time) -> Self {
        Self {
            checked,
            results,
            due,
            phase: due,
            sent: Time::ZERO,
            is_pending: false,
            answered_at: None,
            refused_at: None,
            unanswered: 0,
            control_sent_at: None,
            on_timeout: Failure::NoResponse,
        }
    }

    /// Returns when its next regular check is due, keeping its phase. Otherwise a stall would leave all services in
    /// lockstep: they would be checked in bursts, and a dead host would be noticed up to an interval later.
    fn next_regular_check(&self, interval: Duration) -> Time {
        let delay = (self.sent - self.phase).as_nanos() % interval.as_nanos();
        self.sent + interval - Duration::from_nanos(delay as u64)
    }

    /// Returns whether its host has responded to the last request in any way.
    fn has_response(&self) -> bool {
        self.answered_at.max(self.refused_at) > Some(self.sent)
    }

    /// Returns whether a timeout says nothing about it: a firewall may drop SYNs to closed ports.
    fn may_drop_requests(&self) -> bool {
        self.checked.expected != Expected::Connection && self.answered_at.is_none()
    }

    /// Returns its control request, if one is due.
    fn next_control(&mut self, now: Time) -> Option<CheckedService> {
        let is_too_soon = self.control_sent_at.is_some_and(|at| now - at < CONTROL_PACE);
        if self.unanswered < CONTROL_FROM || self.may_drop_requests() || is_too_soon {
            return None;
        }
        self.control_sent_at = Some(now);
        self.on_timeout = Failure::NoResponse;
        Some(CheckedService { port: DISCARD, expected: Expected::Response, ..self.checked })
    }

    fn failure(&self, why: Failure) -> CheckFailure {
        let verdict = match why {
            Failure::ConnectionRefused | Failure::PortUnreachable => BackendVerdict::NotReady(ServerState::Refusing),
            Failure::OnlyHostResponds => BackendVerdict::NotReady(ServerState::Stalled),
            Failure::OnlyNeighbourResponds => BackendVerdict::NotReady(ServerState::Filtered),
            Failure::NoResponse | Failure::NoNeighbour => BackendVerdict::Down,
        };
        let CheckedService { vip, port, expected, .. } = self.checked;
        let protocol = if expected == Expected::OpenUdpPort { "udp" } else { "tcp" };
        CheckFailure::new(verdict, format!("{protocol} {}: {why}", SocketAddr::new(vip, port)))
    }
}

impl<P: SharedProbe> Service<P> {
    fn record_response(&mut self, kind: ResponseKind) {
        self.unanswered = 0;
        self.control_sent_at = None;
        // A firewall's refusals are rate-limited ICMP errors. The gaps between them must not look like a dead host.
        self.on_timeout = match (self.checked.expected, kind) {
            (Expected::Connection, ResponseKind::Refused) => Failure::ConnectionRefused,
            _ if self.results.check_result() == CheckResult::Unhealthy => Failure::OnlyHostResponds,
            _ => Failure::NoResponse,
        };
    }

    /// Returns whether its requests time out, and it is not known yet whether its host is still alive.
    fn awaits_control(&self) -> bool {
        (1..CONTROL_FROM).contains(&self.unanswered) && self.on_timeout != Failure::NoResponse
    }
}

/// Creates the state of a service that has not been checked yet.
pub fn new_machine(timing: L4CheckTiming, now: Time) -> ProbeStateMachine {
    let rules = Rules { interval: timing.interval, jitter: 0, rise: RISE, fall: timing.fall };
    ProbeStateMachine::new(rules, now, 0)
}

impl<P: SharedProbe> HostCheck<P> {
    /// Starts without services. `is_neighbour` says whether the host responds to ARP or ND.
    pub fn new(timing: L4CheckTiming, is_neighbour: bool) -> Self {
        Self {
            services: Vec::new(),
            schedule: BTreeSet::new(),
            timing,
            interval: timing.interval,
            is_neighbour,
            neighbour_answered_at: Time::ZERO,
            answered_at: Time::ZERO,
            expedited_at: Time::ZERO,
            unreachable_services: 0,
            control: None,
        }
    }

    /// Sets the services, and the least time between two checks of each. New ones are spread over the interval. `phase`,
    /// from 0 to 1, shifts them against those of other hosts.
    pub fn configure(&mut self, services: HostResults<P>, least: Duration, phase: f64, now: Time) {
        let count = services.len().max(1) as u32;
        self.interval = self.timing.interval.max(least).max(HOST_PACE * count);
        let step = self.interval / count;
        let mut due = now + step.mul_f64(phase);
        let mut before: BTreeMap<_, _> = self.services.drain(..).map(|service| (service.checked, service)).collect();
        for (checked, results) in services {
            match before.remove(&checked) {
                Some(known) => self.services.push(Service { results, ..known }),
                None => {
                    self.services.push(Service::new(checked, results, due));
                    due += step;
                }
            }
        }
        self.schedule = self.services.iter().map(|service| service.due).zip(0..).collect();
    }

    /// Returns the next request that is due. Overdue checks time out first, or are retried if `own_loss` explains them.
    pub fn next(&mut self, now: Time, own_loss: OwnLoss) -> Option<DueCheck> {
        if let Some(service) = self.control.take() {
            return Some(DueCheck { service, asks_neighbour: self.is_neighbour });
        }
        loop {
            let (_, index) = self.schedule.first().copied().filter(|(due, _)| *due <= now)?;
            let service = &mut self.services[index];
            if service.is_pending && (service.has_response() || !own_loss.explains_timeout(service)) {
                self.finish_check(index, self.result_at_timeout(index, now), now);
                continue;
            }
            service.is_pending = true;
            service.sent = now;
            service.unanswered = service.unanswered.saturating_add(1);
            self.control = service.next_control(now);
            let asks_neighbour = self.is_neighbour && service.may_drop_requests();
            let due_check = DueCheck { service: service.checked, asks_neighbour };
            self.set_due(index, now + self.timing.retry());
            return Some(due_check);
        }
    }

    /// Returns whether no request is due by this time, and none awaits its result.
    pub fn is_idle_until(&self, time: Time) -> bool {
        self.schedule.first().is_none_or(|(due, _)| *due > time)
            && self.control.is_none()
            && self.services.iter().all(|service| !service.is_pending)
    }

    /// Takes back a request that was not sent. It is due again at this time.
    pub fn postpone(&mut self, due_check: &DueCheck, due: Time) {
        if let Ok(index) = self.services.binary_search_by_key(&due_check.service, |service| service.checked) {
            let service = &mut self.services[index];
            service.is_pending = false;
            service.unanswered = service.unanswered.saturating_sub(1);
            self.set_due(index, due);
        }
    }

    /// Returns the time between two checks of a service while its result is sure.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Returns whether several requests in a row to a service had no response of any kind.
    pub fn is_unreachable(&self, service: &CheckedService) -> bool {
        let index = self.services.binary_search_by_key(service, |service| service.checked);
        index.is_ok_and(|index| self.services[index].unanswered >= MISSED_REQUESTS)
    }

    /// Returns whether a service has failed its checks, and has not recovered yet.
    pub fn has_failed(&self, service: &CheckedService) -> bool {
        let index = self.services.binary_search_by_key(service, |service| service.checked);
        index.is_ok_and(|index| self.services[index].results.check_result() == CheckResult::Unhealthy)
    }

    /// Returns the services in order.
    pub fn services(&self) -> impl Iterator<Item = &CheckedService> {
        self.services.iter().map(|service| &service.checked)
    }

    /// Returns the first VIP of each family.
    pub fn first_vips(&self) -> impl Iterator<Item = IpAddr> {
        [false, true]
            .into_iter()
            .filter_map(|v6| self.services().map(|service| service.vip).find(|vip| vip.is_ipv6() == v6))
    }

    /// Processes a response to ARP or ND.
    pub fn neighbour_answered(&mut self, now: Time) {
        // The next hop of another host is a router, which says nothing about that host.
        if !self.is_neighbour {
            return;
        }
        self.neighbour_answered_at = now;
        for service in &mut self.services {
            if service.control_sent_at.is_some() && service.on_timeout == Failure::NoResponse {
                service.on_timeout = Failure::OnlyNeighbourResponds;
            }
        }
    }

    /// Processes a response from a VIP and port. Returns the first service on that port, if there is one.
    pub fn answered(&mut self, now: Time, from: (IpAddr, u16), kind: ResponseKind) -> Option<CheckedService> {
        self.answered_at = now;
        self.unreachable_services = 0;
        let first = self.services.partition_point(|service| (service.checked.vip, service.checked.port) < from);
        let end = self.services.partition_point(|service| (service.checked.vip, service.checked.port) <= from);
        // A response to a control request proves that the host is alive.
        if from.1 == DISCARD {
            let at_address = self.services.iter_mut().filter(|service| service.checked.vip == from.0);
            for service in at_address.filter(|service| service.control_sent_at.is_some()) {
                service.on_timeout = Failure::OnlyHostResponds;
            }
        }
        for index in first..end {
            let service = &mut self.services[index];
            service.record_response(kind);
            if kind == ResponseKind::DatagramRefused {
                service.refused_at = (service.checked.expected == Expected::OpenUdpPort).then_some(now);
                continue;
            }
            service.answered_at = Some(now);
            let result = match (service.checked.expected, kind) {
                (Expected::Connection, ResponseKind::Refused) => Err(Failure::ConnectionRefused),
                (Expected::Connection | Expected::Response, _) => Ok(()),
                // The ICMP error may still be on its way.
                (Expected::OpenUdpPort, _) => continue,
            };
            if service.is_pending {
                self.finish_check(index, Some(result), now);
            }
        }
        self.services[first..end].first().map(|service| service.checked)
    }

    /// Returns the result of a check that has timed out. `None` if it is inconclusive.
    fn result_at_timeout(&self, index: usize, now: Time) -> Option<Result<(), Failure>> {
        let service = &self.services[index];
        // The comparisons are strict: a response that was read just as this request left belongs to the one before.
        if service.refused_at.is_some_and(|at| now - at < DATAGRAM_REFUSED) {
            Some(Err(Failure::PortUnreachable))
        } else if service.answered_at > Some(service.sent) {
            Some(Ok(()))
        } else if !service.may_drop_requests() {
            Some(Err(service.on_timeout))
        } else if self.is_neighbour {
            Some(if self.neighbour_answered_at > service.sent { Ok(()) } else { Err(Failure::NoNeighbour) })
        } else {
            // Only a closed UDP port can have made such a service unhealthy, and the ICMP errors have stopped.
            matches!(service.results.check_result(), CheckResult::Healthy | CheckResult::Unhealthy).then_some(Ok(()))
        }
    }

    /// Ends the open check of a service, and schedules its next one.
    fn finish_check(&mut self, index: usize, result: Option<Result<(), Failure>>, now: Time) {
        let service = &mut self.services[index];
        service.is_pending = false;
        let before = service.results.check_result();
        let sent = service.sent;
        let mut due = service.next_regular_check(self.interval);
        let Some(result) = result else {
            service.results.update(ProbeStateMachine::give_up);
            return self.set_due(index, due);
        };
        let has_reopened = result.is_ok() && service.refused_at.is_some();
        if result != Err(Failure::PortUnreachable) {
            service.refused_at = None;
        }
        let outcome = result.map(|()| None).map_err(|why| service.failure(why));
        service.results.update(|machine| machine.record_result(now, outcome));
        let found = if result.is_ok() { CheckResult::Healthy } else { CheckResult::Unhealthy };
        let is_sure = service.results.check_result() == found;
        if has_reopened {
            self.expedite_closed_port(now);
        }
        // The result differs from the state, but has not reached `rise` or `fall` yet. Check again soon.
        if !is_sure {
            self.set_due(index, sent + self.timing.retry());
            return self.expedite(index, before, now);
        }
        match result {
            Err(Failure::PortUnreachable) => due = sent + self.interval.max(self.time_to_next_turn(index)),
            Err(_) if self.services[index].awaits_control() => due = sent + self.timing.retry(),
            Err(why @ (Failure::NoResponse | Failure::OnlyNeighbourResponds)) if before == CheckResult::Healthy => {
                self.count_unreachable_service(why, now);
            }
            _ => {}
        }
        self.set_due(index, due);
    }

    /// Returns the closed UDP ports, each with its index.
    fn closed_ports(&self) -> impl Iterator<Item = (usize, &Service<P>)> {
        self.services.iter().enumerate().filter(|(_, service)| service.refused_at.is_some())
    }

    /// Returns the time between the last check of a closed UDP port and its next one, which follows those of all others.
    fn time_to_next_turn(&self, index: usize) -> Duration {
        let sent = self.services[index].sent;
        let others = self.closed_ports().filter(|(other, _)| *other != index);
        let last_turn = others.map(|(_, service)| service.due).fold(sent, Time::max);
        let round = ICMP_PACE * self.closed_ports().count() as u32;
        round.min(last_turn - sent + ICMP_PACE)
    }

    /// Passes the turn of a reopened UDP port on to a closed one, since it has cost the host no ICMP error. Otherwise a
    /// server with many ports would need a second for each to return.
    fn expedite_closed_port(&mut self, now: Time) {
        let waiting = self.closed_ports().filter_map(|(index, service)| {
            let earliest = now.max(service.refused_at? + DATAGRAM_REFUSED);
            (!service.is_pending && earliest < service.due).then_some((earliest, index))
        });
        if let Some((due, index)) = waiting.min() {
            self.set_due(index, due);
        }
    }

    /// Makes some other services due at once whose result is `contradicted`. The check of service `except` has just
    /// contradicted that result, so the whole host may have failed or recovered.
    fn expedite(&mut self, except: usize, contradicted: CheckResult, now: Time) {
        if now - self.expedited_at < self.timing.interval {
            return;
        }
        self.expedited_at = now;
        for index in (0..self.services.len()).step_by(self.services.len().div_ceil(EXPEDITED_MAX)) {
            let service = &self.services[index];
            if index != except && !service.is_pending && service.results.check_result() == contradicted {
                self.set_due(index, now);
            }
        }
    }

    /// Counts a service that has timed out. Takes all others out if the whole host is unreachable.
    fn count_unreachable_service(&mut self, why: Failure, now: Time) {
        let (all_retries, _) = self.timing.detection_time();
        if now - self.answered_at < all_retries {
            return;
        }
        self.unreachable_services += 1;
        if self.unreachable_services == UNREACHABLE_SERVICES {
            for service in self.services.iter().filter(|service| !service.may_drop_requests()) {
                service.results.update(|machine| machine.fail(now, service.failure(why)));
            }
        }
    }

    fn set_due(&mut self, index: usize, due: Time) {
        self.schedule.remove(&(std::mem::replace(&mut self.services[index].due, due), index));
        self.schedule.insert((due, index));
    }
}
