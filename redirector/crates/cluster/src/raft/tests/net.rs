//! Raft nodes on an in-memory network with virtual time.

use std::collections::{BTreeMap, BTreeSet};

use redirector_config::ConfigVersion;
use redirector_policy::planner::{Planner, PlannerInput, PlannerTimeouts, PoolTimers};
use redirector_policy::raft_status::Role;
use redirector_policy::slots::target;
use redirector_policy::state::{
    ClusterState, Command, ConfigChange, Content, ContentChange, LogIndex, Member, Origin, RaftMembership,
};
use redirector_policy::version::SupportedVersions;
use redirector_policy::vip_plan::DesiredHolders;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use crate::raft::log::disk::Memory;
use crate::raft::node::conf_change::conf_change;
use crate::raft::node::{Action, CommitResult, Event, ProposalId, ProposeError, RaftConfig, RaftNode};

pub(super) const SLOTS: u32 = 64;

#[derive(Default)]
pub(super) struct Net {
    pub(super) machines: BTreeMap<NodeId, RaftNode<Memory>>,
    pub(super) disks: BTreeMap<NodeId, Memory>,
    pub(super) results: BTreeMap<(NodeId, ProposalId), Result<CommitResult, ProposeError>>,
    pub(super) events: Vec<(NodeId, Event)>,
    /// Commands applied at each index, with the digest of the state; they must be the same on all nodes.
    applied: BTreeMap<LogIndex, (Command, u64)>,
    /// Sender and receiver between which all messages are lost.
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    /// Whether there are several clusters, so that each may have a leader.
    pub(super) is_divided: bool,
    /// Message loss in per cent.
    pub(super) loss: u64,
    in_flight: BTreeMap<(u64, u64), (NodeId, NodeId, Vec<u8>)>,
    /// The nodes whose heartbeats show an active agent to all others.
    pub(super) active: BTreeSet<NodeId>,
    active_at: BTreeMap<NodeId, u64>,
    pub(super) sent: u64,
    now: u64,
    chance: u64,
    starts: u128,
    nodes: u8,
    /// Nodes that start as witnesses from now on.
    pub(super) witnesses: BTreeSet<NodeId>,
    /// The versions that nodes claim from their next start on.
    pub(super) versions: BTreeMap<NodeId, SupportedVersions>,
    /// They choose the voters. Without them, the test does.
    planners: BTreeMap<NodeId, Planner>,
}

/// Milliseconds of a tick.
const TICK: u64 = 20;

/// Ticks between two rounds of the planners.
const ROUND: u64 = 5;

impl Net {
    /// Creates a cluster in which all nodes vote.
    pub(super) fn of(nodes: u8, seed: u64) -> Self {
        let mut net = Self::empty(nodes, seed);
        net.bootstrap(NodeId(1));
        for id in (2..=nodes).map(NodeId) {
            net.add_voter(id);
        }
        let ranks = target(&net.state(NodeId(1)).weights(), SLOTS as usize);
        net.commit(&Command::MoveSlots { first: 0, ranks });
        for id in (2..=nodes).map(NodeId) {
            net.commit(&Command::NodeUp { id, incarnation: 1 });
        }
        net
    }

    /// Creates a cluster in which planners add the nodes and choose the voters. They replace a voter that has failed
    /// for two seconds.
    pub(super) fn with_planners(nodes: u8, seed: u64) -> Self {
        let mut net = Self::empty(nodes, seed);
        let timeouts = PlannerTimeouts { voter: std::time::Duration::from_secs(2), ..PlannerTimeouts::default() };
        net.planners = NodeId::up_to(nodes).map(|id| (id, Planner::new(timeouts))).collect();
        net.bootstrap(NodeId(1));
        net.until("all nodes to join", |net| {
            net.machines.values().all(|machine| machine.state().members.len() == usize::from(nodes))
        });
        net.run(50);
        net.until_agreed();
        net
    }

    /// Creates nodes with empty disks.
    pub(super) fn empty(nodes: u8, seed: u64) -> Self {
        let disks = NodeId::up_to(nodes).map(|id| (id, Memory::default())).collect();
        let mut net = Self { disks, chance: seed, starts: u128::from(seed) << 64, nodes, ..Self::default() };
        NodeId::up_to(nodes).for_each(|id| net.start(id));
        net
    }

    pub(super) fn start(&mut self, id: NodeId) {
        self.starts += 1;
        self.results.retain(|(at, _), _| *at != id);
        let config = RaftConfig {
            cluster: 7,
            node: id,
            name: format!("n{id}"),
            peers: NodeId::up_to(self.nodes).filter(|&peer| peer != id).collect(),
            address: format!("node{id}"),
            weight: 1,
            witness: self.witnesses.contains(&id),
            incarnation: 1,
            seed: self.starts,
            snapshot_every: 50,
            versions: self.versions.get(&id).copied().unwrap_or_default(),
        };
        let disk = self.disks.remove(&id).unwrap();
        self.machines.insert(id, RaftNode::new(config, disk).unwrap());
    }

