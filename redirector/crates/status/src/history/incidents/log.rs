//! The incident log gives each incident its number, and keeps what is known about it. The event logs alone cannot do
//! that: those of a dead node are missing, and old events make room for new ones.
//!
//! The leader updates the log, and the other nodes copy it. A view applies the same update to its own copy, so it needs
//! no leader, and a new incident has its number at once.

use std::collections::{BTreeMap, BTreeSet};

use redirector_policy::event::Moment;
use serde::{Deserialize, Serialize};

use super::faults::TOGETHER_MS;
use super::seen::EventId;
use super::{FaultKind, Incident, Observed, TimelineEntry, observe, still_fails};
use crate::history::ClusterHistory;

/// Most incidents in the log. The oldest ones make room.
pub(super) const INCIDENTS_MAX: usize = 500;

/// Orders the copies of the log. The last number comes first, so that an older copy never takes a number back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Revision {
    last_number: usize,
    updates: u64,
}

/// The numbered incidents of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct IncidentLog {
    revision: Revision,
    /// A moment of the node that has this copy. All times are by the wall clock that it had then.
    clock: Option<Moment>,
    /// The oldest comes first.
    records: Vec<Record>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    incident: Incident,
    /// The events that it was made from. No other record has them.
    events: BTreeSet<EventId>,
}

impl IncidentLog {
    /// Returns the newest copy that any node has, by this node's clock.
    pub fn newest(history: &ClusterHistory) -> Self {
        // Among equal copies, the last one wins. This node's own needs no estimate of a peer's clock.
        let node = history.nodes.iter().rev().max_by_key(|node| node.history.incident_log.revision);
        let Some(node) = node else { return Self::default() };
        let mut log = node.history.incident_log.clone();
        if let Some(clock) = log.clock {
            let placed_ms = node.place(clock);
            log.records.iter_mut().for_each(|record| record.shift(clock.at_ms, placed_ms));
        }
        Self { clock: history.nodes.first().map(|own| own.history.now), ..log }
    }

    /// Returns a value that grows with each change.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Adds what the events show. The log must be the [newest](Self::newest) of this history.
    pub fn update(&mut self, history: &ClusterHistory) {
        let before: Vec<Outline> = self.records.iter().map(Record::outline).collect();
        let mut owners: BTreeMap<EventId, usize> = BTreeMap::new();
        for (index, record) in self.records.iter().enumerate() {
            owners.extend(record.events.iter().map(|id| (*id, index)));
        }

        let horizon_ms = self.horizon_ms();
        let mut unobserved: BTreeSet<usize> = (0..self.records.len()).collect();
        for Observed { incident, events, failures } in observe(history) {
            let known = failures.iter().filter_map(|id| owners.get(id).copied());
            // A late event can join two faults that have their numbers already.
            let index = match known.min_by_key(|index| (!self.records[*index].is_about(&incident), *index)) {
                Some(index) => {
                    if self.records[index].update(incident, &events) {
                        unobserved.remove(&index);
                    }
                    index
                }
                None if incident.started_at_ms < horizon_ms => continue,
                None => self.add(incident),
            };
            let own = events.into_iter().filter(|id| *owners.entry(*id).or_insert(index) == index);
            self.records[index].events.extend(own);
        }
        unobserved.into_iter().for_each(|index| self.records[index].end_if_repaired(history));

        if !self.records.iter().map(Record::outline).eq(before) {
            self.revision.updates += 1;
        }
        self.records.sort_by_key(|record| record.incident.started_at_ms);
        self.records.drain(..self.records.len().saturating_sub(INCIDENTS_MAX));
    }

    pub(super) fn into_incidents(self) -> Vec<Incident> {
        self.records.into_iter().map(|record| record.incident).collect()
    }

    /// Gives an incident the next number, and returns the index of its record.
    fn add(&mut self, incident: Incident) -> usize {
        self.revision.last_number += 1;
        let incident = Incident { number: self.revision.last_number, ..incident };
        self.records.push(Record { incident, events: BTreeSet::new() });
        self.records.len() - 1
    }

    /// Returns the time before which incidents have made room. Their events may still exist, and must get no new number.
    fn horizon_ms(&self) -> u64 {
        match self.records.first() {
            Some(oldest) if self.records.len() >= INCIDENTS_MAX => oldest.incident.started_at_ms + TOGETHER_MS,
            _ => 0,
        }
    }
}

/// Shows whether a record has changed. It has no times, since they differ with each reading of the peers' clocks.
#[derive(PartialEq)]
struct Outline {
    events: usize,
    lines: usize,
    is_open: bool,
}

impl Record {
    fn outline(&self) -> Outline {
        let Self { incident, events } = self;
        Outline { events: events.len(), lines: incident.timeline.len(), is_open: incident.ended_at_ms.is_none() }
    }

    fn is_about(&self, incident: &Incident) -> bool {
        self.incident.kind == incident.kind && self.incident.subjects == incident.subjects
    }

    /// Takes a newer account of this incident, which was made from `events`. If it lacks some that the record has, it
    /// may blame the wrong side or miss the start. It can then only add how the fault went on. Returns whether it was used.
    fn update(&mut self, newer: Incident, events: &BTreeSet<EventId>) -> bool {
        if self.events.is_subset(events) {
            self.incident = Incident { number: self.incident.number, ..newer };
        } else if self.is_about(&newer) {
            self.continue_with(newer);
        } else {
            return false;
        }
        true
    }

    fn continue_with(&mut self, newer: Incident) {
        let last_ms = self.last_line_at_ms();
        let incident = &mut self.incident;
        let is_new = |line: &TimelineEntry| {
            line.at_ms > last_ms && incident.timeline.iter().all(|known| known.message != line.message)
        };
        let lines: Vec<TimelineEntry> = newer.timeline.into_iter().filter(is_new).collect();
        incident.timeline.extend(lines);

        let recovered_at_ms = newer.recover_ms.map(|recover_ms| newer.started_at_ms + recover_ms);
        let recover_ms = recovered_at_ms.map(|at_ms| at_ms.saturating_sub(incident.started_at_ms));
        incident.recover_ms = incident.recover_ms.or(recover_ms);
        incident.ended_at_ms = incident.ended_at_ms.or(newer.ended_at_ms);
    }

    /// Ends an open incident whose subjects work again, although no event log shows their return.
    fn end_if_repaired(&mut self, history: &ClusterHistory) {
        let Incident { kind, subjects, ended_at_ms, .. } = &self.incident;
        let fails = match kind {
            FaultKind::Quorum => still_fails(history, *kind, ""),
            _ => subjects.iter().any(|name| still_fails(history, *kind, name)),
        };
        if ended_at_ms.is_some() || fails {
            return;
        }
        let end_ms = self.last_line_at_ms();
        self.incident.ended_at_ms = Some(end_ms);
        self.incident.recover_ms.get_or_insert(end_ms.saturating_sub(self.incident.started_at_ms));
    }

    fn last_line_at_ms(&self) -> u64 {
        self.incident.timeline.last().map_or(self.incident.started_at_ms, |line| line.at_ms)
    }

    /// Converts all times to another clock, which shows `to_ms` when their own shows `from_ms`.
    fn shift(&mut self, from_ms: u64, to_ms: u64) {
        let Incident { started_at_ms, ended_at_ms, timeline, .. } = &mut self.incident;
        let lines = timeline.iter_mut().map(|line| &mut line.at_ms);
        for at_ms in lines.chain([started_at_ms]).chain(ended_at_ms) {
            *at_ms = (*at_ms + to_ms).saturating_sub(from_ms);
        }
    }
}
