//! A simulated witness: the product's coordinator on a host without a data plane.

use fixtures::random::Random;
use redirector_cluster::raft::commands;
use redirector_cluster::raft::driver::coordinator::{Coordinator, Effect};
use redirector_cluster::raft::driver::{ROUND, TICK};
use redirector_cluster::raft::node::RaftNode;
use redirector_config::{Config, ConfigVersion};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use crate::disk::SimulatedDisk;
use crate::host::parse_config;
use crate::network::{Content, Transmission};
use crate::world::World;

/// The id of the witness. Only clusters of two nodes have one.
pub(crate) const WITNESS: NodeId = NodeId(3);

/// The host of the witness.
pub(crate) struct Witness {
    /// Text of its configuration file.
    text: String,
    disk: SimulatedDisk,
    /// `None` while the host is down.
    process: Option<Process>,
    starts: u64,
}

struct Process {
    config: Config,
    coordinator: Coordinator<SimulatedDisk, ()>,
    tick_at: u64,
    round_at: u64,
}

impl Witness {
    /// Creates a witness that has never run.
    pub(crate) fn new(text: String) -> Self {
        Self { text, disk: SimulatedDisk::default(), process: None, starts: 0 }
    }

    /// Starts the process, unless it runs.
    pub(crate) fn start(&mut self, random: &mut Random) {
        if self.process.is_some() {
            return;
        }
        let config = parse_config(&self.text);
        let seed = u128::from(random.number()) << 64 | u128::from(random.number());
        let raft_node = RaftNode::new(commands::machine(&config, 0, seed), self.disk.clone())
            .unwrap_or_else(|error| panic!("the witness cannot open its log: {error}"));
        let planner = commands::planner(&config, ConfigVersion::NONE);
        let coordinator = Coordinator::new(raft_node, planner);
        self.process = Some(Process { config, coordinator, tick_at: 0, round_at: 0 });
        self.starts += 1;
    }

    pub(crate) fn power_off(&mut self) {
        self.process = None;
    }

    /// Returns the number of its process, or `None` while the host is down.
    pub(crate) fn life(&self) -> Option<u64> {
        self.process.as_ref().map(|_| self.starts)
    }
}

impl Process {
    fn run_timers(&mut self, now: u64) {
        if now >= self.tick_at {
            self.tick_at = now + TICK.as_nanos() as u64;
            self.coordinator.tick();
        }
        if now >= self.round_at {
            self.round_at = now + ROUND.as_nanos() as u64;
            self.coordinator.round(Time::from_nanos(now));
        }
    }

    /// Passes the committed configuration to the planner, which runs while the witness leads.
    fn configure_planner(&mut self) {
        let state = self.coordinator.state().clone();
        if state.config.version == self.coordinator.config.version {
            return;
        }
        let config = state.config.content.for_node(&self.config, "committed").unwrap_or_else(|wrong| panic!("{wrong}"));
        self.config = Config { confirm_within: state.history.present.confirm_within, ..config };
        self.coordinator.config = commands::planner(&self.config, state.config.version);
    }
}

impl World {
    pub(super) fn is_witness(&self, id: NodeId) -> bool {
        id == WITNESS && self.witness.is_some()
    }

    /// Passes a message to the witness. It has no use for anything but Raft's.
    pub(super) fn deliver_to_witness(&mut self, transmission: Transmission) {
        let process = self.witness.as_mut().and_then(|witness| witness.process.as_mut());
        if let (Some(process), Content::Message(bytes)) = (process, transmission.content) {
            process.coordinator.handle_message(transmission.from, &bytes, Time::from_nanos(self.now));
        }
    }

    /// Runs the timers of the witness, and sends its messages.
    pub(super) fn run_witness(&mut self) {
        let Some(process) = self.witness.as_mut().and_then(|witness| witness.process.as_mut()) else { return };
        process.run_timers(self.now);
        while let Some(effect) = process.coordinator.poll() {
            match effect {
                Effect::Send { to, bytes } => {
                    self.network.send(WITNESS, to, Content::Message(bytes), self.now, &mut self.random);
                }
                Effect::Publish => {
                    process.configure_planner();
                    self.checks.check_leader(WITNESS, &process.coordinator.overview().status);
                }
                Effect::Response(..) | Effect::LogEvent(_) => {}
            }
        }
    }
}
