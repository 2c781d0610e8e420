//! Sends flows to peers, without I/O. Inputs are events, responses and the time; outputs are batches.
//!
//! A changed flow waits in the queue of each peer that needs it. The batch gets the flow's state from the flow table
//! when it is written. [`ReplicatedFlows`] records what each peer has acknowledged. A scan of the flow table finds what
//! a peer lacks, so lost messages only cause a delay.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_ebpf::tables::flow::FlowState;
use redirector_ebpf::tables::flow::WAYS;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::snat::Binding;
use redirector_policy::flow_expiry::longest_timeouts;
use redirector_tables::desired::ids::Registry;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::counters::{PeerCounters, SyncState};
use super::identity::Identity;
use super::key::FlowKey;
use super::peer::{InFlightBatch, Peer, Pending, keepalive_interval};
use super::placement::{SKEW, SlotSet, View};
use super::receiver::ResolvedConflict;
use super::replicated_flows::{Origin, PeerCopy, ReplicatedFlows};
use super::store::Flows;
use super::wire::{BatchStatus, BatchWriter, FlowCopy, Header, NotWritten, Response, Source};

/// Flow table positions that one tick scans per peer.
const PLACES_A_TICK: u64 = 1 << 14;
/// An active flow is sent again after this part (1/4) of its idle timeout.
const REFRESH_PART: u64 = 4;

/// Limits for sending.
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
#[expect(missing_docs, reason = "the names say it")]
pub struct Outgoing {
    pub to: NodeId,
    /// Sequence number, counted per peer.
    pub sequence: u64,
    pub bytes: Vec<u8>,
}

/// Sends this node's flows to its peers.
pub struct FlowSender {
    own: Identity,
    resync_rate: SendLimits,
    view: View,
    as_of: u64,
    live: Arc<ReplicatedFlows>,
    peers: BTreeMap<NodeId, Peer>,
    /// Interval of empty batches to each peer.
    keepalive: Duration,
    /// Next flow table position to check in this refresh round.
    place: u64,
    /// Remainder of the division that turns elapsed time into positions.
    place_remainder: u64,
    /// Parts of [`ReplicatedFlows`] that were cleaned in this round.
    cleaned_parts: usize,
    /// Flows at the end of the last round.
    refreshed_flows: usize,
    last_tick: Option<Time>,
    /// Flows whose source ports may no longer need their reservation for a replica.
    finished: Vec<FlowKey>,
}

impl FlowSender {
    /// Creates a sender without peers.
    pub fn new(own: Identity, resync_rate: SendLimits, live: Arc<ReplicatedFlows>) -> Self {
        let view = View::default();
        Self {
            own,
            resync_rate,
            view,
            as_of: 0,
            live,
            peers: BTreeMap::new(),
            keepalive: keepalive_interval(0),
            place: 0,
            place_remainder: 0,
            cleaned_parts: 0,
            refreshed_flows: 0,
            last_tick: None,
            finished: Vec::new(),
        }
    }

    fn mask(&self) -> u32 {
        (self.view.slots.len() as u32).saturating_sub(1)
    }

    fn slot(&self, key: &FlowKey) -> u32 {
        key.slot(&self.own.hash_key, self.mask())
    }

    /// Applies a slot table and the alive nodes. Starts a full sync of each peer that now needs more flows.
    pub fn handle_view(&mut self, view: View) {
        self.as_of = view.version();
        let has_more_extra_replicas = !view.extra_replica_services.is_subset(&self.view.extra_replica_services);
        // A node outside a slot refreshes no replicas. The owners would miss its last keepalives, and drop these flows.
        let me = self.own.node;
        let has_left_slot = (0..=self.mask()).any(|slot| view.is_outside(slot, me) && !self.view.is_outside(slot, me));
        for (&id, peer) in &mut self.peers {
            let wanted = SlotSet::wanted(&view, self.own.node, id);
            let before = std::mem::replace(&mut peer.wanted, wanted);
            if has_more_extra_replicas || has_left_slot || peer.wanted.exceeds(&before) {
                peer.resynchronise();
            }
        }
        self.view = view;
    }

