//! Evaluates what the clients saw in an episode. No I/O.
//!
//! - A flow keeps its backend, unless that backend has failed. So does a connection that was opened during a fault.
//! - Outside the [promised](super::promise) outage, every new request and every datagram gets a response.
//! - An open connection continues with its first retransmission after the outage.
//! - In a pool with one active backend, one backend gives all these responses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use promises::{Exemption, Tally};

use super::layout::Layout;
use super::promise::{BAD_LINKS, Promise};
use super::site::{Holders, Shape, Status};
use crate::testbed::{Fault, FaultKind as Kind};
use crate::traffic::{Observation, Pattern, RESPONSE_TIMEOUT};

pub(super) struct Episode {
    pub(super) shape: Shape,
    pub(super) faults: Vec<Fault>,
    /// The holders before the faults.
    pub(super) holders: Holders,
    /// When the cluster last said that it is redundant.
    pub(super) began: Instant,
    /// When faults were injected, and healed.
    pub(super) disturbances: Vec<Range<Instant>>,
    /// Time from the healing until the cluster was redundant again.
    pub(super) recovery: Duration,
    pub(super) observations: Vec<Observation>,
    /// Why the idle connections could not be opened during the faults.
    pub(super) connect_error: Option<anyhow::Error>,
    /// What `status` said just before the healing. Empty after a short fault.
    pub(super) statuses: Vec<Status>,
}

impl Episode {
    /// Returns a line for each rule and kind of traffic with a failure, and counts the exemptions.
    pub(super) fn failures(&self, tally: &mut Tally) -> Vec<String> {
        let mut failures = self.describe("broken", self.broken(tally));
        failures.extend(self.describe("unanswered", self.unanswered(tally)));
        failures.extend(self.describe("stalled", self.stalled(tally)));
        failures.extend(self.connect_error.iter().map(|error| format!("cannot connect during the fault: {error:#}")));
        failures.extend(self.wrong_statements(tally));

        let promised = self.requests().filter(|one| self.outage_at(one, one.sent).is_none());
        let answering: BTreeSet<&String> = promised.filter_map(|one| one.result.as_ref().ok()).collect();
        if self.shape.layout == Layout::Database && answering.len() > 1 {
            failures.push(format!("several backends were active: {answering:?}"));
        }
        failures
    }

    /// Returns what the faults have cost, in one line.
    pub(super) fn summary(&self) -> String {
        let failed = self.requests().filter(|one| one.result.is_err());
        let since_fault = |one: &Observation| {
            let last = self.disturbances.iter().rfind(|disturbance| disturbance.start <= one.sent)?;
            Some(one.sent - last.start)
        };
        let last_loss = match failed.filter_map(since_fault).max() {
            Some(time) => format!("last lost request after {:.1} s", time.as_secs_f64()),
            None => "no lost request".to_owned(),
        };
        format!("{last_loss}, redundant {:.0} s after healing", self.recovery.as_secs_f64())
    }

