//! Whether any one node may fail without an outage or lost flows. The cluster is redundant if there are no [`threats`].

mod single_points;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use redirector_config::ConfigVersion;
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_node::eligibility::Reach;
use redirector_node::heartbeats::controller::LivenessController;
use redirector_node::heartbeats::detector::PeerState;
use redirector_policy::raft_status::RaftStatus;
use redirector_policy::state::{ClusterState, Member, MemberState};
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use self::single_points::single_points_of_failure;

/// A reason why the next failure of a node may cause an outage, or break connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Threat {
    /// This member reaches no quorum of the voters.
    NoQuorum,
    /// This node is in another cluster.
    Rival(NodeId),
    /// This node does not accept the evaluating one as a member.
    RefusedBy(NodeId),
    /// Some slots have fewer than two live owners.
    SlotsLackOwners,
    /// This node or its agent has stopped responding, and the committed state still has it as up.
    Unreachable(NodeId),
    /// This node cannot apply the newest configuration, or could not store the next one.
    ConfigNotApplied(NodeId),
    /// Some peers lack the flows of this node.
    FlowsNotInSync(NodeId),
    /// The first of two live nodes suspects the second, so they could not serve each other's flows.
    BrokenPair(NodeId, NodeId),
    /// A node has a fault that its peers make up for. The text continues a sentence that starts with its name.
    PartialFailure(NodeId, String),
    /// A node has no successor. The text says what would be lost with it.
    SinglePointOfFailure(NodeId, String),
}

/// What a node regularly reports to its peers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberReport {
    pub version: ConfigVersion,
    /// Why the node cannot run the configuration, or why a newer version is not applied.
    pub problem: Option<String>,
    /// Whether its vote does not count for changes: it cannot write to its disk, or consensus does not run.
    pub cannot_vote: bool,
    /// Nodes that it does not reach by heartbeats.
    pub suspects: BTreeSet<NodeId>,
    /// Faults that another node, or this one, makes up for. Each continues a sentence that starts with its name.
    pub partial_failures: Vec<String>,
    /// Whether some nodes lack flows that it must send them.
    pub has_unsynced_flows: bool,
}

/// What one node or witness knows about its cluster.
pub struct ClusterFacts<'a> {
    pub me: NodeId,
    /// The status of its Raft node.
    pub raft: &'a RaftStatus,
    /// The newest committed state that it has.
    pub state: &'a ClusterState,
    /// The peers whose agents it is connected to.
    pub connected: Vec<NodeId>,
    /// The peers that refuse its connections.
    pub refused_by: Vec<NodeId>,
    /// Its own report, and the last one of each peer that responds.
    pub reports: BTreeMap<NodeId, &'a MemberReport>,
    /// `None` on a witness, which assumes that all nodes are alive.
    pub heartbeats: Option<HeartbeatFacts>,
}

/// What heartbeats tell a node about its peers.
#[derive(Default)]
pub struct HeartbeatFacts {
    view: ClusterLiveness,
    /// The peers that are suspect, or whose agents are inactive.
    unreachable: Vec<NodeId>,
    /// The peers that have given their traffic up because of their links.
    faulty_links: BTreeMap<NodeId, Reach>,
}

impl HeartbeatFacts {
    /// Collects them from a node's controller, and from its present view.
    pub fn of(controller: &LivenessController, view: ClusterLiveness) -> Self {
        Self {
            view,
            unreachable: controller.peers_in(&[PeerState::Suspect, PeerState::AgentUnreachable]).collect(),
            faulty_links: controller.faulty_peers().iter().map(|(node, grade)| (*node, grade.reach)).collect(),
        }
    }
}

/// Returns all reasons why the cluster is not redundant.
pub fn threats(facts: &ClusterFacts<'_>) -> Vec<Threat> {
    let mut threats = Vec::new();
    if !facts.raft.has_quorum {
        threats.push(Threat::NoQuorum);
    }
    threats.extend(facts.raft.rivals.iter().copied().map(Threat::Rival));
    threats.extend(facts.refused_by.iter().copied().map(Threat::RefusedBy));
    if !facts.state.has_two_owners_of(|node| facts.is_alive(node)) {
        threats.push(Threat::SlotsLackOwners);
    }
    for (&node, report) in facts.reports.iter().filter(|(node, _)| facts.state.members.contains_key(node)) {
        threats.extend(reported_threats(facts, node, report));
    }
    if let Some(heartbeats) = &facts.heartbeats {
        threats.extend(heartbeat_threats(facts, heartbeats));
    }
    threats
}

fn reported_threats(facts: &ClusterFacts<'_>, node: NodeId, report: &MemberReport) -> Vec<Threat> {
    let mut threats = Vec::new();
    if report.problem.is_some() {
        threats.push(Threat::ConfigNotApplied(node));
    }
    // Packets bypass this node, so its flows and its view of the peers do not matter.
    if !facts.is_alive(node) {
        return threats;
    }

    if report.has_unsynced_flows {
        threats.push(Threat::FlowsNotInSync(node));
    }
    let suspects = report.suspects.iter().filter(|suspect| facts.is_alive(**suspect));
    threats.extend(suspects.map(|suspect| Threat::BrokenPair(node, *suspect)));
    threats.extend(report.partial_failures.iter().map(|failure| Threat::PartialFailure(node, failure.clone())));
    threats
}

fn heartbeat_threats(facts: &ClusterFacts<'_>, heartbeats: &HeartbeatFacts) -> Vec<Threat> {
    // Report a suspect peer at once: the committed state lists it as down only some seconds later.
    let unreachable = heartbeats.unreachable.iter().filter(|node| facts.state_of(**node) == Some(MemberState::Up));
    let mut threats: Vec<Threat> = unreachable.copied().map(Threat::Unreachable).collect();

    // A peer that packets bypass is not asked for its report, so its heartbeats must say why.
    for (&node, reach) in heartbeats.faulty_links.iter().filter(|(node, _)| !facts.is_alive(**node)) {
        let failure = match reach {
            Reach::NoBackend | Reach::NoHost => "does not reach any backend",
            Reach::NoCarrier => "does not reach the clients: its interface is missing or has no carrier",
            _ => "has a faulty link",
        };
        threats.push(Threat::PartialFailure(node, failure.to_owned()));
    }

    if facts.state.members.len() > 1 {
        let losses = single_points_of_failure(facts.state, &heartbeats.view, facts.me);
        threats.extend(losses.into_iter().map(|(node, loss)| Threat::SinglePointOfFailure(node, loss)));
    }
    threats
}

impl ClusterFacts<'_> {
    /// Returns whether the voters keep a quorum if any one of them fails.
    pub(crate) fn has_spare_voter(&self) -> bool {
        let available = self.state.voters().filter(|node| self.can_vote(*node)).count();
        self.raft.has_quorum && available.saturating_sub(1) * 2 > self.state.voters().count()
    }

    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        node == self.me || self.connected.contains(&node)
    }

    fn can_vote(&self, node: NodeId) -> bool {
        // The connection to a failed node can stay open for a while.
        self.is_connected(node)
            && self.state_of(node) != Some(MemberState::Down)
            && self.reports.get(&node).is_none_or(|report| !report.cannot_vote)
    }

    fn is_alive(&self, node: NodeId) -> bool {
        self.heartbeats.as_ref().is_none_or(|heartbeats| heartbeats.view.alive.is_alive(node.0))
    }

    fn state_of(&self, node: NodeId) -> Option<MemberState> {
        self.state.members.get(&node).map(Member::state)
    }
}
