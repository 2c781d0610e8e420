//! Status and counters of a Raft node.

use std::collections::BTreeSet;
use std::sync::Arc;

use redirector_base::node::NodeId;

use super::{ELECTION, Phase, RaftNode};
use crate::cluster::codec::FrameError;
use crate::cluster::raft::log::disk::Disk;
use crate::cluster::state::LogIndex;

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

/// Rejected input and failures since the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub struct Counters {
    pub bad_checksums: u64,
    pub newer_formats: u64,
    /// Messages of another cluster, or that cannot be decoded.
    pub foreign: u64,
    /// Messages with a wrong Raft id as sender or receiver.
    pub wrong_membership: u64,
    /// Messages that no correct peer can have sent.
    pub implausible: u64,
    /// Messages that this node cannot handle in its present phase.
    pub out_of_turn: u64,
    pub damaged: usize,
    pub repaired: usize,
    /// Times that the log was lost and set aside.
    pub rejoins: usize,
    /// Times that an operator had removed this disk.
    pub given_up: usize,
    pub disk_failures: u64,
    pub stopped: Option<String>,
}

impl Counters {
    pub(super) fn reject(&mut self, error: FrameError) {
        match error {
            FrameError::Damaged => self.bad_checksums += 1,
            FrameError::Newer { .. } => self.newer_formats += 1,
            FrameError::Foreign => self.foreign += 1,
        }
    }
}

/// A voter or learner.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub struct Peer {
    pub id: NodeId,
    pub votes: bool,
    /// Index up to which it has the log. Only the leader knows.
    pub matched: Option<LogIndex>,
    /// Whether it was heard within the shortest election timeout.
    pub is_heard: bool,
}

/// Status of a Raft node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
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
    /// Nodes that are in a cluster without this node.
    pub rivals: BTreeSet<NodeId>,
    /// Nodes that are in no cluster, and ask to join one.
    pub candidates: BTreeSet<NodeId>,
    /// Whether a majority of the voters is reachable, as far as this node knows.
    pub has_quorum: bool,
    /// Whether any one node may fail without loss of flows: there is a majority, and every slot has two owners that
    /// serve.
    pub is_redundant: bool,
}

impl<D: Disk> RaftNode<D> {
    /// Returns the status.
    pub fn status(&self) -> RaftStatus {
        let applied = self.own.state.index;
        let still = |role| RaftStatus {
            role,
            term: 0,
            leader: None,
            commit: applied,
            applied,
            last: applied,
            peers: Vec::new(),
            rivals: BTreeSet::new(),
            candidates: BTreeSet::new(),
            has_quorum: false,
            is_redundant: false,
        };
        let running = match &self.phase {
            Phase::Unread(_) => return still(Role::Unread),
            Phase::Blank { .. } => return still(Role::Blank),
            Phase::Repairing(_) => return still(Role::Repairing),
            Phase::Stopped => return still(Role::Stopped),
            Phase::Running(running) => running,
        };
        let raft = running.raft();
        let has_quorum = running.has_quorum(&self.own);
        RaftStatus {
            role: running.role(),
            term: raft.term,
            leader: running.leader(),
            commit: LogIndex(raft.raft_log.committed),
            applied,
            last: LogIndex(raft.raft_log.last_index()),
            has_quorum,
            is_redundant: has_quorum && self.own.has_two_owners_each(),
            peers: running.peers(&self.own),
            rivals: self.own.rivals(),
            candidates: self.strangers().map(|(id, _)| id).collect(),
        }
    }

    /// Returns the counters.
    pub fn counters(&self) -> &Counters {
        &self.own.counters
    }
}

impl super::NodeCommon {
    /// Returns whether every slot has two owners that serve.
    fn has_two_owners_each(&self) -> bool {
        let mut known = self.two_owners_each.borrow_mut();
        if !Arc::ptr_eq(&known.0, &self.state) {
            *known = (self.state.clone(), self.state.has_two_owners_each());
        }
        known.1
    }

    /// Returns whether a node was heard within the shortest election timeout.
    pub(super) fn hears(&self, node: NodeId) -> bool {
        node == self.config.node || self.heard.get(&node).is_some_and(|&at| self.tick - at <= ELECTION as u64)
    }
}
