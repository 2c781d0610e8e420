//! The status of consensus, for `get nodes`.

use std::collections::BTreeMap;

use redirector_config::ConfigVersion;
use redirector_policy::raft_status::Role;
use redirector_policy::state::{Drill, LogIndex, Member, MemberState};
use redirector_types::node::{NodeId, name};
use serde::{Deserialize, Serialize};

use crate::invalid_input::InvalidInputStats;
use crate::problem::{ClusterProblem, ProblemKind};
use crate::redundancy::{ClusterFacts, Threat, threats};
use crate::upgrade::UpgradeStatus;

/// A member in the committed state.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MemberStatus {
    /// Node id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Its committed state.
    pub state: MemberState,
    /// Address of its agent.
    pub address: String,
    /// Whether this node is connected to its agent.
    pub is_connected: bool,
    /// Connections of this node to its agent that failed the certificate check on either side.
    pub rejected_certificates: u64,
    /// Frames of its agent that were truncated, too long, corrupted, or of an unknown version.
    pub damaged_frames: u64,
    /// The cluster versions that it supports.
    pub supported_versions: Vec<u8>,
    /// The version that its agent and this one have agreed on. `None` without a connection, and for this node itself.
    pub connection_version: Option<u8>,
    /// `voter` or `learner`. `None` without a Raft membership.
    pub raft_role: Option<String>,
    /// Index up to which it has the log. Only the leader knows it.
    pub log_index: Option<LogIndex>,
    /// The version of the configuration that it has applied. `None` if it has not responded.
    pub config_version: Option<ConfigVersion>,
    /// Why it does not use the newest version, or could not use the next one.
    pub problem: Option<String>,
}

impl MemberStatus {
    fn of(node: NodeId, member: &Member, facts: &ClusterFacts<'_>) -> Self {
        let report = facts.reports.get(&node);
        Self {
            node,
            name: facts.state.name(node),
            state: member.state(),
            address: member.address.clone(),
            is_connected: facts.is_connected(node),
            rejected_certificates: 0,
            damaged_frames: 0,
            supported_versions: facts.state.supported_by(node).numbers().collect(),
            connection_version: None,
            raft_role: member
                .membership
                .map(|membership| if membership.votes { "voter" } else { "learner" }.to_owned()),
            log_index: facts.raft.peers.iter().find(|peer| peer.id == node).and_then(|peer| peer.matched),
            config_version: report.map(|report| report.version),
            problem: report.and_then(|report| report.problem.clone()),
        }
    }
}

/// Status of consensus, as this node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ConsensusStatus {
    /// Raft role of this node.
    pub role: Role,
    /// The leader, if there is one.
    pub leader: Option<NodeId>,
    /// Raft term.
    pub term: u64,
    /// Index of the last committed log entry.
    pub commit: LogIndex,
    /// Index of the last log entry that this node's data plane has applied.
    pub applied: LogIndex,
    /// Index of the last log entry.
    pub last_index: LogIndex,
    /// Version of the committed configuration; 0 without one.
    pub version: ConfigVersion,
    /// Version of the formats that the members send and store. `None` outside a cluster.
    pub cluster_version: Option<u8>,
    /// The last rolling upgrade.
    pub upgrade: UpgradeStatus,
    /// Seconds that are left to confirm that version. `None`: it needs no confirmation.
    pub unconfirmed_s: Option<u64>,
    /// Whether a quorum of the voters is reachable, as far as this node knows.
    pub quorum: bool,
    /// Whether any one node may fail without an outage or lost flows, as far as this node knows.
    pub redundant: bool,
    /// Whether all alive nodes have the flows that this node must send them.
    pub flows_in_sync: bool,
    /// Pairs of live nodes of which the first suspects the second. They could not serve each other's flows.
    pub broken_pairs: Vec<(String, String)>,
    /// Faults of live nodes that a peer's path or a temporary VIP holder makes up for, one sentence each.
    pub partial_failures: Vec<String>,
    /// What would not be served without some node, one sentence for each such node.
    pub single_points_of_failure: Vec<String>,
    /// Why this node cannot talk to others, or take part in consensus.
    pub problem: Option<String>,
    /// Why consensus has stopped on this node.
    pub stopped: Option<String>,
    /// Nodes that support none of this node's cluster versions.
    pub incompatible: Vec<String>,
    /// Why its disk keeps this node from joining.
    pub disk_problem: Option<String>,
    /// Nodes that refuse connections, since their cluster has no such member as this node.
    pub refused_by: Vec<String>,
    /// Nodes that try to connect, but are no members.
    pub unlisted: Vec<String>,
    /// Nodes in a cluster without this node.
    pub rivals: Vec<String>,
    /// Nodes and witnesses that have no Raft log, and ask to join.
    pub candidates: Vec<String>,
    /// Whether the voters keep a quorum if any one of them fails.
    pub has_spare_voter: bool,
    /// Whether the configuration switches the replication of flows off.
    pub is_unreplicated: bool,
    /// Damage and repairs of the log since the agent started.
    pub log: LogStatus,
    /// Invalid input since the agent started.
    pub invalid_input: InvalidInputStats,
    /// Whether the CA or the heartbeat key is being replaced.
    pub rotates_keys: bool,
    /// The last drill.
    pub last_drill: Option<Drill>,
    /// All members.
    pub members: Vec<MemberStatus>,
    /// Nodes that should hold each VIP, in order of preference.
    pub vips: BTreeMap<String, Vec<NodeId>>,
}

