//! Simulated nodes and the network between them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use redirector_dataplane::flows::InsertResult;
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::packet::{Address, Tuple, protocol};
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, FlowState, Serial, Timestamp};
use redirector_ebpf::tables::names::{NameKey, kind};
use redirector_ebpf::tables::snat::Binding;
use redirector_ebpf::tables::{NodeSet, Slot};
use redirector_tables::desired::ids::Registry;
use redirector_tables::flows::Flow;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use crate::flow_sync::PeerCounters;
use crate::flow_sync::identity::Identity;
use crate::flow_sync::key::FlowKey;
use crate::flow_sync::merge::CLOCK_SKEW_S;
use crate::flow_sync::placement::{View, needs_copy};
use crate::flow_sync::receiver::FlowReceiver;
use crate::flow_sync::replicated_flows::ReplicatedFlows;
use crate::flow_sync::sender::{FlowSender, Outgoing, SendLimits};
use crate::flow_sync::store::Flows;
use crate::flow_sync::wire::Response;

pub(super) const MILLISECOND: u64 = 1_000_000;
pub(super) const SECOND: u64 = 1_000 * MILLISECOND;
/// Most flows that may wait for one peer.
pub(super) const PENDING: usize = 1_000;
const TICK: u64 = 5 * MILLISECOND;
const DELAY: u64 = 2 * MILLISECOND;
const TIMEOUT: u64 = 300 * MILLISECOND;
pub(super) const CLUSTER: u32 = 7;
const SLOTS: usize = 64;
const HASH_KEY: HashKey = [3, 5, 7, 11, 13, 17, 19, 23, 29, 31, 37, 41];
const IDLE: [u32; 8] = [0, 40, 7_200, 40, 40, 40, 40, 0];

/// A flow table without buckets.
#[derive(Default)]
pub(super) struct Table {
    places: RefCell<Vec<Flow>>,
    by_key: RefCell<HashMap<FlowKey, usize>>,
    /// Number of the next inserts that fail.
    pub(super) refusals: Cell<usize>,
    /// The client ports of the flows whose Maglev entries migrate.
    pub(super) migrating: BTreeSet<u16>,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.places.borrow().iter().filter(|flow| !flow.entry.is_empty()).count()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn set(&self, key: FlowKey, record: FlowRecord, entry: FlowEntry) {
        let mut places = self.places.borrow_mut();
        let place = *self.by_key.borrow_mut().entry(key).or_insert(places.len());
        let flow = Flow { v6: false, place: (place as u32, 0), entry, record };
        if place < places.len() { places[place] = flow } else { places.push(flow) }
    }
}

impl Flows for Table {
    fn places(&self) -> u64 {
        // A fixed size, so that a scan takes as long as in a real table.
        8_192
    }

    fn at(&self, place: u64) -> Option<Flow> {
        self.places.borrow().get(place as usize).copied().filter(|flow| !flow.entry.is_empty())
    }

    fn end_deferral(&self, flow: Flow) -> Option<Flow> {
        let flow = Flow { entry: flow.entry.with_deferred(false), ..flow };
        self.set(FlowKey::new(&flow.record.tuple, false), flow.record, flow.entry);
        Some(flow)
    }

    fn is_migrating(&self, flow: &Flow) -> bool {
        self.migrating.contains(&flow.record.tuple.sport)
    }

    fn find(&self, key: &FlowKey) -> Option<Flow> {
        let place = *self.by_key.borrow().get(key)?;
        self.at(place as u64)
    }

    fn put(
        &self,
        record: &FlowRecord,
        _: bool,
        _: Time,
        entry: &dyn Fn(u32) -> FlowEntry,
        takes: &dyn Fn(&Flow) -> bool,
    ) -> InsertResult {
        if self.refusals.replace(self.refusals.get().saturating_sub(1)) > 0 {
            return InsertResult::Full;
        }
        let key = FlowKey::new(&record.tuple, false);
        let put = match self.find(&key) {
            Some(flow) if !takes(&flow) => return InsertResult::Kept,
            Some(_) => InsertResult::Updated,
            None => InsertResult::Inserted,
        };
        self.set(key, *record, entry(1));
        put
    }

    fn idle(&self) -> &[u32; 8] {
        &IDLE
    }
}

pub(super) struct Node {
    pub(super) machine: FlowSender,
    pub(super) receiver: FlowReceiver,
    pub(super) replicas: Arc<ReplicatedFlows>,
    pub(super) flows: Table,
    pub(super) names: Registry,
    alive: bool,
    deaf: bool,
    damage: bool,
    lose_response: bool,
}

