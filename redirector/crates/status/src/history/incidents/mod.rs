//! Incidents: the events of all nodes, put together into one timeline for each fault.

mod faults;
mod log;
mod seen;
#[cfg(test)]
mod tests;
mod timeline;

use std::collections::BTreeSet;

pub use log::{IncidentLog, Revision};
use redirector_policy::event::EventKind;
use seen::{ContextEvent, EventId, Seen};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::ClusterHistory;

/// The response of `GET /v1/incidents`. All times are by the wall clock of the node that responds, in ms since 1970.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Incidents {
    /// The oldest comes first.
    pub incidents: Vec<Incident>,
    /// Nodes whose events are missing, since their agents did not respond.
    pub unanswered: Vec<String>,
}

// The incident log stores this type, so a new field needs a default.
/// One fault, from the last contact until its repair.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Incident {
    /// It counts from 1, is the same on all nodes, and stays.
    pub number: usize,
    /// What has failed.
    pub kind: FaultKind,
    /// Names of the nodes, backends, services or VIPs that have failed. Empty for a loss of quorum.
    pub subjects: Vec<String>,
    /// The same in a few words, such as `node n2 failed`.
    pub title: String,
    /// Whether an operator has made the node unreachable.
    pub is_drill: bool,
    /// The last contact, or the start of a drill.
    pub started_at_ms: u64,
    /// When all that has failed was back, or removed. `None`: the incident is open.
    pub ended_at_ms: Option<u64>,
    /// Time from the last contact to the first suspicion.
    pub detect_ms: Option<u64>,
    /// Time from the last contact until traffic was served again. `None`: it is not served yet.
    pub recover_ms: Option<u64>,
    /// The services that it touched.
    pub services: Vec<String>,
    /// What other nodes took over in a drill, such as `192.0.2.1 to n1`.
    pub moved: Vec<String>,
    /// What happened, in order.
    pub timeline: Vec<TimelineEntry>,
}

/// What has failed. A cause comes before its effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// A node became unreachable.
    Node,
    /// Backends failed their checks.
    Backend,
    /// Services had no backend, although none had failed as a whole.
    Service,
    /// A live holder did not answer for its VIPs.
    Vip,
    /// The voters had no quorum, although no node had failed.
    Quorum,
}

/// A line of a timeline.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct TimelineEntry {
    /// When the first node saw it.
    pub at_ms: u64,
    /// `None` for other events of that time.
    pub stage: Option<Stage>,
    /// The nodes that saw it, the first one first.
    pub nodes: Vec<String>,
    /// What happened.
    pub message: String,
}

/// A step from a fault to its repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The last heartbeat, or the last good check.
    LastSeen,
    /// A node noticed the fault.
    Suspected,
    /// Traffic uses other nodes or backends.
    Switched,
    /// The cluster agreed on the fault.
    Committed,
    /// A service had no backend, or the voters no quorum.
    Down,
    /// What had failed works again, or was removed.
    Back,
    /// Any one node may fail again.
    Redundant,
}

/// An incident without a number, as the event logs of the responding nodes show it.
struct Observed {
    incident: Incident,
    events: BTreeSet<EventId>,
    /// Those of its events that report a failure.
    failures: Vec<EventId>,
}

/// Returns the logged incidents, with all that the events add to them. The oldest comes first.
pub fn find(history: &ClusterHistory) -> Vec<Incident> {
    let mut log = IncidentLog::newest(history);
    log.update(history);
    log.into_incidents()
}

/// Puts the events of all nodes together. The oldest incident comes first.
fn observe(history: &ClusterHistory) -> Vec<Observed> {
    let mut events = Vec::new();
    let mut others = Vec::new();
    for node in &history.nodes {
        for event in &node.history.events {
            match Seen::of(event, node) {
                Some(seen) => events.push(seen),
                // These are only effects of faults, so they are no useful context.
                None if matches!(event.kind, EventKind::Takeover | EventKind::Backend | EventKind::Service) => {}
                None => others.push(ContextEvent { at_ms: node.place(event.at), node: &node.history.node, event }),
            }
        }
    }
    events.sort_by_key(|seen| seen.at_ms);
    others.sort_by_key(|seen| seen.at_ms);
    let mut faults = faults::find(&events);
    faults.iter_mut().for_each(|fault| fault.end_unless(|kind, name| still_fails(history, kind, name)));
    let mut observed: Vec<Observed> = faults
        .iter()
        .map(|fault| Observed {
            incident: timeline::incident(fault, &others),
            events: fault.events.iter().map(|seen| seen.id).collect(),
            failures: fault.failures().map(|seen| seen.id).collect(),
        })
        .collect();
    observed.sort_by_key(|one| one.incident.started_at_ms);
    observed
}

fn still_fails(history: &ClusterHistory, kind: FaultKind, name: &str) -> bool {
    history.nodes.iter().any(|node| match kind {
        FaultKind::Quorum => !node.history.has_quorum,
        _ => node.history.failing.contains(name),
    })
}
