//! The history that a node sends to other nodes and to clients.

use std::collections::BTreeSet;

use redirector_base::event_log::{Fact, Kind};
use redirector_base::moment::Moment;
use serde::{Deserialize, Serialize};

use super::outage_log::OutageLog;

/// The fault history that a node sends on request. It holds no secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeHistory {
    /// Name of the node.
    pub node: String,
    /// Its clocks when it responded.
    pub now: Moment,
    /// Its events that are about faults or may explain them, the oldest first.
    pub events: Vec<PastEvent>,
    /// Names of the nodes, backends, services and VIPs that it finds failed now.
    pub failing: BTreeSet<String>,
    /// Whether it reaches a quorum now.
    pub has_quorum: bool,
    /// Its outage log: when it observed the services, and when they were down.
    pub outage_log: OutageLog,
}

/// An event, as other nodes get it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in the event log")]
pub struct PastEvent {
    pub at: Moment,
    pub kind: Kind,
    pub message: String,
    pub fact: Option<Fact>,
}
