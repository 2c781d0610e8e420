//! The I/O of a simulated agent. It drives the product's state machines under virtual time, as the real agent's threads
//! do: `Node`, `AddressHolder`, the schedule of heartbeats, Raft's coordinator, and flow replication.

mod addresses;
mod checks;
mod flow_sync;
mod links;
mod outputs;
mod revert;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use checks::Responders;
pub use checks::SimulatedChecks;
use fixtures::node;
use fixtures::random::Random;
use flow_sync::FlowReplication;
pub(crate) use links::ROUTER;
use links::SimulatedLinks;
use outputs::DiskWrite;
use redirector_cluster::flow_sync::store::Mapped;
use redirector_cluster::raft::commands;
use redirector_cluster::raft::driver::coordinator::{Coordinator, Effect};
use redirector_cluster::raft::driver::{CommitResult as Done, ProposeError, ROUND, TICK};
use redirector_cluster::raft::node::RaftNode;
use redirector_config::{Config, ConfigVersion, Key};
use redirector_dataplane::flows::inquiry::Inquiries;
use redirector_ebpf::heartbeat::Heartbeat;
use redirector_ebpf::packet::headers::Mac;
use redirector_ebpf::pipeline::hash_fallback;
use redirector_health::path_frame;
use redirector_health::path_frame::FrameAddresses;
use redirector_node::addresses::floating::HostEligibility;
use redirector_node::addresses::holder::AddressHolder;
use redirector_node::addresses::settings::AddressSettings;
use redirector_node::flow_report::FlowReport;
use redirector_node::heartbeats::controller::{Host as HostInfo, LivenessController, heartbeat_key};
use redirector_node::heartbeats::incarnation::Incarnation;
use redirector_node::heartbeats::schedule::{HeartbeatScheduler, LinkPlan};
use redirector_node::ownership::reconciler;
use redirector_node::ownership::reconciler::Reconciler;
use redirector_node::{Input, Node};
use redirector_policy::backend::catalog::Catalog;
use redirector_policy::raft_status::RaftStatus;
use redirector_policy::state::{ClusterState, Command, LogIndex};
use redirector_tables::address::ip;
use redirector_tables::committed;
use redirector_tables::committed::ClusterTables as _;
use redirector_tables::desired::{DesiredTables, compile_after};
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::data_plane::Plane;
use super::disk::{Committed, SimulatedDisk};
use super::host::parse_config;
use super::injected_bugs::InjectedBug;
use super::network::Content;
use super::{MS, SECOND};

/// Intervals of flow replication, and of its check for open connections.
const COPY: u64 = 5 * MS;
const LOOK: u64 = 50 * MS;
/// Time limit for the response to a batch.
const TIMEOUT: u64 = SECOND;

pub enum AgentOutput {
    /// Send a heartbeat frame.
    Heartbeat { to: NodeId, bytes: Vec<u8> },
    /// Send something over the connection to another agent.
    Send(NodeId, Content),
    /// Send an ARP probe for a VIP.
    Probe(IpAddr),
    /// Ask a holder without an agent to release a floating VIP.
    Evict(IpAddr),
    /// Ask the holder of a VIP to release it.
    RequestRelease(IpAddr, NodeId),
    /// Ask a client whether it still has its connection to a service.
    Tickle { client: SocketAddr, service: SocketAddr },
    /// Send the peers a flow report.
    FlowReport(FlowReport),
    /// The audit has found wrong maps, or other tables on this peer.
    Mismatch(Option<NodeId>, String),
    /// Announce a VIP by ARP.
    Announce(IpAddr),
    /// Return the result of a proposed change.
    ProposalResult(u64, Result<Done, ProposeError>),
}