    /// Updates which peers are connected.
    pub fn handle_connected(&mut self, connected: &[NodeId]) {
        self.keepalive = keepalive_interval(connected.len());
        for (_, peer) in self.peers.iter_mut().filter(|(id, peer)| peer.is_connected() && !connected.contains(id)) {
            peer.disconnect();
        }
        for &id in connected.iter().filter(|id| **id != self.own.node) {
            let new = || Peer::new(SlotSet::wanted(&self.view, self.own.node, id), self.resync_rate.pending);
            let peer = self.peers.entry(id).or_insert_with(new);
            if !peer.is_connected() {
                // The peer may have lost flows while it was disconnected, so its recorded copies no longer count.
                self.live.renew(id);
                peer.epoch = self.live.generation(id);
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
    pub fn handle_event(&mut self, key: FlowKey, backend: u16, changed: Time, now: Time) {
        let slot = self.slot(&key);
        self.live.seen(key, backend);
        // The flow's service is not known before its batch is written.
        let may_need = |peer: &Peer| peer.wanted.holds(slot) || !self.view.extra_replica_services.is_empty();
        for peer in self.peers.values_mut().filter(|peer| peer.is_connected() && may_need(peer)) {
            peer.push(Pending { changed: Some(changed), ..Pending::new(key, now) });
        }
    }

    /// Sends the result of a conflict: two nodes had chosen different backends for a flow. All peers with a copy get
    /// it. So does the peer that sent the other choice, because it would keep using it.
    pub fn handle_decided(&mut self, decided: ResolvedConflict, now: Time) {
        let ResolvedConflict { key, teller } = decided;
        let slot = self.slot(&key);
        let needs_result = |id: NodeId, peer: &Peer| peer.is_connected() && (id == teller || peer.wanted.holds(slot));
        for (&id, peer) in self.peers.iter_mut().filter(|(id, peer)| needs_result(**id, peer)) {
            peer.push(Pending { is_correction: id == teller, ..Pending::new(key, now) });
        }
    }

    /// Returns whether no flow waits and no full sync runs.
    pub(crate) fn is_idle(&self) -> bool {
        self.peers.values().all(|peer| peer.pending.is_empty() && peer.full_sync.is_none())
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
        self.live.note_incarnation(from, response.incarnation);
        self.restart_outdated_syncs();
        let mask = self.mask();
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if response.verdict == BatchStatus::UnknownNames {
            peer.handle_unknown_names(now);
        }
        if matches!(response.verdict, BatchStatus::Taken | BatchStatus::UnknownNames) && response.sequence == sequence {
            peer.batch_delivered(flight.sync_status, now);
            let missed: HashSet<u16> = response.missed.into_iter().collect();
            for (place, (flow, held)) in flight.flows.iter().enumerate() {
                if missed.contains(&(place as u16)) {
                    peer.handle_miss(*flow, now);
                    continue;
                }
                // A record of an extra replica would replace that of an owner.
                if flow.is_correction || peer.wanted.holds(flow.key.slot(&self.own.hash_key, mask)) {
                    self.live.holds(&flow.key, from, *held);
                }
                if FlowState::from_bits(held.state) == FlowState::Closing && !self.view.snat_sources.is_empty() {
                    self.finished.push(flow.key);
                }
                peer.acknowledge(flow, now);
            }
            return peer.finish_sync_if_delivered(now);
        }
        peer.put_back(flight);
        match response.verdict {
            BatchStatus::Taken | BatchStatus::UnknownNames => {}
            BatchStatus::Damaged => peer.counters.damaged += 1,
            BatchStatus::Stale => peer.sequence = peer.sequence.max(response.sequence),
            BatchStatus::Rejected => return peer.pause(now),
        }
        peer.back_off(now);
    }

    /// Restarts the full sync of peers whose recorded copies were forgotten.
    fn restart_outdated_syncs(&mut self) {
        for (&id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_connected()) {
            let epoch = self.live.generation(id);
            if std::mem::replace(&mut peer.epoch, epoch) != epoch {
                peer.restart();
            }
        }
    }

    /// Sets how many flows per second a full sync sends to a peer.
    pub(crate) fn set_pace(&mut self, flows_per_second: u32) {
        self.resync_rate.flows_per_second = flows_per_second;
    }

    /// Continues the retries, the full syncs and the refresh round, as far as time and limits allow.
    pub fn handle_tick(&mut self, flows: &impl Flows, now: Time) {
        self.restart_outdated_syncs();
        self.refresh_copies(flows, now);
        let own = self.own;
        let pace = self.resync_rate;
        let live = &self.live;
        let mask = self.mask();
        for (&id, peer) in &mut self.peers {
            peer.retry_if_due(now);
            let Some(mut full_sync) = peer.full_sync.filter(|full_sync| full_sync.is_scanning()) else { continue };
            full_sync.add_credit(now);
            let end = (full_sync.place + PLACES_A_TICK).min(flows.places());
            // Half of the queue stays free, so that a full sync does not crowd out new flows.
            while full_sync.place < end && peer.pending.len() < pace.pending / 2 {
                if let Some((key, flow)) = find_assured(flows, full_sync.place, now)
                    && let slot = key.slot(&own.hash_key, mask)
                    && (peer.wanted.holds(slot) || self.view.sends_extra_replica(own.node, slot, flow.record.service))
                {
                    live.seen(key, flow.entry.backend());
                    if needs_update(flows, &flow, live.held(&key, id), now) {
                        if !full_sync.take_credit(pace.flows_per_second) {
                            break;
                        }
                        peer.push(Pending::new(key, now));
                    }
                }
                full_sync.place += 1;
            }
            peer.full_sync = Some(full_sync);
            if full_sync.place >= flows.places() {
                peer.end_walk(now);
            }
        }
    }

    /// Checks part of the flow table, so that each flow is checked a few times within the shortest idle timeout. Sends
    /// active flows again before peers drop them, and removes ended flows from [`ReplicatedFlows`].
    fn refresh_copies(&mut self, flows: &impl Flows, now: Time) {
        let elapsed = now - self.last_tick.replace(now).unwrap_or(now);
        let shortest_idle = flows.idle().iter().copied().filter(|idle| *idle > 0).min().unwrap_or(30);
        let round_ns = (u64::from(shortest_idle) * 1_000_000_000 / REFRESH_PART).max(1_000_000_000);
        // Positions to check now: places * elapsed / round_ns. The remainder counts next time.
        let dividend = elapsed.as_nanos() * u128::from(flows.places()) + u128::from(self.place_remainder);
        self.place_remainder = (dividend % u128::from(round_ns)) as u64;
        let mut positions = (dividend / u128::from(round_ns)).min(u128::from(flows.places())) as u64;
        while positions > 0 {
            let end = (self.place + positions).min(flows.places());
            positions -= end - self.place;
            self.refresh_until(end, flows, now);
            if self.place >= flows.places() {
                self.collect_garbage_until(ReplicatedFlows::PARTS);
                self.place = 0;
                self.cleaned_parts = 0;
                self.live.end_round();
                self.refreshed_flows = self.live.len();
            }
        }
        // Cleaning keeps pace with the scan of the flow table.
        self.collect_garbage_until(
            (u128::from(self.place) * ReplicatedFlows::PARTS as u128 / u128::from(flows.places().max(1))) as usize,
        );
    }

    /// Continues the refresh round up to this position.
    fn refresh_until(&mut self, end: u64, flows: &impl Flows, now: Time) {
        while self.place < end {
            if let Some((key, flow)) = find_assured(flows, self.place, now) {
                self.refresh_flow(flows, key, &flow, now);
                if self.has_own_finished_binding(&flow) {
                    self.finished.push(key);
                }
            }
            self.place += 1;
            if self.place.is_multiple_of(WAYS as u64) {
                self.place = flows.skip_empty(self.place..end);
            }
        }
    }

    /// Queues a flow for the owners whose copies are outdated. Its extra replicas are as old as theirs.
    fn refresh_flow(&mut self, flows: &impl Flows, key: FlowKey, flow: &Flow, now: Time) {
        let slot = self.slot(&key);
        if !self.peers.values().any(|peer| peer.wanted.holds(slot)) {
            return;
        }
        self.live.seen(key, flow.entry.backend());
        let is_outside = self.view.is_outside(slot, self.own.node);
        // A node that has taken over a scheduled VIP is the only one that sees its packets.
        let may_serve = || {
            self.view.extra_replica_services.contains(&flow.record.service)
                && self.view.owner(key.slot_of_vip(&self.own.hash_key, self.mask())) == self.own.node
        };
        if is_outside && !may_serve() && self.live.origin(&key).node != self.own.node {
            return;
        }
        // A flow's record has room for three copies. So a node outside the ranks leaves the other owners to the first.
        let owner = self.view.owner(slot);
        let is_refreshed = |id: NodeId, peer: &Peer| peer.state() == SyncState::InSync && (!is_outside || id == owner);
        let mut is_outdated = false;
        for (&id, peer) in self.peers.iter_mut().filter(|(id, peer)| is_refreshed(**id, peer)) {
            if peer.wanted.holds(slot) && needs_update(flows, flow, self.live.held(&key, id), now) {
                peer.push(Pending::new(key, now));
                is_outdated = true;
            }
        }
        if is_outdated && self.view.extra_replica_services.contains(&flow.record.service) {
            for peer in self.peers.values_mut().filter(|peer| peer.is_connected() && !peer.wanted.holds(slot)) {
                peer.push(Pending::new(key, now));
            }
        }
    }

    fn has_own_finished_binding(&self, flow: &Flow) -> bool {
        flow.binding().member() == self.own.node.0 && flow.binding().is_finished()
    }

    /// Returns whether a connection has ended before any peer got it, so that none needs it. Only source NAT sees both FINs:
    /// any other closed flow may be half-closed.
    fn has_ended_unreplicated(&self, flow: &Flow, flows: &impl Flows, names: &Registry, now: Time) -> bool {
        let claim = || {
            let place = flow.port_place(&self.own.hash_key, &self.view.snat_sources, names)?;
            flows.ports(now)?.state_of(flow, place)
        };
        self.has_own_finished_binding(flow)
            && !flow.binding().has(Binding::ABORTED)
            && claim().is_some_and(|state| !state.has_replicas())
    }

    /// Releases a source port of this node from the replicas that know of the end of its flow.
    fn release_port(&self, key: &FlowKey, flows: &impl Flows, names: &Registry, now: Time) -> Option<()> {
        let flow = flows.find(key).filter(|flow| self.has_own_finished_binding(flow))?;
        let place = flow.port_place(&self.own.hash_key, &self.view.snat_sources, names)?;
        let finished = PeerCopy::of(flow.entry, flow.binding(), now);
        for (position, peer) in self.view.snat_sources.0.iter().enumerate() {
            if self.live.held(key, NodeId(peer.member)).is_some_and(|copy| copy.digest == finished.digest) {
                flows.ports(now)?.remove_replica(&flow, place, position);
            }
        }
        Some(())
    }

    /// Returns the place of a flow's source port for a copy to this peer; 0 without source NAT. A port of this node is
    /// reserved for the replica first. `None` if the flow has lost its port, and must not be sent.
    fn reserve_port(&self, to: NodeId, flow: &Flow, flows: &impl Flows, names: &Registry, now: Time) -> Option<u32> {
        let binding = flow.binding();
        if !binding.is_bound() {
            return Some(0);
        }
        let sources = &self.view.snat_sources;
        let ports = flows.ports(now)?;
        // A peer that was away must still learn of the end when the port has finished resting.
        let has_port = |place: &u32| {
            ports.is_held_by(flow, *place) || binding.has(Binding::ENDED) && ports.state_of(flow, *place).is_some()
        };
        let place = flow.port_place(&self.own.hash_key, sources, names).filter(has_port)?;
        if binding.member() != self.own.node.0 || binding.is_finished() {
            return Some(place);
        }
        ports.add_replica(flow, place, sources.position_of(to.0)?).then_some(place)
    }

    fn collect_garbage_until(&mut self, part: usize) {
        (self.cleaned_parts..part).for_each(|part| self.live.collect_garbage(part));
        self.cleaned_parts = self.cleaned_parts.max(part);
    }

    /// Returns the batches to send now.
    pub fn poll_batches(&mut self, flows: &impl Flows, names: &Registry, now: Time) -> Vec<Outgoing> {
        for key in std::mem::take(&mut self.finished) {
            self.release_port(&key, flows, names, now);
        }
        let mut peers = std::mem::take(&mut self.peers);
        let free = peers.iter_mut().filter(|(_, peer)| peer.is_free(now));
        let batches = free.filter_map(|(&to, peer)| self.batch(to, peer, flows, names, now)).collect();
        self.peers = peers;
        batches
    }

    fn batch(&self, to: NodeId, peer: &mut Peer, flows: &impl Flows, names: &Registry, now: Time) -> Option<Outgoing> {
        // An IPv4 flow needs a little less than 24 bytes.
        let full = self.resync_rate.batch_bytes / 24;
        if !peer.needs_status(self.sync_status(peer), self.keepalive, now)
            && !peer.is_batch_due(now, self.resync_rate.flush_interval, full)
        {
            return None;
        }
        // A peer that reports a wrong sequence harms only itself.
        peer.sequence = peer.sequence.saturating_add(1);
        let sequence = peer.sequence;
        let receiver = peer.incarnation;
        let Identity { cluster, node: sender, incarnation, .. } = self.own;
        let header = Header { cluster, sender, incarnation, sequence, receiver, complete: false, as_of: self.as_of };
        let mut writer = BatchWriter::new(header, self.resync_rate.batch_bytes);
        let sent = self.fill(to, peer, &mut writer, flows, names, now);
        // The batch may have emptied the peer's queue, which changes the status.
        let sync_status = self.sync_status(peer);
        if sent.is_empty() && !peer.needs_status(sync_status, self.keepalive, now) {
            return None;
        }
        writer.complete(sync_status.0);
        let bytes = writer.finish();
        peer.counters.sent += sent.len() as u64;
        peer.counters.batches += 1;
        peer.counters.bytes += bytes.len() as u64;
        peer.flight = Some(InFlightBatch { sequence, flows: sent, sync_status });
        Some(Outgoing { to, sequence, bytes })
    }

    /// Returns what the batch header says about the peer: whether it is in sync, and for which slot table version.
    fn sync_status(&self, peer: &Peer) -> (bool, u64) {
        (peer.state() == SyncState::InSync && !self.view.slots.is_empty(), self.as_of)
    }

    /// Moves waiting flows into a batch, and returns them.
    fn fill(
        &self,
        to: NodeId,
        peer: &mut Peer,
        writer: &mut BatchWriter,
        flows: &impl Flows,
        names: &Registry,
        now: Time,
    ) -> Vec<(Pending, PeerCopy)> {
        let mut sent = Vec::new();
        while let Some(waiting) = peer.pending.pop_front() {
            let key = waiting.key;
            let Some(flow) = flows.find(&key).filter(|flow| is_replicated(flows, flow, now)) else { continue };
            let wanted = waiting.is_correction
                || peer.wanted.holds(self.slot(&key))
                || self.view.extra_replica_services.contains(&flow.record.service);
            let (held, origin) = self.live.known(&key, to);
            if !wanted || !needs_update(flows, &flow, held, now) {
                continue;
            }
            if held.is_none() && !waiting.is_correction && self.has_ended_unreplicated(&flow, flows, names, now) {
                continue;
            }
            let Some(port_place) = self.reserve_port(to, &flow, flows, names, now) else {
                if flow.binding().end_flags() == 0 {
                    peer.handle_miss(waiting, now);
                }
                continue;
            };
            let service = names.name(kind::SERVICE, u32::from(flow.record.service)).unwrap_or_default();
            let backend = names.name(kind::BACKEND, u32::from(flow.entry.backend())).unwrap_or_default();
            match writer.push(&copy_of(key, &flow, origin, port_place, now), service, backend) {
                Ok(()) => sent.push((waiting, PeerCopy::of(flow.entry, flow.binding(), now))),
                Err(NotWritten::Name | NotWritten::State) => peer.handle_miss(waiting, now),
                Err(NotWritten::Full) => {
                    peer.pending.push_front(waiting);
                    break;
                }
            }
        }
        if sent.is_empty() {
            peer.finish_sync_if_delivered(now);
        }
        sent
    }

    /// Returns the counters of each peer.
    pub fn counters(&mut self, now: Time) -> BTreeMap<NodeId, PeerCounters> {
        self.peers.iter_mut().map(|(&id, peer)| (id, peer.snapshot(now))).collect()
    }
}

/// Returns the flow at a flow table position, if it is replicated.
fn find_assured(flows: &impl Flows, place: u64, now: Time) -> Option<(FlowKey, Flow)> {
    let flow = flows.at(place).filter(|flow| is_replicated(flows, flow, now))?;
    Some((FlowKey::new(&flow.record.tuple, flow.v6), flow))
}

/// Returns whether a flow needs copies: it is assured and has not expired.
fn is_replicated(flows: &impl Flows, flow: &Flow, now: Time) -> bool {
    flow.entry.is_assured() && !flow.entry.expired(&longest_timeouts(flows.idle()), now.as_nanos())
}

/// Returns whether a peer with this copy needs the flow again.
fn needs_update(flows: &impl Flows, flow: &Flow, held: Option<PeerCopy>, now: Time) -> bool {
    let Some(held) = held else { return true };
    let limit = u64::from(flows.idle()[usize::from(flow.entry.state_bits() & 7)]);
    let behind = held.idle(now).saturating_sub(flow.entry.idle(now.as_nanos()));
    // The replica of a flow that has become idle falls no further behind, but would expire before the flow does.
    let expires_early = behind > SKEW && held.idle(now) >= limit / 2;
    held.digest != PeerCopy::digest(flow.entry.backend(), flow.binding())
        || held.state != flow.entry.state_bits()
        || behind >= (limit / REFRESH_PART).max(1)
        || expires_early
}

fn copy_of(key: FlowKey, flow: &Flow, origin: Origin, port_place: u32, now: Time) -> FlowCopy {
    FlowCopy {
        key,
        state: flow.state(),
        service: flow.record.service,
        backend: flow.entry.backend(),
        idle: flow.entry.idle(now.as_nanos()) as u32,
        age: (now - Time::from_nanos(flow.record.since)).as_secs().min(u64::from(u32::MAX)) as u32,
        version: origin.version(flow.record.version),
        origin: origin.node,
        source: Source { binding: flow.binding(), place: port_place },
    }
}
