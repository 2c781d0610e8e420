//! Faults of network, processes and disks. They overlap, and each ends by itself.

use redirector::cluster::state::Command;
use redirector_base::node::NodeId;
use redirector_standby::lease::{CopyId, Successor};

use super::World;
use super::host::GROUP;
use crate::MS;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Isolate,
    CutPair,
    CutOneWay,
    BadNetwork,
    PauseAgent,
    PauseSupervisor,
    PauseHost,
    KillAgent,
    KillSupervisor,
    KillHost,
    LoseDisk,
    FailApplication,
    Switchover,
}

const FAULTS: [Fault; 13] = {
    use Fault::*;
    [
        Isolate,
        CutPair,
        CutOneWay,
        BadNetwork,
        PauseAgent,
        PauseSupervisor,
        PauseHost,
        KillAgent,
        KillSupervisor,
        KillHost,
        LoseDisk,
        FailApplication,
        Switchover,
    ]
};

/// What ends a fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum Repair {
    Network,
    /// Starts or resumes the processes of the host with this index.
    Host(usize),
}

impl World {
    pub(super) fn inject_fault(&mut self) {
        let (fault, index) = (self.random.pick(&FAULTS), self.random.below(self.hosts.len()));
        let other = self.draw_other(index);
        let (node, other) = (self.hosts[index].id, self.hosts[other].id);
        let longest = self.random.pick(&[300, 1_000, 4_000]);
        let length = (50 + self.random.number() % longest) * MS;
        let mut repair = Repair::Network;
        match fault {
            Fault::Isolate => {
                self.cuts.extend(self.hosts.iter().flat_map(|other| [(node, other.id), (other.id, node)]))
            }
            Fault::CutPair => self.cuts.extend([(node, other), (other, node)]),
            Fault::CutOneWay => self.cuts.extend([(node, other)]),
            Fault::BadNetwork => (self.loss, self.delay) = (self.random.below(50), self.random.number() % (300 * MS)),
            // Raft survives the loss of one disk at a time.
            Fault::LoseDisk if !self.do_all_vote() => return,
            _ => {
                self.harm_host(fault, index, other);
                repair = Repair::Host(index);
            }
        }
        self.note(format!("{fault:?} of {node}, other node {other}, for {} ms", length / MS));
        self.repairs.push((self.now + length, repair));
        self.summary.faults += 1;
    }

    /// Returns the index of a random host other than this one.
    pub(super) fn draw_other(&mut self, index: usize) -> usize {
        (index + 1 + self.random.below(self.hosts.len() - 1)) % self.hosts.len()
    }

    fn harm_host(&mut self, fault: Fault, index: usize, other: NodeId) {
        let host = &mut self.hosts[index];
        match (fault, &mut host.agent) {
            (Fault::PauseAgent | Fault::PauseHost, Some(agent)) => agent.is_paused = true,
            (Fault::KillAgent | Fault::KillHost | Fault::LoseDisk, agent) => *agent = None,
            (Fault::Switchover, Some(agent)) => {
                let successor = Successor { node: other, is_forced: false };
                agent.coordinator.propose(&Command::Switchover { group: GROUP.to_owned(), successor }, ());
            }
            _ => {}
        }
        match (fault, &mut host.supervisor) {
            (Fault::PauseSupervisor | Fault::PauseHost, Some(supervisor)) => supervisor.is_paused = true,
            (Fault::FailApplication, Some(supervisor)) => supervisor.is_fit = false,
            (Fault::KillSupervisor | Fault::KillHost | Fault::LoseDisk, supervisor) => *supervisor = None,
            _ => {}
        }
        if let Fault::LoseDisk = fault {
            host.disk.lose();
            host.data.clear();
            host.copy_on_disk = host.copy_on_disk.map(|_| CopyId(self.random.number() | 1));
        }
    }

    /// Returns whether all agents run, and all are voters.
    pub(super) fn do_all_vote(&self) -> bool {
        let states: Vec<_> =
            self.hosts.iter().filter_map(|host| Some(host.agent.as_ref()?.coordinator.state())).collect();
        states.len() == self.hosts.len()
            && states.iter().all(|state| state.voters().count() == states.len() && state.members == states[0].members)
    }

    /// Ends the faults whose time is over.
    pub(super) fn repair(&mut self) {
        let due: Vec<_> = self.repairs.extract_if(.., |(at, _)| *at <= self.now).collect();
        for (_, repair) in due {
            self.note(format!("repair of {repair:?}"));
            let Repair::Host(index) = repair else {
                self.cuts.clear();
                (self.loss, self.delay) = (0, 0);
                continue;
            };
            let host = &mut self.hosts[index];
            host.start(self.now, &mut self.random);
            host.agent.iter_mut().for_each(|agent| agent.is_paused = false);
            host.supervisor.iter_mut().for_each(|it| (it.is_paused, it.is_fit) = (false, true));
        }
    }
}
