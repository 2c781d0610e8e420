//! The course of an episode: faults and their repair, while clients record what they see.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use promises::{Event, EventKind, Exemption, History, Outage, Promise};

use super::verdict::Verdict;
use crate::traffic::{Clients, Flow, Observation, RESPONSE_TIMEOUT};

/// During a fault, clients count as served when no request has failed for this long.
pub(super) const LASTING: Duration = Duration::from_secs(5);
/// After this time, a request has a response or has reported that it lacks one.
pub(super) const REPORT_TIME: Duration = RESPONSE_TIMEOUT.saturating_add(Duration::from_millis(200));
/// An episode is void if the clients' timer was later than this. It is about a third of the table's shortest time.
const STALL: Duration = Duration::from_millis(250);
const POLL: Duration = Duration::from_millis(200);

/// What a source of faults accepts beyond the promise.
pub(super) trait Exemptions {
    /// Returns further times in which the packets of a client may be lost.
    fn outages(&self, episode: &Episode, one: &Observation) -> Vec<Outage>;

    /// Returns why a flow may break or change its backend.
    fn flow(&self, episode: &Episode, one: &Observation, flow: &Flow) -> Option<Exemption>;

    /// Returns whether the faults concern only other services, so that the client gets no outage at all.
    fn spares(&self, _one: &Observation) -> bool {
        false
    }
}

/// What has happened since the cluster was whole.
pub(super) struct Episode<'a> {
    pub(super) exemptions: &'a dyn Exemptions,
    /// The times of history and promise count from here.
    pub(super) began: Instant,
    pub(super) history: History,
    pub(super) promise: Promise,
    pub(super) observations: Vec<Observation>,
}

impl<'a> Episode<'a> {
    /// Begins an episode. Returns when the open connections have this age.
    pub(super) fn begin(history: History, exemptions: &'a dyn Exemptions, clients: &Clients, age: Duration) -> Self {
        let began = Instant::now();
        clients.take_lateness();
        thread::sleep(age);
        Self { exemptions, began, promise: history.promise(), history, observations: Vec::new() }
    }

    /// Runs a step that touches some nodes, and adds it to the history. `outage` is its time in the table.
    pub(super) fn record(
        &mut self,
        kind: EventKind,
        nodes: Vec<u8>,
        outage: Duration,
        step: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let start = self.began.elapsed();
        step()?;
        self.history.events.push(Event { time: start..self.began.elapsed(), kind, nodes, outage });
        self.promise = self.history.promise();
        Ok(())
    }

    /// Watches the clients for some time. If they fail, it goes on until service has been `lasting`, or their outage is
    /// over. An earlier repair would hide that they never recover.
    pub(super) fn watch(&mut self, clients: &Clients, at_least: Duration, lasting: Duration) {
        thread::sleep(at_least);
        loop {
            self.observations.extend(clients.take());
            if !self.observations.iter().any(|one| self.awaits_recovery(one, lasting)) {
                return;
            }
            thread::sleep(POLL);
        }
    }

    /// Returns whether a client has just failed, in an outage that must end by itself and is not over yet.
    fn awaits_recovery(&self, one: &Observation, lasting: Duration) -> bool {
        let quiet = if one.pattern.is_connection() { REPORT_TIME } else { lasting };
        if one.result.is_ok() || one.ended().elapsed() > quiet {
            return false;
        }
        let end = if one.is_lost() { self.outage_of(one).map(|outage| outage.time.end) } else { self.deadline(one) };
        end.is_some_and(|end| end != Duration::MAX && self.began.elapsed() < end + 2 * REPORT_TIME)
    }

    /// Evaluates what the clients have seen, and adds that to the source's own findings.
    pub(super) fn finish(mut self, clients: &Clients, mut verdict: Verdict) -> Verdict {
        self.observations.extend(clients.take());
        self.evaluate(&mut verdict);
        Verdict { stall: Some(clients.take_lateness()).filter(|lateness| *lateness > STALL), ..verdict }
    }

    /// Converts a time to one of the history. Anything earlier counts as its start.
    pub(super) fn at(&self, time: Instant) -> Duration {
        time.saturating_duration_since(self.began)
    }

    pub(super) fn repair(&self) -> Option<&Event> {
        self.history.events.iter().find(|event| event.kind == EventKind::Repair)
    }

    /// Returns an outage from the first event until the repair has taken effect.
    pub(super) fn until_repair(&self, exemption: Exemption) -> Outage {
        let start = self.history.events.first().map_or(Duration::MAX, |first| first.time.start);
        let end = self.repair().map(|repair| repair.time.end + self.history.packets.allowance(repair.outage));
        Outage { time: start..end.unwrap_or(Duration::MAX), exemption }
    }
}
