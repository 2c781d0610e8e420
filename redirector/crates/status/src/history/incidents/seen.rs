//! Selects the events that lead from a fault to its repair, and puts them on this node's wall clock.

use redirector_policy::event::{Event, LoggedEvent};
use serde::{Deserialize, Serialize};

use crate::history::PlacedHistory;

/// What an event means for an incident. The names follow those of [`Event`]; "back" includes a removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    NodeSuspected,
    NodeStopped,
    NodeDown,
    NodeBack,
    VipAcquired,
    VipUnreachable,
    VipBack,
    BackendSuspected,
    BackendDown,
    BackendBack,
    ServiceDown,
    ServiceBack,
    QuorumLost,
    QuorumRestored,
    Redundant,
    DrillStarted,
    DrillLoss,
    DrillEnded,
}

/// Identifies a logged event. It is stored, so all releases must compute it alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct EventId(u64);

impl EventId {
    fn of(logged: &LoggedEvent) -> Self {
        let peer = logged.node_name.as_deref().unwrap_or_default();
        let content = format!("{} {peer} {}", logged.at.boot, logged.message);
        Self(logged.at.uptime_ms << 32 | u64::from(crc32c::crc32c(content.as_bytes())))
    }
}

/// A transition, as one node has seen it.
pub(super) struct Seen<'a> {
    pub(super) id: EventId,
    pub(super) kind: Transition,
    pub(super) node: &'a str,
    /// When it happened, which may be before it was logged.
    pub(super) at_ms: u64,
    /// The last contact with its subjects, or `at_ms` if the event has none.
    pub(super) last_seen_ms: u64,
    /// Names of the nodes, backends, services or VIPs that it happened to.
    pub(super) subjects: Vec<String>,
    /// The services that depend on them.
    pub(super) services: Vec<String>,
}

/// Another event, which may explain a fault.
pub(super) struct ContextEvent<'a> {
    pub(super) at_ms: u64,
    pub(super) node: &'a str,
    pub(super) event: &'a LoggedEvent,
}

impl<'a> Seen<'a> {
    /// Returns `None` if the event is no transition.
    pub(super) fn of(logged: &LoggedEvent, placed: &'a PlacedHistory) -> Option<Self> {
        let node = &placed.history.node;
        let (kind, subjects) = transition(logged, node)?;
        let logged_ms = logged.at.uptime_ms;
        let (at_ms, last_seen_ms, services) = match logged.event.as_ref()? {
            Event::NodeSuspected { fault, .. }
            | Event::VipUnreachable { fault, .. }
            | Event::BackendsSuspected { fault, .. } => {
                (fault.detected_at_ms, fault.last_seen_ms, fault.services.clone())
            }
            Event::NodeEjected { last_seen_ms: Some(last_seen_ms), .. } => (logged_ms, *last_seen_ms, Vec::new()),
            Event::ServicesDown { services, .. } => (logged_ms, *services.values().min()?, subjects.clone()),
            Event::DrillLoss { at_ms } | Event::DrillEnded { at_ms } => (*at_ms, *at_ms, Vec::new()),
            _ => (logged_ms, logged_ms, Vec::new()),
        };
        let at_ms = placed.place(logged.at.at_uptime(at_ms));
        let last_seen_ms = placed.place(logged.at.at_uptime(last_seen_ms)).min(at_ms);
        Some(Self { id: EventId::of(logged), kind, node, at_ms, last_seen_ms, subjects, services })
    }
}

/// Returns the transition of an event that `node` has logged, and its subjects.
fn transition(logged: &LoggedEvent, node: &str) -> Option<(Transition, Vec<String>)> {
    let peer = logged.node_name.iter().cloned().collect();
    Some(match logged.event.as_ref()? {
        Event::NodeSuspected { .. } => (Transition::NodeSuspected, peer),
        Event::NodeStopped(_) => (Transition::NodeStopped, peer),
        Event::NodeEjected { .. } => (Transition::NodeDown, peer),
        Event::NodeServing { .. } | Event::NodeRemoved(_) => (Transition::NodeBack, peer),
        Event::VipAcquired(vip) | Event::SourceAcquired(vip) => (Transition::VipAcquired, vec![vip.to_string()]),
        Event::VipUnreachable { vip, .. } => (Transition::VipUnreachable, vec![vip.to_string()]),
        Event::VipHandedBack(vip) => (Transition::VipBack, vec![vip.to_string()]),
        Event::BackendsSuspected { backends, .. } => (Transition::BackendSuspected, backends.clone()),
        Event::BackendEjected { backend, .. } => (Transition::BackendDown, vec![backend.clone()]),
        Event::BackendsRecovered(backends) => (Transition::BackendBack, backends.clone()),
        Event::ServicesDown { services, .. } => (Transition::ServiceDown, services.keys().cloned().collect()),
        Event::ServicesBack { up, removed } => (Transition::ServiceBack, [&up[..], removed].concat()),
        Event::QuorumLost => (Transition::QuorumLost, Vec::new()),
        Event::QuorumRestored => (Transition::QuorumRestored, Vec::new()),
        Event::Redundant => (Transition::Redundant, Vec::new()),
        Event::DrillStarted { .. } => (Transition::DrillStarted, vec![node.to_owned()]),
        Event::DrillLoss { .. } => (Transition::DrillLoss, vec![node.to_owned()]),
        Event::DrillEnded { .. } => (Transition::DrillEnded, vec![node.to_owned()]),
        _ => return None,
    })
}
