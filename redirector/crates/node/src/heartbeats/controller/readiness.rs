//! Decides when a node that starts or returns may serve, and when peers may mark it alive again. It first needs the
//! committed state and its peers' flows. Also finds *outdated* nodes, which have stopped receiving committed state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_ebpf::tables::liveness::NodeStatus;
use redirector_ebpf::tables::liveness::state::{DRAINING, SYNCING};
use redirector_policy::state::{ClusterState, LogIndex};
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{CommittedView, LivenessController, agent_active_at, reported_view};
use crate::addresses::rejoin::OtherSide;
use crate::eligibility::LinkGrade;
use crate::flow_sync::FlowSyncStatus;
use crate::heartbeats::detector::{AGENT_TIMEOUT, PeerState};
use crate::record::Readiness;

/// Time limit for flow sync. After it, a syncing node serves without the missing flows.
pub(super) const FLOW_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a node keeps its slots and VIPs although it gets no new committed state, while a peer does.
const OUTDATED_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that readiness decisions keep between calls.
#[derive(Debug, Default)]
pub(super) struct ReadinessState {
    /// When the agent sent its first heartbeat with new maps.
    pub(super) starting_since: Option<Time>,
    /// Whether the node could serve at the last call, which an earlier agent may have made.
    pub(super) served: bool,
    /// When each peer was last heard before the cluster had marked it up.
    booting_peers: BTreeMap<NodeId, Time>,
    /// Since when the node has waited to learn the committed state.
    awaiting_state_since: Option<Time>,
    /// Since when the node has waited for flows of its peers.
    awaiting_flows_since: Option<Time>,
    /// Whether the timeout of that wait was logged. A node that cannot join would repeat it at each tick.
    has_logged_timeout: bool,
    /// Whether its health checks have not recovered from a dead link yet.
    awaits_checks: bool,
    /// Index of the applied state while a peer has a newer one, and since when.
    outdated: Option<(LogIndex, Time)>,
    /// For each peer that is behind this node: the index of its applied state, and since when it has been there.
    outdated_peers: BTreeMap<NodeId, (LogIndex, Time)>,
}

impl LivenessController {
    /// Decides whether this node is ready to serve, and starts or stops the timeouts that bound its wait.
    pub(super) fn readiness(
        &mut self,
        maps: &impl LivenessTables,
        delivered: Option<&FlowSyncStatus>,
        committed: CommittedView<'_>,
        time: Time,
    ) -> Readiness {
        let needs_flows = self.waits_for_flows(maps, delivered, time);
        let is_bootstrapped = self.is_bootstrapped(maps, time);
        if !is_bootstrapped || !matches!(committed, CommittedView::Unknown) {
            self.readiness.awaiting_state_since = None;
        }
        let must_wait = match committed {
            CommittedView::Applied(state) => {
                let serves = state.is_up_as(self.me, self.incarnation);
                !serves && (self.is_starting(time) || self.hears_serving_peer(maps, state, time))
            }
            CommittedView::Unknown if is_bootstrapped => self.waits_for_committed_state(maps, time),
            CommittedView::Unknown | CommittedView::NoConsensus => self.is_starting(time) || needs_flows,
        };
        self.readiness.served = !must_wait;
        maps.local_status().serves.store(u64::from(!must_wait));
        match (must_wait, needs_flows || self.readiness.awaits_checks) {
            (true, _) => Readiness::Waiting,
            (false, true) => Readiness::CatchingUp,
            (false, false) => Readiness::Ready,
        }
    }

    /// Keeps peers from marking this node alive while its health checks recover.
    pub(crate) fn set_awaits_checks(&mut self, awaits_checks: bool) {
        self.readiness.awaits_checks = awaits_checks;
    }

    /// Clears `lacks_flows` once all reachable peers have sent their flows. Until then, source NAT resets no unknown
    /// connection, since a peer may have its source port.
    pub(super) fn update_lacks_flows(
        &mut self,
        maps: &impl LivenessTables,
        delivered: Option<&FlowSyncStatus>,
        time: Time,
    ) {
        let lacks_flows = &maps.local_status().lacks_flows;
        if lacks_flows.load() == 0 || self.is_starting(time) {
            return;
        }
        let mut peers = self.live_links(maps, time).map(|(node, _)| node);
        if delivered.is_none_or(|delivered| peers.all(|node| delivered.from.contains(&node))) {
            lacks_flows.store(0);
        }
    }