    /// Stops a node and returns its disk.
    pub(super) fn kill(&mut self, id: NodeId) -> &mut Memory {
        let mut machine = self.machines.remove(&id).unwrap();
        let disk = std::mem::take(machine.disk_mut().unwrap());
        self.disks.entry(id).or_insert(disk)
    }

    /// Stops these nodes, and runs until the others have noticed.
    pub(super) fn lose(&mut self, ids: &[u8]) {
        for &id in ids {
            self.kill(NodeId(id));
        }
        self.run(200);
    }

    pub(super) fn node(&mut self, id: NodeId) -> &mut RaftNode<Memory> {
        self.machines.get_mut(&id).unwrap()
    }

    pub(super) fn bootstrap(&mut self, id: NodeId) {
        self.node(id).bootstrap(|disk| genesis(id, disk)).unwrap();
    }

    pub(super) fn role(&self, id: NodeId) -> Role {
        self.machines[&id].status().role
    }

    pub(super) fn state(&self, id: NodeId) -> &ClusterState {
        self.machines[&id].state()
    }

    /// Returns the text of a node's committed configuration.
    pub(super) fn text(&self, id: NodeId) -> &str {
        &self.state(id).config.content.text
    }

    /// Separates these nodes from all others, in both directions.
    pub(super) fn isolate(&mut self, ids: &[NodeId]) {
        for one in NodeId::up_to(self.nodes) {
            for other in NodeId::up_to(self.nodes) {
                if ids.contains(&one) != ids.contains(&other) {
                    self.cut.insert((one, other));
                }
            }
        }
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.loss = 0;
    }

    fn draw(&mut self) -> u64 {
        self.chance = self.chance.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.chance >> 33
    }

