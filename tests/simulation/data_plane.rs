//! The data plane of a node in memory: the tables, the kernel timer, and the pipeline.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::sync::Arc;

use fixtures::node;
use redirector_config::Config;
use redirector_dataplane::maps::in_memory::{MemoryFrame, MemoryTables};
use redirector_ebpf::abi::NODES;
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::flow_hash::{FlowHash, HashKey};
use redirector_ebpf::packet::{Tuple, protocol};
use redirector_ebpf::peer_liveness::{PeerLivenessTables, check_own_fitness, round, shed_level};
use redirector_ebpf::pipeline::mark::Mark;
use redirector_ebpf::pipeline::owner::NodeList;
use redirector_ebpf::pipeline::{self, PacketContext};
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::liveness::{
    HeartbeatConfig, LinkRx, LinkTx, LocalStatus, SuspectLatch, TimerState, TrackedPeerCell, link,
};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::RESOLVED;
use redirector_ebpf::tables::{ForwardedBy, HeldVip, LocalNode, MaglevEntry, NodeSet, Pool, Slot};
use redirector_node::MapTypes;
use redirector_policy::backend::PoolId;
use redirector_tables::address::mac_word;
use redirector_tables::committed;
use redirector_tables::committed::MaglevChange;
use redirector_tables::desired::DesiredTables;
use redirector_tables::error::MapsError;
use redirector_tables::flows::Flow;
use redirector_tables::liveness::LivenessTables;
use redirector_types::node::NodeId;

use super::checks::mix;
use super::hardware::Hardware;
use super::injected_bugs::InjectedBug;
use super::path_table::PathTable;

/// The liveness tables, which the agent and the timer share.
pub struct Board {
    heartbeat_config: HeartbeatConfig,
    alive: NodeSet,
    unfit: NodeSet,
    local_status: Arc<LocalStatus>,
    link_tx: Arc<[LinkTx]>,
    link_rx: Arc<[LinkRx]>,
    tracked_peers: Vec<TrackedPeerCell>,
    latches: Vec<SuspectLatch>,
    peer_egress: Vec<SharedU64>,
    timer_state: TimerState,
}

impl LivenessTables for Board {
    fn heartbeat_config(&self) -> Result<HeartbeatConfig, MapsError> {
        Ok(self.heartbeat_config)
    }

    fn set_heartbeat_config(&mut self, config: &HeartbeatConfig) -> Result<(), MapsError> {
        self.heartbeat_config = *config;
        Ok(())
    }

    fn local_status(&self) -> &LocalStatus {
        &self.local_status
    }

    fn link_tx(&self, node: NodeId, interface: u8) -> &LinkTx {
        &self.link_tx[link(node.0, interface) as usize]
    }

    fn link_rx(&self, node: NodeId, interface: u8) -> &LinkRx {
        &self.link_rx[link(node.0, interface) as usize]
    }

    fn latch(&self, node: NodeId) -> &SuspectLatch {
        &self.latches[usize::from(node)]
    }

    fn unfit(&self) -> NodeSet {
        self.unfit
    }

    fn alive(&self) -> NodeSet {
        self.alive
    }

    fn tracked_peer(&self, row: usize) -> &TrackedPeerCell {
        &self.tracked_peers[row]
    }
}

impl PeerLivenessTables for Board {
    fn heartbeat_config(&self) -> Option<&HeartbeatConfig> {
        Some(&self.heartbeat_config)
    }

    fn local_status(&self) -> Option<&LocalStatus> {
        Some(&self.local_status)
    }

    fn timer_state(&self) -> Option<&TimerState> {
        Some(&self.timer_state)
    }

    fn tracked_peer(&self, index: u32) -> Option<&TrackedPeerCell> {
        self.tracked_peers.get(index as usize)
    }

    fn link_tx(&self, link: u32) -> Option<&LinkTx> {
        self.link_tx.get(link as usize)
    }

    fn link_rx(&self, link: u32) -> Option<&LinkRx> {
        self.link_rx.get(link as usize)
    }

    fn peer_latch(&self, node: u8) -> Option<&SuspectLatch> {
        self.latches.get(usize::from(node))
    }

    fn egress_interface(&self, node: u8) -> Option<&SharedU64> {
        self.peer_egress.get(usize::from(node))
    }
}

