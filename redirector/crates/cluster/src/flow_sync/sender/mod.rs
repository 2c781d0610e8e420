//! Sends flows to peers, without I/O. Inputs are events, responses and the time; outputs are batches.
//!
//! A changed flow waits in the queue of each peer that needs it. [`ReplicatedFlows`] records what each peer has
//! acknowledged.
//!
//! - `batch` turns a queue into a batch, with each flow's current state from the flow table.
//! - `scan` searches the flow table for flows that a peer lacks, so lost messages only cause a delay.
//! - `source_ports` keeps a source NAT port reserved while a replica may still use it.

mod batch;
mod scan;
mod source_ports;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_ebpf::tables::flow::FlowState;
use redirector_policy::flow_expiry::longest_timeouts;
use redirector_tables::desired::ids::Registry;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::counters::PeerCounters;
use super::identity::Identity;
use super::key::FlowKey;
use super::merge::CLOCK_SKEW_S;
use super::peer::{InFlightBatch, Peer, Pending, keepalive_interval};
use super::placement::{SlotSet, View};
use super::receiver::ResolvedConflict;
use super::replicated_flows::{PeerCopy, ReplicatedFlows};
use super::store::Flows;
use super::wire::{BatchStatus, Response};

/// An active flow is sent again this many times per idle timeout, so that its replicas do not expire.
const REFRESHES_PER_TIMEOUT: u64 = 4;

/// A flow is sent again after this many idle seconds, so that peers learn the time of its last packet. The owner may
/// not have seen that packet, and needs its time to send the client a tickle ACK after five idle minutes.
const IDLE_UPDATE_S: u64 = 240;

/// Bounds on the sender's delay, rate and memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SendLimits {
    /// Longest time that a change waits before it is sent.
    pub flush_interval: Duration,
    /// Flows per second that a full sync sends to a peer.
    pub flows_per_second: u32,
    /// Most flows that may wait for one peer.
    pub pending: usize,
    /// Largest batch, in bytes.
    pub batch_bytes: usize,
}

/// A batch to send to a peer.
#[derive(Clone, Debug)]
pub struct Outgoing {
    pub to: NodeId,
    /// Sequence number, counted per peer.
    pub sequence: u64,
    pub bytes: Vec<u8>,
}

/// Sends this node's flows to its peers.
pub struct FlowSender {
    own: Identity,
    limits: SendLimits,
    view: View,
    /// [`View::version`], cached because it visits all slots.
    view_version: u64,
    replicas: Arc<ReplicatedFlows>,
    peers: BTreeMap<NodeId, Peer>,
    /// Interval of empty batches to each peer.
    keepalive: Duration,
    /// Next flow table position to check in this refresh round.
    scan_cursor: u64,
    /// Remainder of the division that turns elapsed time into positions.
    scan_remainder: u64,
    /// Parts of [`ReplicatedFlows`] that were cleaned in this round.
    cleaned_parts: usize,
    /// Flows at the end of the last round.
    refreshed_flows: usize,
    /// The last value of [`pool_changes`](redirector_node::flow_sync::pool_changes).
    pool_changes: u64,
    /// Next position of the search for deferred flows whose Maglev entries migrate. `None`: no search runs.
    migration_cursor: Option<u64>,
    last_tick: Option<Time>,
    /// Flows whose source ports may no longer need their reservation for a replica.
    finished: Vec<FlowKey>,
}

impl FlowSender {
    /// Creates a sender without peers.
    pub fn new(own: Identity, limits: SendLimits, replicas: Arc<ReplicatedFlows>) -> Self {
        let view = View::default();
        Self {
            own,
            limits,
            view,
            view_version: 0,
            replicas,
            peers: BTreeMap::new(),
            keepalive: keepalive_interval(0),
            scan_cursor: 0,
            scan_remainder: 0,
            cleaned_parts: 0,
            refreshed_flows: 0,
            pool_changes: 0,
            migration_cursor: None,
            last_tick: None,
            finished: Vec::new(),
        }
    }

    fn slot(&self, key: &FlowKey) -> u32 {
        key.slot(&self.own.hash_key, self.view.slot_mask())
    }

    /// Applies a slot table and the alive nodes. Starts a full sync of each peer that now needs more flows.
    pub fn handle_view(&mut self, view: View) {
        self.view_version = view.version();
        let has_more_extra_replicas = !view.extra_replica_services.is_subset(&self.view.extra_replica_services);
        // A node stops refreshing the replicas of a slot that it has left. Without a last full sync, the owners would
        // not learn of recent packets, and would expire these flows early.
        let me = self.own.node;
        let has_left_slot =
            (0..=self.view.slot_mask()).any(|slot| view.is_outside(slot, me) && !self.view.is_outside(slot, me));
        for (&id, peer) in &mut self.peers {
            let wanted = SlotSet::wanted(&view, self.own.node, id);
            let before = std::mem::replace(&mut peer.wanted, wanted);
            let is_requested = view.resyncs.get(&id) != self.view.resyncs.get(&id);
            if is_requested || has_more_extra_replicas || has_left_slot || peer.wanted.exceeds(&before) {
                peer.resynchronise();
            }
        }
        self.view = view;
    }

