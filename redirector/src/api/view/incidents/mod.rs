//! Incidents: the events of all nodes, put together into one timeline for each fault.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The answer of `GET /v1/incidents`. All times are by the wall clock of the node that answers, in ms since 1970.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Incidents {
    /// The oldest comes first.
    pub incidents: Vec<Incident>,
    /// Nodes whose events are missing, since their agents did not answer.
    pub unanswered: Vec<String>,
}

/// One fault, from the last sign of life until the cluster is redundant again.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Incident {
    /// Its place among all incidents in the event logs, from 1.
    pub number: usize,
    /// What has failed.
    pub kind: FaultKind,
    /// Names of the nodes, backends or services that have failed. Empty for the majority.
    pub subjects: Vec<String>,
    /// The same in a few words, such as `node n2 failed`.
    pub title: String,
    /// The last sign of life.
    pub started_at_ms: u64,
    /// When all that has failed was back, or removed. `None`: the incident is open.
    pub ended_at_ms: Option<u64>,
    /// Time from the last sign of life to the first suspicion.
    pub detect_ms: Option<u64>,
    /// Time from the last sign of life until traffic was served again. `None`: it is not served yet.
    pub recover_ms: Option<u64>,
    /// The services that it touched.
    pub services: Vec<String>,
    /// What happened, in order.
    pub timeline: Vec<TimelineEntry>,
}

/// What has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// A node fell silent.
    Node,
    /// Backends failed their checks.
    Backend,
    /// Services had no backend, although none had failed as a whole.
    Service,
    /// The voters had no majority, although no node had failed.
    Majority,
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
    LastSignOfLife,
    /// A node noticed the fault.
    Suspected,
    /// Traffic uses other nodes or backends.
    Switched,
    /// The cluster agreed on the fault.
    Committed,
    /// A service had no backend, or the voters no majority.
    Down,
    /// What had failed works again, or was removed.
    Back,
    /// Any one node may fail again.
    Redundant,
}
