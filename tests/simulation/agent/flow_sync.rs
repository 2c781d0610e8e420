//! Flow replication between simulated agents.

use std::collections::BTreeMap;
use std::sync::Arc;

use fixtures::random::Random;
use redirector_cluster::flow_sync;
use redirector_cluster::flow_sync::identity::Identity;
use redirector_cluster::flow_sync::key::FlowKey;
use redirector_cluster::flow_sync::receiver::FlowReceiver;
use redirector_cluster::flow_sync::replicated_flows::ReplicatedFlows;
use redirector_cluster::flow_sync::sender::SendLimits;
use redirector_cluster::flow_sync::store::{Flows, Mapped};
use redirector_cluster::flow_sync::targets::{SyncTargets, sync_status};
use redirector_cluster::flow_sync::wire::Response;
use redirector_cluster::flow_sync::{PeerCounters, sender as copying};
use redirector_config::Config;
use redirector_dataplane::flows::{DeferredReader, InsertResult};
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord};
use redirector_ebpf::tables::flow_event::FlowEvent;
use redirector_node::flow_report::{FlowReport, PeerFlowReports};
use redirector_node::flow_sync::{FlowSync, FlowSyncStatus, SyncInput};
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{Agent, AgentOutput, LOOK, TIMEOUT};
use crate::data_plane::Plane;
use crate::injected_bugs::InjectedBug;
use crate::network::Content;

/// Flow replication of one agent, and the state of its connections.
pub(super) struct FlowReplication {
    pub(super) sender: copying::FlowSender,
    pub(super) receiver: FlowReceiver,
    pub(super) sync_targets: SyncTargets,
    pub(super) next_view: Option<flow_sync::View>,
    pub(super) view_version: u64,
    pub(super) peers: BTreeMap<NodeId, PeerCounters>,
    pub(super) connected: Vec<NodeId>,
    pub(super) in_flight: BTreeMap<(NodeId, u64), u64>,
    flow_reports: PeerFlowReports,
    deferred: DeferredReader,
    /// Whether copies leave as late as those of an agent without time to spare. It holds for half of the agents.
    is_busy: bool,
    pub(super) bug: InjectedBug,
}

impl FlowReplication {
    pub(super) fn new(config: &Config, plane: &Plane, bug: InjectedBug, random: &mut Random) -> Self {
        let me = config.node.id;
        let own = Identity {
            node: me,
            cluster: config.cluster.id,
            incarnation: random.number() | 1,
            hash_key: plane.hash_key(),
        };
        let live = Arc::new(ReplicatedFlows::new(own.incarnation));
        let pace = SendLimits {
            flush_interval: flow_sync::FLUSH_INTERVAL,
            // With the normal rate, copies arrive within ms, and this bug would have no effect.
            flows_per_second: if bug == InjectedBug::EarlyDelivery { 10 } else { flow_sync::RESYNC_RATE },
            pending: 1 << 12,
            batch_bytes: 4 << 10,
        };
        Self {
            sender: copying::FlowSender::new(own, pace, live.clone()),
            receiver: FlowReceiver::new(own, live),
            sync_targets: SyncTargets::default(),
            next_view: None,
            view_version: 0,
            peers: BTreeMap::new(),
            connected: Vec::new(),
            in_flight: BTreeMap::new(),
            flow_reports: PeerFlowReports::default(),
            deferred: DeferredReader::new(Time::from_nanos(0)),
            is_busy: own.incarnation & 2 != 0,
            bug,
        }
    }
}

impl FlowSync for FlowReplication {
    fn set_targets(&mut self, input: SyncInput<'_>) {
        self.sender.handle_pool_changes(input.pool_changes);
        if let Some(view) = self.sync_targets.poll_view(input) {
            self.view_version = view.version();
            flow_sync::outdate(&mut self.peers);
            self.next_view = Some(view);
        }
    }

    fn delivered(&self) -> Option<FlowSyncStatus> {
        if self.bug == InjectedBug::EarlyDelivery {
            let all = || NodeId::all().collect();
            return Some(FlowSyncStatus { to: all(), from: all(), lacks_extra_replicas: false });
        }
        let mut received = self.receiver.status(self.view_version);
        received.complete_from.retain(|id| self.connected.contains(id));
        Some(sync_status(&self.peers, received))
    }

    fn peer_reports(&self) -> PeerFlowReports {
        self.flow_reports.clone()
    }
}

/// Flow tables that acknowledge copies without storing them.
struct DiscardingFlows<'a>(Mapped<'a>);