    fn promise(&self) -> Promise<'_> {
        Promise { shape: self.shape, faults: &self.faults, holders: &self.holders, disturbances: &self.disturbances }
    }

    /// Returns the new requests and the datagrams.
    fn requests(&self) -> impl Iterator<Item = &Observation> {
        self.observations.iter().filter(|one| one.pattern <= Pattern::Sip && one.sent >= self.began)
    }

    /// Returns the times in which the packets of a client may be lost, in order.
    fn outages(&self, one: &Observation) -> Vec<Range<Instant>> {
        let outage = self.promise().outage(one.pattern);
        let all = self.disturbances.iter().map(|time| time.start..time.end + outage);
        match self.lasting_outage(one) {
            Some(_) => all.reduce(|first, last| first.start..last.end).into_iter().collect(),
            None => all.filter(|_| !outage.is_zero()).collect(),
        }
    }

    fn lasting_outage(&self, one: &Observation) -> Option<Exemption> {
        let promise = self.promise();
        let stall = if one.flow.is_some() { promise.lasting_stall() } else { None };
        promise.lasting_outage(one.target.ip()).or(stall)
    }

    /// Returns why a request that this client sends at `time` may fail.
    fn outage_at(&self, one: &Observation, time: Instant) -> Option<Exemption> {
        let is_near =
            self.outages(one).iter().any(|outage| outage.start < time + RESPONSE_TIMEOUT && time < outage.end);
        is_near.then(|| self.lasting_outage(one).unwrap_or(Exemption::FAILOVER))
    }

    fn unanswered(&self, tally: &mut Tally) -> Vec<&Observation> {
        let mut unanswered = Vec::new();
        for one in self.requests().filter(|one| one.result.is_err()) {
            match self.outage_at(one, one.sent) {
                Some(exemption) => tally.excuse(exemption),
                None if self.may_have_changed_servers(one) => tally.excuse(Exemption::SERVERS_APART),
                None => unanswered.push(one),
            }
        }
        unanswered
    }

    /// In split brain, each announcement of a VIP draws the client to the other server, which resets a request in flight.
    fn may_have_changed_servers(&self, one: &Observation) -> bool {
        let is_reset =
            one.took < RESPONSE_TIMEOUT && one.result.as_ref().is_err_and(|error| !error.contains("refused"));
        let is_before_healing = self.disturbances.last().is_some_and(|healing| one.sent < healing.end);
        self.promise().are_servers_apart() && one.pattern == Pattern::Web && is_reset && is_before_healing
    }

    /// Returns the requests that show a broken connection, or a UDP flow on another backend.
    fn broken(&self, tally: &mut Tally) -> Vec<&Observation> {
        let mut flows = BTreeMap::new();
        let mut broken = Vec::new();
        for one in &self.observations {
            let Some((backend, opened)) = &one.flow else { continue };
            let exemption =
                flows.entry((one.target, *opened)).or_insert_with(|| self.flow_exemption(one, backend, *opened));
            let is_broken = match &one.result {
                Ok(answering) => answering != backend,
                Err(_) => one.pattern != Pattern::Sip,
            };
            if is_broken && exemption.is_none() {
                broken.push(one);
            }
        }
        for exemption in flows.into_values() {
            match exemption {
                Some(exemption) => tally.exempt_connection(exemption),
                None => tally.check_connection(),
            }
        }
        broken
    }

    /// Returns why a flow may break.
    fn flow_exemption(&self, one: &Observation, backend: &str, opened: Instant) -> Option<Exemption> {
        let promise = self.promise();
        if let Some(exemption) = promise.backend_exemption(backend) {
            return Some(exemption);
        }
        let is_new = opened >= self.began;
        match one.pattern {
            Pattern::Sip if promise.affects(backend, &BAD_LINKS) => Some(Exemption::SERVER_ON_BAD_LINK),
            // These flows never end, so a new one has just left another backend.
            Pattern::Sip if is_new || promise.affects(backend, &[Kind::ShortCutBackend]) => {
                Some(Exemption::UDP_FOLLOWS_HEALTH)
            }
            _ if is_new => promise.new_connection_exemption(one.target.ip()).or(self.outage_at(one, opened)),
            _ => None,
        }
    }

    /// Returns the requests of busy connections that have waited longer than the outages explain.
    fn stalled(&self, tally: &mut Tally) -> Vec<&Observation> {
        let promise = self.promise();
        let busy = self.observations.iter().filter(|one| one.pattern == Pattern::Busy && one.sent >= self.began);
        let mut stalled = Vec::new();
        for one in busy.filter(|one| one.result.is_ok() && one.took > RESPONSE_TIMEOUT) {
            let Some((backend, _)) = &one.flow else { continue };
            match promise.backend_exemption(backend) {
                // The connection is counted as exempt already.
                Some(_) => {}
                None if one.sent + one.took <= self.response_deadline(one) => tally.excuse(Exemption::TCP_BACKOFF),
                None if promise.affects(backend, &BAD_LINKS) => tally.excuse(Exemption::SERVER_ON_BAD_LINK),
                None => stalled.push(one),
            }
        }
        stalled
    }

    fn response_deadline(&self, one: &Observation) -> Instant {
        let mut deadline = one.sent + RESPONSE_TIMEOUT;
        for outage in self.outages(one) {
            if outage.start < deadline && one.sent < outage.end {
                // TCP doubles its timeout, so its next retransmission may take as long as the whole outage.
                deadline = deadline.max(outage.end + (outage.end - outage.start.min(one.sent)) + RESPONSE_TIMEOUT);
            }
        }
        deadline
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

    impl Episode {
        /// Returns an episode of three nodes.
        pub(in crate::chaos) fn example(
            faults: Vec<Fault>,
            time: Range<Instant>,
            observations: Vec<Observation>,
        ) -> Self {
            Self {
                shape: Shape::nth(Layout::Tier, 2),
                faults,
                holders: Holders::new(),
                began: time.start,
                disturbances: vec![time.start..time.start, time.end..time.end],
                recovery: Duration::ZERO,
                observations,
                connect_error: None,
                statuses: Vec::new(),
            }
        }
    }

    impl Observation {
        /// Returns a new request that has failed at once.
        pub(in crate::chaos) fn lost(pattern: Pattern, sent: Instant) -> Self {
            let target = ([192, 0, 2, 1], 80).into();
            Self { pattern, target, sent, took: Duration::ZERO, flow: None, result: Err(String::new()) }
        }
    }

    #[test]
    fn node_without_an_agent_must_serve_its_own_vips_after_its_last_peer() {
        let began = Instant::now();
        let at = |second| began + Duration::from_secs(second);
        let vip = [192, 0, 2, 1].into();
        for (holder, sent, is_failure) in [("n1", 2, false), ("n1", 3, true), ("n2", 3, false), ("n2", 23, true)] {
            let lost = Observation::lost(Pattern::Web, at(sent));
            let faults = vec![Fault::new(Kind::KillAgent, "n1"), Fault::new(Kind::Kill, "n2")];
            let episode = Episode {
                shape: Shape::nth(Layout::Tier, 0),
                holders: Holders::from([(vip, holder.to_owned())]),
                ..Episode::example(faults, began..at(20), vec![lost])
            };
            assert_eq!(!episode.failures(&mut Tally::default()).is_empty(), is_failure, "{holder} {sent}");
        }
    }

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
                flow: flow.map(|(backend, opened)| (backend.to_owned(), at(opened))),
                result: response.map(str::to_owned).ok_or_else(String::new),
                ..Observation::lost(pattern, at(sent))
            };
            let episode =
                Episode::example(vec![Fault::new(Kind::DeadBackend, "b1")], at(10)..at(20), vec![observation.clone()]);
            assert_eq!(!episode.failures(&mut Tally::default()).is_empty(), is_failure, "{observation:?}");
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
                took: Duration::from_secs(took_s),
                flow: response.map(|backend: &str| (backend.to_owned(), began)),
                result: response.map(str::to_owned).ok_or_else(String::new),
                ..Observation::lost(pattern, began)
            };
            let episode = Episode::example(vec![Fault::new(kind, "n1")], began..healed, vec![observation]);
            assert_eq!(
                !episode.failures(&mut Tally::default()).is_empty(),
                is_failure,
                "{kind:?} {pattern:?} {took_s}"
            );
        }
    }
}
