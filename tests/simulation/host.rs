//! A simulated host: clock, disk, data plane and agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use fixtures::random::Random;
use redirector_ebpf::packet::Tuple;
use redirector_ebpf::tables::flow::FlowLayout;
use redirector_policy::state::ClusterState;
use redirector_types::node::NodeId;

use super::SECOND;
use super::agent::{Agent, Start};
use super::data_plane::Plane;
use super::disk::SimulatedDisk;
use super::injected_bugs::InjectedBug;

/// Shortest time from a failure until the data plane runs again, in ns.
const MIN_BOOT_TIME: u64 = SECOND;

/// A host of the cluster.
#[derive(Default)]
pub struct Host {
    pub id: NodeId,
    /// Offset of its clock in ns, and its drift in parts per million.
    clock: (u64, i64),
    pub disk: SimulatedDisk,
    /// The data plane. `None` while the host is down.
    pub plane: Option<Plane>,
    /// The agent. `None` while it does not run.
    pub agent: Option<Agent>,
    /// Whether the whole host is paused.
    pub paused: bool,
    /// Whether only the agent is paused.
    pub agent_paused: bool,
    /// Frames that arrived while the host was paused.
    pub waiting: Vec<Vec<u8>>,
    /// Whether the node last reported that it serves.
    pub is_serving: bool,
    /// When its data plane last started.
    pub booted_at: u64,
    /// Whether it has served since then.
    pub has_served: bool,
    /// Whether a fault keeps it from all backends.
    pub is_cut_from_backends: bool,
    /// The number of a server that only this host cannot reach.
    pub lost_server: Option<u8>,
    /// When a fault of the network last kept it from several peers.
    pub cut_off_at: Option<u64>,
    /// Text of its configuration file.
    pub text: String,
    boots: u64,
    /// Time of the last failure.
    failed_at: u64,
    /// Start of the agent's current run without a pause.
    pub agent_running_since: u64,
    /// When the flow of each client became assured here. Only assured flows are replicated.
    pub assured: BTreeMap<SocketAddr, u64>,
    /// The committed state at the last check.
    pub seen: Arc<ClusterState>,
}

impl Host {
    /// Creates a host that has never run. Its clock has a random offset, and drifts by up to `fastest` ppm.
    pub fn new(id: NodeId, text: String, fastest: i64, random: &mut Random) -> Self {
        let fast = random.below(2 * fastest as usize + 1) as i64 - fastest;
        let ahead = 1_000_000_000_000 + random.number() % 1_000_000_000_000;
        Self { id, clock: (ahead, fast), text, ..Self::default() }
    }

    /// Records when a flow became assured, after this host has served one of its packets.
    pub fn record_assured_flow(&mut self, tuple: &Tuple, is_ipv6: bool, now: u64) {
        let Some(plane) = &self.plane else { return };
        let Some(flow) = plane.tables.memory.flows.find(&plane.hash_key(), tuple, is_ipv6) else { return };
        if flow.entry.is_assured() {
            self.assured.entry(flow.source()).or_insert(now);
        } else {
            self.assured.remove(&flow.source());
        }
    }

    /// Returns the time of its clock.
    pub fn time(&self, now: u64) -> u64 {
        let (ahead, fast) = self.clock;
        (now + ahead).wrapping_add_signed((now / 1_000_000) as i64 * fast)
    }

    /// Returns whether the data plane handles packets now.
    pub fn forwards(&self) -> bool {
        self.plane.is_some() && !self.paused
    }

    /// Returns whether the agent runs now.
    pub fn is_agent_running(&self) -> bool {
        self.agent.is_some() && !self.paused && !self.agent_paused
    }

    /// Starts the data plane and the agent if they do not run. A new data plane has empty tables.
    pub fn start(&mut self, life: u64, bug: InjectedBug, now: u64, random: &mut Random) {
        let time = self.time(now);
        if self.plane.is_none() {
            self.boots += 1;
            self.booted_at = now;
            self.is_serving = false;
            let file = parse_config(&self.text);
            self.plane = Some(Plane::new(&file, bug));
        } else if let (Some(plane), None) = (&mut self.plane, &self.agent) {
            // The operator has doubled the flow tables for the first restart. So later faults meet flows that have moved.
            let doubled = FlowLayout::for_flows(2 * parse_config(&self.text).map_sizes.flows4);
            let key = plane.hash_key();
            let flows = &mut plane.tables.memory.flows;
            if flows.layout(false) != doubled {
                *flows = Arc::new(flows.resized_in_memory(&key, doubled));
            }
        }
        if let (Some(plane), None) = (&mut self.plane, &self.agent) {
            let boot = u64::from(self.id.0) << 32 | self.boots;
            let start = Start { text: &self.text, disk: &self.disk, now: time, wall_clock: now, life, boot, bug };
            self.agent = Some(Agent::start(&start, plane, random));
        }
        self.paused = false;
        self.agent_paused = false;
    }

    /// Returns whether the host may run again. A real boot takes longer than the peers need to detect the failure.
    pub fn has_booted(&self, now: u64) -> bool {
        self.plane.is_some() || self.boots == 0 || now - self.failed_at >= MIN_BOOT_TIME
    }

    /// Cuts the power. The host loses its memory.
    pub fn power_off(&mut self, now: u64) {
        self.failed_at = now;
        self.disk.cut_power();
        self.plane = None;
        self.agent = None;
        self.paused = false;
        self.agent_paused = false;
        self.is_serving = false;
        self.has_served = false;
        self.is_cut_from_backends = false;
        self.lost_server = None;
        self.waiting.clear();
        self.assured.clear();
    }

    pub fn kill_agent(&mut self) {
        self.agent = None;
        self.agent_paused = false;
    }
}

/// Reads the file of a node. It gets few slots, since the checks compare the slot tables after each step.
pub(crate) fn parse_config(text: &str) -> redirector_config::Config {
    let mut config = redirector_config::parse("file", text).unwrap_or_else(|mistakes| panic!("{mistakes}"));
    config.cluster.slots = 256;
    // The default is the name of the host that runs the simulation.
    config.node.name = format!("n{}", config.node.id);
    config
}
