//! Receives flows from peers, without I/O. Inputs are batches and the time; flows go into the flow table, and outputs
//! are responses.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use redirector_dataplane::flows::{InsertResult, PortHolder, Ports};
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::tables::LocalNode;
use redirector_ebpf::tables::flow::{COARSE_RANGE_S, FlowEntry, FlowRecord, FlowState, Serial};
use redirector_ebpf::tables::names::kind;
use redirector_policy::codec::FrameError;
use redirector_policy::flow_expiry::longest_timeouts;
use redirector_tables::desired::ids::Registry;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::counters::Received;
use super::identity::Identity;
use super::key::FlowKey;
use super::merge::{FlowClaim, MergeDecision, merge, takes_port};
use super::placement::View;
use super::replicated_flows::{PeerCopy, ReplicatedFlows};
use super::store::Flows;
use super::wire::{Batch, BatchError, BatchStatus, FlowCopy, Header, Response, Source};

const MILLISECOND: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLISECOND;

/// A flow for which this node and a peer had chosen different backends or source ports. The conflict is resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResolvedConflict {
    pub key: FlowKey,
    /// Peer that sent the other choice.
    pub reported_by: NodeId,
}

/// Result of a received batch.
#[derive(Clone, Debug)]
pub struct BatchOutcome {
    /// Encoded response for the sender.
    pub response: Vec<u8>,
    /// Conflicts that this node has resolved. The peers with copies must get the result.
    pub decided: Vec<ResolvedConflict>,
    /// Why the batch was rejected, if it was.
    pub rejected: Option<BatchError>,
}

/// Which flows of its peers a node has.
#[derive(Clone, Debug)]
pub struct ReceiverStatus {
    /// The peers from which it has all flows that it needs for its own slots.
    pub complete_from: BTreeSet<NodeId>,
    /// Whether it has refused [extra replicas](View::extra_replica_services) of real flows, and still has no room for them.
    pub lacks_extra_replicas: bool,
}

#[derive(Clone, Copy, Debug)]
struct SenderState {
    incarnation: u64,
    sequence: u64,
    /// Version of the slot table for which this node has all flows that it needs from the sender.
    complete: Option<u64>,
}

/// Receives flows from peers.
pub struct FlowReceiver {
    own: Identity,
    replicas: Arc<ReplicatedFlows>,
    senders: BTreeMap<NodeId, SenderState>,
    view: View,
    /// [`View::version`], cached because it visits all slots.
    view_version: u64,
    lacks_extra_replicas: bool,
    /// Counters of received flows.
    pub counters: Received,
}

enum FlowOutcome {
    Accepted,
    ConflictResolved,
    Missed,
}

/// Which extra replicas a node accepts. It saves the rest of its flow table for its own slots.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Room {
    Ample,
    /// All but flows that have only sent a handshake. These may be forged, and must not crowd out real connections.
    Scarce,
    Exhausted,
}

impl Room {
    fn admits(self, state: FlowState) -> bool {
        self == Self::Ample || (self == Self::Scarce && state != FlowState::HANDSHAKE_ONLY)
    }
}

impl FlowReceiver {
    /// Creates a receiver that knows no senders.
    pub fn new(own: Identity, replicas: Arc<ReplicatedFlows>) -> Self {
        let (senders, view, counters) = Default::default();
        Self { own, replicas, senders, view, view_version: 0, lacks_extra_replicas: false, counters }
    }

    /// Returns which flows this node has, for slot table `version` or later.
    pub fn status(&self, version: u64) -> ReceiverStatus {
        let complete = |sender: &SenderState| sender.complete.is_some_and(|as_of| as_of >= version);
        ReceiverStatus {
            complete_from: self.senders.iter().filter(|(_, sender)| complete(sender)).map(|(id, _)| *id).collect(),
            lacks_extra_replicas: self.lacks_extra_replicas && !self.view.extra_replica_services.is_empty(),
        }
    }

    /// Applies a slot table and the alive nodes.
    pub fn handle_view(&mut self, view: View) {
        self.view_version = view.version();
        self.view = view;
    }

    /// Updates which peers are connected. Flows from disconnected peers may be missing.
    pub fn handle_connected(&mut self, connected: &[NodeId]) {
        for (_, sender) in self.senders.iter_mut().filter(|(id, _)| !connected.contains(id)) {
            sender.complete = None;
        }
    }

