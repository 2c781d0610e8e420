//! Runs `redirector status` on simulated nodes. Requests between agents take no time, so no report is out of date.

mod checks;

use std::collections::BTreeMap;

use redirector_node::heartbeats::detector::Peer;
use redirector_policy::dial_failure::DialFailure;
use redirector_policy::state::MemberState;
use redirector_status::consensus::{ConsensusStatus, MemberStatus};
use redirector_status::diagnosis::{Survey, SurveyedBackend, SurveyedNode, SurveyedVip, diagnose};
use redirector_status::local::NodeFacts;
use redirector_status::node_state::{NodeState, ObservedNode};
use redirector_status::problem::ClusterProblem;
use redirector_status::redundancy::Threat;
use redirector_status::snapshot::{NodeSnapshot, PeerFault};
use redirector_types::node::{NodeId, name};
use redirector_types::time::Time;

pub(crate) use self::checks::{Faults, StatusChecks};
use crate::agent::Agent;
use crate::data_plane::Plane;
use crate::witness::{WITNESS, Witness};
use crate::world::World;

/// A node whose agent runs, with its view of the cluster.
struct AskedNode<'a> {
    id: NodeId,
    agent: &'a Agent,
    plane: &'a Plane,
    facts: NodeFacts<'a>,
    consensus: ConsensusStatus,
    threats: Vec<Threat>,
}

/// What `status` says on one node.
struct Status {
    node: String,
    has_quorum: bool,
    problems: Vec<ClusterProblem>,
}

impl World {
    /// Returns whether all nodes say that the cluster is as redundant as it is built to be, and show all members as serving.
    pub(crate) fn reports_recovery(&self) -> bool {
        self.holds_on_all_nodes(|node| {
            let mut states = node.consensus.members.iter().map(|member| node.surveyed(member).state);
            !node.consensus.has_lost_redundancy()
                && states.all(|state| matches!(state, NodeState::Alive | NodeState::Reached))
        }) && self.reports_all_up()
    }

    /// Returns whether all running agents say that any one node may fail. Members may be down.
    pub(crate) fn reports_redundancy(&self) -> bool {
        let nodes = self.ask_nodes();
        !nodes.is_empty() && nodes.iter().all(|node| node.consensus.redundant)
    }

    /// Returns whether all nodes say that all members are up, and vote.
    pub(crate) fn reports_all_up(&self) -> bool {
        self.holds_on_all_nodes(|node| {
            let ConsensusStatus { quorum, members, .. } = &node.consensus;
            let up = members.iter().filter(|member| matches!(member.state, MemberState::Up | MemberState::Witness));
            let voters = up.filter(|member| member.raft_role.as_deref() == Some("voter"));
            *quorum && voters.count() == self.hosts.len() + usize::from(self.witness.is_some())
        })
    }

    /// Returns why a node says that the cluster is not redundant.
    pub(crate) fn threats(&self, id: NodeId) -> Vec<Threat> {
        let node = self.ask_nodes().into_iter().find(|node| node.id == id).expect("its agent runs");
        assert_eq!(node.consensus.redundant, node.threats.is_empty());
        node.threats
    }

    /// Returns the problems that any node names.
    pub(crate) fn problems(&self) -> impl Iterator<Item = ClusterProblem> {
        self.statuses().into_iter().flat_map(|status| status.problems)
    }

    fn holds_on_all_nodes(&self, condition: impl Fn(&AskedNode<'_>) -> bool) -> bool {
        let nodes = self.ask_nodes();
        nodes.len() == self.hosts.len() && nodes.iter().all(condition)
    }

    fn ask_nodes(&self) -> Vec<AskedNode<'_>> {
        let mut nodes = Vec::new();
        for host in self.hosts.iter().filter(|host| host.is_agent_running()) {
            let (Some(agent), Some(plane)) = (&host.agent, &host.plane) else { continue };
            let facts = agent.facts(plane, Time::from_nanos(host.time(self.now)));
            nodes.push(AskedNode {
                id: host.id,
                agent,
                plane,
                facts,
                consensus: ConsensusStatus::default(),
                threats: Vec::new(),
            });
        }
        let reports: Vec<_> = nodes.iter().map(|node| (node.id, node.agent.member_report(&node.facts))).collect();
        for node in &mut nodes {
            let received =
                reports.iter().filter(|(id, _)| self.can_ask(node.id, *id)).map(|(id, report)| (*id, report));
            (node.consensus, node.threats) =
                node.agent.consensus_status(&node.facts, self.network.connected(node.id), received.collect());
        }
        nodes
    }

