//! Evaluates what the clients saw in an episode. No I/O.
//!
//! - A flow that was open while the cluster said "redundant" keeps its backend, unless that backend has failed.
//! - Two seconds after a fault, every new request and every datagram gets a response. A bad link may take five.
//! - In a pool with one active backend, one backend gives all these responses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use super::layout::Layout;
use super::site::{Shape, Status};
use crate::testbed::{Fault, FaultKind as Kind};
use crate::traffic::{Observation, Pattern, RESPONSE_TIMEOUT};

/// Time for the cluster to get over a fault.
const GRACE: Duration = Duration::from_secs(2);

/// Faults that make a link lose some of its frames.
pub(super) const BAD_LINKS: [Kind; 2] = [Kind::Loss, Kind::Corrupt];

/// Time for a node with such a link to give up its traffic. It must count lost frames first.
pub(super) const BAD_LINK_GRACE: Duration = Duration::from_secs(5);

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
        let exception = self.exception().map(|why| format!(" (not promised: {why})")).unwrap_or_default();
        format!("{last_loss}{exception}, redundant {:.0} s after healing", self.recovery.as_secs_f64())
    }

    fn count(&self, kinds: &[Kind]) -> usize {
        self.faults.iter().filter(|fault| kinds.contains(&fault.kind)).count()
    }

    /// Returns why requests may fail until the healing. Each reason takes more than one fault.
    fn exception(&self) -> Option<&'static str> {
        let gone = self.count(&[Kind::Kill, Kind::Unplug, Kind::Cut, Kind::PartitionFromBackends]);
        let without_agent = self.count(&[Kind::KillAgent, Kind::Pause]);
        let apart =
            self.count(&[Kind::Partition, Kind::PartitionFromOne, Kind::PartitionOneWay, Kind::PartitionHeartbeats]);
        let bad_links = self.count(&BAD_LINKS);
        let drained = self.count(&[Kind::Drain]);
        let rerouting = self.count(&[Kind::PartitionFromOneBackend]);
        if self.count(&[Kind::DeadSite]) > 0 {
            Some("no backend can serve")
        } else if self.shape.nodes == 2 && gone == 2 {
            Some("no node can serve")
        } else if self.shape.nodes == 2 && without_agent > 0 && gone + apart > 0 {
            Some("a node without an agent has lost its last peer")
        } else if bad_links == 2 {
            Some("two links are bad")
        } else if self.shape.nodes == 2 && bad_links > 0 && gone + apart + without_agent + drained + rerouting > 0 {
            Some("no node can take over from the one with the bad link")
        } else {
            None
        }
    }

    fn must_be_answered(&self, one: &Observation) -> bool {
        let grace = if self.count(&BAD_LINKS) > 0 { BAD_LINK_GRACE } else { GRACE };
        let is_near = |time: &Range<Instant>| time.start < one.sent + RESPONSE_TIMEOUT && one.sent < time.end + grace;
        let is_healed = self.disturbances.last().is_some_and(|healing| one.sent > healing.end);
        let is_promised = is_healed || self.exception().is_none();
        one.pattern <= Pattern::Sip && one.sent >= self.began && is_promised && !self.disturbances.iter().any(is_near)
    }

    /// Returns the faults of a backend that may end its flows.
    fn fatal_faults(&self) -> &'static [Kind] {
        match self.shape.layout {
            Layout::Tier | Layout::Nat | Layout::Snat | Layout::Tunnels => &[Kind::DeadBackend],
            Layout::Database => &[Kind::DeadBackend, Kind::ShortCutBackend, Kind::ClosedPort, Kind::DrainBackend],
            Layout::TwoServers => {
                &[Kind::Kill, Kind::Unplug, Kind::Cut, Kind::ShortCut, Kind::NewInterface, Kind::NewMac]
            }
            Layout::Floating => &[
                Kind::Kill,
                Kind::Unplug,
                Kind::Cut,
                Kind::ShortCut,
                Kind::NewInterface,
                Kind::NewMac,
                Kind::Drain,
                Kind::KillAgent,
                Kind::Pause,
                Kind::Loss,
                Kind::Corrupt,
                Kind::FrozenDisk,
                Kind::FullDisk,
            ],
        }
    }

    fn is_broken(&self, one: &Observation) -> bool {
        let Some((backend, opened)) = &one.flow else { return false };
        let has = |kind| self.faults.iter().any(|fault| fault.kind == kind && fault.target == *backend);
        let has_died = self.count(&[Kind::DeadSite]) > 0 || self.fatal_faults().iter().any(|kind| has(*kind));
        if *opened >= self.began || has_died {
            return false;
        }
        match (one.pattern, &one.result) {
            // A backend on a node with a bad link would lose their datagrams.
            (Pattern::Sip, _) if BAD_LINKS.into_iter().any(has) => false,
            // UDP flows leave an unreachable backend at once.
            (Pattern::Sip, Ok(answering)) => answering != backend && !has(Kind::ShortCutBackend),
            (Pattern::Sip, Err(_)) => false,
            (_, result) => result.is_err(),
        }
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
            let what = first.result.clone().map_or_else(|error| error, |other| format!("moved to {other}"));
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
}
