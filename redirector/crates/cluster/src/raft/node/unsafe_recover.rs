//! Unsafe recovery: after the loss of quorum, an operator lets one voter continue alone.
//!
//! This node cannot know whether unreachable nodes are dead or only partitioned from it. So recovery never starts by
//! itself.
//!
//! - All entries in this node's log count as committed. So a change that the lost majority reported as done is kept, if
//!   this node has it.
//! - The node continues with a new disk UUID. The committed state lists the UUIDs of all other disks as removed.
//! - A node with a removed disk learns this from any member. It sets its log aside and joins again.
//! - So if the old majority returns, it finds no voter here to agree with.

use std::collections::BTreeSet;
use std::sync::Arc;

use redirector_policy::state::{ClusterState, LogIndex};
use redirector_types::node::NodeId;

use super::commit::replay_entry;
use super::{Action, Damage, Event, Identity, NodeCommon, Phase, RaftNode, RecoverError};
use crate::raft::log::disk::Disk;
use crate::raft::message::{Body, Snapshot, raft_id};

/// Ticks for which a response to a survey is valid.
const SURVEY_VALID_TICKS: u64 = 100;

/// The log continues this many indexes later. So versions still only grow, even if the lost nodes committed more
/// entries.
const INDEX_GAP: u64 = 1 << 20;

pub(super) struct SurveyResponse {
    /// Term and index of the member's last entry.
    pub(super) end_of_log: (u64, u64),
    /// When the response arrived.
    pub(super) tick: u64,
}

impl<D: Disk> RaftNode<D> {
    /// Asks all members whether they are reachable and how long their logs are. The responses arrive as messages.
    pub(crate) fn query_members(&mut self) {
        self.own.surveyed.clear();
        let Some(disk) = self.log().map(|log| log.identity.disk) else { return };
        for peer in self.own.peers() {
            self.own.send(peer, disk, Body::Survey);
        }
    }

    /// Checks whether [`Self::recover`] is possible, and changes nothing.
    pub(crate) fn check_recovery(&self, lost: &BTreeSet<NodeId>) -> Result<(), RecoverError> {
        self.state_to_recover(lost).map(drop)
    }

    /// Makes this node the only voter, and removes the nodes in `lost`. All other members must have responded to a
    /// recent survey. After an error, nothing has changed.
    pub(crate) fn recover(&mut self, lost: &BTreeSet<NodeId>) -> Result<(), RecoverError> {
        let mut state = self.state_to_recover(lost)?;
        // The check above has already failed in any other phase.
        let Phase::Running(mut running) = std::mem::replace(&mut self.phase, Phase::Stopped) else {
            return Err(RecoverError::NotReady);
        };
        running.expire_proposals(&mut self.own, 0);
        let term = running.raft().term + 1;
        let mut log = running.into_log();
        let identity = Identity { disk: self.own.rng.uuid(), ..log.identity };
        state.recover(LogIndex(state.index.0 + INDEX_GAP), identity.node, identity.disk, lost);
        let voters = vec![raft_id(identity.node, identity.disk)];
        let written = log.reset_to_snapshot(identity, Snapshot { term, voters, learners: Vec::new(), state });
        self.phase = self.own.begin(log, Damage::default());
        written?;
        self.own.join_candidates.clear();
        self.own.refetch = None;
        self.own.out.push(Action::Event(Event::Recovered(lost.iter().copied().collect())));
        self.own.out.push(Action::StateChanged);
        Ok(())
    }

    /// Checks the conditions, and returns the state after all entries of the log.
    fn state_to_recover(&self, lost: &BTreeSet<NodeId>) -> Result<ClusterState, RecoverError> {
        let Phase::Running(running) = &self.phase else { return Err(RecoverError::NotReady) };
        let me = self.own.config.node;
        let state = &self.own.state;
        if state.index == LogIndex::NONE || !state.members.contains_key(&me) {
            return Err(RecoverError::NotBegun);
        }
        if state.members[&me].is_witness() {
            return Err(RecoverError::Witness);
        }
        if lost.contains(&me) {
            return Err(RecoverError::Oneself(me));
        }
        if let Some(&id) = lost.iter().find(|id| !state.members.contains_key(id)) {
            return Err(RecoverError::Unknown(id));
        }
        let NodeCommon { surveyed, tick, .. } = &self.own;
        let is_fresh =
            |id: &NodeId| surveyed.get(id).is_some_and(|response| tick - response.tick <= SURVEY_VALID_TICKS);
        let voters: Vec<NodeId> = state.voters().collect();
        let reachable: Vec<NodeId> = voters.iter().copied().filter(|id| *id == me || is_fresh(id)).collect();
        // With a quorum, members can be removed the safe way.
        if reachable.len() * 2 > voters.len() {
            return Err(RecoverError::HasQuorum(reachable));
        }
        // A live node that is declared lost could form a second cluster: split brain.
        if let Some(&id) = lost.iter().find(|id| is_fresh(id)) {
            return Err(RecoverError::Reachable(id));
        }
        let others = || state.members.keys().copied().filter(|id| *id != me && !lost.contains(id));
        // An unreachable member may have a longer log, or may form a quorum with the lost nodes.
        if let Some(id) = others().find(|id| !is_fresh(id)) {
            return Err(RecoverError::Unreachable(id));
        }
        let own_end = running.end_of_log();
        // Recovery from a shorter log would drop committed changes.
        if let Some(id) = others().find(|id| surveyed[id].end_of_log > own_end) {
            return Err(RecoverError::Ahead(id));
        }
        // Two operators may start a recovery on two nodes at once. With equal logs, the lower id wins.
        let is_first = |id: &NodeId| *id < me && !state.members[id].is_witness() && surveyed[id].end_of_log == own_end;
        if let Some(id) = others().find(is_first) {
            return Err(RecoverError::Same(id));
        }
        if running.unwritten.is_some() {
            return Err(RecoverError::NotReady);
        }
        let mut recovered = ClusterState::clone(state);
        for index in state.index.0 + 1..=own_end.1 {
            let entry = running.log().entry(index).ok_or(RecoverError::NotReady)?;
            replay_entry(&mut recovered, entry).map_err(|_| RecoverError::Newer(index))?;
        }
        Ok(recovered)
    }

    /// Sets the log aside and joins again, since an operator has removed this disk.
    pub(super) fn rejoin_as_new(&mut self, from: NodeId) {
        let disk = match std::mem::replace(&mut self.phase, Phase::Stopped) {
            Phase::Running(mut running) => {
                running.expire_proposals(&mut self.own, 0);
                running.into_log().disk
            }
            Phase::Repairing(repair) => repair.log.disk,
            phase => {
                self.phase = phase;
                return;
            }
        };
        self.own.out.push(Action::Event(Event::Removed(from)));
        self.own.counters.removals += 1;
        self.own.state = Arc::default();
        self.own.out.push(Action::StateChanged);
        self.phase = Phase::Blank { disk, has_old_log: true };
        self.try_create_empty_log();
    }
}
