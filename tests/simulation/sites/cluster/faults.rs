//! Random faults of hosts and of the network.

use std::time::Duration;

use promises::outage;
use redirector_policy::raft_status::Role;
use redirector_types::node::NodeId;

use crate::HOSTS;
use crate::host::Host;
use crate::sites::Site;
use crate::sites::layout::Timing;
use crate::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    /// A host fails and loses its memory.
    Kill,
    /// The hosts of the Raft leader and of the VIP holder fail together.
    KillLeaderAndHolder,
    /// The agent is killed. The data plane keeps running.
    KillAgent,
    /// All agents are killed at once.
    KillAllAgents,
    /// A host is paused and continues later.
    Pause,
    /// The agent is paused. The data plane keeps running.
    PauseAgent,
    /// The agent is killed and restarted at once.
    RestartAgent,
    /// A host fails and its disk is erased.
    LoseDisk,
    /// A host fails and a record on its disk is damaged.
    TearDisk,
    /// Writes to a disk fail.
    FillDisk,
    /// The network splits into two parts.
    Partition,
    /// Frames from some nodes do not reach the others.
    OneWay,
    /// Two nodes cannot reach each other, but all other nodes.
    NonTransitive,
    /// Frames are lost, delayed and duplicated.
    Storm,
    /// All hosts except one fail.
    KillAllButOne,
    /// The agent of the VIP holder's successor is killed, and the holder fails.
    KillHolderAndNextAgent,
    /// The VIP holder's NIC towards the clients is dead. Its heartbeats go on.
    DeadNic,
    /// A node reaches no backend.
    CutFromBackends,
}

impl Fault {
    /// Returns for how long it may cost packets.
    fn outage(self) -> Duration {
        match self {
            Self::KillAgent | Self::KillAllAgents | Self::PauseAgent | Self::RestartAgent | Self::FillDisk => {
                Duration::ZERO
            }
            Self::DeadNic => outage::SILENT_HOLDER,
            Self::CutFromBackends => outage::BACKENDS_UNREACHABLE,
            Self::KillLeaderAndHolder | Self::KillAllButOne => 2 * outage::NODE_FAILURE,
            _ => outage::NODE_FAILURE,
        }
    }
}

impl Site {
    /// Starts a fault at a node. A fault of several nodes draws the others.
    pub fn inject(&mut self, fault: Fault, node: u8) {
        self.end_guarantees(fault);
        self.note_node_trouble(format_args!("{fault:?} (n{node})"));
        self.world.allow_outage(fault.outage());
        if self.world.segment.dead_nic.is_some() {
            // These are two faults: the VIP may return to the silent node, and must leave it again.
            self.world.allow_outage(outage::SILENT_HOLDER);
        }
        self.world.faults += 1;
        self.world.inject(fault, usize::from(node) - 1, self.layout.timing);
    }
}

impl World {
    fn inject(&mut self, fault: Fault, at: usize, timing: Timing) {
        match fault {
            Fault::Kill => self.hosts[at].power_off(self.now),
            Fault::KillLeaderAndHolder => {
                let holder = self
                    .hosts
                    .iter()
                    .position(|host| host.plane.as_ref().is_some_and(|plane| !plane.tables.memory.held.is_empty()));
                let leads = |host: &Host| host.agent.as_ref().is_some_and(|agent| agent.status().role == Role::Leader);
                let leader = self.hosts.iter().position(leads);
                for at in [holder, leader].into_iter().flatten() {
                    self.hosts[at].power_off(self.now);
                }
            }
            Fault::KillHolderAndNextAgent => {
                let plan = self.hosts[at].seen.vips.values().next().cloned().unwrap_or_default();
                if let [holder, next, ..] = plan[..] {
                    self.hosts[usize::from(next) - 1].kill_agent();
                    self.hosts[usize::from(holder) - 1].power_off(self.now);
                }
            }
            Fault::DeadNic => self.segment.dead_nic = self.segment.dead_nic.or(self.holders().first().copied()),
            Fault::CutFromBackends => self.hosts[at].is_cut_from_backends = true,
            Fault::KillAgent => self.hosts[at].kill_agent(),
            Fault::KillAllAgents => self.hosts.iter_mut().for_each(Host::kill_agent),
            Fault::Pause => self.hosts[at].paused = self.hosts[at].plane.is_some(),
            Fault::PauseAgent => self.hosts[at].agent_paused = self.hosts[at].agent.is_some(),
            Fault::RestartAgent => {
                self.hosts[at].kill_agent();
                self.start(at);
            }
            Fault::LoseDisk => {
                self.hosts[at].power_off(self.now);
                self.hosts[at].disk.lose();
            }
            Fault::TearDisk => {
                self.hosts[at].power_off(self.now);
                self.hosts[at].disk.damage_record(&mut self.random);
            }
            Fault::FillDisk => self.hosts[at].disk.set_full(true),
            Fault::Partition => {
                let part: Vec<bool> = (0..HOSTS).map(|_| self.script.once_in(2)).collect();
                self.cut(|one, other| part[usize::from(one) - 1] != part[usize::from(other) - 1]);
            }
            Fault::OneWay => {
                let part: Vec<bool> = (0..HOSTS).map(|_| self.script.once_in(3)).collect();
                self.cut(|one, other| part[usize::from(one) - 1] && !part[usize::from(other) - 1]);
            }
            Fault::NonTransitive => {
                let other = (at + 1 + self.script.below(4)) as u8 % HOSTS + 1;
                let one = NodeId(at as u8 + 1);
                let other = NodeId(other);
                self.cut(|from, to| (from, to) == (one, other) || (from, to) == (other, one));
            }
            Fault::Storm => {
                self.network.loss = 1 + self.script.below(20);
                self.network.duplication = self.script.below(20);
                self.network.jitter = self.script.number() % (timing.timeout / 4);
            }
            Fault::KillAllButOne => {
                for other in (0..self.hosts.len()).filter(|&other| other != at) {
                    self.hosts[other].power_off(self.now);
                }
            }
        }
    }
}