    /// Runs `status` on each node whose agent runs.
    fn statuses(&self) -> Vec<Status> {
        let nodes = self.ask_nodes();
        let mut snapshots = BTreeMap::new();
        for AskedNode { id, agent, facts, consensus, .. } in &nodes {
            let members = agent.config().voters().map(|(member, _)| member);
            let peers = self.peer_faults(*id, members, agent.node.controller().detector().peers());
            snapshots.insert(*id, NodeSnapshot { peers, ..agent.snapshot(facts, consensus.clone()) });
        }
        if self.witness.as_ref().and_then(Witness::life).is_some() {
            let peers = self.peer_faults(WITNESS, self.nodes(), &BTreeMap::new());
            snapshots.insert(WITNESS, NodeSnapshot { peers, ..NodeSnapshot::default() });
        }
        nodes.iter().map(|node| self.status_on(node, &snapshots)).collect()
    }

    fn status_on(&self, node: &AskedNode<'_>, snapshots: &BTreeMap<NodeId, NodeSnapshot>) -> Status {
        let members = &node.consensus.members;
        let peers = members.iter().filter(|member| member.node != node.id).map(|peer| {
            let snapshot = snapshots.get(&peer.node).filter(|_| self.can_ask(node.id, peer.node));
            (name(peer.node), snapshot.cloned().ok_or_else(|| "no response".to_owned()))
        });
        let diagnosis = diagnose(Survey {
            me: name(node.id),
            own: snapshots.get(&node.id).cloned(),
            peers: peers.collect(),
            consensus: Some(&node.consensus),
            nodes: members.iter().map(|member| node.surveyed(member)).collect(),
            vips: node.vips(),
            backends: node.backends(),
        });
        Status { node: name(node.id), has_quorum: node.consensus.quorum, problems: diagnosis.problems }
    }

    fn peer_faults(
        &self,
        me: NodeId,
        members: impl Iterator<Item = NodeId>,
        heartbeats: &BTreeMap<NodeId, Peer>,
    ) -> Vec<PeerFault> {
        let connected = self.network.connected(me);
        let failure = Some(DialFailure::NoResponse);
        let peers = members.filter(|id| *id != me);
        peers.filter_map(|id| PeerFault::of(id, heartbeats.get(&id), connected.contains(&id), failure, 0)).collect()
    }

    /// A connection stays open for some seconds after a cut, but requests on it time out.
    fn can_ask(&self, from: NodeId, to: NodeId) -> bool {
        let network = &self.network;
        from == to || network.connected(from).contains(&to) && network.is_open_both_ways(from, to)
    }
}

impl AskedNode<'_> {
    fn surveyed(&self, member: &MemberStatus) -> SurveyedNode {
        let id = member.node;
        let is_witness = member.state == MemberState::Witness;
        let state = if is_witness {
            NodeState::by_connection(member)
        } else {
            ObservedNode::read(&self.plane.board, self.id, id, Some(&self.consensus), self.facts.now).state
        };
        let address = self.facts.config.members.iter().find(|member| member.id == id).map(|member| member.address);
        SurveyedNode { name: name(id), address, state, is_alive: self.facts.view.alive.is_alive(id.0), is_witness }
    }

    fn vips(&self) -> Vec<SurveyedVip> {
        let planned = self.consensus.vips.iter().filter_map(|(vip, nodes)| Some((vip.parse().ok()?, nodes)));
        let floating = self.facts.floating.iter().map(|group| (group.vip, &group.nodes));
        let vips = planned.chain(floating).map(|(address, nodes)| SurveyedVip {
            address,
            planned_holders: nodes.iter().copied().map(name).collect(),
            is_held: self.facts.held_vips.contains(&address),
        });
        vips.collect()
    }

    fn backends(&self) -> Vec<SurveyedBackend> {
        let troubled = &self.facts.node.backends().policy.summary().backends;
        let mut backends = Vec::new();
        for pool in &self.facts.config.pools {
            for backend in &pool.backends {
                let name = format!("{}/{}", pool.name, backend.name);
                backends.push(SurveyedBackend {
                    is_alive: !troubled.contains_key(&name),
                    name,
                    address: backend.address,
                });
            }
        }
        backends
    }
}
