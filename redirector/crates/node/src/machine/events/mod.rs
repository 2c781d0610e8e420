//! Emits the events about peers, the quorum and members, by comparing their state with the last [`Published`] one.

mod backends;

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use redirector_config::{ConfigVersion, Prefix};
use redirector_policy::backend::BackendId;
use redirector_policy::backend::summary::BackendSummary;
use redirector_policy::event::{Detection, Event};
use redirector_policy::state::{ClusterState, LogIndex, ServingState};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::Node;
use super::context::{Context, MapTypes};
use super::output::Output;
use crate::heartbeats::detector::PeerState;

/// A new agent knows the state after this time. Its checks have had their first results, and it has met its peers.
pub const SETTLING_TIME: Duration = Duration::from_secs(3);

/// How long after its failover drill a node still attributes a missing quorum to the drill.
const DRILL_RETURN_TIME: Duration = Duration::from_secs(10);

/// The state that the emitted events describe. It is not updated while this node is cut off or in a drill.
#[derive(Default)]
pub struct Published {
    /// `None` until consensus has reported.
    pub has_quorum: Option<bool>,
    /// Nodes that are committed as down. Without a quorum, also the suspect ones.
    pub down_nodes: BTreeSet<NodeId>,
    /// The summary at the last events about failed backends.
    pub backends: Arc<BackendSummary>,
    /// The summary from which `backends` was made.
    backends_source: Arc<BackendSummary>,
    /// Whether `backends` has suspects as down, since no peer was left to confirm their failure.
    has_own_verdicts: bool,
    /// The backends that a passive check has ejected.
    ejected: BTreeSet<BackendId>,
    /// The summary at the last events about services and active backends.
    services: Arc<BackendSummary>,
    /// Log index of the last committed state.
    index: LogIndex,
    /// The members that are not down in that state.
    present: BTreeSet<NodeId>,
    version: ConfigVersion,
    version_since: Time,
    started_at: Time,
    /// Until when this node's view of the others is an effect of its own drill.
    drill_until: Option<Time>,
    /// Until when failed checks are an effect of this node's own link.
    disconnected_until: Time,
}

impl Published {
    pub(super) fn new(now: Time) -> Self {
        Self { started_at: now, version_since: now, ..Self::default() }
    }

    /// Returns whether this node is unreachable in a drill, or has not found its peers again.
    pub fn is_in_drill(&self) -> bool {
        self.drill_until.is_some()
    }
}

impl Node {
    /// Returns the state that the events so far describe.
    pub fn published(&self) -> &Published {
        &self.published
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    pub(super) fn emit_events(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        for event in self.controller.take_events() {
            match event {
                // Healthy members ignore the heartbeats of a removed node.
                Event::NodeSuspected { .. } | Event::Isolated if self.record().is_removed => {}
                Event::NodeSuspected { node, fault } => self.emit(self.suspicion(context, node, fault)),
                event => self.emit(event),
            }
        }

        self.follow_drill(context, now);
        // A node in a drill sees faults that do not exist. They must run no hooks, and count as no downtime.
        if self.published.is_in_drill() {
            return;
        }
        if let Some(state) = context.committed() {
            let suspects = self.controller.peers_in(&[PeerState::Suspect]).collect();
            self.emit_node_ejections(context, &state, &suspects, now);
            self.emit_down_nodes(&state, &suspects);
        }
        self.emit_backend_events(context, now);
    }

    pub(super) fn sample_quorum(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        let Some(raft) = &context.raft else { return };
        if raft.has_quorum && self.controller.serving(context.liveness).next().is_some() {
            self.published.drill_until = None;
        }
        self.follow_drill(context, now);
        if self.published.is_in_drill() {
            return;
        }
        match (self.published.has_quorum.replace(raft.has_quorum), raft.has_quorum) {
            (Some(true), false) => self.emit(Event::QuorumLost),
            (Some(false), true) => self.emit(Event::QuorumRestored),
            _ => {}
        }
    }

    fn follow_drill(&mut self, context: &Context<'_, impl MapTypes>, now: Time) {
        self.published.drill_until = match context.liveness.local_status().drill_until.load() {
            0 => self.published.drill_until.filter(|until| now < *until),
            deadline => Some(Time::from_nanos(deadline) + DRILL_RETURN_TIME),
        };
    }

    /// Returns the event for a peer that has timed out. That is no fault if the peer is drained.
    fn suspicion(&self, context: &Context<'_, impl MapTypes>, node: NodeId, mut fault: Detection) -> Event {
        if let Some(state) = self.reconciler.followed()
            && let Some(member) = state.members.get(&node)
        {
            if member.drained {
                return Event::NodeStopped(node);
            }
            fault.services = services_of_node(context, state, node);
        }
        Event::NodeSuspected { node, fault }
    }

    /// Emits the peers that a new committed state has as down.
    fn emit_node_ejections(
        &mut self,
        context: &Context<'_, impl MapTypes>,
        state: &ClusterState,
        suspects: &BTreeSet<NodeId>,
        now: Time,
    ) {
        if std::mem::replace(&mut self.published.index, state.index) == state.index {
            return;
        }
        let (down, present): (BTreeSet<NodeId>, _) =
            state.members.keys().partition(|id| state.members[id].serving_state == ServingState::Down);
        let before = std::mem::replace(&mut self.published.present, present);
        // A new agent replays old commits, which must not be reported as new ejections.
        if now - self.published.started_at < SETTLING_TIME {
            return;
        }
        for &node in down.intersection(&before).filter(|id| **id != context.config.node.id) {
            let last_heartbeat_ms = self.controller.contact_loss(context.liveness, node, now).last_heartbeat_ms;
            self.emit(Event::NodeEjected { node, last_seen_ms: suspects.contains(&node).then_some(last_heartbeat_ms) });
        }
    }

    fn emit_down_nodes(&mut self, state: &ClusterState, suspects: &BTreeSet<NodeId>) {
        let before = std::mem::take(&mut self.published.down_nodes);
        let lacks_quorum = self.published.has_quorum != Some(true);
        for node in state.members.keys().copied().filter(|id| state.is_node(*id)) {
            let was_down = before.contains(&node);
            let is_down = if was_down {
                // It stays down while it syncs, and while a new quorum has not committed its death yet.
                !state.is_up(node) || suspects.contains(&node)
            } else {
                !self.published.present.contains(&node) || (lacks_quorum && suspects.contains(&node))
            };
            if is_down != was_down {
                self.emit(if is_down { Event::NodeDown(node) } else { Event::NodeUp(node) });
            }
            self.published.down_nodes.extend(is_down.then_some(node));
        }
    }
}

/// Returns the services whose packets pass a node that has just timed out. Those are all, except the stateless ones at
/// VIPs that other nodes hold.
fn services_of_node(context: &Context<'_, impl MapTypes>, state: &ClusterState, node: NodeId) -> Vec<String> {
    let config = context.config;
    let alive = context.liveness.alive();
    let mut held_elsewhere = HashSet::new();
    for (vip, ranks) in &state.vips {
        let holder = ranks.iter().find(|id| **id == node || **id == config.node.id || alive.is_alive(id.0));
        if holder.is_some_and(|holder| *holder != node) {
            held_elsewhere.extend(vip.parse::<IpAddr>().map(Prefix::from));
        }
    }
    let affected = config.services.iter().filter(|service| service.stateful || !held_elsewhere.contains(&service.vip));
    affected.map(|service| service.name.clone()).collect()
}