pub struct Agent {
    /// Number of the process. Unique in a run.
    pub life: u64,
    config: Config,
    desired: DesiredTables,
    pub node: Node,
    pub coordinator: Coordinator<SimulatedDisk, u64>,
    pub(crate) checks: SimulatedChecks,
    links: SimulatedLinks,
    /// The result of the local check of floating VIPs.
    pub(crate) local_check: HostEligibility,
    /// Whether its NIC towards the clients has no carrier.
    pub(crate) lacks_carrier: bool,
    /// The addresses that it neither holds nor announces.
    pub(crate) unserved: BTreeSet<IpAddr>,
    /// When it last was part of a quorum.
    quorum_at: u64,
    /// When the peers' agents were last active.
    agent_activity: Vec<(NodeId, Time)>,
    scanned_at: Time,
    inquiries: Inquiries,
    scheduler: HeartbeatScheduler,
    replication: FlowReplication,
    addresses: AddressHolder,
    due: Due,
    known: Arc<ClusterState>,
    /// The last write of a configuration, until the maps get it.
    write: Option<DiskWrite>,
    /// The record of the configuration in the maps. `None` before the first committed one.
    running: Option<Committed>,
    boot: u64,
    disk: SimulatedDisk,
    outputs: Vec<AgentOutput>,
}

#[derive(Default)]
struct Due {
    heartbeats: u64,
    tick: u64,
    round: u64,
    copy: u64,
    look: u64,
}

/// Parameters of a new agent.
pub struct Start<'a> {
    /// Text of the configuration file.
    pub text: &'a str,
    pub disk: &'a SimulatedDisk,
    /// Time of the host's clock.
    pub now: u64,
    /// The time that all hosts agree on.
    pub wall_clock: u64,
    /// Number of the process.
    pub life: u64,
    /// Number of the host's boot.
    pub boot: u64,
    pub bug: InjectedBug,
}

fn compile(config: &Config, plane: &Plane) -> DesiredTables {
    let links = node::links(config);
    let key = config.cluster.key.expect("the simulation's configuration has a key").0;
    let mut desired =
        compile_after(config, key, &links, &plane.tables.memory.desired).expect("the configuration is valid");
    desired.forget_old_names();
    // The simulated router spreads the clients of each VIP over all nodes.
    desired.spread = desired.service_pools.keys().copied().collect();
    desired.set_overlay(desired.overlay.clone());
    desired
}

fn heartbeat_keys(config: &Config) -> [Key; 1] {
    [heartbeat_key(config.cluster.key.expect("the simulation's configuration has a key").0, 0)]
}