pub struct Plane {
    pub tables: SimulatedTables,
    pub board: Board,
    /// The maps of path monitoring.
    pub paths: PathTable,
    pub(crate) hardware: Hardware,
    /// Packets that it has sent to backends.
    pub(crate) served_packets: u64,
    /// The first replica from which it has served a packet.
    pub(crate) serving_replica: Option<Flow>,
    /// Whether the timer has woken the heartbeat sender.
    pub(crate) has_peer_event: bool,
    /// Whether the pipeline has counted each reason.
    counted: [bool; Reason::ALL.len()],
    next_round: u64,
    me: NodeId,
}

/// The tables, with the functions by which the agent writes slots and Maglev entries.
pub struct SimulatedTables {
    /// The tables that the pipeline reads.
    pub memory: MemoryTables,
    bug: InjectedBug,
}

/// Result of one packet.
#[derive(Debug)]
pub struct Done {
    /// The final reason.
    pub reason: Reason,
    /// The backend, if the packet was served.
    pub backend: u16,
    /// The list of its slot, if it is a TCP segment whose backend this node has guessed.
    pub guessed_on: Option<NodeList>,
    /// The frame after the pipeline.
    pub bytes: Vec<u8>,
}

impl Done {
    /// Returns the node to which the frame was forwarded. Its id is in its MAC address.
    pub fn next_node(&self) -> NodeId {
        NodeId(self.bytes[4])
    }
}

impl MapTypes for Plane {
    type Cluster = SimulatedTables;
    type Liveness = Board;
}

impl Plane {
    /// Creates a data plane with empty tables.
    pub fn new(config: &Config, bug: InjectedBug) -> Self {
        let mut memory = node::tables(config);
        memory.desired = DesiredTables {
            node: memory.desired.node,
            interfaces: memory.desired.interfaces.clone(),
            ..DesiredTables::default()
        };
        // As in the kernel's new maps.
        memory.local_status.synced_at.store(0);
        memory.pools.clear();
        memory.tables.clear();
        let board = Board {
            heartbeat_config: HeartbeatConfig::default(),
            alive: NodeSet::default(),
            unfit: NodeSet::default(),
            local_status: memory.local_status.clone(),
            link_tx: memory.link_tx.clone(),
            link_rx: memory.link_rx.clone(),
            tracked_peers: (0..NODES).map(|_| TrackedPeerCell::default()).collect(),
            latches: (0..NODES).map(|_| SuspectLatch::default()).collect(),
            peer_egress: (0..NODES).map(|_| SharedU64::default()).collect(),
            timer_state: TimerState::default(),
        };
        Self {
            paths: PathTable::new(&mut memory),
            tables: SimulatedTables { memory, bug },
            board,
            hardware: Hardware::default(),
            served_packets: 0,
            serving_replica: None,
            has_peer_event: false,
            counted: [false; Reason::ALL.len()],
            next_round: 0,
            me: config.node.id,
        }
    }

    /// Runs a frame through the fast path, and through the slow path if the fast path leaves it.
    pub fn run(&mut self, frame: &[u8], now: u64) -> Done {
        let tables = &self.tables.memory;
        tables.now.set(now);
        let mut frame = MemoryFrame::new(frame);
        let mut context = PacketContext::default();
        let verdict = pipeline::fast_path::run(&mut frame, tables)
            .unwrap_or_else(|| pipeline::process_packet(&mut frame, tables, &mut context));
        let PacketContext { packet, lookup, has_flow_entry, slot, .. } = context;
        let is_midstream = packet.tuple.protocol == protocol::TCP && !packet.is_syn();
        let is_guess = verdict.reason == Reason::Served && lookup.is_tracked && is_midstream && !has_flow_entry;
        let guessed_on = NodeList::of_slot(tables, slot).filter(|_| is_guess);
        self.served_packets += u64::from(matches!(verdict.reason, Reason::Served | Reason::Delivered));
        for reason in tables.counted.borrow_mut().drain(..) {
            self.counted[reason as usize] = true;
        }
        Done { reason: verdict.reason, backend: tables.last_backend.take(), guessed_on, bytes: frame.bytes().to_vec() }
    }

