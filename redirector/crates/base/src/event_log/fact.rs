//! The part of an event that programs read. Incidents are made from it, and never from the text.

use serde::{Deserialize, Serialize};

/// What has happened to which nodes, backends, services or VIPs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Fact {
    /// What has happened.
    pub kind: FactKind,
    /// Names of those that it has happened to.
    pub subjects: Vec<String>,
    /// Names of the services that depend on them. Only suspicions have them.
    pub services: Vec<String>,
    /// Time from when they were last seen alive until the event.
    pub unseen_ms: u64,
    /// Time from the change until the event. The kernel timer suspects a peer before the agent learns of it.
    pub delay_ms: u64,
}

impl Fact {
    /// Creates a fact that has just become true.
    pub fn new(kind: FactKind, subjects: impl IntoIterator<Item = String>) -> Self {
        Self { kind, subjects: subjects.into_iter().collect(), services: Vec::new(), unseen_ms: 0, delay_ms: 0 }
    }
}

/// A change on the way from a fault to its repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FactKind {
    /// A peer does not reply.
    NodeSuspected,
    /// A drained peer does not reply.
    NodeStopped,
    /// The cluster has committed that a node is down.
    NodeDown,
    /// A peer serves again, or was removed.
    NodeBack,
    /// This node holds a VIP.
    VipAcquired,
    /// The holder of a VIP does not answer for it, so this node is its temporary holder.
    VipUnreachable,
    /// This node is no longer the temporary holder.
    VipBack,
    /// This node has no working path to a backend.
    BackendSuspected,
    /// A backend gets no new flows.
    BackendDown,
    /// A backend works again, or was removed.
    BackendBack,
    /// A service has no backend.
    ServiceDown,
    /// A service has a backend again, or was removed.
    ServiceBack,
    /// This node cannot reach a quorum.
    QuorumLost,
    /// It reaches one again.
    QuorumRestored,
    /// Any one node may fail again.
    Redundant,
    /// This node makes itself unreachable for a drill.
    DrillStarted,
    /// It has dropped the last packet of a client in that drill.
    DrillLoss,
    /// The drill is over, and this node is reachable again.
    DrillEnded,
}
