//! What the planner knows about Raft. `redirector_cluster` fills it in.

use std::collections::BTreeSet;

use redirector_types::node::NodeId;

use crate::state::LogIndex;

/// Role of a Raft node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The disk cannot be read yet.
    Unread,
    /// There is no writable log yet.
    Blank,
    /// It fetches damaged records from peers.
    Repairing,
    /// It receives the log and does not vote.
    Learner,
    /// It receives the log and votes.
    Follower,
    /// It has started an election.
    Candidate,
    /// It is the leader.
    Leader,
    /// It has stopped after an error.
    #[default]
    Stopped,
}

/// A voter or learner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub id: NodeId,
    pub votes: bool,
    /// The last log index that it is known to have. `None` unless this node leads.
    pub matched: Option<LogIndex>,
    /// Whether it was heard within the shortest election timeout.
    pub is_heard: bool,
}

/// Status of a Raft node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    pub role: Role,
    pub term: u64,
    pub leader: Option<NodeId>,
    /// The known commit index.
    pub commit: LogIndex,
    /// Index of the last applied entry.
    pub applied: LogIndex,
    pub last: LogIndex,
    /// All voters and learners, with this node.
    pub peers: Vec<Peer>,
    /// Nodes that are in a different cluster, which does not include this node.
    pub rivals: BTreeSet<NodeId>,
    /// Nodes that are in no cluster, and ask to join one.
    pub candidates: BTreeSet<NodeId>,
    /// Whether a quorum of the voters is reachable, as far as this node knows.
    pub has_quorum: bool,
}

/// A node that asks to join Raft with a new disk, as it describes itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinCandidate {
    pub disk: u128,
    pub incarnation: u64,
    pub address: String,
    pub weight: u32,
    pub witness: bool,
    /// The tick at which it was last heard.
    pub tick: u64,
}