/// Damage and repairs of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct LogStatus {
    /// Number of damaged records.
    pub damaged: usize,
    /// How often all damaged records were replaced from peers.
    pub repaired: usize,
    /// How often the log was lost, so that this node rejoined as a learner.
    pub rejoins: usize,
    /// How often an operator had recovered the cluster without this node, so that it rejoined as a learner.
    pub removed: usize,
    /// Number of failed writes to disk.
    pub disk_failures: u64,
}

/// The failure that a cluster is built to survive. A cluster that is not built for one has no problem because of that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Tolerance {
    /// Any one member may fail.
    AnyMember,
    /// Either of two nodes may fail without an outage. No change is possible until it is back.
    EitherNode,
    /// A node may fail, but the connections that it tracks break.
    Unreplicated,
    /// There is only one node.
    SingleNode,
}

impl ConsensusStatus {
    /// Evaluates what a member knows. The agent adds its counters, and the failures of its host.
    pub fn of(facts: &ClusterFacts<'_>) -> Self {
        let ClusterFacts { raft, state, .. } = facts;
        let threats = threats(facts);
        let mut status = Self {
            role: raft.role,
            leader: raft.leader,
            term: raft.term,
            commit: raft.commit,
            applied: raft.applied,
            last_index: raft.last,
            version: state.config.version,
            cluster_version: (!state.members.is_empty()).then_some(state.cluster_version.0),
            upgrade: UpgradeStatus::of(state),
            quorum: raft.has_quorum,
            redundant: threats.is_empty(),
            flows_in_sync: true,
            candidates: raft.candidates.iter().copied().map(name).collect(),
            has_spare_voter: facts.has_spare_voter(),
            rotates_keys: state.rotates_keys(),
            last_drill: state.drill,
            members: state.members.iter().map(|(node, member)| MemberStatus::of(*node, member, facts)).collect(),
            vips: state.vips.clone(),
            ..Self::default()
        };
        threats.into_iter().for_each(|threat| status.describe(threat));
        status
    }

    fn describe(&mut self, threat: Threat) {
        match threat {
            Threat::Rival(node) => self.rivals.push(name(node)),
            Threat::RefusedBy(node) => self.refused_by.push(name(node)),
            Threat::FlowsNotInSync(_) => self.flows_in_sync = false,
            Threat::BrokenPair(node, suspect) => self.broken_pairs.push((name(node), name(suspect))),
            Threat::PartialFailure(node, failure) => self.partial_failures.push(format!("{} {failure}", name(node))),
            Threat::SinglePointOfFailure(node, loss) => {
                self.single_points_of_failure.push(format!("without {}, {loss}", name(node)));
            }
            // The quorum and the members show these.
            Threat::NoQuorum | Threat::SlotsLackOwners | Threat::Unreachable(_) | Threat::ConfigNotApplied(_) => {}
        }
    }

    /// Returns the failure that the cluster is built to survive.
    pub fn tolerance(&self) -> Tolerance {
        let nodes = self.members.iter().filter(|member| member.state != MemberState::Witness).count();
        if nodes == 1 {
            Tolerance::SingleNode
        } else if self.is_unreplicated {
            Tolerance::Unreplicated
        } else if self.members.len() == 2 {
            Tolerance::EitherNode
        } else {
            Tolerance::AnyMember
        }
    }