    /// Records that it has served a packet that came straight from this client.
    pub(crate) fn note_packet_without_hop(&mut self, tuple: &Tuple, v6: bool) {
        self.serving_replica = self.serving_replica.or_else(|| self.replica_of(tuple, v6));
    }

    /// Returns a flow of a stateful service, if this node has a copy of it and is not its owner.
    fn replica_of(&self, tuple: &Tuple, v6: bool) -> Option<Flow> {
        let MemoryTables { desired, flows, .. } = &self.tables.memory;
        let key = &desired.node.hash_key;
        let flow = flows.find(key, tuple, v6)?;
        let service = desired.services.values().find(|service| service.id == flow.record.service)?;
        let hash = service.slot_hash(FlowHash::of(key, tuple, v6), key, tuple, v6);
        let list = NodeList::of_slot(&self.tables.memory, hash.slot(desired.node.slot_mask))?;
        (service.is_stateful() && flow.entry.is_replicated() && !list.is_owner(self.me.0)).then_some(flow)
    }

    pub(crate) fn has_counted(&self, reason: Reason) -> bool {
        self.counted[reason as usize]
    }

    /// Runs a timer round, if one is due. Returns the newly suspected peers.
    pub fn tick(&mut self, now: u64) -> Vec<NodeId> {
        self.tables.memory.now.set(now);
        self.tables.memory.heartbeat_config = self.board.heartbeat_config;
        if now < self.next_round {
            return Vec::new();
        }

        let Some(words) = round(&self.board, now) else { return Vec::new() };
        let timer = &self.board.timer_state;
        let node = &mut self.tables.memory.desired.node;
        node.shed_level = shed_level(node, &self.board.local_status, now);
        node.is_stale = (check_own_fitness(&self.board, self.me.0) == Some(true)).into();
        self.board.unfit = NodeSet { words: timer.next_unfit.each_ref().map(SharedU64::load) };
        self.tables.memory.unfit = self.board.unfit;
        self.has_peer_event |= timer.has_changes();
        self.next_round = now + timer.pause.load() + 1;

        let before = self.board.alive;
        let mut alive = NodeSet { words };
        alive.set(self.me.0, true);
        if alive == before {
            return Vec::new();
        }
        self.board.alive = alive;
        self.tables.memory.desired.alive = alive;
        let latched = |node: &NodeId| {
            let term = self.board.find_tracked_peer(*node).map_or(0, |(_, admission)| admission.alive_epoch);
            term != 0 && self.board.latch(*node).alive_epoch.load() == u64::from(term)
        };
        NodeId::all().filter(|node| before.is_alive(node.0) && !alive.is_alive(node.0)).filter(latched).collect()
    }

    /// Runs the part of a timer round that checks the paths.
    pub(crate) fn check_paths(&mut self, now: u64) {
        self.paths.run_timer(&mut self.tables.memory, self.board.timer_state.can_suspect.load() != 0, now);
    }

    /// Writes the desired tables.
    pub fn install(&mut self, desired: &DesiredTables) {
        let memory = &mut self.tables.memory;
        let slots = std::mem::take(&mut memory.desired.slots);
        let alive = memory.desired.alive;
        // The maps keep the paths of removed backends.
        let paths = Arc::new(desired.registry.paths.iter().map(|(id, path)| (*id, *path)).collect());
        // They also keep what the timer has written.
        let node = LocalNode { is_stale: memory.desired.node.is_stale, ..desired.node };
        memory.desired = DesiredTables { node, slots, alive, paths, ..desired.clone() };
        committed::follow(&mut self.tables, desired).expect("writes to memory do not fail");
        self.write_overlay(desired);
        let SimulatedTables { memory, bug } = &mut self.tables;
        for (&id, hop) in &desired.neighbours {
            let mac = hop.peer.map_or_else(|| node::mac_of(hop.address), |peer| node::mac(peer.0, 0));
            memory.neighbours.get_mut().insert(id, mac_word(mac) | RESOLVED);
        }
        let peers = desired.peers.keys().filter(|_| *bug != InjectedBug::Unmarked);
        memory.peer_macs =
            peers.map(|peer| (mac_word(node::mac(peer.0, 0)), ForwardedBy::new(peer.0, Mark::FIRST))).collect();
    }

