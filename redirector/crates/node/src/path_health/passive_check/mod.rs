//! The passive check, a form of outlier detection: finds the paths on which real clients fail although all active
//! checks pass. XDP samples flows into a table of *cells*, which the agent reads once per round.
//!
//! ```text
//! XDP's samples ─► attempt ─► rule ─► ejection ─► the backend's next path, or the service's other backends
//! ```
//!
//! Each service is evaluated by itself, since a backend may fail only one port or one IP version. An ejected path has no
//! flows to evaluate, so it is tried again after a while. If its flows fail again, it stays out twice as long.

mod attempt;
pub(super) mod replies;
mod rule;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_config::PassiveCheckMode;
use redirector_ebpf::tables::passive_check::FlowSample;
use redirector_policy::backend::ServiceId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use self::attempt::SampledFlow;
pub use self::attempt::{FlowOutcome, Milestone, RecentFlow};
use self::replies::Replies;
use self::rule::History;
pub use self::rule::{FINDING_LIFETIME, PassiveFault, STREAK_TIME_MIN};
use crate::flap_damping::FlapDamping;

/// Flows count for this long after their first packet.
pub(super) const SAMPLE_LIFETIME: Duration = Duration::from_secs(60);

/// Samples of a UDP service that are kept after XDP overwrites their cells. A client that keeps its port overwrites its
/// own sample, so a few such clients would never give enough evidence. TCP samples are not kept: they may still change.
const KEPT_DATAGRAMS: usize = 256;

/// Most flows of one service on one path that a node reports for `status`. A busier path has enough for its own check.
const REPORTED_FLOWS: usize = 16;

/// How long a path stays out at first.
const EJECTION_MIN: Duration = Duration::from_secs(10);

/// How long it stays out at most.
const EJECTION_MAX: Duration = Duration::from_secs(80);

/// After an ejection ends, the fault is still reported for at least this long, so that some clients can try the path.
const TRIAL_TIME_MIN: Duration = Duration::from_secs(5);

/// A record without flows is kept for this long, so that the next ejection is still a longer one.
const RECORD_LIFETIME: Duration = Duration::from_secs(300);

/// Passive check of a path, as in `get backends`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PassiveCheckStatus {
    /// Number of sampled flows of the last minute.
    pub flows: u64,
    /// Those whose client has retransmitted its SYN.
    pub retransmitted: u64,
    /// Those that have got no response. Some protocols need none.
    pub unanswered: u64,
    /// The fault that was found, if there is one.
    pub fault: Option<String>,
}

/// What an ejection takes out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The path, for all flows. They take the backend's next one.
    Path,
    /// The backend, for the new flows of one service.
    Backend,
}

/// The passive check of one path.
#[derive(Default)]
pub(super) struct PassiveCheck {
    pub(super) mode: PassiveCheckMode,
    pub(super) replies: Replies,
    /// Whether another check had taken the path out at the last round.
    pub(super) is_path_out: bool,
    services: BTreeMap<ServiceId, ServiceRecord>,
}

/// What is known about one service on one path.
#[derive(Default)]
pub(super) struct ServiceRecord {
    /// The samples, by their start and their cell.
    flows: BTreeMap<(Time, u32), SampledFlow>,
    /// Flows that began before this are ignored.
    counts_from: Time,
    sampled_at: Time,
    retransmitted: usize,
    unanswered: usize,
    /// Whether the service has ever responded to a flow, on any path. Some protocols have no responses.
    has_responded: bool,
    fault: Option<PassiveFault>,
    /// The last ejection, and its cause.
    ejection: Option<(Scope, PassiveFault)>,
    is_ejected_by_peer: bool,
    damping: FlapDamping,
}

impl PassiveCheck {
    /// Forgets the samples of the last round, except for the [`KEPT_DATAGRAMS`].
    pub(super) fn begin_round(&mut self, udp_services: &BTreeSet<ServiceId>, now: Time) {
        self.services.retain(|_, record| now - record.sampled_at < RECORD_LIFETIME);
        for (service, record) in &mut self.services {
            let kept = if udp_services.contains(service) { KEPT_DATAGRAMS } else { 0 };
            let newest = std::mem::take(&mut record.flows).into_iter().rev().take(kept);
            record.flows = newest.filter(|(_, flow)| now - flow.began_at < SAMPLE_LIFETIME).collect();
        }
    }

    pub(super) fn add(&mut self, sample: &FlowSample, now: Time) {
        let flow = SampledFlow::read(sample);
        let record = self.services.entry(ServiceId(sample.target().service())).or_default();
        let known = record.flows.entry((flow.began_at, sample.key().cell())).or_insert(flow);
        // Keep a flow that counts as answered: its cell does not show a reply that has passed another node.
        if known.served_client().is_none() {
            *known = flow;
        }
        record.sampled_at = now;
    }

    /// Applies the counts of replies to the samples of this round, the newest first.
    pub(super) fn match_replies(&mut self, now: Time) {
        let mut answers = self.replies.take_answers();
        for flow in self.services.values_mut().flat_map(|record| record.flows.values_mut().rev()) {
            flow.match_replies(&self.replies, &mut answers, now);
        }
    }

    pub(super) fn records(&mut self) -> impl Iterator<Item = (ServiceId, &mut ServiceRecord)> {
        self.services.iter_mut().map(|(service, record)| (*service, record))
    }

    /// Returns the newest flows of each service.
    pub(super) fn recent_flows(&self, now: Time) -> impl Iterator<Item = (ServiceId, Vec<RecentFlow>)> {
        self.services.iter().map(move |(service, record)| {
            let newest = record.flows.values().rev().filter_map(|flow| flow.report(record.has_responded, now));
            (*service, newest.take(REPORTED_FLOWS).collect())
        })
    }