impl Flows for DiscardingFlows<'_> {
    fn places(&self) -> u64 {
        self.0.places()
    }

    fn at(&self, place: u64) -> Option<Flow> {
        self.0.at(place)
    }

    fn find(&self, key: &FlowKey) -> Option<Flow> {
        self.0.find(key)
    }

    fn put(
        &self,
        _: &FlowRecord,
        _: bool,
        _: Time,
        _: &dyn Fn(u32) -> FlowEntry,
        _: &dyn Fn(&Flow) -> bool,
    ) -> InsertResult {
        InsertResult::Inserted
    }

    fn idle(&self) -> &[u32; 8] {
        self.0.idle()
    }
}

impl Agent {
    pub(super) fn replicate_flows(&mut self, plane: &mut Plane, connected: &[NodeId], now: u64) {
        if self.replication.connected != connected {
            self.replication.connected = connected.to_vec();
            self.replication.receiver.handle_connected(connected);
        }
        let sender = &mut self.replication.sender;
        if let Some(view) = self.replication.next_view.take() {
            self.replication.receiver.handle_view(view.clone());
            sender.handle_view(view);
        }
        let memory = &plane.tables.memory;
        let hash_key = &memory.desired.node.hash_key;
        let events = memory.flow_events.take();
        let deferred = &mut self.replication.deferred;
        let is_awake = !events.is_empty() || deferred.due().is_some();
        let lasting = if is_awake { deferred.poll(&memory.flows, hash_key, Time::from_nanos(now)) } else { Vec::new() };
        let changes = events.iter().filter(|event| event.entry != FlowEvent::WAKE_UP);
        let changed = changes.filter_map(|event| Some((memory.flows.of_event(hash_key, event)?, event.time)));
        for (flow, time) in changed.chain(lasting.into_iter().map(|flow| (flow, now))) {
            let key = FlowKey::new(&flow.record.tuple, flow.v6);
            if sender.needs_no_copy(&key, &Self::flows(plane), &memory.desired.registry, Time::from_nanos(now)) {
                continue;
            }
            sender.handle_event(key, Time::from_nanos(time), Time::from_nanos(now));
            if flow.entry.is_open() && !self.replication.is_busy {
                sender.flush();
            }
        }
        if now >= self.due.look {
            self.due.look = now + LOOK;
            sender.handle_connected(connected);
            self.replication.peers = sender.counters(Time::from_nanos(now));
        }
        let late: Vec<(NodeId, u64)> =
            self.replication.in_flight.iter().filter(|(_, until)| **until <= now).map(|(flight, _)| *flight).collect();
        for (from, sequence) in late {
            self.replication.in_flight.remove(&(from, sequence));
            sender.handle_response(from, sequence, None, Time::from_nanos(now));
        }
        sender.handle_tick(&Self::flows(plane), Time::from_nanos(now));
        self.send_copies(plane, now);
    }

    /// Returns whether the queue of flows for any peer has ever been full.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.replication.peers.values().any(|peer| peer.overflows > 0)
    }

    fn send_copies(&mut self, plane: &Plane, now: u64) {
        let names = &plane.tables.memory.desired.registry;
        for batch in self.replication.sender.poll_batches(&Self::flows(plane), names, Time::from_nanos(now)) {
            self.replication.in_flight.insert((batch.to, batch.sequence), now + TIMEOUT);
            self.outputs.push(AgentOutput::Send(batch.to, Content::Batch(batch.sequence, batch.bytes)));
        }
    }

    /// Handles a batch of flows from another node. Returns the response.
    pub fn handle_batch(&mut self, plane: &Plane, from: NodeId, bytes: &[u8], now: u64) -> Vec<u8> {
        let names = &plane.tables.memory.desired.registry;
        let flows = Self::flows(plane);
        let receiver = &mut self.replication.receiver;
        let taken = match self.replication.bug {
            InjectedBug::LostCopies => {
                receiver.handle_batch(from, bytes, &DiscardingFlows(flows), names, Time::from_nanos(now))
            }
            _ => receiver.handle_batch(from, bytes, &flows, names, Time::from_nanos(now)),
        };
        for decided in taken.decided {
            self.replication.sender.handle_decided(decided, Time::from_nanos(now));
        }
        taken.response
    }

    pub fn handle_flow_report(&mut self, from: NodeId, report: FlowReport, now: u64) {
        self.replication.flow_reports.insert(from, report, Time::from_nanos(now));
    }

    pub fn handle_batch_response(&mut self, plane: &Plane, from: NodeId, sequence: u64, bytes: &[u8], now: u64) {
        if self.replication.in_flight.remove(&(from, sequence)).is_some() {
            let response = Response::read(bytes, self.config.cluster.id).ok();
            self.replication.sender.handle_response(from, sequence, response, Time::from_nanos(now));
            self.send_copies(plane, now);
        }
    }
}