    /// Writes the overlay of the desired tables.
    pub fn write_overlay(&mut self, desired: &DesiredTables) {
        let memory = &mut self.tables.memory;
        memory.desired.set_overlay(desired.overlay.clone());
        memory.service_cache = memory.desired.service_cache();
        for (&id, pool) in &mut memory.pools {
            pool.is_panic_mode = desired.overlay.panic_pools.contains(&PoolId(id)).into();
        }
    }

    /// Returns whether XDP answers ARP or neighbour discovery for an address.
    pub fn answers_for(&self, vip: IpAddr) -> bool {
        self.tables.memory.held.get(&vip).is_some_and(|held| HeldVip(*held) != HeldVip::EVICTED)
    }

    /// Handles a peer's request to release a floating VIP.
    pub fn handle_eviction(&mut self, vip: IpAddr, now: u64) {
        let memory = &mut self.tables.memory;
        let agent_age = now.saturating_sub(memory.local_status.agent.load());
        if memory.held.get(&vip).is_some_and(|held| HeldVip(*held).can_be_evicted(agent_age)) {
            memory.held.insert(vip, HeldVip::EVICTED.0);
        }
    }

    /// Returns the name of a backend.
    pub fn backend(&self, id: u16) -> Option<&str> {
        self.tables.memory.desired.registry.name(kind::BACKEND, u32::from(id))
    }

    /// Returns the number of flows in its tables.
    pub fn flow_count(&self) -> usize {
        let count = self.tables.memory.flows.count(&self.hash_key());
        count.v4 + count.v6
    }

    pub fn slots(&self) -> &[Slot] {
        &self.tables.memory.desired.slots
    }

    /// Returns the name of the backend for new flows in each Maglev entry of a pool.
    pub fn maglev_backends(&self, pool_name: &str) -> Option<Vec<&str>> {
        let memory = &self.tables.memory;
        let registry = &memory.desired.registry;
        let (_, pool) =
            memory.pools.iter().find(|(id, _)| registry.name(kind::POOL, u32::from(**id)) == Some(pool_name))?;
        let entries = memory.tables.get(&pool.table)?;
        Some(entries.iter().map(|entry| self.backend(entry.backend()).unwrap_or_default()).collect())
    }

    /// Returns a digest of the Maglev tables, with names in place of ids. It runs for each committed state, so it hashes
    /// each name only once.
    pub fn maglev_digest(&self) -> u64 {
        let memory = &self.tables.memory;
        let registry = &memory.desired.registry;
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let last_id = registry.backends.keys().copied().max().unwrap_or(0);
        let names: Vec<u64> = (0..=last_id).map(|id| hasher.hash_one(self.backend(id))).collect();
        let name = |id: u16| names.get(usize::from(id)).copied().unwrap_or_else(|| hasher.hash_one(self.backend(id)));

        let mut digests = BTreeMap::new();
        for (&id, pool) in &memory.pools {
            let Some(entries) = memory.tables.get(&pool.table) else { continue };
            let Some(pool_name) = registry.name(kind::POOL, u32::from(id)) else { continue };
            let mut digest = 0;
            for entry in entries {
                digest = mix(digest, name(entry.backend()));
                digest = mix(digest, name(entry.previous_backend()) ^ u64::from(entry.is_migrating()));
            }
            digests.insert(pool_name, digest);
        }
        hasher.hash_one(digests)
    }

    pub fn hash_key(&self) -> HashKey {
        self.tables.memory.desired.node.hash_key
    }
}

impl committed::ClusterTables for SimulatedTables {
    fn slots(&self) -> Result<Vec<Slot>, MapsError> {
        self.memory.slots()
    }

    fn set_slots(&mut self, slots: &[Slot]) -> Result<(), MapsError> {
        if self.bug == InjectedBug::StaleSlots && !self.memory.desired.slots.is_empty() {
            return Ok(());
        }
        self.memory.set_slots(slots)
    }

    fn pool(&self, id: u16) -> Result<Pool, MapsError> {
        self.memory.pool(id)
    }

    fn maglev_table(&self, pool: &Pool) -> Result<Vec<MaglevEntry>, MapsError> {
        self.memory.maglev_table(pool)
    }

    fn set_maglev_entries(&mut self, changes: &[MaglevChange]) -> Result<(), MapsError> {
        self.memory.set_maglev_entries(changes)
    }

    fn now(&self) -> u64 {
        self.memory.now.get()
    }
}