    /// Stores the flows of a batch in the flow table. An invalid batch changes nothing.
    pub fn handle_batch(
        &mut self,
        from: NodeId,
        bytes: &[u8],
        flows: &impl Flows,
        names: &Registry,
        now: Time,
    ) -> BatchOutcome {
        let batch = match Batch::read(bytes, self.own.cluster) {
            Ok(batch) if batch.header.sender == from => batch,
            Ok(_) => return self.reject(BatchError::Invalid("sender")),
            Err(rejected) => return self.reject(rejected),
        };
        let header = batch.header;
        // A delayed or repeated batch must not overwrite newer flows. A restarted sender counts from the start again.
        if let Some(&SenderState { incarnation, sequence, .. }) = self.senders.get(&from)
            && incarnation == header.incarnation
            && header.sequence <= sequence
        {
            self.counters.stale += 1;
            let response = self.response(BatchStatus::Stale, sequence, Vec::new());
            return BatchOutcome { response, decided: Vec::new(), rejected: None };
        }
        self.replicas.note_incarnation(from, header.incarnation);
        self.store_batch(&batch, flows, names, now)
    }

    /// Stores the flows of a valid batch, and records its sequence number and sync status.
    fn store_batch(&mut self, batch: &Batch, flows: &impl Flows, names: &Registry, now: Time) -> BatchOutcome {
        let header = batch.header;
        let from = header.sender;
        let id = |kind, name: &String| names.id(kind, name).map(|id| id as u16);
        let services: Vec<_> = batch.services.iter().map(|name| id(kind::SERVICE, name)).collect();
        let backends: Vec<_> = batch.backends.iter().map(|name| id(kind::BACKEND, name)).collect();
        let mut status = BatchStatus::Stored;
        let mut missed = Vec::new();
        let mut decided = Vec::new();
        let room = self.room_for_extra_replicas(flows);
        self.lacks_extra_replicas &= room == Room::Exhausted;
        for (index, copy) in batch.flows.iter().enumerate() {
            let outcome = match (services[usize::from(copy.service)], backends[usize::from(copy.backend)]) {
                _ if !room.admits(copy.state) && self.is_new_extra_replica(&header, copy, flows) => {
                    self.lacks_extra_replicas |= copy.state != FlowState::HANDSHAKE_ONLY;
                    FlowOutcome::Missed
                }
                (Some(service), Some(backend)) if !copy.source.binding.is_bound() => {
                    self.apply_flow(from, copy, service, backend, flows, now)
                }
                // Until this node knows the members of source NAT, their claims in the port table would look unused.
                (Some(service), Some(backend)) if self.view.snat_sources.of(copy.source.binding.member()).is_some() => {
                    self.apply_bound_flow(from, copy, service, backend, flows, now)
                }
                _ => {
                    self.counters.unknown_names += 1;
                    status = BatchStatus::UnknownNames;
                    FlowOutcome::Missed
                }
            };
            match outcome {
                FlowOutcome::Accepted => {}
                FlowOutcome::ConflictResolved => decided.push(ResolvedConflict { key: copy.key, reported_by: from }),
                FlowOutcome::Missed => missed.push(index as u16),
            }
        }
        self.counters.batches += 1;
        // After a restart of this agent, the sender's "in sync" may still refer to the previous incarnation.
        let complete = (header.is_in_sync && header.receiver_incarnation == self.own.incarnation)
            .then_some(header.slot_table_version);
        self.senders.insert(from, SenderState { incarnation: header.incarnation, sequence: header.sequence, complete });
        BatchOutcome { response: self.response(status, header.sequence, missed), decided, rejected: None }
    }

    fn room_for_extra_replicas(&self, flows: &impl Flows) -> Room {
        // A node that returns from isolation is in no rank, so the flows of its own slots would count as extra.
        if self.view.extra_replica_services.is_empty() || self.view.is_returning {
            return Room::Ample;
        }
        match self.replicas.len() as u64 {
            used if used > flows.places() / 2 => Room::Exhausted,
            used if used > flows.places() / 4 => Room::Scarce,
            _ => Room::Ample,
        }
    }

