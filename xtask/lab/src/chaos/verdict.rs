//! Evaluates by the [promise](promises::History::promise) what the clients saw in an episode. No I/O.
//!
//! - Outside the promised outages, every new request and every datagram gets a response.
//! - A flow keeps its backend, and a connection continues with its first retransmission after an outage.
//! - Always, a response reaches the client that has asked, and one backend of a pool with `one_active` serves at a time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use promises::{Exemption, Outage, Tally};

use super::episode::Episode;
use crate::traffic::{Failure, Observation, Pattern, RESPONSE_TIMEOUT};

/// The result of an episode.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    /// What the faults have cost.
    pub(super) summary: Vec<String>,
    pub(super) failures: Vec<String>,
    /// Failures that no stall explains.
    pub(super) astray: Vec<String>,
    /// For how long the lab's own timer has stalled, if that makes the episode void.
    pub(super) stall: Option<Duration>,
    pub(super) tally: Tally,
}

impl Episode<'_> {
    /// Adds a line for each rule and kind of traffic with a failure, and counts the exemptions.
    pub(super) fn evaluate(&self, verdict: &mut Verdict) {
        let Verdict { summary, failures, astray, tally, .. } = verdict;
        summary.insert(0, self.last_loss());
        failures.extend(self.describe("broken", self.broken(tally)));
        failures.extend(self.describe("lost", self.unexcused_losses(tally)));
        failures.extend(self.describe("stalled", self.stalled(tally)));

        let misdirected = self.observations.iter().filter(|one| one.result == Err(Failure::Astray));
        astray.extend(self.describe("astray", misdirected.collect()));
        if self.history.voters.is_some() {
            astray.extend(self.split_brain());
        }
    }

    /// Returns the new requests and the datagrams without a response.
    pub(super) fn losses(&self) -> impl Iterator<Item = &Observation> {
        self.observations.iter().filter(|one| one.is_lost() && one.sent >= self.began)
    }

    /// Returns the longest of the outages that a request has met.
    pub(super) fn outage_of(&self, one: &Observation) -> Option<Outage> {
        let has_met =
            |outage: &Outage| outage.time.start <= self.at(one.ended()) && self.at(one.sent) < outage.time.end;
        self.outages(one).into_iter().filter(has_met).max_by_key(|outage| outage.time.end)
    }

    /// Returns by when the response on an open connection is due. `None` if the connection may break.
    pub(super) fn deadline(&self, one: &Observation) -> Option<Duration> {
        if one.flow.is_none() || self.flow_exemption(one).is_some() {
            return None;
        }
        let sent = self.at(one.sent);
        let mut deadline = sent + RESPONSE_TIMEOUT;
        for Outage { time, .. } in self.outages(one) {
            if time.start < deadline && sent < time.end {
                // TCP doubles its timeout, so its next retransmission may take as long as the whole outage.
                let backoff = time.end - time.start.min(sent);
                deadline = deadline.max(time.end.saturating_add(backoff).saturating_add(RESPONSE_TIMEOUT));
            }
        }
        Some(deadline)
    }

    /// Returns the times in which the packets of a client may be lost, in order.
    fn outages(&self, one: &Observation) -> Vec<Outage> {
        if self.exemptions.spares(one) {
            return Vec::new();
        }
        let mut outages = self.exemptions.outages(self, one);
        outages.extend_from_slice(self.promise.outages());
        outages.sort_by_key(|outage| outage.time.start);
        outages
    }

    /// Returns why the flow of a request may have broken by its end.
    fn flow_exemption(&self, one: &Observation) -> Option<Exemption> {
        let flow = one.flow.as_ref()?;
        let opened = self.at(flow.opened);
        if let Some(exemption) = self.promise.connection_exemption(opened, self.at(one.ended())) {
            return Some(exemption);
        }
        if let Some(outage) = self.outages(one).iter().find(|outage| outage.time.contains(&opened)) {
            return Some(outage.exemption);
        }
        self.exemptions.flow(self, one, flow)
    }

    fn unexcused_losses(&self, tally: &mut Tally) -> Vec<&Observation> {
        let mut lost = Vec::new();
        for one in self.losses() {
            match self.outage_of(one) {
                Some(outage) => tally.excuse(outage.exemption),
                None => lost.push(one),
            }
        }
        lost
    }

    /// Returns the requests that show a broken connection, or a UDP flow on another backend.
    fn broken(&self, tally: &mut Tally) -> Vec<&Observation> {
        let mut last_of_flows = BTreeMap::new();
        let mut broken = Vec::new();
        for one in &self.observations {
            let Some(flow) = &one.flow else { continue };
            last_of_flows.insert((one.target, flow.opened), one);
            let is_broken = match &one.result {
                Ok(backend) => *backend != flow.backend,
                Err(failure) => one.pattern.is_connection() && *failure != Failure::Pending,
            };
            if is_broken && self.flow_exemption(one).is_none() {
                broken.push(one);
            }
        }
        for one in last_of_flows.into_values() {
            match self.flow_exemption(one) {
                Some(exemption) => tally.exempt_connection(exemption),
                None => tally.check_connection(),
            }
        }
        broken
    }

    /// Returns the requests of open connections that have waited longer than the outages explain.
    fn stalled(&self, tally: &mut Tally) -> Vec<&Observation> {
        let has_waited = |one: &&Observation| one.pattern.is_connection() && one.took > RESPONSE_TIMEOUT;
        let mut stalled = Vec::new();
        for one in self.observations.iter().filter(has_waited).filter(|one| one.sent >= self.began) {
            let Some(deadline) = self.deadline(one) else { continue };
            if self.at(one.ended()) > deadline {
                stalled.push(one);
            } else if one.result.is_ok() {
                tally.excuse(Exemption::TCP_BACKOFF);
            }
        }
        stalled
    }

    /// Finds a backend that has answered a new request after another backend had begun to serve.
    fn split_brain(&self) -> Option<String> {
        // From the first response of each backend to the last request that it has answered.
        let mut terms: BTreeMap<&str, Range<Instant>> = BTreeMap::new();
        for one in self.observations.iter().filter(|one| one.pattern <= Pattern::Dns) {
            let Ok(backend) = &one.result else { continue };
            let term = terms.entry(backend).or_insert(one.ended()..one.sent);
            *term = term.start.min(one.ended())..term.end.max(one.sent);
        }
        for (first, first_term) in &terms {
            for (second, second_term) in terms.range(..*first) {
                if first_term.start < second_term.end && second_term.start < first_term.end {
                    return Some(format!("{second} and {first} were active at the same time"));
                }
            }
        }
        None
    }

    fn last_loss(&self) -> String {
        let since_event = |one: &Observation| {
            let sent = self.at(one.sent);
            Some(sent - self.history.events.iter().rfind(|event| event.time.start <= sent)?.time.start)
        };
        match self.losses().filter_map(since_event).max() {
            Some(time) => format!("last lost request after {:.1} s", time.as_secs_f64()),
            None => "no lost request".to_owned(),
        }
    }

    fn describe(&self, rule: &str, failed: Vec<&Observation>) -> Vec<String> {
        let mut by_pattern: BTreeMap<Pattern, Vec<&Observation>> = BTreeMap::new();
        failed.into_iter().for_each(|one| by_pattern.entry(one.pattern).or_default().push(one));
        let events = self.history.events.iter().map(|event| format!("{:?} {:.1?}", event.kind, event.time.start));
        let events = events.collect::<Vec<_>>().join(", ");
        let line = |(pattern, failed): (Pattern, Vec<&Observation>)| {
            let first = failed[0];
            let last = failed[failed.len() - 1];
            let backend = first.flow.as_ref().map(|flow| format!(" on {}", flow.backend)).unwrap_or_default();
            let result = first.result.as_ref().map_or_else(ToString::to_string, |other| format!("answered by {other}"));
            format!(
                "{pattern:?}: {} {rule}, sent at {:.1?} to {:.1?} ({events}); first: {}{backend}, after {:.1?}: {result}",
                failed.len(),
                self.at(first.sent),
                self.at(last.sent),
                first.target,
                first.took,
            )
        };
        by_pattern.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use promises::Event;

    use super::*;
    use crate::chaos::Layout;
    use crate::chaos::faults::Faults;
    use crate::chaos::site::Shape;
    use crate::traffic::Flow;

    /// A request. All times are in seconds.
    #[derive(Debug)]
    struct Request {
        pattern: Pattern,
        sent: f64,
        took: f64,
        /// The backend of its flow, and since when.
        flow: Option<(&'static str, f64)>,
        response: Option<&'static str>,
    }

    fn lost(pattern: Pattern, sent: f64) -> Request {
        Request { pattern, sent, took: 0.0, flow: None, response: None }
    }

    fn on(backend: &'static str, opened: f64, pattern: Pattern, sent: f64) -> Request {
        Request { flow: Some((backend, opened)), ..lost(pattern, sent) }
    }

    /// Evaluates requests in a site of three nodes, whose faults begin after 10 s.
    fn evaluate(layout: Layout, faults: &str, requests: &[Request]) -> Verdict {
        let all = Faults::parse(faults).unwrap();
        let faults = Faults { shape: Shape::nth(layout, 2), all, drops_forwarded: false, is_strict: false };
        let mut history = faults.history();
        history.events.extend(faults.all.iter().map(|fault| Event {
            outage: faults.outage(fault),
            ..Event::new(Duration::from_secs(10), fault.kind.event(), faults.touched_nodes(fault))
        }));
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs_f64(seconds);
        let observe = |request: &Request| Observation {
            pattern: request.pattern,
            target: ([192, 0, 2, 1], 80).into(),
            sent: at(request.sent),
            took: Duration::from_secs_f64(request.took),
            flow: request.flow.map(|(on, since)| Flow { backend: on.into(), opened: at(since), snat_address: None }),
            result: request.response.map(str::to_owned).ok_or(Failure::Error(String::new())),
        };
        let observations = requests.iter().map(observe).collect();
        let mut verdict = Verdict::default();
        Episode { exemptions: &faults, began, promise: history.promise(), history, observations }
            .evaluate(&mut verdict);
        verdict
    }

    #[test]
    fn only_promised_requests_and_flows_count() {
        use Pattern::{Busy, Dns, Idle, Sip, Web};
        let answered = |backend, took, request| Request { response: Some(backend), took, ..request };
        for (faults, request, is_failure) in [
            ("kill n1", lost(Web, 9.9), true),
            ("kill n1", lost(Web, 11.0), false),
            ("kill n1", lost(Web, 11.1), true),
            ("drain n1", lost(Web, 10.1), true),
            ("drain n2 + kill n1", lost(Web, 11.1), true),
            ("closed-port b1", lost(Web, 10.5), false),
            ("closed-port b1", lost(Dns, 10.5), true),
            ("kill-agent n2 + kill n1", lost(Dns, 24.9), false),
            ("kill-agent n2 + kill n1", lost(Dns, 25.1), true),
            ("kill-agent n2 + kill n1", on("b1", 1.0, Idle, 12.0), true),
            ("kill n1 + kill n2 + drain n3", lost(Dns, 40.0), false),
            ("dead-backend b1", answered("b2", 0.0, on("b1", 1.0, Sip, 11.0)), false),
            ("dead-backend b1", answered("b3", 0.0, on("b2", 1.0, Sip, 11.0)), true),
            ("dead-backend b1", on("b1", 1.0, Sip, 13.0), true),
            ("dead-backend b1", on("b1", 1.0, Busy, 11.0), false),
            ("dead-backend b1", on("b2", 1.0, Busy, 11.0), true),
            ("dead-backend b1", on("b2", 11.0, Idle, 25.0), false),
            ("dead-backend b1", on("b2", 15.0, Idle, 25.0), true),
            ("kill n1", answered("b1", 2.0, on("b1", 1.0, Busy, 10.0)), false),
            ("kill n1", answered("b1", 20.0, on("b1", 1.0, Busy, 10.0)), true),
            ("drain n1", answered("b1", 2.0, on("b1", 1.0, Busy, 10.0)), true),
        ] {
            let failures = evaluate(Layout::Tier, faults, std::slice::from_ref(&request)).failures;
            assert_eq!(!failures.is_empty(), is_failure, "{faults}: {request:?}: {failures:?}");
        }
    }

    #[test]
    fn replaced_database_must_not_serve_even_during_the_outage() {
        for (backends, is_astray) in [(["b1", "b2", "b2"], false), (["b1", "b2", "b1"], true)] {
            let request = |(backend, sent)| Request { response: Some(backend), ..lost(Pattern::Web, sent) };
            let requests: Vec<Request> = backends.into_iter().zip([10.1, 10.2, 10.3]).map(request).collect();
            assert_eq!(!evaluate(Layout::Database, "dead-backend b1", &requests).astray.is_empty(), is_astray);
        }
    }
}