impl Agent {
    /// Starts an agent with a new data plane, or with that of an earlier agent.
    pub fn start(start: &Start<'_>, plane: &mut Plane, random: &mut Random) -> Self {
        let Start { text, disk, now, wall_clock, life, boot, bug } = *start;
        let file = parse_config(text);
        let me = file.node.id;
        let committed = disk.committed();
        let config = match &committed {
            Some(known) => known.config(&file).unwrap_or_else(|wrong| panic!("{wrong}")),
            None => file,
        };
        let mut desired = compile(&config, plane);
        let present = plane.tables.slots().expect("reads from memory do not fail");
        reconciler::adopt(committed.is_some(), &mut desired, present, &mut plane.board)
            .expect("writes to memory do not fail");
        reconciler::adopt_overlay(&mut desired, plane.tables.memory.desired.clone(), Time::from_nanos(now));
        plane.tables.memory.now.set(now);
        plane.install(&desired);
        let mut controller = LivenessController::new(me);
        let next_incarnation = || match bug {
            InjectedBug::SameIncarnation => Ok(Incarnation { number: 7, is_first: false, boot_range_rested_for: None }),
            _ => Ok(disk.next_incarnation(now / SECOND)),
        };
        let host_info = HostInfo { boot_id: boot, next_incarnation, time: Time::from_nanos(now) };
        let plan = controller
            .configure(&mut plane.board, &config, &heartbeat_keys(&config), &desired, host_info)
            .expect("writes to memory do not fail");
        controller.adopt(&plane.board);
        controller.note_activity(plane.board.local_status(), Time::from_nanos(now));
        let mut scheduler = HeartbeatScheduler::new(random.number(), now);
        scheduler.set_plan(&plane.board, plan, now);
        let incarnation = u64::from(plane.board.heartbeat_config().expect("reads from memory do not fail").incarnation);
        let seed = u128::from(random.number()) << 64 | u128::from(random.number());
        let raft_node = RaftNode::new(commands::machine(&config, incarnation, seed), disk.clone())
            .unwrap_or_else(|error| panic!("node {me} cannot open its log: {error}"));
        let planner = commands::planner(&config, committed.as_ref().map_or(ConfigVersion::NONE, |known| known.version));
        let coordinator = Coordinator::new(raft_node, planner);
        let active_version = committed.map_or(ConfigVersion::NONE, |known| known.version);
        let applied = plane.board.local_status().applied.load();
        let reconciler = Reconciler::new(me, incarnation, Some(coordinator.state()), LogIndex(applied), active_version);
        // Old flow events are not needed, since a full sync reads the flow tables.
        plane.tables.memory.flow_events.borrow_mut().clear();
        let held = plane.tables.memory.held.keys().copied().collect();
        let time = Time::from_nanos(now);
        let mut agent = Self {
            life,
            node: Node::new(controller, reconciler, &desired, time),
            addresses: AddressHolder::new(AddressSettings::of(&config, &BTreeMap::new()), &held, time),
            replication: FlowReplication::new(&config, plane, bug, random),
            checks: SimulatedChecks::new(plane.paths.clone(), seed as u64),
            links: SimulatedLinks::default(),
            local_check: HostEligibility::Pending,
            lacks_carrier: false,
            unserved: BTreeSet::new(),
            quorum_at: now,
            agent_activity: Vec::new(),
            scanned_at: Time::ZERO,
            inquiries: Inquiries::default(),
            config,
            desired,
            coordinator,
            scheduler,
            due: Due { tick: now + TICK.as_nanos() as u64, ..Due::default() },
            known: Arc::default(),
            write: None,
            running: disk.committed(),
            boot,
            disk: disk.clone(),
            outputs: Vec::new(),
        };
        if let Some(saved) = &agent.running {
            let age = Duration::from_millis(wall_clock / MS - saved.history.present.at_ms);
            agent.node.handle(Input::Resumed(saved.version, age), time);
        }
        if agent.has_reverted() {
            agent.node.handle(Input::Reverted(active_version), time);
        }
        agent.checks.configure(&agent.config, &agent.desired, time);
        agent.handle(Input::Committed, plane, now);
        // A real agent waits for its disk at the start.
        agent.finish_write(plane, now);
        agent.handle(Input::Started, plane, now);
        agent
    }