    /// No flow counts as an extra replica while this node's slot table differs from the sender's, since it may be about
    /// to own the flow.
    fn is_new_extra_replica(&self, header: &Header, copy: &FlowCopy, flows: &impl Flows) -> bool {
        let slot_of_vip = copy.key.slot_of_vip(&self.own.hash_key, self.view.slot_mask());
        [self.slot(copy), slot_of_vip].into_iter().all(|slot| self.view.is_outside(slot, self.own.node))
            && flows.find(&copy.key).is_none()
            && header.slot_table_version == self.view_version
    }

    fn slot(&self, copy: &FlowCopy) -> u32 {
        copy.key.slot(&self.own.hash_key, self.view.slot_mask())
    }

    fn reject(&mut self, rejected: BatchError) -> BatchOutcome {
        let status = if rejected == BatchError::Frame(FrameError::Damaged) {
            self.counters.damaged += 1;
            BatchStatus::Damaged
        } else {
            self.counters.rejected += 1;
            BatchStatus::Rejected
        };
        BatchOutcome { response: self.response(status, 0, Vec::new()), decided: Vec::new(), rejected: Some(rejected) }
    }

    fn response(&self, status: BatchStatus, sequence: u64, missed: Vec<u16>) -> Vec<u8> {
        let Identity { node, cluster, incarnation, .. } = self.own;
        Response { status, node, cluster, incarnation, sequence, missed }.write()
    }

    /// As [`Self::apply_flow`], for a flow with source NAT. Afterwards replies find it by its port.
    fn apply_bound_flow(
        &mut self,
        from: NodeId,
        copy: &FlowCopy,
        service: u16,
        backend: u16,
        flows: &impl Flows,
        now: Time,
    ) -> FlowOutcome {
        let Some(ports) = flows.ports(now) else { return FlowOutcome::Missed };
        let Source { binding, place } = copy.source;
        let member = binding.member();
        let seen = ports.state_at(member, place);
        if !self.gets_port(from, copy, &ports, now) {
            self.counters.kept += 1;
            return FlowOutcome::Accepted;
        }
        let connection = || flows.find(&copy.key).filter(|flow| flow.record.binding.is_same_connection(binding));
        let before = connection();
        let outcome = self.apply_flow(from, copy, service, backend, flows, now);
        let Some(flow) = connection().filter(|flow| flow.entry.is_assured()) else { return outcome };

        // Merge the end flags: with asymmetric routing, only the older state may have the backend's FIN.
        let end_flags = binding.end_flags() | before.map_or(0, |flow| flow.binding().end_flags());
        let Some(flow) = ports.end(&flow, end_flags) else { return FlowOutcome::Missed };
        let node = LocalNode { id: self.own.node.0, snat_sources: self.view.snat_sources, ..LocalNode::default() };
        let keeps_port = before.is_some() && ports.refresh(&flow, place);
        if !keeps_port && !ports.take(&flow, place, &node, seen) {
            return FlowOutcome::Missed;
        }
        if member == self.own.node.0
            && !binding.is_finished()
            && let Some(position) = node.snat_sources.position_of(from.0)
        {
            ports.add_replica(&flow, place, position);
        }
        // XDP removes an entry that a packet hits before its port is claimed. The sender must then send the flow again.
        if connection().is_some() { outcome } else { FlowOutcome::Missed }
    }

    /// Returns whether a peer's flow gets its port on this node. If another flow holds it, one of the two is outdated.
    fn gets_port(&self, from: NodeId, copy: &FlowCopy, ports: &Ports<'_>, now: Time) -> bool {
        let member = copy.source.binding.member();
        let fingerprint = FlowHash::of(&self.own.hash_key, &copy.key.tuple(), copy.key.v6()).flow_bits();
        match ports.holder(member, copy.source.place) {
            PortHolder::Nobody => true,
            _ if ports.was_held_by(fingerprint, member, copy.source.place) => true,
            PortHolder::Flow(holder) => takes_port(&own_claim(self.own.node, &holder, now), &peer_claim(from, copy, 0)),
            // This node has given the port to a later client, whose backend may still reply.
            PortHolder::Evicted => member != self.own.node.0,
        }
    }

