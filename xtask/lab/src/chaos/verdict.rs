//! Evaluates what the clients saw in an episode. No I/O.
//!
//! - A flow keeps its backend, unless that backend has failed. So does a connection that was opened during a fault.
//! - Outside the [promised](super::promise) outage, every new request and every datagram gets a response.
//! - An open connection continues with its first retransmission after the outage.
//! - In a pool with one active backend, one backend gives all these responses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use super::layout::Layout;
use super::promise::{BAD_LINKS, Promise};
use super::site::{Shape, Status};
use crate::testbed::{Fault, FaultKind as Kind};
use crate::traffic::{Observation, Pattern, RESPONSE_TIMEOUT};

/// What has happened.
pub(super) struct Episode {
    pub(super) shape: Shape,
    pub(super) faults: Vec<Fault>,
    /// When the cluster last said that it is redundant.
    pub(super) began: Instant,
    /// When faults were injected, and healed.
    pub(super) disturbances: Vec<Range<Instant>>,
    /// Time from the healing until the cluster was redundant again.
    pub(super) recovery: Duration,
    pub(super) observations: Vec<Observation>,
    /// What `status` said just before the healing. Empty after a short fault.
    pub(super) statuses: Vec<Status>,
}

impl Episode {
    /// Returns a line for each rule and kind of traffic with a failure.
    pub(super) fn failures(&self) -> Vec<String> {
        let mut unanswered: Vec<_> = self.observations.iter().filter(|one| self.must_be_answered(one)).collect();
        let answering: BTreeSet<String> = unanswered.iter().filter_map(|one| one.result.clone().ok()).collect();
        unanswered.retain(|one| one.result.is_err());
        let mut failures =
            self.describe("broken", self.observations.iter().filter(|one| self.is_broken(one)).collect());
        failures.extend(self.describe("unanswered", unanswered));
        failures
            .extend(self.describe("stalled", self.observations.iter().filter(|one| self.is_stalled(one)).collect()));
        failures.extend(self.wrong_statements());
        if self.shape.layout == Layout::Database && answering.len() > 1 {
            failures.push(format!("several backends were active: {answering:?}"));
        }
        failures
    }

    /// Returns what the faults have cost, in one line.
    pub(super) fn summary(&self) -> String {
        let failed = self.observations.iter().filter(|one| one.result.is_err() && one.pattern <= Pattern::Sip);
        let since_fault = |one: &Observation| {
            let last = self.disturbances.iter().rfind(|disturbance| disturbance.start <= one.sent)?;
            Some(one.sent - last.start)
        };
        let last_loss = match failed.filter_map(since_fault).max() {
            Some(time) => format!("last lost request after {:.1} s", time.as_secs_f64()),
            None => "no lost request".to_owned(),
        };
        let exception = self.promise().exception().map(|why| format!(" (not promised: {why})")).unwrap_or_default();
        format!("{last_loss}{exception}, redundant {:.0} s after healing", self.recovery.as_secs_f64())
    }