impl Node {
    fn new(id: NodeId, incarnation: u64, view: View) -> Self {
        let replicas = Arc::new(ReplicatedFlows::new(incarnation));
        let own = Identity { node: id, cluster: CLUSTER, incarnation, hash_key: HASH_KEY };
        let flush_interval = Duration::from_millis(50);
        let pace = SendLimits { flush_interval, flows_per_second: 1_000, pending: PENDING, batch_bytes: 2_000 };
        let mut machine = FlowSender::new(own, pace, replicas.clone());
        let mut receiver = FlowReceiver::new(own, replicas.clone());
        machine.handle_view(view.clone());
        receiver.handle_view(view);
        Self {
            machine,
            receiver,
            replicas,
            flows: Table::default(),
            names: names(id),
            alive: true,
            deaf: false,
            damage: false,
            lose_response: false,
        }
    }

    pub(super) fn flow(&self, port: u16) -> Option<Flow> {
        self.flows.find(&key(port))
    }
}

/// Each node uses its own ids for the same names.
fn names(id: NodeId) -> Registry {
    let id = u32::from(id.0);
    let backend = |number: u32| (NameKey { kind: kind::BACKEND, id: 10 * id + number }, format!("pool/b{number}"));
    Registry::new((1..=3).map(backend).chain([(NameKey { kind: kind::SERVICE, id: 100 + id }, "web".to_owned())]))
}

fn tuple(port: u16) -> Tuple {
    let address = |last: u8| Address::v4(u32::from_ne_bytes([10, 0, 0, last]));
    Tuple { src: address(1), dst: address(2), sport: port, dport: 443, protocol: protocol::TCP }
}

pub(super) fn key(port: u16) -> FlowKey {
    FlowKey::new(&tuple(port), false)
}

/// A message in the network: a batch or the response to one.
enum Message {
    Batch { from: NodeId, batch: Outgoing },
    Response { from: NodeId, to: NodeId, sequence: u64, response: Option<Response> },
}

pub(super) struct World {
    pub(super) nodes: BTreeMap<NodeId, Node>,
    pub(super) now: u64,
    view: View,
    cuts: BTreeSet<(NodeId, NodeId)>,
    messages: Vec<(u64, Message)>,
    incarnations: u64,
}

impl World {
    /// Creates nodes that are all connected. The slots rank them in turn.
    pub(super) fn new(count: u8) -> Self {
        let mut alive = NodeSet::default();
        NodeId::up_to(count).for_each(|id| alive.set(id.0, true));
        let ranks = |slot: u8| {
            std::array::from_fn(|rank| if rank < usize::from(count) { (slot + rank as u8) % count + 1 } else { 0 })
        };
        let slots = (0..SLOTS as u8).map(|slot| Slot { ranks: ranks(slot), version: 1, ..Slot::default() }).collect();
        let view = View { slots, alive, ..View::default() };
        let nodes = NodeId::up_to(count).map(|id| (id, Node::new(id, u64::from(id.0), view.clone()))).collect();
        Self { nodes, now: 10_000 * SECOND, view, cuts: BTreeSet::new(), messages: Vec::new(), incarnations: 1_000 }
    }

    pub(super) fn node(&self, id: NodeId) -> &Node {
        &self.nodes[&id]
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node")
    }

    fn connected(&self, a: NodeId, b: NodeId) -> bool {
        a != b && self.nodes[&a].alive && self.nodes[&b].alive && !self.cuts.contains(&(a.min(b), a.max(b)))
    }

