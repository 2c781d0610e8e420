//! The changes of nodes, VIPs, backends and services. Each is found once, and goes to all subscribers:
//!
//! ```text
//!           ┌─► event log: a line, and the fact from which incidents are made
//! Event ────┼─► hooks
//!           └─► outage log: the downtime of services
//! ```
//!
//! Backends have names such as `web/b1`. Times are monotonic.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use redirector_config::{ConfigVersion, DownAction};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

/// A change, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Event {
    /// This version is the running configuration.
    VersionInstalled(ConfigVersion),
    /// This node can commit no changes.
    QuorumLost,
    /// It can again.
    QuorumRestored,
    /// Any one node may fail again.
    Redundant,

    /// A peer that served has timed out.
    NodeSuspected { node: NodeId, fault: Detection },
    /// A drained peer has timed out, as it does during maintenance.
    NodeStopped(NodeId),
    /// A peer serves again. `was_alive`: the suspicion was false.
    NodeServing { node: NodeId, was_alive: bool },
    /// A node is no peer any more.
    NodeRemoved(NodeId),
    /// The cluster has committed that a peer is down. `last_seen` is `None` if this node still hears it.
    NodeEjected { node: NodeId, last_seen: Option<Time> },
    /// A node is down: by a commit or, without a quorum, by this node's suspicion.
    NodeDown(NodeId),
    /// A node that was down has its flows again.
    NodeUp(NodeId),

    /// This node holds a VIP.
    VipAcquired(IpAddr),
    /// This node no longer holds a VIP.
    VipReleased(IpAddr),
    /// The planned holder does not respond for a VIP, so this node is its temporary holder.
    VipUnreachable { vip: IpAddr, fault: Detection },
    /// This node is no longer the temporary holder.
    VipHandedBack(IpAddr),

    /// No path from this node to these backends works.
    BackendsSuspected { backends: Vec<String>, fault: Detection },
    /// These backends work again, or were removed.
    BackendsRecovered(Vec<String>),
    /// A backend is down for the whole cluster. Panic mode may still use it.
    BackendDown(String),
    /// A backend that is down gets no new flows.
    BackendEjected(String),
    /// A backend is no longer down. A standby gets no flows all the same.
    BackendUp { backend: String, is_standby: bool },
    /// A backend serves its pool with `one_active`.
    BackendActivated(String),
    /// The active backend was stopped.
    BackendFenced(String),
    /// This node cannot know whether the backend is still the active one.
    BackendPaused(String),
    /// A draining backend has reached a stage.
    Drain { backend: String, state: DrainState },
    /// Too little of a pool's weight is healthy.
    PanicStarted { pool: String, healthy_percent: u8 },
    /// Panic mode has ended.
    PanicEnded { pool: String },

    /// Backup pools serve these services now, and no others.
    OnBackup { services: Vec<String> },
    /// These services have no backend. Each has the time at which it last worked.
    ServicesDown(BTreeMap<String, Time>),
    /// These services are no longer down.
    ServicesBack { up: Vec<String>, removed: Vec<String> },

    /// This node stops responding for a drill.
    DrillStarted { node: NodeId, duration: Duration },
    /// The drill has dropped its last packet of a client.
    DrillLoss { node: NodeId, at: Time },
    /// This node responds again.
    DrillEnded { node: NodeId, at: Time },
}

/// How a fault was noticed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detection {
    /// When the failed part last worked.
    pub last_seen: Time,
    /// When the fault was detected. The kernel timer suspects a peer before the agent learns of it.
    pub detected_at: Time,
    /// The services that depend on the failed part.
    pub services: Vec<String>,
}

/// How far a backend has drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainState {
    /// It may have flows.
    Draining,
    /// It has none.
    Empty,
    /// The time is over, and this action has ended its flows.
    TimedOut(DownAction),
    /// The operator has ended its flows.
    Out,
}