    fn promise(&self) -> Promise<'_> {
        Promise { shape: self.shape, faults: &self.faults }
    }

    /// Returns the times in which packets may be lost, in order.
    fn outages(&self) -> Vec<Range<Instant>> {
        let outage = self.promise().outage();
        let all = self.disturbances.iter().map(|time| time.start..time.end + outage);
        match self.promise().exception() {
            Some(_) => all.reduce(|first, last| first.start..last.end).into_iter().collect(),
            None => all.filter(|_| !outage.is_zero()).collect(),
        }
    }

    fn is_near_outage(&self, sent: Instant) -> bool {
        self.outages().iter().any(|outage| outage.start < sent + RESPONSE_TIMEOUT && sent < outage.end)
    }

    fn must_be_answered(&self, one: &Observation) -> bool {
        one.pattern <= Pattern::Sip && one.sent >= self.began && !self.is_near_outage(one.sent)
    }

    fn is_broken(&self, one: &Observation) -> bool {
        let Some((backend, opened)) = &one.flow else { return false };
        let promise = self.promise();
        let is_covered = *opened < self.began
            || one.pattern != Pattern::Sip && promise.covers_new_connections() && !self.is_near_outage(*opened);
        if !is_covered || promise.has_failed(backend) {
            return false;
        }
        match (one.pattern, &one.result) {
            // A backend on a node with a bad link would lose their datagrams.
            (Pattern::Sip, _) if promise.affects(backend, &BAD_LINKS) => false,
            // UDP flows leave an unreachable backend at once.
            (Pattern::Sip, Ok(answering)) => {
                answering != backend && !promise.affects(backend, &[Kind::ShortCutBackend])
            }
            (Pattern::Sip, Err(_)) => false,
            (_, result) => result.is_err(),
        }
    }

    /// Returns whether a connection has waited longer for a response than the outages explain.
    fn is_stalled(&self, one: &Observation) -> bool {
        let Some((backend, _)) = one.flow.as_ref().filter(|_| one.pattern == Pattern::Busy) else { return false };
        let promise = self.promise();
        if one.sent < self.began
            || one.result.is_err()
            || promise.has_failed(backend)
            || promise.affects(backend, &BAD_LINKS)
        {
            return false;
        }
        let mut deadline = one.sent + RESPONSE_TIMEOUT;
        for outage in self.outages() {
            if outage.start < deadline && one.sent < outage.end {
                // TCP doubles its timeout, so its next retransmission may take as long as the whole outage.
                deadline = deadline.max(outage.end + (outage.end - outage.start.min(one.sent)) + RESPONSE_TIMEOUT);
            }
        }
        one.sent + one.took > deadline
    }

    fn describe(&self, rule: &str, failed: Vec<&Observation>) -> Vec<String> {
        let mut by_pattern: BTreeMap<Pattern, Vec<&Observation>> = BTreeMap::new();
        failed.into_iter().for_each(|one| by_pattern.entry(one.pattern).or_default().push(one));
        let at = |time: Instant| time.saturating_duration_since(self.began).as_secs_f64();
        let times: Vec<String> = self.disturbances.iter().map(|time| format!("{:.1}", at(time.start))).collect();
        let line = |(pattern, failed): (Pattern, Vec<&Observation>)| {
            let first = failed[0];
            let last = failed[failed.len() - 1];
            let backend = first.flow.as_ref().map(|(backend, _)| format!(" on {backend}")).unwrap_or_default();
            let what = first.result.clone().map_or_else(|error| error, |other| format!("answered by {other}"));
            format!(
                "{pattern:?}: {} {rule}, sent at {:.1} to {:.1} s (faults and healing at {} s); first: {}{backend}, after \
                 {:.1?}: {what}",
                failed.len(),
                at(first.sent),
                at(last.sent),
                times.join(", "),
                first.target,
                first.took,
            )
        };
        by_pattern.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// b1 dies after 10 s, and is back after 20 s.
    #[test]
    fn only_promised_requests_and_flows_count() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        // Pattern, time of the request, backend and start of its flow, response, and whether that is a failure.
        for (pattern, sent, flow, response, is_failure) in [
            (Pattern::Web, 11, None, None, false),
            (Pattern::Web, 13, None, None, true),
            (Pattern::Dns, 23, None, None, true),
            (Pattern::Sip, 11, Some(("b1", 1)), Some("b2"), false),
            (Pattern::Sip, 11, Some(("b2", 1)), Some("b3"), true),
            (Pattern::Sip, 13, Some(("b1", 1)), None, true),
            (Pattern::Busy, 11, Some(("b1", 1)), None, false),
            (Pattern::Busy, 11, Some(("b2", 1)), None, true),
            (Pattern::Idle, 25, Some(("b2", 1)), None, true),
            (Pattern::Idle, 25, Some(("b2", 15)), None, true),
            (Pattern::Idle, 25, Some(("b2", 11)), None, false),
            (Pattern::Idle, 25, Some(("b2", 1)), Some("b2"), false),
        ] {
            let observation = Observation {
                pattern,
                target: ([192, 0, 2, 1], 80).into(),
                sent: at(sent),
                took: Duration::ZERO,
                flow: flow.map(|(backend, opened)| (backend.to_owned(), at(opened))),
                result: response.map(str::to_owned).ok_or_else(String::new),
            };
            let episode = Episode {
                shape: Shape::nth(Layout::Tier, 2),
                faults: vec![Fault::new(Kind::DeadBackend, "b1")],
                began: at(10),
                disturbances: vec![at(10)..at(10), at(20)..at(20)],
                recovery: Duration::ZERO,
                observations: vec![observation.clone()],
                statuses: Vec::new(),
            };
            assert_eq!(!episode.failures().is_empty(), is_failure, "{observation:?}");
        }
    }

    #[test]
    fn each_fault_has_its_own_outage() {
        let began = Instant::now();
        let healed = began + Duration::from_secs(20);
        // The fault, the request that is sent with it, the time until its result, and whether that is a failure.
        for (kind, pattern, took_s, response, is_failure) in [
            (Kind::Kill, Pattern::Web, 1, None, false),
            (Kind::Drain, Pattern::Web, 1, None, true),
            (Kind::Kill, Pattern::Busy, 2, Some("b1"), false),
            (Kind::Kill, Pattern::Busy, 20, Some("b1"), true),
            (Kind::Drain, Pattern::Busy, 2, Some("b1"), true),
        ] {
            let observation = Observation {
                pattern,
                target: ([192, 0, 2, 1], 80).into(),
                sent: began,
                took: Duration::from_secs(took_s),
                flow: response.map(|backend: &str| (backend.to_owned(), began)),
                result: response.map(str::to_owned).ok_or_else(String::new),
            };
            let episode = Episode {
                shape: Shape::nth(Layout::Tier, 2),
                faults: vec![Fault::new(kind, "n1")],
                began,
                disturbances: vec![began..began, healed..healed],
                recovery: Duration::ZERO,
                observations: vec![observation],
                statuses: Vec::new(),
            };
            assert_eq!(!episode.failures().is_empty(), is_failure, "{kind:?} {pattern:?} {took_s}");
        }
    }
}
