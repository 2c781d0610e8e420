//! Status and counters of a Raft node.

use redirector_policy::codec::FrameError;
use redirector_policy::raft_status::{RaftStatus, Role};
use redirector_policy::state::LogIndex;
use redirector_types::node::NodeId;

use super::{ELECTION, Phase, RaftNode};
use crate::raft::log::disk::Disk;

/// Rejected input and failures since the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    pub removals: usize,
    pub disk_failures: u64,
    pub stopped: Option<String>,
}

impl Counters {
    pub(super) fn reject(&mut self, error: FrameError) {
        match error {
            FrameError::Damaged => self.bad_checksums += 1,
            FrameError::Newer { .. } => self.newer_formats += 1,
            FrameError::UnknownContent { .. } | FrameError::Foreign => self.foreign += 1,
        }
    }
}

impl<D: Disk> RaftNode<D> {
    pub(crate) fn status(&self) -> RaftStatus {
        let applied = self.own.state.index;
        let without_raft = |role| RaftStatus { role, commit: applied, applied, last: applied, ..RaftStatus::default() };
        let running = match &self.phase {
            Phase::Unread(_) => return without_raft(Role::Unread),
            Phase::Blank { .. } => return without_raft(Role::Blank),
            Phase::Repairing(_) => return without_raft(Role::Repairing),
            Phase::Stopped => return without_raft(Role::Stopped),
            Phase::Running(running) => running,
        };
        let raft = running.raft();
        RaftStatus {
            role: running.role(),
            term: raft.term,
            leader: running.leader(),
            commit: LogIndex(raft.raft_log.committed),
            applied,
            last: LogIndex(raft.raft_log.last_index()),
            has_quorum: running.has_quorum(&self.own),
            peers: running.peers(&self.own),
            rivals: self.own.rivals(),
            candidates: self.join_candidates().map(|(id, _)| id).collect(),
        }
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.own.counters
    }
}

impl super::NodeCommon {
    /// Returns whether a node was heard within the shortest election timeout.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        let heard_at = self.last_heard.get(&node).copied().max(self.rest.heard_at(node));
        node == self.config.node || heard_at.is_some_and(|at| self.tick - at <= ELECTION as u64)
    }
}
