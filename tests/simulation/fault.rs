//! Random faults of hosts and of the network.

use std::time::Duration;

use fixtures::random::Random;
use promises::{Exemption, outage};
use redirector_ebpf::tables::path::alive;
use redirector_policy::raft_status::Role;
use redirector_types::node::NodeId;

use super::checks::REPLICATION_TIME;
use super::host::Host;
use super::world::{World, answered_nonce};
use super::{HOSTS, MS};

/// A fault. The affected nodes are drawn when it happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// A node reaches no backend, and its checks have noticed that.
    CutFromBackends,
}

const ALL: [Fault; 18] = [
    Fault::Kill,
    Fault::KillLeaderAndHolder,
    Fault::KillAgent,
    Fault::KillAllAgents,
    Fault::Pause,
    Fault::PauseAgent,
    Fault::RestartAgent,
    Fault::LoseDisk,
    Fault::TearDisk,
    Fault::FillDisk,
    Fault::Partition,
    Fault::OneWay,
    Fault::NonTransitive,
    Fault::Storm,
    Fault::KillAllButOne,
    Fault::KillHolderAndNextAgent,
    Fault::DeadNic,
    Fault::CutFromBackends,
];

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

/// A series of faults, then recovery.
#[derive(Clone, Debug)]
pub struct Episode {
    /// The faults, each with its delay after the one before.
    pub faults: Vec<(u64, Fault)>,
    /// Delay after the last fault until some of the failed hosts restart. Network faults continue.
    pub back: u64,
    /// Delay after that until all faults end.
    pub healed: u64,
}

impl Episode {
    /// Draws an episode with one fault, or with a second one that comes before the cluster has recovered.
    pub fn draw(random: &mut Random) -> Self {
        let first = (200 * MS + random.number() % (600 * MS), random.pick(&ALL));
        let mut faults = vec![first];
        if random.once_in(2) {
            faults.push((20 * MS + random.number() % (2_500 * MS), random.pick(&ALL)));
        }
        let back = 100 * MS + random.number() % (4_000 * MS);
        Self { faults, back, healed: 100 * MS + random.number() % (1_500 * MS) }
    }
}

impl World {
    /// Exempts the connections that a fault may break.
    fn exempt_connections(&mut self, fault: Fault) {
        // A second fault before recovery ends all guarantees, unless it affects only an agent or a disk. A fault of
        // several hosts always ends them.
        let keeps = matches!(fault, Fault::KillAgent | Fault::RestartAgent | Fault::PauseAgent | Fault::FillDisk);
        let ends_guarantees =
            self.faults > 0 && !keeps || matches!(fault, Fault::KillLeaderAndHolder | Fault::KillAllButOne);
        for connection in &mut self.connections {
            let is_replicated = connection.works_since.is_some_and(|since| self.now - since >= REPLICATION_TIME);
            let exemption = if ends_guarantees {
                Exemption::SEVERAL_FAULTS
            } else if !is_replicated {
                Exemption::NO_REPLICA_YET
            } else {
                continue;
            };
            connection.works_since = None;
            connection.may_be_broken |= ends_guarantees;
            connection.exemption = Some(exemption);
            self.checks.exempt(&mut connection.is_checked, exemption);
        }
    }

    pub(super) fn inject_fault(&mut self, fault: Fault) {
        self.exempt_connections(fault);
        self.allow_outage(fault.outage());
        if self.segment.dead_nic.is_some() {
            // These are two faults: the VIP may return to the silent node, and must leave it again.
            self.allow_outage(outage::SILENT_HOLDER);
        }
        self.recovered = false;
        self.faults += 1;
        self.last_disturbance = self.now;
        let at = self.script.below(self.hosts.len());
        self.log(format_args!("{fault:?} (n{})", at + 1));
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
            Fault::CutFromBackends => {
                if let Some(plane) = &mut self.hosts[at].plane {
                    let memory = &mut plane.tables.memory;
                    memory.paths_off = memory.desired.paths.keys().map(|path| (*path, alive::OFF)).collect();
                    self.hosts[at].is_cut_from_backends = true;
                }
            }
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
                self.network.jitter = self.script.number() % (self.heartbeats.1 / 4);
            }
            Fault::KillAllButOne => {
                for other in (0..self.hosts.len()).filter(|&other| other != at) {
                    self.hosts[other].power_off(self.now);
                }
            }
        }
    }

    pub(super) fn cut(&mut self, is_cut: impl Fn(NodeId, NodeId) -> bool) {
        let pairs = NodeId::up_to(HOSTS).flat_map(|one| NodeId::up_to(HOSTS).map(move |other| (one, other)));
        self.network.cuts.extend(pairs.filter(|&(one, other)| one != other && is_cut(one, other)));
        let cuts: Vec<String> = self.network.cuts.iter().map(|(from, to)| format!("{from}→{to}")).collect();
        self.log(format_args!("cut: {}", cuts.join(" ")));
    }

    pub(super) fn heal(&mut self) {
        for host in self.hosts.iter_mut().filter(|host| self.network.cuts_off(host.id)) {
            host.cut_off_at = Some(self.now);
        }
        self.network.heal();
        self.segment.dead_nic = None;
        self.segment.unplugged = None;
        self.segment.spans_cuts = false;
        for at in 0..self.hosts.len() {
            let host = &mut self.hosts[at];
            host.disk.set_full(false);
            host.plane.iter_mut().for_each(|plane| plane.tables.memory.paths_off.clear());
            host.is_cut_from_backends = false;
            host.paused = false;
            host.agent_paused = false;
            let waiting = std::mem::take(&mut host.waiting);
            let id = host.id;
            for bytes in waiting {
                // The second to last byte of a node's MAC address is its id.
                let from = NodeId(bytes[10]);
                self.checks.record_waiting_response(id, from, answered_nonce(&bytes), self.now + 3 * MS);
                self.network.send_frame(from, id, &bytes, self.now + self.random.number() % (2 * MS), &mut self.random);
            }
            self.start(at);
        }
        if let Some(witness) = &mut self.witness {
            witness.start(&mut self.random);
        }
        self.faults = 0;
        self.last_disturbance = self.now;
        self.log("all faults end");
    }
}