    /// Returns whether this node has been stuck behind a serving peer's committed state for [`OUTDATED_TIMEOUT`]. Its
    /// agent then cannot reach the other agents.
    pub(super) fn is_outdated(&mut self, maps: &impl LivenessTables, time: Time) -> bool {
        let applied = LogIndex(maps.local_status().applied.load());
        let ahead = self.peers_ahead(maps, Some(applied));
        if applied == LogIndex::NONE || !self.serving(maps).any(|(node, _)| ahead.contains(&node)) {
            self.readiness.outdated = None;
            return false;
        }
        // Any progress restarts the timeout, so a node that only lags does not lose its slots and VIPs.
        let since = match self.readiness.outdated {
            Some((index, since)) if index == applied => since,
            _ => time,
        };
        self.readiness.outdated = Some((applied, since));
        time - since >= OUTDATED_TIMEOUT
    }

    /// Updates which peers have applied older state than this node.
    pub(super) fn update_outdated_peers(&mut self, maps: &impl LivenessTables, time: Time) {
        let own = LogIndex(maps.local_status().applied.load());
        if self.live_links(maps, time).all(|(_, rx)| rx.applied.load() >= own.0) {
            return self.readiness.outdated_peers.clear();
        }
        let mut applied: BTreeMap<NodeId, LogIndex> = BTreeMap::new();
        for (node, rx) in self.live_links(maps, time) {
            let index = applied.entry(node).or_default();
            *index = LogIndex(rx.applied.load()).max(*index);
        }
        applied.retain(|_, index| *index < own);
        let known = std::mem::take(&mut self.readiness.outdated_peers);
        for (node, index) in applied {
            let since = known.get(&node).filter(|(known, _)| *known == index).map_or(time, |(_, at)| *at);
            self.readiness.outdated_peers.insert(node, (index, since));
        }
    }

