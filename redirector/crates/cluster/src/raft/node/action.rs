//! Inputs and outputs of a Raft node.

use redirector_config::ConfigVersion;
pub use redirector_policy::event::RaftEvent as Event;
use redirector_policy::state::{Command, CommandError, LogIndex};
use redirector_policy::version::{ClusterVersion, SupportedVersions};
use redirector_types::node::{NodeId, name};
use serde::{Deserialize, Serialize};

use super::COMMAND_BYTES;

/// Configuration of a Raft node.
#[derive(Clone, Debug, Default)]
pub struct RaftConfig {
    pub cluster: u32,
    pub node: NodeId,
    pub name: String,
    pub peers: Vec<NodeId>,
    /// Address of its agent.
    pub address: String,
    /// Weight for slots, used when the node joins.
    pub weight: u32,
    /// Whether it is a witness, which votes but has no data plane.
    pub witness: bool,
    pub incarnation: u64,
    /// Seed of all random numbers. Use a new one at each start.
    pub seed: u128,
    /// Number of entries between two snapshots.
    pub snapshot_every: u64,
    /// The cluster versions that it supports.
    pub versions: SupportedVersions,
}

/// Identifies a proposal to its proposer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// Output of a Raft node.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Send a message to a node, if it is reachable.
    Send { to: NodeId, bytes: Vec<u8> },
    /// A command was committed and applied to the state. With an error as outcome, it was invalid and changed nothing.
    Applied { index: LogIndex, command: Command, outcome: Result<(), CommandError> },
    /// The result of a proposal of this node.
    Done { proposal: ProposalId, result: Result<CommitResult, ProposeError> },
    /// The state, the role or the set of voters and learners has changed.
    StateChanged,
    /// An event for the event log.
    Event(Event),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitResult {
    /// Version of the configuration after the change.
    pub version: ConfigVersion,
    pub index: LogIndex,
    /// Number of voters known to have it on disk.
    pub durable_on: usize,
    pub of: usize,
}

/// Why a proposal failed or has an unknown result. Unless that is unknown, it will not take effect later either.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProposeError {
    #[error("{0}")]
    Rejected(CommandError),
    #[error("nothing was changed: {0}")]
    NotAccepted(ProposalError),
    #[error("result unknown: the leader did not respond. It is safe to try again")]
    Unknown,
    #[error("nothing was changed: consensus is not running on this node")]
    Ended,
}

/// Why a proposal was not committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ProposalError {
    #[error("{} is the leader", name(*.0))]
    NotLeader(NodeId),
    #[error(
        "no quorum: changes are possible again when more nodes are back. A reinstalled host returns by \
         `redirector join` with `--replace`. If hosts are lost for good, see `redirector unsafe-recover --help`"
    )]
    NoQuorum,
    #[error("this node is not in a cluster: create one by `redirector init`, or add it to the configuration of one")]
    NotJoined,
    #[error("this node cannot write to its disk")]
    Disk,
    #[error("another membership change is in progress: try again")]
    Busy,
    #[error("this node is transferring leadership: try again")]
    Leads,
    /// An entry of another leader replaced it.
    #[error("the leader changed: try again")]
    Dropped,
    /// Only an operator may ask for this, at the control socket of a node.
    #[error("only a node may ask for this change: run the command on a node")]
    NotAllowed,
    #[error(
        "the change has more than {} MiB after compression: apply a part of the pools first, and then add the others",
        COMMAND_BYTES >> 20
    )]
    TooLong,
    #[error("this change needs cluster version {needed}, but the cluster has version {present}: upgrade it first")]
    TooNew { needed: ClusterVersion, present: ClusterVersion },
}

impl ProposalError {
    /// Returns whether the same proposal may succeed soon.
    pub(crate) fn is_transient(self) -> bool {
        matches!(self, Self::NotLeader(_) | Self::NoQuorum | Self::Busy | Self::Leads | Self::Dropped)
    }
}

/// Why a cluster cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("this node is already in a cluster, and a cluster is initialized only once")]
    Begun,
    #[error(
        "{} is already in a cluster, and a cluster is initialized only once. This node joins it automatically if \
         its active configuration lists this node. If it has no quorum, see \"A host was reinstalled\" in recovery.md",
        name(*.0)
    )]
    Elsewhere(NodeId),
    #[error(
        "{} does not accept this node, since its configuration has no [[member]] for it. If there is a cluster, add \
         this node there by `redirector add member`; it then joins by itself",
        name(*.0)
    )]
    Refused(NodeId),
    #[error(
        "{} tries to connect, but has no [[member]] in this node's configuration: correct the file, and restart the agent",
        name(*.0)
    )]
    Unlisted(NodeId),
    #[error(
        "{} has version {newer} of the configuration, and this node only version {version}: run the command there",
        name(*node)
    )]
    Outdated { node: NodeId, newer: ConfigVersion, version: ConfigVersion },
    #[error("cannot write the Raft log")]
    Io(#[from] std::io::Error),
}

/// Why an unsafe recovery is not possible.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error("this node is not in a cluster: `redirector init` creates one, with `--from` from a backup")]
    NotBegun,
    #[error(
        "nothing was changed: a quorum of the voters responds ({}), so no recovery is needed; `redirector remove member` \
         removes a node",
        list(.0)
    )]
    HasQuorum(Vec<NodeId>),
    #[error(
        "nothing was changed: {} is to be removed but still responds: stop its agent for good, or do not name it",
        name(*.0)
    )]
    Reachable(NodeId),
    #[error(
        "nothing was changed: {} is a member, does not respond and is not to be removed: bring it back, or add \
         `--remove {}` if it is lost",
        name(*.0),
        name(*.0)
    )]
    Unreachable(NodeId),
    #[error("nothing was changed: {} has a longer log, which may hold more changes: recover on that node", name(*.0))]
    Ahead(NodeId),
    #[error("nothing was changed: {} has the same log, and only one node may recover: run the command there", name(*.0))]
    Same(NodeId),
    #[error("nothing was changed: {} is this node: name the lost nodes", name(*.0))]
    Oneself(NodeId),
    #[error("nothing was changed: {} is not a member: `redirector get nodes` lists the members", name(*.0))]
    Unknown(NodeId),
    #[error("nothing was changed: this is a witness and has no data plane: recover on another node")]
    Witness,
    #[error("nothing was changed: this node's log is incomplete, or its disk fails")]
    NotReady,
    #[error("nothing was changed: this version cannot read log entry {0}: upgrade this node")]
    Newer(u64),
    #[error("nothing was changed: cannot write the Raft log")]
    Io(#[from] std::io::Error),
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(|node| name(*node)).collect::<Vec<_>>().join(", ")
}