    pub(super) fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.active_at.extend(self.active.iter().map(|&id| (id, self.now)));
            for machine in self.machines.values_mut() {
                machine.set_agent_ages(self.active_at.iter().map(|(&id, at)| (id, self.now - at)));
                machine.tick();
            }
            self.now += 1;
            self.collect();
            while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= self.now) {
                let (from, to, bytes) = entry.remove();
                if let Some(machine) = self.machines.get_mut(&to) {
                    machine.handle_message(from, &bytes);
                }
                self.collect();
            }
            if self.now.is_multiple_of(ROUND) {
                self.plan_voters();
            }
        }
    }

    /// Proposes what the leaders' planners want to change about voters and learners.
    fn plan_voters(&mut self) {
        let allowed_members = NodeId::up_to(self.nodes).collect();
        for (id, planner) in &mut self.planners {
            let Some(machine) = self.machines.get_mut(id) else { continue };
            let input = PlannerInput {
                state: machine.state(),
                status: &machine.status(),
                strangers: machine.join_candidates().collect(),
                allowed_members: &allowed_members,
                removed_members: BTreeSet::new(),
                vips: &DesiredHolders::default(),
                service_pools: None,
                times: &PoolTimers::default(),
            };
            for (concern, command) in planner.plan(&input, Time::from_millis(self.now * TICK)) {
                planner.finished(concern);
                if conf_change(machine.state(), &command).is_some() {
                    machine.propose(&command);
                }
            }
        }
        self.collect();
    }

    /// Runs until a condition is true.
    pub(super) fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        for _ in 0..3000 {
            if holds(self) {
                return;
            }
            self.run(1);
        }
        panic!(
            "timeout after a minute: {what}; {:#?}",
            self.machines.values().map(RaftNode::status).collect::<Vec<_>>()
        );
    }

    fn collect(&mut self) {
        let ids: Vec<NodeId> = self.machines.keys().copied().collect();
        for id in ids {
            let machine = self.machines.get_mut(&id).unwrap();
            let actions = machine.poll();
            let digest = if actions.is_empty() { 0 } else { machine.state().digest() };
            let applies = actions.iter().filter(|action| matches!(action, Action::Applied { .. })).count();
            for action in actions {
                match action {
                    Action::Send { to, bytes } => self.send(id, to, bytes),
                    Action::Applied { index, command, .. } => {
                        // The digest belongs to this index only if a single command was applied.
                        let digest = if applies == 1 { digest } else { 0 };
                        let version = self.machines[&id].state().index;
                        let known = self.applied.entry(index).or_insert_with(|| (command.clone(), 0));
                        assert_eq!(known.0, command, "node {id} applied another command at {index}");
                        if digest != 0 && version == index {
                            assert!(known.1 == 0 || known.1 == digest, "node {id} has another state at {index}");
                            known.1 = digest;
                        }
                    }
                    Action::Done { proposal, result } => {
                        self.results.insert((id, proposal), result);
                    }
                    Action::Event(event) => self.events.push((id, event)),
                    Action::StateChanged => {}
                }
            }
        }
        if self.is_divided {
            return;
        }
        let leaders: Vec<(NodeId, u64)> = self.leaders();
        for (at, one) in leaders.iter().enumerate() {
            assert!(leaders[..at].iter().all(|other| other.1 != one.1), "two leaders in one term: {leaders:?}");
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, bytes: Vec<u8>) {
        let lost = self.draw() % 100 < self.loss;
        let delay = self.draw() % 3;
        if !lost && !self.cut.contains(&(from, to)) {
            self.sent += 1;
            self.in_flight.insert((self.now + delay, self.sent), (from, to, bytes));
        }
    }

    fn leaders(&self) -> Vec<(NodeId, u64)> {
        let statuses = self.machines.iter().map(|(&id, machine)| (id, machine.status()));
        statuses.filter(|(_, status)| status.role == Role::Leader).map(|(id, status)| (id, status.term)).collect()
    }

    /// Waits for a leader, and returns the one with the highest term.
    pub(super) fn leader(&mut self) -> NodeId {
        let follows_one = |net: &Self| net.leaders().iter().any(|&(id, _)| net.machines[&id].status().has_quorum);
        self.until("a leader", follows_one);
        self.leaders().into_iter().max_by_key(|leader| leader.1).unwrap().0
    }

    /// Returns the result of a proposal, or [`ProposeError::Ended`] if the node gives none.
    pub(super) fn propose(&mut self, id: NodeId, command: &Command) -> Result<CommitResult, ProposeError> {
        let proposal = self.machines.get_mut(&id).unwrap().propose(command);
        self.collect();
        for _ in 0..400 {
            if let Some(result) = self.results.get(&(id, proposal)) {
                return result.clone();
            }
            self.run(1);
        }
        Err(ProposeError::Ended)
    }

    /// Proposes a command to the leader until it is committed.
    pub(super) fn commit(&mut self, command: &Command) -> LogIndex {
        for _ in 0..40 {
            let leader = self.leader();
            match self.propose(leader, command) {
                Ok(CommitResult { index, .. }) => return index,
                Err(ProposeError::Rejected(refusal)) => panic!("{command:?}: {refusal}"),
                _ => self.run(30),
            }
        }
        panic!("never committed: {command:?}");
    }

    /// Commits the texts "0", "1" and so on.
    pub(super) fn commit_texts(&mut self, count: u32) {
        for round in 0..count {
            self.commit(&text(&round.to_string()));
        }
    }

    /// Adds a join candidate as a learner and then as a voter.
    pub(super) fn add_voter(&mut self, id: NodeId) {
        self.until("a join request", |net| {
            let knows_it = |machine: &RaftNode<Memory>| machine.join_candidates().any(|(candidate, _)| candidate == id);
            net.leaders().iter().any(|(leader, _)| knows_it(&net.machines[leader]))
        });
        let leader = self.leader();
        let candidate = self.machines[&leader].join_candidates().find(|(at, _)| *at == id).unwrap().1.clone();
        if let Some(RaftMembership { disk, .. }) =
            self.state(leader).members.get(&id).and_then(|member| member.membership)
        {
            self.commit(&Command::RemoveDisk { id, disk });
        }
        let disk = candidate.disk;
        let incarnation = candidate.incarnation;
        let address = candidate.address;
        self.commit(&if candidate.witness {
            Command::JoinWitness { id, disk, address }
        } else {
            Command::Join { id, disk, address, weight: candidate.weight, incarnation }
        });
        self.until("the learner's log", |net| net.state(id).index == net.state(leader).index);
        self.commit(&Command::Promote { id, disk });
        self.until("a vote", |net| net.role(id) == Role::Follower);
    }

    /// Waits until all running nodes have applied the same entries and follow the same leader.
    pub(super) fn until_agreed(&mut self) {
        self.until("the same state on all nodes", |net| {
            let mut statuses = net.machines.values().map(RaftNode::status);
            let first = statuses.next().unwrap();
            let same = |status: &redirector_policy::raft_status::RaftStatus| {
                (status.leader, status.applied, status.term) == (first.leader, first.applied, first.term)
            };
            first.leader.is_some() && statuses.all(|status| same(&status))
        });
        let digests: BTreeSet<u64> = self.machines.values().map(|machine| machine.state().digest()).collect();
        assert_eq!(digests.len(), 1, "the same log gave different states");
    }
}

pub(super) fn genesis(id: NodeId, disk: u128) -> ClusterState {
    let member = Member::voter(format!("node{id}"), 1, disk, 1);
    ClusterState::genesis(id, member, SLOTS, Content::of_text("genesis"))
}

pub(super) fn text(text: &str) -> Command {
    apply_if(text, None)
}

/// Returns the command that replaces the text, if the configuration has the expected version.
pub(super) fn apply_if(text: &str, expect: Option<ConfigVersion>) -> Command {
    let content = ContentChange::whole(&Content::of_text(text));
    Command::Apply(ConfigChange { expect, origin: Origin::default(), content })
}