    /// Returns the running configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn catalog(&self) -> &Catalog {
        &self.desired.catalog
    }

    pub fn status(&self) -> RaftStatus {
        self.coordinator.overview().status
    }

    pub fn is_serving(&self) -> bool {
        self.node.record().may_serve()
    }

    /// Returns the outputs since the last call.
    pub fn outputs(&mut self) -> Vec<AgentOutput> {
        std::mem::take(&mut self.outputs)
    }

    fn flows(plane: &Plane) -> Mapped<'_> {
        let memory = &plane.tables.memory;
        Mapped {
            tables: &memory.flows,
            hash_key: memory.desired.node.hash_key,
            idle: memory.desired.node.idle,
            entry_by_hash: Box::new(|record, v6| hash_fallback::entry_by_hash(memory, || Some(*record), v6)),
        }
    }

    /// Runs all tasks that are due. `connected` are the agents with a connection to this one.
    pub fn run(&mut self, plane: &mut Plane, connected: &[NodeId], now: u64) {
        if std::mem::take(&mut plane.has_peer_event) || now >= self.due.heartbeats {
            self.send_heartbeats(plane, now);
        }
        if now >= self.due.copy {
            self.due.copy = now + COPY;
            self.replicate_flows(plane, connected, now);
        }
        let missed = (now.saturating_sub(self.due.tick) / TICK.as_nanos() as u64).saturating_sub(5);
        self.due.tick += missed * TICK.as_nanos() as u64;
        while now >= self.due.tick {
            self.coordinator.set_agent_activity(&self.agent_activity, Time::from_nanos(self.due.tick) - TICK);
            self.due.tick += TICK.as_nanos() as u64;
            self.coordinator.tick();
        }
        if now >= self.due.round {
            self.due.round = now + ROUND.as_nanos() as u64;
            self.coordinator.round(Time::from_nanos(now));
        }
        self.run_effects(plane, now);
        if self.write.as_ref().is_some_and(|write| write.is_due(now)) {
            self.finish_write(plane, now);
        }
        if Time::from_nanos(now) >= self.node.poll_timeout() {
            self.handle(Input::Timeout, plane, now);
        }
        self.run_address_timers(plane, Time::from_nanos(now));
    }

    fn send_heartbeats(&mut self, plane: &mut Plane, now: u64) {
        let Self { scheduler, outputs, .. } = self;
        if scheduler.round(now).is_some() {
            scheduler.send_requests(&plane.board, now, false, |_, link, request| outputs.push(frame(link, request)));
        }
        let changes = scheduler.poll_changes(&plane.board);
        if changes.alive {
            scheduler.send_requests(&plane.board, now, true, |_, link, request| outputs.push(frame(link, request)));
        }
        self.due.heartbeats = self.scheduler.due();
        if changes.any {
            self.handle(Input::PeersChanged, plane, now);
        }
    }

    /// Handles a message of another coordinator.
    pub fn handle_message(&mut self, plane: &mut Plane, from: NodeId, bytes: &[u8], now: u64) {
        self.coordinator.handle_message(from, bytes, Time::from_nanos(now));
        self.run_effects(plane, now);
    }

    /// Proposes a change of the configuration.
    pub fn propose(&mut self, plane: &mut Plane, command: &Command, change: u64, now: u64) {
        self.coordinator.propose(command, change);
        if self.replication.bug == InjectedBug::EarlyAcknowledgement
            && self.status().leader == Some(self.config.node.id)
        {
            let state = self.coordinator.state();
            let version = state.config.version.next();
            let index = state.index.next();
            let done = Done { version, index, durable_on: 1, of: 5 };
            self.outputs.push(AgentOutput::ProposalResult(change, Ok(done)));
        }
        self.run_effects(plane, now);
    }

    fn run_effects(&mut self, plane: &mut Plane, now: u64) {
        while let Some(effect) = self.coordinator.poll() {
            match effect {
                Effect::Send { to, bytes } => self.outputs.push(AgentOutput::Send(to, Content::Message(bytes))),
                Effect::Response(change, response) => self.outputs.push(AgentOutput::ProposalResult(change, response)),
                Effect::LogEvent(_) => {}
                Effect::Publish if Arc::ptr_eq(&self.known, self.coordinator.state()) => {}
                Effect::Publish => {
                    self.known = self.coordinator.state().clone();
                    self.handle(Input::Committed, plane, now);
                }
            }
        }
    }

    /// Returns the sizes of the Maglev tables, by pool.
    pub fn sizes(&self, plane: &Plane) -> BTreeMap<String, u32> {
        let name = |id: u16| {
            let kind = redirector_ebpf::tables::names::kind::POOL;
            self.desired.registry.name(kind, u32::from(id)).map(str::to_owned)
        };
        let sizes = committed::sizes(&plane.tables, &self.desired).expect("reads from memory do not fail");
        sizes.into_iter().filter_map(|(id, rows)| Some((name(id)?, rows))).collect()
    }
}

/// Returns the output that sends a heartbeat over a link.
fn frame(link: &LinkPlan, heartbeat: &Heartbeat) -> AgentOutput {
    let addresses = FrameAddresses {
        source_mac: Mac::from_word(link.mac).0.map(u16::to_ne_bytes).concat().try_into().expect("six bytes"),
        target_mac: node::mac(link.node.0, 0),
        vlan: 0,
        source: ip(&link.path.local, false),
        target: ip(&link.path.remote, false),
        tunnel: None,
        is_for_node: false,
    };
    let mut bytes = Vec::with_capacity(192);
    assert!(path_frame::write(&mut bytes, &addresses, heartbeat), "one family");
    AgentOutput::Heartbeat { to: link.node, bytes }
}