    pub(super) fn run(&mut self, time: u64) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK.min(end - self.now);
            self.deliver();
            self.tick();
        }
    }

    fn tick(&mut self) {
        let now = self.now;
        let connected: Vec<(NodeId, Vec<NodeId>)> = self
            .nodes
            .keys()
            .map(|&a| (a, self.nodes.keys().copied().filter(|b| self.connected(a, *b)).collect()))
            .collect();
        for (id, connected) in connected {
            let node = self.node_mut(id);
            if !node.alive {
                continue;
            }
            node.machine.handle_connected(&connected);
            node.receiver.handle_connected(&connected);
            node.machine.handle_tick(&node.flows, Time::from_nanos(now));
            let damage = node.damage;
            for mut batch in node.machine.poll_batches(&node.flows, &node.names, Time::from_nanos(now)) {
                if damage && batch.bytes.len() > 100 {
                    batch.bytes[60] ^= 4;
                    self.node_mut(id).damage = false;
                }
                self.messages.push((now + DELAY, Message::Batch { from: id, batch }));
            }
        }
    }

    fn deliver(&mut self) {
        let now = self.now;
        let (due, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.messages).into_iter().partition(|(at, _)| *at <= now);
        self.messages = later;
        for (_, message) in due {
            match message {
                Message::Batch { from, batch } => self.deliver_batch(from, batch),
                Message::Response { from, to, sequence, response } => {
                    self.node_mut(to).machine.handle_response(from, sequence, response, Time::from_nanos(now));
                }
            }
        }
    }

    fn deliver_batch(&mut self, from: NodeId, batch: Outgoing) {
        let now = self.now;
        let sequence = batch.sequence;
        let connected = self.connected(from, batch.to);
        let node = self.node_mut(batch.to);
        let response = if connected && !node.deaf {
            let outcome =
                node.receiver.handle_batch(from, &batch.bytes, &node.flows, &node.names, Time::from_nanos(now));
            outcome.decided.iter().for_each(|decided| node.machine.handle_decided(*decided, Time::from_nanos(now)));
            let response = Response::read(&outcome.response, CLUSTER).expect("a valid answer");
            Some(response).filter(|_| !std::mem::take(&mut node.lose_response))
        } else {
            None
        };
        let at = now + if response.is_some() { DELAY } else { TIMEOUT };
        self.messages.push((at, Message::Response { from: batch.to, to: from, sequence, response }));
    }

    /// Records an assured flow on a node.
    pub(super) fn record(&mut self, id: NodeId, port: u16, backend: u8, state: FlowState) {
        self.record_unheard(id, port, backend);
        let flow = self.node(id).flow(port).expect("it was just recorded");
        self.node(id).flows.set(key(port), flow.record, flow.entry.refreshed(state, true, self.now));
        self.send_event(id, port);
    }

    /// Records an assured flow, but loses the event.
    pub(super) fn record_unheard(&mut self, id: NodeId, port: u16, backend: u8) {
        let now = self.now;
        let state = FlowState::Established;
        let backend = u16::from(10 * id.0 + backend);
        let entry = FlowEntry::first(1, backend, state, false, now).refreshed(state, true, now);
        let replaced = self.node(id).flow(port);
        let serial = replaced.map_or(Serial::first(Timestamp::at(now), false), |flow| flow.record.serial.next());
        let record = FlowRecord {
            tuple: tuple(port),
            service: 100 + u16::from(id.0),
            since: now,
            serial,
            binding: Binding::NONE,
        };
        self.node(id).flows.set(key(port), record, entry);
    }

    /// Records a connection whose copies are deferred.
    pub(super) fn record_deferred(&mut self, id: NodeId, port: u16, state: FlowState) {
        self.record_unheard(id, port, 1);
        let flow = self.node(id).flow(port).expect("it was just recorded");
        self.node(id).flows.set(
            key(port),
            flow.record,
            flow.entry.refreshed(state, true, self.now).with_deferred(true),
        );
    }

    /// Records a flow of which a node has seen only the SYN.
    pub(super) fn record_syn(&mut self, id: NodeId, port: u16, backend: u8) {
        self.record_unheard(id, port, backend);
        let flow = self.node(id).flow(port).expect("it was just recorded");
        let entry = FlowEntry::first(1, flow.entry.backend(), FlowState::SynSent, false, self.now);
        self.node(id).flows.set(key(port), flow.record, entry);
    }

    pub(super) fn send_event(&mut self, id: NodeId, port: u16) {
        let now = self.now;
        self.node_mut(id).machine.handle_event(key(port), Time::from_nanos(now), Time::from_nanos(now));
    }

    /// A node sees a packet of a flow.
    pub(super) fn touch(&mut self, id: NodeId, port: u16) {
        let flow = self.node(id).flow(port).expect("a flow");
        self.node(id).flows.set(key(port), flow.record, flow.entry.refreshed(flow.state(), true, self.now));
    }

    /// Closes a flow, if it exists.
    pub(super) fn close(&mut self, id: NodeId, port: u16) {
        if let Some(flow) = self.node(id).flow(port) {
            let entry = flow.entry.refreshed(FlowState::Closing, true, self.now);
            self.node(id).flows.set(key(port), flow.record, entry);
            self.send_event(id, port);
        }
    }

    /// Removes expired flows from the flow tables.
    pub(super) fn sweep(&mut self) {
        for node in self.nodes.values() {
            for flow in node.flows.places.borrow_mut().iter_mut() {
                if flow.entry.expired(&IDLE, self.now) {
                    flow.entry = FlowEntry(0);
                }
            }
        }
    }

    pub(super) fn connect(&mut self, a: NodeId, b: NodeId, up: bool) {
        let pair = (a.min(b), a.max(b));
        if up {
            self.cuts.remove(&pair);
        } else {
            self.cuts.insert(pair);
        }
    }

    /// Sets whether batches to the node are lost.
    pub(super) fn deaf(&mut self, id: NodeId, deaf: bool) {
        self.node_mut(id).deaf = deaf;
    }

    /// Damages the node's next batch that contains flows.
    pub(super) fn damage(&mut self, id: NodeId) {
        self.node_mut(id).damage = true;
    }

    /// Loses the node's next response.
    pub(super) fn lose_response(&mut self, id: NodeId) {
        self.node_mut(id).lose_response = true;
    }

    /// Starts a new agent. With `everything`, the node has also lost its flow table.
    pub(super) fn restart(&mut self, id: NodeId, everything: bool) {
        self.incarnations += 1;
        let mut node = Node::new(id, self.incarnations, self.view.clone());
        let old = self.nodes.remove(&id).expect("a node");
        if !everything {
            node.flows = old.flows;
        }
        self.nodes.insert(id, node);
    }

    /// All ranks of a slot now need its flows, instead of the first two.
    pub(super) fn copy_to_all(&mut self) {
        self.view.to_all_ranks = true;
        self.set_view();
    }

    /// Nodes outside the ranks now get extra replicas.
    pub(super) fn give_extra_replicas(&mut self) {
        self.view.extra_replica_services = self.nodes.keys().map(|id| 100 + u16::from(id.0)).collect();
        self.set_view();
    }

    /// The node fails, and all others notice it.
    pub(super) fn kill(&mut self, id: NodeId) {
        self.node_mut(id).alive = false;
        self.view.alive.set(id.0, false);
        self.set_view();
    }

    fn set_view(&mut self) {
        for node in self.nodes.values_mut() {
            node.machine.handle_view(self.view.clone());
            node.receiver.handle_view(self.view.clone());
        }
    }

    pub(super) fn counters(&mut self, id: NodeId, peer: NodeId) -> PeerCounters {
        let now = self.now;
        self.node_mut(id).machine.counters(Time::from_nanos(now))[&peer].clone()
    }

    pub(super) fn complete(&self, id: NodeId) -> BTreeSet<NodeId> {
        self.node(id).receiver.status(self.view.version()).complete_from
    }

    /// Returns the name of a flow's backend on a node.
    pub(super) fn backend(&self, id: NodeId, port: u16) -> Option<&str> {
        let node = self.node(id);
        node.names.name(kind::BACKEND, u32::from(node.flow(port)?.entry.backend()))
    }

    /// Checks that each live node's flows are on the nodes that need them. Owners must agree on backend and state. The
    /// copy on a non-owner may be older, because no node updates it. Of a connection that was reopened at once, a copy
    /// learns with the first packet after [`CLOCK_SKEW_S`].
    pub(super) fn assert_same(&self) {
        for (&id, node) in self.nodes.iter().filter(|(_, node)| node.alive) {
            for place in 0..node.flows.places.borrow().len() as u64 {
                let Some(flow) = node.flows.at(place).filter(|flow| !flow.entry.expired(&IDLE, self.now)) else {
                    continue;
                };
                let port = flow.record.tuple.sport;
                let slot = &self.view.slots[key(port).slot(&HASH_KEY, SLOTS as u32 - 1) as usize];
                for &other in self.nodes.keys() {
                    if self.nodes[&other].alive && needs_copy(slot, &self.view.alive, 2, id, other) {
                        let theirs = self.node(other).flow(port);
                        if !needs_copy(slot, &self.view.alive, 2, other, id) {
                            assert!(theirs.is_some(), "flow {port} of node {id} at node {other}");
                            continue;
                        }
                        let is_reopened = theirs.is_some_and(|theirs| {
                            let is_over = [theirs, flow].map(|flow| flow.state() == FlowState::Closing);
                            is_over[0] != is_over[1]
                                && theirs.entry.idle(self.now).abs_diff(flow.entry.idle(self.now)) <= CLOCK_SKEW_S
                        });
                        let states = (theirs.map(|flow| flow.state()), Some(flow.state()));
                        assert!(states.0 == states.1 || is_reopened, "flow {port} of {id} at {other}: {states:?}");
                        assert_eq!(self.backend(id, port), self.backend(other, port), "flow {port}");
                    }
                }
            }
        }
    }
}
