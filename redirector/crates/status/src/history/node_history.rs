//! The history that a node sends to other nodes and to clients.

use std::collections::BTreeSet;

use redirector_policy::event::{LoggedEvent, Moment};
use serde::{Deserialize, Serialize};

use super::incidents::IncidentLog;
use super::outage_log::OutageLog;

/// The fault history that a node sends on request. It holds no secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeHistory {
    /// Name of the node.
    pub node: String,
    /// Its clocks when it responded.
    pub now: Moment,
    /// Its events that are about faults or may explain them, the oldest first.
    pub events: Vec<LoggedEvent>,
    /// Names of the nodes, backends, services and VIPs that it finds failed now.
    pub failing: BTreeSet<String>,
    /// Whether it reaches a quorum now.
    pub has_quorum: bool,
    /// Its outage log: when it observed the services, and when they were down.
    pub outage_log: OutageLog,
    /// Its copy of the incident log.
    #[serde(default)]
    pub incident_log: IncidentLog,
}