    /// Stores one flow. `service` and `backend` are ids on this node.
    fn apply_flow(
        &mut self,
        from: NodeId,
        copy: &FlowCopy,
        service: u16,
        backend: u16,
        flows: &impl Flows,
        now: Time,
    ) -> FlowOutcome {
        // Both clocks are truncated to seconds. Adding one second keeps a flow from looking younger each time it is
        // sent on.
        let idle = u64::from(copy.idle_s) + 1;
        if idle > u64::from(longest_timeouts(flows.idle())[copy.state as usize & 7]) {
            self.counters.kept += 1;
            return FlowOutcome::Accepted;
        }
        let since = now.as_nanos().saturating_sub(copy.age_ms.saturating_mul(MILLISECOND));
        let record = FlowRecord {
            tuple: copy.key.tuple(),
            service,
            since,
            serial: Serial(copy.serial),
            binding: copy.source.binding,
        };
        let last = last_packet_ns(idle, now);
        let entry = |tag| replica_entry(tag, backend, copy.state, idle, flows.idle(), now);
        let theirs = peer_claim(from, copy, backend);

        // The flow table calls `should_replace` only if it has the flow already.
        let merged = Cell::new((MergeDecision::Update, false));
        let should_replace = |flow: &Flow| {
            let mine = own_claim(self.own.node, flow, now);
            let decision = merge(&mine, &theirs);
            // The next connection from a port is no conflict.
            let is_sequence = mine.succeeds(&theirs) || theirs.succeeds(&mine);
            merged.set((decision, mine.is_assured && !is_sequence && !mine.agrees_with(&theirs)));
            if decision != MergeDecision::Update && flow.entry.is_deferred() {
                // The peer has an entry, which must learn of this one.
                flows.end_deferral(*flow);
            }
            decision == MergeDecision::Update
        };
        let result = flows.put(&record, copy.key.v6(), now, &entry, &should_replace);
        let (decision, is_conflict) = merged.get();
        match result {
            InsertResult::Full => {
                self.counters.full += 1;
                return FlowOutcome::Missed;
            }
            InsertResult::Inserted | InsertResult::Updated => {
                self.counters.applied += 1;
                self.counters.conflicts_lost += u64::from(is_conflict);
                self.replicas.record_flow(copy.key);
            }
            InsertResult::Kept => self.counters.kept += 1,
        }
        self.counters.conflicts += u64::from(is_conflict);
        if decision == MergeDecision::Unclear {
            return FlowOutcome::Missed;
        }
        let replica = PeerCopy {
            digest: PeerCopy::digest(backend, copy.source.binding),
            state: copy.state as u8,
            stamp: (last / SECOND % COARSE_RANGE_S) as u32,
        };
        // Only a few replicas per flow are recorded. A node outside the ranks must not displace an owner.
        if !self.view.is_outside(self.slot(copy), from) {
            self.replicas.record_replica(&copy.key, from, replica);
        }
        if is_conflict { FlowOutcome::ConflictResolved } else { FlowOutcome::Accepted }
    }
}

/// Returns the time of the last packet of a flow that has been idle for `idle_s`.
fn last_packet_ns(idle_s: u64, now: Time) -> u64 {
    // Adding the wrap-around period keeps the time positive shortly after boot.
    now.as_nanos() + COARSE_RANGE_S * SECOND - idle_s * SECOND
}

/// Builds the assured flow entry of a replica.
fn replica_entry(tag: u32, backend: u16, state: FlowState, idle_s: u64, timeouts: &[u32; 8], now: Time) -> FlowEntry {
    let entry = FlowEntry::first(tag, backend, state, false, now.as_nanos());
    let entry = entry.refreshed(state, true, last_packet_ns(idle_s, now));
    if entry.needs_coarse_stamp(idle_s, &longest_timeouts(timeouts)) {
        entry.coarsened(idle_s, now.as_nanos())
    } else {
        entry
    }
}

fn own_claim(me: NodeId, flow: &Flow, now: Time) -> FlowClaim {
    FlowClaim {
        node: me,
        backend: flow.entry.backend(),
        binding: flow.record.binding,
        serial: flow.record.serial,
        state: flow.state(),
        is_assured: flow.entry.is_assured(),
        age_ms: now.as_nanos().saturating_sub(flow.record.since) / MILLISECOND,
        idle_s: flow.entry.idle_s(now.as_nanos()),
    }
}

/// `backend` is the id on this node.
fn peer_claim(peer: NodeId, copy: &FlowCopy, backend: u16) -> FlowClaim {
    FlowClaim {
        node: peer,
        backend,
        binding: copy.source.binding,
        serial: Serial(copy.serial),
        state: copy.state,
        is_assured: true,
        age_ms: copy.age_ms,
        idle_s: copy.idle_s.into(),
    }
}
