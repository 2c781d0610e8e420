//! Random faults of hosts and of the network.

use std::collections::BTreeSet;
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

impl Site {
    /// Starts a fault at a node. A fault of several nodes draws the others.
    pub fn inject(&mut self, fault: Fault, node: u8) {
        self.note_node_trouble(format_args!("{fault:?} (n{node})"));
        self.world.faults += 1;
        self.world.inject(fault, usize::from(node) - 1, self.layout.timing);
    }
}

impl World {
    fn inject(&mut self, fault: Fault, at: usize, timing: Timing) {
        let node = self.hosts[at].id;
        match fault {
            Fault::Kill => self.kill(node),
            Fault::KillLeaderAndHolder => {
                let holds =
                    |host: &&Host| host.plane.as_ref().is_some_and(|plane| !plane.tables.memory.held.is_empty());
                let leads = |host: &&Host| host.agent.as_ref().is_some_and(|agent| agent.status().role == Role::Leader);
                let victims = [self.hosts.iter().find(holds), self.hosts.iter().find(leads)];
                let victims: BTreeSet<NodeId> = victims.into_iter().flatten().map(|host| host.id).collect();
                victims.into_iter().for_each(|node| self.kill(node));
            }
            Fault::KillHolderAndNextAgent => {
                let plan = self.hosts[at].seen.vips.values().next().cloned().unwrap_or_default();
                if let [holder, next, ..] = plan[..] {
                    self.kill_agent(next);
                    self.kill(holder);
                }
            }
            Fault::DeadNic => {
                self.segment.dead_nic = self.segment.dead_nic.or(self.holders().first().copied());
                self.begin_fault(outage::SILENT_HOLDER, self.segment.dead_nic);
            }
            Fault::CutFromBackends => {
                self.hosts[at].is_cut_from_backends = true;
                self.begin_fault(outage::BACKENDS_UNREACHABLE, [node]);
            }
            Fault::KillAgent => self.kill_agent(node),
            Fault::KillAllAgents => self.nodes().for_each(|node| self.kill_agent(node)),
            Fault::Pause => {
                self.hosts[at].paused = self.hosts[at].plane.is_some();
                self.begin_fault(outage::NODE_FAILURE, [node]);
            }
            Fault::PauseAgent => {
                self.hosts[at].agent_paused = self.hosts[at].agent.is_some();
                self.begin_fault(Duration::ZERO, [node]);
            }
            Fault::RestartAgent => {
                self.kill_agent(node);
                self.start(at);
            }
            Fault::LoseDisk => {
                self.kill(node);
                self.hosts[at].disk.lose();
            }
            Fault::TearDisk => {
                self.kill(node);
                self.hosts[at].disk.damage_record(&mut self.random);
            }
            Fault::FillDisk => {
                self.hosts[at].disk.set_full(true);
                self.begin_fault(Duration::ZERO, [node]);
            }
            Fault::Partition => {
                let part = self.draw_part(2);
                self.cut(|one, other| part.contains(&one) != part.contains(&other));
                self.begin_partition(&part);
            }
            Fault::OneWay => {
                let part = self.draw_part(3);
                self.cut(|one, other| part.contains(&one) && !part.contains(&other));
                self.begin_partition(&part);
            }
            Fault::NonTransitive => {
                let other = NodeId((at + 1 + self.script.below(4)) as u8 % HOSTS + 1);
                self.cut(|from, to| (from, to) == (node, other) || (from, to) == (other, node));
                self.begin_fault(outage::NODE_FAILURE, [node]);
            }
            Fault::Storm => {
                self.network.loss = 1 + self.script.below(20);
                self.network.duplication = self.script.below(20);
                self.network.jitter = self.script.number() % (timing.timeout / 4);
                // It spares the packets of clients, so all nodes stay good.
                self.begin_fault(outage::NODE_FAILURE, []);
            }
            Fault::KillAllButOne => self.nodes().filter(|other| *other != node).for_each(|other| self.kill(other)),
        }
    }

    fn kill(&mut self, node: NodeId) {
        let now = self.now;
        self.host_mut(node).power_off(now);
        self.begin_fault(outage::NODE_FAILURE, [node]);
    }

    fn kill_agent(&mut self, node: NodeId) {
        self.host_mut(node).kill_agent();
        self.begin_fault(Duration::ZERO, [node]);
    }

    /// Draws each node with a chance of one in `odds`.
    fn draw_part(&mut self, odds: usize) -> BTreeSet<NodeId> {
        NodeId::up_to(HOSTS).filter(|_| self.script.once_in(odds)).collect()
    }

    /// A partition touches its smaller side.
    fn begin_partition(&mut self, part: &BTreeSet<NodeId>) {
        let is_smaller = 2 * part.len() < HOSTS.into();
        self.begin_fault(outage::NODE_FAILURE, self.nodes().filter(|node| part.contains(node) == is_smaller));
    }

    fn begin_fault(&mut self, outage: Duration, nodes: impl IntoIterator<Item = NodeId>) {
        self.record_fault(outage, nodes.into_iter().map(|node| node.0));
    }
}