    pub(super) fn has_records(&self) -> bool {
        !self.services.is_empty()
    }

    /// Returns the services for which the path or its backend is out.
    pub(super) fn ejected(&self, scope: Scope, now: Time) -> impl Iterator<Item = ServiceId> {
        let out = self.services.iter().filter(move |(_, record)| {
            record.ejection.is_some_and(|(ejected, _)| ejected == scope) && record.damping.holds(now)
        });
        out.filter(|_| self.mode == PassiveCheckMode::Eject).map(|(service, _)| *service)
    }

    /// Returns the fault that was found, or for which the path or its backend is out. One that names the backend comes first.
    pub(super) fn fault(&self) -> Option<PassiveFault> {
        let faults = self.services.values().filter_map(|record| record.ejection.map(|(_, why)| why).or(record.fault));
        faults.max_by_key(|fault| fault.is_outlier)
    }

    /// Returns the check for `get backends`. `None` if it is off.
    pub(super) fn status(&self) -> Option<PassiveCheckStatus> {
        let mut status =
            PassiveCheckStatus { fault: self.fault().map(|fault| fault.to_string()), ..Default::default() };
        for record in self.services.values() {
            status.flows += record.flows.len() as u64;
            status.retransmitted += record.retransmitted as u64;
            status.unanswered += record.unanswered as u64;
        }
        (self.mode != PassiveCheckMode::Off).then_some(status)
    }

    /// Acts on the faults of this round. Returns the cause of a new ejection.
    pub(super) fn eject(&mut self, has_spare_path: bool, now: Time) -> Option<PassiveFault> {
        let mut cause = None;
        for record in self.services.values_mut().filter(|_| self.mode == PassiveCheckMode::Eject) {
            let scope = match record.fault.filter(|fault| fault.is_total) {
                // No outlier test: a fabric may fail for all backends at once, and switching paths costs no capacity.
                Some(PassiveFault { milestone: Milestone::Handshake, .. }) if has_spare_path => Scope::Path,
                Some(PassiveFault { is_significant: true, .. }) => Scope::Backend,
                _ => continue,
            };
            cause = record.fault;
            record.ejection = cause.map(|cause| (scope, cause));
            record.damping.decay(now);
            record.damping.record_failure(now, EJECTION_MIN, EJECTION_MAX);
        }
        cause
    }
}

impl ServiceRecord {
    /// Leaves the path to another check that has found a fault. When that check passes again, the path returns at once.
    pub(super) fn reset(&mut self, now: Time) {
        *self = Self {
            counts_from: now,
            sampled_at: self.sampled_at,
            has_responded: self.has_responded,
            ..Self::default()
        };
    }

    /// Counts a peer's ejection in the flap damping. Otherwise the nodes would take turns at the shortest ejection.
    pub(super) fn follow_peers(&mut self, is_ejected: bool, now: Time) {
        let was_ejected = std::mem::replace(&mut self.is_ejected_by_peer, is_ejected);
        if !is_ejected || self.ejection.is_some() {
            return;
        }
        self.counts_from = now;
        if !was_ejected {
            self.damping.decay(now);
            self.damping.record_failure(now, Duration::ZERO, Duration::ZERO);
        }
    }

    /// Drops the flows from before the path's last return, which was at `admitted_at` or at the end of an ejection.
    pub(super) fn drop_old_flows(&mut self, admitted_at: Time, now: Time) {
        if self.damping.holds(now) {
            self.counts_from = now;
        }
        let counts_from = self.counts_from.max(admitted_at);
        self.flows.retain(|_, flow| flow.began_at > counts_from);

        if self.ejection.is_some_and(|(_, fault)| self.has_passed_trial(fault.milestone, now)) {
            self.ejection = None;
        }
    }

    /// Returns whether a client has been served since the ejection, or none has tried lately. The mere absence of
    /// failures proves nothing, since the clients of a frozen server may wait for a long time.
    fn has_passed_trial(&self, milestone: Milestone, now: Time) -> bool {
        let is_idle = self.flows.values().all(|flow| now - flow.changed_at() >= FINDING_LIFETIME);
        let has_served = self.history(milestone, &BTreeSet::new(), now).has_success();
        !self.damping.holds(now - TRIAL_TIME_MIN) && (has_served || is_idle)
    }

    fn history(&self, milestone: Milestone, served: &BTreeSet<u32>, now: Time) -> History {
        History::new(self.flows.values().filter_map(|flow| flow.attempt(milestone, served, now)).collect())
    }
}

/// Compares the paths of one service, and writes the results to their records.
pub(super) fn evaluate(records: &mut [&mut ServiceRecord], now: Time) {
    let served: BTreeSet<u32> =
        records.iter().flat_map(|record| record.flows.values()).filter_map(SampledFlow::served_client).collect();
    let handshakes: Vec<_> = records.iter().map(|record| record.history(Milestone::Handshake, &served, now)).collect();
    let responses: Vec<_> = records.iter().map(|record| record.history(Milestone::Response, &served, now)).collect();
    let has_responded = !served.is_empty() || records.iter().any(|record| record.has_responded);
    for (own, record) in records.iter_mut().enumerate() {
        record.has_responded = has_responded;
        record.retransmitted = handshakes[own].failures();
        record.unanswered = responses[own].failures();
        let faults = [(Milestone::Response, &responses), (Milestone::Handshake, &handshakes)]
            .map(|(milestone, all)| all[own].fault(milestone, all[own + 1..].iter().chain(&all[..own]), now));
        record.fault = faults.into_iter().flatten().max_by_key(|fault| (fault.is_total, fault.is_significant));
    }
}
