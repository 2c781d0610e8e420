//! Applies committed entries, takes snapshots and compacts the log.

use std::sync::Arc;

use raft::Storage as _;
use raft::eraftpb::{self, EntryType};
use redirector_policy::codec;
use redirector_policy::codec::FrameError;
use redirector_policy::state::{ClusterState, Command, CommandError, LogIndex};
use redirector_types::node::NodeId;

use super::conf_change::conf_change;
use super::running::{Pending, Running};
use super::{Action, CommitResult, Event, NodeCommon, ProposalError, ProposeError};
use crate::raft::log::disk::Disk;
use crate::raft::message::{Body, Snapshot, node_of};

impl<D: Disk> Running<D> {
    /// Applies committed entries and reports the results of this node's proposals.
    pub(super) fn apply(&mut self, own: &mut NodeCommon, entries: Vec<eraftpb::Entry>) {
        for entry in entries {
            if self.stopped.is_some() {
                return;
            }
            let outcome = self.apply_one(own, &entry);
            if let Some(Pending { term, proposal, .. }) = self.pending.remove(&entry.index) {
                let result = match outcome {
                    Some(outcome) if term == entry.term => outcome.map_err(ProposeError::Rejected),
                    _ => Err(ProposeError::NotAccepted(ProposalError::Dropped)),
                };
                let result = result.map(|()| CommitResult {
                    version: own.state.config.version,
                    index: LogIndex(entry.index),
                    durable_on: self.count_durable(entry.index),
                    of: self.voters.len(),
                });
                own.out.push(Action::Done { proposal, result });
            }
        }
    }

    /// Applies an entry. Returns `None` if it has no command.
    fn apply_one(&mut self, own: &mut NodeCommon, entry: &eraftpb::Entry) -> Option<Result<(), CommandError>> {
        let command = match command_of(entry) {
            Ok(Some(command)) => command,
            Ok(None) => {
                Arc::make_mut(&mut own.state).skip(LogIndex(entry.index));
                return None;
            }
            Err(error) => {
                self.stopped = Some(format!("cannot apply log entry {}: {}", entry.index, explain(error)));
                return None;
            }
        };
        let change = conf_change(&own.state, &command);
        let outcome = replay(Arc::make_mut(&mut own.state), entry, &command);
        if let (Ok(()), Some(change)) = (&outcome, change) {
            match self.raw.apply_conf_change(&change) {
                Ok(conf_state) => {
                    self.voters = conf_state.voters;
                    self.learners = conf_state.learners;
                    self.voters.sort_unstable();
                    self.learners.sort_unstable();
                    // Persist the commit index now. Otherwise, after a restart of all nodes, they would need a quorum
                    // of the old voters, of which too few may be left.
                    let is_written = self.raw.mut_store().persist(None, &[], None).is_ok();
                    own.counters.disk_failures += u64::from(!is_written);
                }
                Err(error) => self.stopped = Some(format!("log entry {}: {error}", entry.index)),
            }
        }
        own.out.push(Action::Applied { index: LogIndex(entry.index), command, outcome: outcome.clone() });
        own.out.push(Action::StateChanged);
        Some(outcome)
    }

    /// Requests the committed state from the node given to [`RaftNode::refetch`](super::RaftNode::refetch).
    pub(super) fn ask_for_state(&mut self, own: &mut NodeCommon) {
        if let Some((from, left)) = own.refetch {
            own.refetch = if left > 0 { Some((from, left - 1)) } else { None };
            let body = Body::Fetch { entries: Vec::new(), snapshot: Some(own.state.index.0) };
            own.send(from, self.log().identity.disk, body);
        }
    }

    /// Replaces the committed state by another node's snapshot. First replays this node's log on that snapshot, up to
    /// the applied index. Voters and learners belong to Raft, and do not change.
    pub(super) fn install_state(&mut self, own: &mut NodeCommon, from: NodeId, sealed: &[u8]) {
        let Some(snapshot) = codec::key(sealed).and_then(|index| Snapshot::open(index, sealed).ok()) else { return };
        if snapshot.index() > own.state.index.0 {
            return;
        }
        let mut state = snapshot.state;
        for index in state.index.0 + 1..=own.state.index.0 {
            match self.log().entry(index).map(|entry| replay_entry(&mut state, entry)) {
                Some(Ok(())) => {}
                _ => return,
            }
        }
        own.refetch = None;
        if state == *own.state {
            return;
        }
        own.state = Arc::new(state);
        self.store_snapshot(own);
        own.out.push(Action::Event(Event::Refetched { from, index: own.state.index }));
        own.out.push(Action::StateChanged);
    }

    /// Returns how many voters are known to have a committed entry on disk: at least a quorum.
    fn count_durable(&self, index: u64) -> usize {
        let has_entry = |voter: &&u64| self.raft().prs().get(**voter).is_some_and(|progress| progress.matched >= index);
        let known = self.voters.iter().filter(has_entry).count();
        known.max(self.voters.len() / 2 + 1)
    }

    pub(super) fn snapshot(&self, state: &Arc<ClusterState>) -> Option<Snapshot> {
        let term = self.log().term(state.index.0).ok().filter(|&term| term > 0)?;
        let voters = self.voters.clone();
        let learners = self.learners.clone();
        (!voters.is_empty()).then(|| Snapshot { term, voters, learners, state: ClusterState::clone(state) })
    }

    /// Takes a snapshot when one is due, and drops the entries well before it.
    pub(super) fn compact(&mut self, own: &mut NodeCommon) {
        let snapshot_index = self.log().snapshot().map_or(0, Snapshot::index);
        let is_due = own.state.index.0 >= snapshot_index + own.config.snapshot_every
            || (self.log().needs_compaction() && own.state.index.0 > snapshot_index);
        if self.unwritten.is_some() || self.stopped.is_some() || !is_due {
            return;
        }
        self.store_snapshot(own);
    }

    fn store_snapshot(&mut self, own: &mut NodeCommon) {
        if let Some(snapshot) = self.snapshot(&own.state)
            && let Err(error) = self.raw.mut_store().compact(snapshot)
        {
            own.record_disk_failure(&error);
        }
    }
}

fn changes_membership(entry: &eraftpb::Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

/// Decodes the command of an entry. The first entry of a new leader has none.
fn command_of(entry: &eraftpb::Entry) -> Result<Option<Command>, FrameError> {
    let bytes = if changes_membership(entry) { &entry.context } else { &entry.data };
    if bytes.is_empty() { Ok(None) } else { Command::open(bytes).map(Some) }
}

pub(super) fn replay_entry(state: &mut ClusterState, entry: &eraftpb::Entry) -> Result<(), FrameError> {
    match command_of(entry)? {
        // An invalid command changes nothing, on every node.
        Some(command) => drop(replay(state, entry, &command)),
        None => state.skip(LogIndex(entry.index)),
    }
    Ok(())
}

/// Applies an entry's command to a state.
fn replay(state: &mut ClusterState, entry: &eraftpb::Entry, command: &Command) -> Result<(), CommandError> {
    let index = LogIndex(entry.index);
    match (conf_change(state, command), changes_membership(entry)) {
        // The node became a voter or learner after the proposal, so Raft does not know of its removal.
        (Some(change), false) => {
            state.skip(index);
            Err(CommandError::Stale(node_of(change.changes[0].node_id)))
        }
        _ => state.apply(index, command),
    }
}

fn explain(error: FrameError) -> String {
    match error {
        FrameError::Damaged => "damaged, restart this node to fetch it from a peer".to_owned(),
        error => error.to_string(),
    }
}