    /// Returns the peers whose agents have got no new state for long, and so cannot send their flows either. Each
    /// comes with the index of its state.
    pub(crate) fn outdated_peers(&self, time: Time) -> impl Iterator<Item = (NodeId, LogIndex)> + '_ {
        let stuck = self.readiness.outdated_peers.iter().filter(move |(_, (_, at))| time - *at >= OUTDATED_TIMEOUT);
        stuck.map(|(&node, &(applied, _))| (node, applied))
    }

    /// Returns the alive peers, and the syncing ones that have applied this node's committed state. An alive peer lags for a
    /// moment at each commit, which must not change the result.
    pub(crate) fn caught_up_peers(&self) -> BTreeSet<NodeId> {
        let syncing = self.peers_in(&[PeerState::Syncing]);
        let current = syncing.filter(|peer| !self.readiness.outdated_peers.contains_key(peer));
        current.chain(self.peers_in(&[PeerState::Alive])).collect()
    }

    /// Returns whether the peers that respond serve without this node, which has applied `state`.
    pub(crate) fn other_side(&self, maps: &impl LivenessTables, state: &ClusterState, time: Time) -> OtherSide {
        // A single peer that is cut off from this node takes nothing over, even if it is the first to respond after a stall.
        if self.is_alive_for_majority(maps, time) {
            return OtherSide::NotServing;
        }

        let mut other_side = OtherSide::NotServing;
        let ahead = self.peers_ahead(maps, Some(state.index));
        for (node, rx) in self.live_links(maps, time).filter(|(node, _)| self.has_active_agent(*node)) {
            let view = reported_view(rx);
            if view.is_alive(self.me.0) {
                // A peer that has stalled together with this node has not seen it fail.
                if !ahead.contains(&node) && ahead.iter().any(|peer| self.has_active_agent(*peer)) {
                    continue;
                }
                return OtherSide::NotServing;
            }
            let status = NodeStatus::of(rx.node_status.load());
            let has_links = !LinkGrade::of(status.link_grade).may_lose_packets();
            // A peer that has booted waits for this node.
            if has_links && status.state != DRAINING && state.is_up_as(node, rx.incarnation.load() as u32) {
                let has_peer = self.configured_peers.iter().any(|other| *other != node && view.is_alive(other.0));
                let is_connected = has_peer || ahead.contains(&node);
                other_side = other_side.max(if is_connected { OtherSide::Connected } else { OtherSide::Serving });
            }
        }
        other_side
    }

    /// Returns whether most members consider this node alive. The view of a node without an agent is frozen, and is left out.
    fn is_alive_for_majority(&self, maps: &impl LivenessTables, time: Time) -> bool {
        let agreeing = self
            .live_links(maps, time)
            .filter(|(_, rx)| time - agent_active_at(rx) < AGENT_TIMEOUT && reported_view(rx).is_alive(self.me.0));
        let agreeing: BTreeSet<NodeId> = agreeing.map(|(node, _)| node).chain([self.me]).collect();
        agreeing.len() * 2 > self.configured_peers.len() + 1
    }

    /// Returns the loads of the peers that serve, in per cent.
    pub fn serving_loads(&self, maps: &impl LivenessTables) -> Vec<u8> {
        self.serving(maps).filter_map(|(node, _)| Some(self.node_status.get(&node)?.load)).collect()
    }

    /// Returns whether the maps are new and peers had no time to reply yet.
    fn is_starting(&mut self, time: Time) -> bool {
        let timeout = self.timeout;
        let since = &mut self.readiness.starting_since;
        *since = since.filter(|since| time - *since <= timeout);
        since.is_some() && !self.links.is_empty()
    }

    /// Returns whether this node or a peer has applied committed state.
    pub(super) fn is_bootstrapped(&self, maps: &impl LivenessTables, time: Time) -> bool {
        maps.local_status().applied.load() != 0 || !self.bootstrapped_peers(maps, time).is_empty()
    }

    /// Returns the reachable peers that have applied committed state.
    pub fn bootstrapped_peers(&self, maps: &impl LivenessTables, time: Time) -> Vec<NodeId> {
        let mut peers: Vec<NodeId> =
            self.live_links(maps, time).filter(|(_, rx)| rx.applied.load() != 0).map(|(node, _)| node).collect();
        peers.dedup();
        peers
    }

    /// Returns whether a peer that serves is reachable, or a peer that has applied a newer state. This node's state may
    /// be old. If there is no such peer, this node serves.
    ///
    /// A node that already serves ignores a peer that it has just seen boot: after all nodes were down, that peer has
    /// no flows or VIPs to wait for. This exception expires, in case the cluster never marks this node up.
    fn hears_serving_peer(&mut self, maps: &impl LivenessTables, state: &ClusterState, time: Time) -> bool {
        let mut booting_peers = std::mem::take(&mut self.readiness.booting_peers);
        booting_peers.retain(|_, heard_at| time - *heard_at < FLOW_SYNC_TIMEOUT);
        let mut hears_one = false;
        for (node, rx) in self.live_links(maps, time) {
            let is_up = state.is_up_as(node, rx.incarnation.load() as u32);
            let is_ahead = rx.applied.load() > state.index.0;
            if !is_up && (!is_ahead || NodeStatus::of(rx.node_status.load()).state == SYNCING) {
                booting_peers.insert(node, time);
            }
            let is_ignored = self.readiness.served && booting_peers.contains_key(&node);
            hears_one |= (is_up || is_ahead) && !is_ignored;
        }
        self.readiness.booting_peers = booting_peers;
        hears_one
    }

    /// Returns whether this node must wait until it knows the committed state.
    fn waits_for_committed_state(&mut self, maps: &impl LivenessTables, time: Time) -> bool {
        let since = *self.readiness.awaiting_state_since.get_or_insert(time);
        let is_within_timeout = time - since < FLOW_SYNC_TIMEOUT;
        let is_from_file = maps.local_status().applied.load() == 0;
        match (is_from_file, self.readiness.served) {
            // The tables come from the configuration file. While a cluster is being created, a node that serves
            // continues until it has joined, but only for a limited time, since the file may be outdated.
            (true, served) => !served || !is_within_timeout,
            // The node served under an earlier agent. An agent restart must not take it out of service.
            (false, true) => false,
            (false, false) => is_within_timeout,
        }
    }

    /// Returns whether a reachable peer does not consider this node alive, and this node does not have all flows yet.
    /// If all peers consider it alive, it has missed no flows, even with a new agent.
    fn waits_for_flows(&mut self, maps: &impl LivenessTables, delivered: Option<&FlowSyncStatus>, time: Time) -> bool {
        // Only agents send flows, so waiting for a peer without one would always run into the time limit.
        let with_agent: Vec<_> = self
            .live_links(maps, time)
            .filter(|(_, rx)| u128::from(NodeStatus::of(rx.node_status.load()).agent_age) < AGENT_TIMEOUT.as_millis())
            .collect();
        let is_suspected = with_agent.iter().any(|(_, rx)| !reported_view(rx).is_alive(self.me.0));
        let lacks_flows =
            delivered.is_some_and(|delivered| with_agent.iter().any(|(node, _)| !delivered.from.contains(node)));
        if !is_suspected || !lacks_flows {
            self.readiness.awaiting_flows_since = None;
            return false;
        }
        let since = *self.readiness.awaiting_flows_since.get_or_insert(time);
        if time - since < FLOW_SYNC_TIMEOUT {
            self.readiness.has_logged_timeout = false;
            return true;
        }
        if !self.record.may_serve() && !self.readiness.has_logged_timeout {
            self.readiness.has_logged_timeout = true;
            tracing::warn!("flow sync took longer than {FLOW_SYNC_TIMEOUT:?}: serving without the missing flows");
        }
        false
    }
}