    /// Starts to copy the deferred flows of migrating Maglev entries, if a pool has changed.
    pub fn handle_pool_changes(&mut self, changes: u64) {
        if std::mem::replace(&mut self.pool_changes, changes) != changes && changes != 0 {
            self.migration_cursor = Some(0);
        }
    }

    /// Updates which peers are connected.
    pub fn handle_connected(&mut self, connected: &[NodeId]) {
        self.keepalive = keepalive_interval(connected.len());
        for (_, peer) in self.peers.iter_mut().filter(|(id, peer)| peer.is_connected() && !connected.contains(id)) {
            peer.disconnect();
        }
        for &id in connected.iter().filter(|id| **id != self.own.node) {
            let new = || Peer::new(SlotSet::wanted(&self.view, self.own.node, id), self.limits.pending);
            let peer = self.peers.entry(id).or_insert_with(new);
            if !peer.is_connected() {
                // The peer may have lost flows while it was disconnected, so its recorded copies no longer count.
                self.replicas.forget_replicas(id);
                peer.generation = self.replicas.generation(id);
                peer.connect();
            }
        }
    }

    /// Sends a peer its sync status at once: it has a new connection, which may lead to a restarted agent.
    pub(crate) fn handle_new_connection(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.repeat_status();
        }
    }

    /// Queues a flow that changed at time `changed`.
    pub fn handle_event(&mut self, key: FlowKey, changed: Time, now: Time) {
        let slot = self.slot(&key);
        self.replicas.record_flow(key);
        // The flow's service is not known before its batch is written.
        let may_need = |peer: &Peer| peer.wanted.contains(slot) || !self.view.extra_replica_services.is_empty();
        for peer in self.peers.values_mut().filter(|peer| peer.is_connected() && may_need(peer)) {
            peer.push(Pending { changed: Some(changed), ..Pending::new(key, now) });
        }
    }

    /// Makes the waiting flows due now. Call it after the event of an open connection, which needs its copy to survive.
    pub fn flush(&mut self) {
        for peer in self.peers.values_mut() {
            peer.is_urgent = !peer.pending.is_empty();
        }
    }

    /// Sends the result of a conflict: two nodes had entries of different connections. All peers with a copy get
    /// it. So does the peer that sent the other choice, because it would keep using it.
    pub fn handle_decided(&mut self, conflict: ResolvedConflict, now: Time) {
        let ResolvedConflict { key, reported_by } = conflict;
        let slot = self.slot(&key);
        let needs_result =
            |id: NodeId, peer: &Peer| peer.is_connected() && (id == reported_by || peer.wanted.contains(slot));
        for (&id, peer) in self.peers.iter_mut().filter(|(id, peer)| needs_result(**id, peer)) {
            peer.push(Pending { is_correction: id == reported_by, ..Pending::new(key, now) });
        }
    }

    /// Returns whether no flow waits, and no full sync or search runs.
    pub(crate) fn is_idle(&self) -> bool {
        self.migration_cursor.is_none()
            && self.peers.values().all(|peer| peer.pending.is_empty() && peer.full_sync.is_none())
    }

    /// Returns whether any flow waits for its acknowledgement or for a retry.
    pub(crate) fn has_undelivered_flows(&self) -> bool {
        self.peers.values().any(Peer::has_undelivered_flows)
    }

    /// Returns the number of flows at the end of the last refresh round.
    pub(crate) fn refreshed_flows(&self) -> usize {
        self.refreshed_flows
    }

    /// Starts a full sync of all peers after events were lost. It is unknown which flows they were about.
    pub(crate) fn handle_loss(&mut self) {
        self.peers.values_mut().for_each(Peer::resynchronise);
    }

    /// Handles the response to a batch. `None` means that no response came.
    pub fn handle_response(&mut self, from: NodeId, sequence: u64, response: Option<Response>, now: Time) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let Some(flight) = peer.finish_batch(sequence) else { return };
        let Some(response) = response.filter(|response| response.node == from) else {
            peer.put_back(flight);
            // The peer is not in sync until the waiting flows have reached it.
            peer.resynchronise();
            peer.back_off(now);
            return;
        };
        peer.set_incarnation(response.incarnation, now);
        self.replicas.note_incarnation(from, response.incarnation);
        self.restart_outdated_syncs();

        let Some(peer) = self.peers.get_mut(&from) else { return };
        if response.status == BatchStatus::UnknownNames {
            peer.handle_unknown_names(self.view.caught_up.contains(&from), now);
        }
        if matches!(response.status, BatchStatus::Stored | BatchStatus::UnknownNames) && response.sequence == sequence {
            return self.handle_delivery(from, &flight, response.missed.into_iter().collect(), now);
        }
        peer.put_back(flight);
        match response.status {
            BatchStatus::Stored | BatchStatus::UnknownNames => {}
            BatchStatus::Damaged => peer.counters.damaged += 1,
            BatchStatus::Stale => peer.sequence = peer.sequence.max(response.sequence),
            BatchStatus::Rejected => return peer.pause(now),
        }
        peer.back_off(now);
    }

    /// Records the flows of a delivered batch. `missed` has the indexes of those that the peer could not store.
    fn handle_delivery(&mut self, from: NodeId, flight: &InFlightBatch, missed: HashSet<u16>, now: Time) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.batch_delivered(flight.sync_status, now);
        for (index, (flow, replica)) in flight.flows.iter().enumerate() {
            if missed.contains(&(index as u16)) {
                peer.handle_miss(*flow, now);
                continue;
            }
            // Only a few replicas per flow are recorded. An extra replica must not displace an owner's.
            if flow.is_correction || peer.wanted.contains(flow.key.slot(&self.own.hash_key, self.view.slot_mask())) {
                self.replicas.record_replica(&flow.key, from, *replica);
            }
            if FlowState::from_bits(replica.state) == FlowState::Closing && !self.view.snat_sources.is_empty() {
                self.finished.push(flow.key);
            }
            peer.acknowledge(flow, now);
        }
        peer.finish_sync_if_delivered(now);
    }

    /// Restarts the full sync of peers whose recorded copies were forgotten.
    fn restart_outdated_syncs(&mut self) {
        for (&id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_connected()) {
            let generation = self.replicas.generation(id);
            if std::mem::replace(&mut peer.generation, generation) != generation {
                peer.restart();
            }
        }
    }

    /// Sets how many flows per second a full sync sends to a peer.
    pub(crate) fn set_full_sync_rate(&mut self, flows_per_second: u32) {
        self.limits.flows_per_second = flows_per_second;
    }

    /// Continues the retries, the full syncs and the refresh round, as far as time and limits allow.
    pub fn handle_tick(&mut self, flows: &impl Flows, now: Time) {
        self.restart_outdated_syncs();
        self.continue_refresh_round(flows, now);
        self.copy_migrating_flows(flows, now);
        let mut peers = std::mem::take(&mut self.peers);
        for (&id, peer) in &mut peers {
            peer.retry_if_due(now);
            self.continue_full_sync(id, peer, flows, now);
        }
        self.peers = peers;
    }

    /// Returns the batches to send now.
    pub fn poll_batches(&mut self, flows: &impl Flows, names: &Registry, now: Time) -> Vec<Outgoing> {
        for key in std::mem::take(&mut self.finished) {
            self.release_port(&key, flows, names, now);
        }
        let mut peers = std::mem::take(&mut self.peers);
        let ready = peers.iter_mut().filter(|(_, peer)| peer.can_send(now));
        let batches = ready.filter_map(|(&to, peer)| self.batch(to, peer, flows, names, now)).collect();
        self.peers = peers;
        batches
    }

    /// Returns the counters of each peer.
    pub fn counters(&mut self, now: Time) -> BTreeMap<NodeId, PeerCounters> {
        self.peers.iter_mut().map(|(&id, peer)| (id, peer.snapshot(now))).collect()
    }
}

/// Returns whether a flow needs copies: it is assured, not deferred, and has not expired.
fn is_replicated(flows: &impl Flows, flow: &Flow, now: Time) -> bool {
    flow.entry.is_replicated() && !flow.entry.expired(&longest_timeouts(flows.idle()), now.as_nanos())
}

/// Returns whether a peer with this copy needs the flow again.
fn needs_update(flows: &impl Flows, flow: &Flow, replica: Option<PeerCopy>, now: Time) -> bool {
    let Some(replica) = replica else { return true };
    let limit = u64::from(flows.idle()[usize::from(flow.entry.state_bits() & 7)]);
    let idle = flow.entry.idle(now.as_nanos());
    let lag_s = replica.idle(now).saturating_sub(idle);
    // The replica of a flow that has become idle falls no further behind, but would expire before the flow does.
    let expires_early = lag_s > CLOCK_SKEW_S && (idle >= IDLE_UPDATE_S || replica.idle(now) >= limit / 2);
    replica.digest != PeerCopy::digest(flow.entry.backend(), flow.binding())
        || replica.state != flow.entry.state_bits()
        || lag_s >= (limit / REFRESHES_PER_TIMEOUT).max(1)
        || expires_early
}