    /// Returns whether the cluster would now survive less than its [`Tolerance`].
    pub fn has_lost_redundancy(&self) -> bool {
        match self.tolerance() {
            Tolerance::AnyMember => !self.redundant || !self.has_spare_voter,
            Tolerance::EitherNode => !self.redundant,
            Tolerance::Unreplicated => !self.single_points_of_failure.is_empty() || !self.partial_failures.is_empty(),
            Tolerance::SingleNode => false,
        }
    }

    /// Returns whether the cluster would survive a further fault.
    pub fn verdict(&self) -> &'static str {
        match self {
            Self { quorum: false, refused_by, .. } if !refused_by.is_empty() => {
                "not a member: to return this node to the cluster, run `redirector add member` on another node"
            }
            Self { problem: Some(_), .. } => "not a member: correct this, and restart the agent",
            Self { disk_problem: Some(_), .. } => {
                "not a member yet: this node joins by itself, as soon as it can write to its disk"
            }
            Self { version: ConfigVersion::NONE, unlisted, .. } if !unlisted.is_empty() => {
                "not a member yet: add the [[member]] of these nodes to this node's file, and restart the agent"
            }
            Self { version: ConfigVersion::NONE, rivals, .. } if !rivals.is_empty() => {
                "this node joins the cluster by itself, as soon as a quorum of the cluster's voters is reachable. If it is one \
                 of two, run `redirector pki token` on the other one, and the command that it prints here, with `--replace`"
            }
            Self { rivals, .. } if !rivals.is_empty() => {
                "two clusters: keep the one that has your services, and follow \"Two clusters\" in recovery.md"
            }
            Self { version: ConfigVersion::NONE, .. } => "there is no cluster yet: run `redirector init` on one node",
            Self { quorum: false, .. } => "no quorum: forwarding continues, but no change is possible",
            _ if self.tolerance() == Tolerance::SingleNode => "not redundant: this is the only node",
            Self { redundant: true, .. } if self.tolerance() == Tolerance::EitherNode => {
                "redundant: either node may fail, but no change is possible until it is back"
            }
            Self { redundant: true, has_spare_voter: true, .. } => "redundant: any one node may fail",
            Self { redundant: true, .. } => {
                "not redundant for changes: any one node may fail without an outage, but no change is possible until it is back"
            }
            Self { flows_in_sync: false, .. } => {
                "not redundant: not all peers have this node's flows, so its failure would break connections"
            }
            Self { broken_pairs, .. } if !broken_pairs.is_empty() => {
                "not redundant: some nodes do not reach each other, so a failure may break connections"
            }
            _ => "not redundant: another fault may break connections or prevent changes",
        }
    }

    /// Returns what keeps this node and others from being one cluster, one sentence for each reason.
    pub fn exclusions(&self) -> Vec<String> {
        let mut reasons: Vec<String> = self.problem.iter().chain(&self.disk_problem).cloned().collect();
        reasons.extend(self.stopped.iter().map(|why| format!("consensus has stopped on this node: {why}")));
        for (nodes, what) in [
            (&self.incompatible, "and this node run releases that cannot work together: upgrade the older one"),
            (&self.refused_by, "does not accept this node as a member"),
            (&self.unlisted, "tries to connect, but has no [[member]] here"),
            (&self.rivals, "is in a cluster without this node"),
        ] {
            reasons.extend(nodes.iter().map(|node| format!("{node} {what}")));
        }
        reasons
    }

    /// Returns why the cluster is less redundant than it is built to be, if it is.
    pub(crate) fn redundancy_problem(&self) -> Option<ClusterProblem> {
        if !self.has_lost_redundancy() {
            return None;
        }
        let serving = self.members.iter().filter(|member| member.state == MemberState::Up).count();
        let drained =
            self.members.iter().find(|member| matches!(member.state, MemberState::Draining | MemberState::Drained));
        let (cause, next) = match drained {
            Some(MemberStatus { name, state, .. }) if serving < 2 => (
                format!("{name} is {}, so no second node serves", state.as_str()),
                format!("redirector undrain {name}"),
            ),
            _ => {
                let detail = self.single_points_of_failure.first().or(self.partial_failures.first());
                (detail.map_or(self.verdict(), String::as_str).to_owned(), "redirector get nodes".to_owned())
            }
        };
        Some(ClusterProblem::new(ProblemKind::NotRedundant, "cluster", cause, next))
    }
}
