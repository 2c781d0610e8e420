//! Runs raft-rs: passes messages, ticks and proposals to it, and handles its output.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::{self, MessageType};
use raft::{ProgressState, Raft, RawNode, Ready, SnapshotStatus, StateRole};
use redirector_policy::raft_status::{Peer, Role};
use redirector_policy::state::{Command, LogIndex};
use redirector_policy::version::ClusterVersion;
use redirector_types::node::NodeId;

use super::conf_change::{conf_change, demotes_or_removes_voter};
use super::{
    Action, COMMAND_BYTES, ELECTION, Event, HEARTBEAT, NodeCommon, PROPOSAL_TIMEOUT_TICKS, ProposalError, ProposalId,
    ProposeError, RETRY_TICKS, RaftConfig, validate,
};
use crate::raft::log::Log;
use crate::raft::log::disk::Disk;
use crate::raft::message::{Body, RaftMessage, Snapshot, node_of, raft_id};

const MESSAGE_BYTES: u64 = 1 << 20;

/// Ticks after which the leader is late with a Raft heartbeat.
const LEADER_LATE_TICKS: usize = HEARTBEAT + 3;

/// Ticks after which an unacknowledged snapshot is sent again.
const SNAPSHOT_RETRY_TICKS: u64 = 4 * RETRY_TICKS;

/// raft-rs with its log, and what this node remembers for it.
pub(super) struct Running<D: Disk> {
    pub(super) raw: RawNode<Log<D>>,
    /// Raft's output that the disk failed to write. Raft gets no input until it is written.
    pub(super) unwritten: Option<Box<Ready>>,
    pub(super) voters: Vec<u64>,
    pub(super) learners: Vec<u64>,
    election_timeout: usize,
    /// Term, role and elapsed ticks after the last step. A new term or role, or a reset timer, draws a new timeout.
    timeout_drawn_for: (u64, StateRole, usize),
    /// This node's proposals without a result, by log index.
    pub(super) pending: BTreeMap<u64, Pending>,
    /// The tick at which each Raft id was last sent a snapshot.
    snapshots_sent: BTreeMap<u64, u64>,
    pub(super) stopped: Option<String>,
    published_role: (Role, u64, Option<NodeId>),
}

/// A proposal of this node in the log.
pub(super) struct Pending {
    pub(super) term: u64,
    pub(super) proposal: ProposalId,
    since: u64,
}

impl<D: Disk> Running<D> {
    pub(super) fn start(own: &mut NodeCommon, log: Log<D>) -> Result<Self, String> {
        let identity = log.identity;
        let (applied, voters, learners) = match log.snapshot() {
            Some(snapshot) => (snapshot.index(), snapshot.voters.clone(), snapshot.learners.clone()),
            None => (0, Vec::new(), Vec::new()),
        };
        let config = raft::Config {
            id: raft_id(identity.node, identity.disk),
            election_tick: ELECTION,
            heartbeat_tick: HEARTBEAT,
            applied,
            max_size_per_msg: MESSAGE_BYTES,
            check_quorum: true,
            pre_vote: true,
            ..raft::Config::default()
        };
        // raft-rs's own log messages only help to debug raft-rs. Events report what matters.
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, log, &logger).map_err(|error| error.to_string())?;
        let mut running = Self {
            raw,
            unwritten: None,
            voters,
            learners,
            election_timeout: ELECTION + own.rng.below(ELECTION),
            timeout_drawn_for: (0, StateRole::Follower, 0),
            pending: BTreeMap::new(),
            snapshots_sent: BTreeMap::new(),
            stopped: None,
            published_role: (Role::Blank, 0, None),
        };
        running.set_election_timeout(own);
        running.process_ready(own);
        if running.voters == [config.id] && running.unwritten.is_none() {
            // This node is the only voter. If this fails, the next election timeout tries again.
            let _ = running.raw.campaign();
            running.set_election_timeout(own);
            running.process_ready(own);
        }
        Ok(running)
    }

    pub(super) fn raft(&self) -> &Raft<Log<D>> {
        &self.raw.raft
    }

    pub(super) fn log(&self) -> &Log<D> {
        self.raw.store()
    }

    pub(super) fn into_log(self) -> Log<D> {
        self.raw.raft.r.raft_log.store
    }

    pub(super) fn end_of_log(&self) -> (u64, u64) {
        (self.raft().raft_log.last_term(), self.raft().raft_log.last_index())
    }

    /// Returns the leader, unless it has timed out. On a learner, which starts no elections, raft-rs would remember a
    /// dead leader forever.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let is_lost = self.raft().state != StateRole::Leader && self.raft().pass_election_timeout();
        Some(node_of(self.raft().leader_id)).filter(|&node| node != NodeId::NONE && !is_lost)
    }

    pub(super) fn role(&self) -> Role {
        match self.raft().state {
            StateRole::Leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower if self.voters.contains(&self.raft().id) => Role::Follower,
            StateRole::Follower => Role::Learner,
        }
    }

    pub(super) fn peers(&self, own: &NodeCommon) -> Vec<Peer> {
        let leads = self.raft().state == StateRole::Leader;
        let peer = |&id: &u64, votes| Peer {
            id: node_of(id),
            votes,
            matched: self.raft().prs().get(id).filter(|_| leads).map(|progress| LogIndex(progress.matched)),
            is_heard: own.is_reachable(node_of(id)),
        };
        let voters = self.voters.iter().map(|id| peer(id, true));
        voters.chain(self.learners.iter().map(|id| peer(id, false))).collect()
    }

    /// Returns whether a quorum of the voters is reachable. A leader knows. Other nodes assume it while there is a
    /// leader, which check-quorum ensures.
    pub(super) fn has_quorum(&self, own: &NodeCommon) -> bool {
        let reachable = self.voters.iter().filter(|&&id| own.is_reachable(node_of(id))).count();
        match self.raft().state {
            StateRole::Leader => reachable * 2 > self.voters.len(),
            _ => self.leader().is_some(),
        }
    }

    pub(super) fn handle(&mut self, own: &mut NodeCommon, from: NodeId, disk: u128, message: RaftMessage) {
        // A Raft id is bound to a disk. A node with a new disk has lost its log and its vote, so it must not act as the
        // voter that it was.
        if message.from != raft_id(from, disk) || message.to != self.raft().id {
            own.counters.wrong_membership += 1;
            return;
        }
        let message = message.into_raft().filter(|message| validate::is_plausible(self.raft(), message));
        match message {
            None => own.counters.implausible += 1,
            Some(_) if self.unwritten.is_some() => own.counters.out_of_turn += 1,
            Some(message) => {
                let has_lost_leader = message.get_msg_type() == MessageType::MsgRequestPreVote;
                let is_from_rival = message.get_msg_type() == MessageType::MsgRequestVote
                    && (self.raft().state, self.raft().term) == (StateRole::Candidate, message.term);
                own.rest.record(&message, self.raft().term, own.tick);
                // Raft rejects messages it has no use for, such as a response from a removed voter.
                let _ = self.raw.step(message);
                self.set_election_timeout(own);
                // Two candidates may have split the votes. The lower id retries soon, as random timeouts could collide again.
                if is_from_rival && own.config.node < from {
                    self.raw.raft.election_elapsed = self.election_timeout - LEADER_LATE_TICKS;
                }
                self.process_ready(own);
                if has_lost_leader && self.should_lead_for(own, from) {
                    self.replace_leader(own);
                }
            }
        }
    }

    /// Returns whether this is a witness that should take the lead, and pass it to a node that has lost the leader.
    /// In a partial partition only the leader gets traffic, so the node with the active instance of a standby group
    /// must lead. That node may lack the last log entries, and so cannot win an election itself.
    fn should_lead_for(&self, own: &NodeCommon, node: NodeId) -> bool {
        // After the election timeout, the witness grants pre-votes, and a second candidate would split the votes.
        let hears_leader = self.raft().election_elapsed < ELECTION;
        hears_leader && self.leader().is_some_and(|leader| own.state.should_take_lead(own.config.node, leader, node))
    }

    pub(super) fn tick(&mut self, own: &mut NodeCommon) {
        self.expire_proposals(own, PROPOSAL_TIMEOUT_TICKS);
        if self.unwritten.is_some() {
            if own.tick.is_multiple_of(RETRY_TICKS) {
                self.process_ready(own);
            }
            return;
        }
        self.raw.tick();
        self.count_activity(own);
        self.set_election_timeout(own);
        self.resend_snapshots(own.tick);
        if own.tick.is_multiple_of(2 * RETRY_TICKS) {
            self.send_hello(own);
            self.announce_cluster(own);
        }
        if own.tick.is_multiple_of(RETRY_TICKS) {
            self.ask_for_state(own);
        }
        self.process_ready(own);
    }

    pub(super) fn idle_ticks(&self) -> usize {
        let raft = self.raft();
        match raft.state {
            StateRole::Leader => HEARTBEAT.saturating_sub(raft.heartbeat_elapsed() + 1),
            StateRole::Follower if self.leader().is_some() => ELECTION.saturating_sub(raft.election_elapsed + 1),
            _ => 0,
        }
    }

    /// Appends a command to the log. Unless that fails, an action reports the result later.
    pub(super) fn propose(
        &mut self,
        own: &mut NodeCommon,
        proposal: ProposalId,
        command: &Command,
    ) -> Result<(), ProposalError> {
        if self.unwritten.is_some() {
            return Err(ProposalError::Disk);
        }
        if self.voters.is_empty() || self.has_left(own) {
            return Err(ProposalError::NotJoined);
        }
        if self.raft().state != StateRole::Leader {
            return Err(self.leader().map_or(ProposalError::NoQuorum, ProposalError::NotLeader));
        }
        // An isolated leader keeps its role until check-quorum notices. A proposal in its log would have an unknown
        // result, while this error is definite.
        if !self.has_quorum(own) {
            return Err(ProposalError::NoQuorum);
        }
        let needed = command.needed_version();
        let present = own.state.cluster_version;
        // During an upgrade, members with the older version could not apply the command.
        if needed > present {
            return Err(ProposalError::TooNew { needed, present });
        }
        let sealed = command.seal();
        if sealed.len() > COMMAND_BYTES {
            return Err(ProposalError::TooLong);
        }
        let proposed = match conf_change(&own.state, command) {
            Some(change) if demotes_or_removes_voter(&change, self.raft().id) && self.voters.len() > 1 => {
                self.resign(own, &BTreeSet::new());
                return Err(ProposalError::Leads);
            }
            // raft-rs would silently replace a second membership change by an empty entry.
            Some(_) if self.raft().has_pending_conf() => return Err(ProposalError::Busy),
            Some(change) => self.raw.propose_conf_change(sealed, change),
            None => self.raw.propose(Vec::new(), sealed),
        };
        proposed.map_err(|_| ProposalError::Dropped)?;
        let index = self.raft().raft_log.last_index();
        let term = self.raft().term;
        self.pending.insert(index, Pending { term, proposal, since: own.tick });
        self.process_ready(own);
        Ok(())
    }

    /// Passes leadership to the reachable voter with the longest log, but to a witness only if no other node is
    /// reachable, and never to a node that is `leaving`. A witness prefers the node whose standby groups need the lead
    /// most.
    pub(super) fn resign(&mut self, own: &mut NodeCommon, leaving: &BTreeSet<NodeId>) {
        let may_lead = |node: NodeId| own.is_reachable(node) && !leaving.contains(&node);
        let others = self.voters.iter().filter(|&&id| id != self.raft().id && may_lead(node_of(id)));
        let matched = |id: u64| self.raft().prs().get(id).map_or(0, |progress| progress.matched);
        let preference = |id: u64| {
            let node = node_of(id);
            let needs_lead = own.config.witness.then(|| own.state.need_for_lead(node));
            // Compared in order: not a witness, need for the lead, length of the log, and the id to break ties.
            (own.state.is_node(node), needs_lead, matched(id), id)
        };
        if self.raft().state == StateRole::Leader
            && self.unwritten.is_none()
            && let Some(&successor) = others.max_by_key(|&&id| preference(id))
        {
            self.raw.transfer_leader(successor);
            self.process_ready(own);
        }
    }

    /// Starts an election if the leader is unreachable for `ticks`, and late with a Raft heartbeat.
    pub(super) fn replace_late_leader(&mut self, own: &mut NodeCommon, ticks: usize) {
        if self.raft().election_elapsed >= ticks.max(LEADER_LATE_TICKS) {
            self.replace_leader(own);
        }
    }

    /// Starts an election, if this node follows a leader. Like one after a resignation, it has no pre-vote, and the other
    /// voters do not wait for their own timeouts.
    fn replace_leader(&mut self, own: &mut NodeCommon) {
        let raft = self.raft();
        if self.role() != Role::Follower || raft.leader_id == 0 || self.unwritten.is_some() {
            return;
        }
        let message = eraftpb::Message {
            msg_type: MessageType::MsgTimeoutNow,
            from: raft.leader_id,
            to: raft.id,
            term: raft.term,
            ..eraftpb::Message::default()
        };
        // If this fails, the election timeout still runs.
        let _ = self.raw.step(message);
        self.set_election_timeout(own);
        self.process_ready(own);
    }

    /// raft-rs draws election timeouts from its own random source. This replaces them after each step, so that they
    /// depend on the seed.
    fn set_election_timeout(&mut self, own: &mut NodeCommon) {
        let raft = &mut self.raw.raft;
        let term = raft.term;
        let role = raft.state;
        let elapsed = raft.election_elapsed;
        let (old_term, old_role, old_elapsed) = self.timeout_drawn_for;
        if (term, role) != (old_term, old_role) || elapsed < old_elapsed {
            self.election_timeout = ELECTION + own.rng.below(ELECTION);
        }
        self.timeout_drawn_for = (term, role, elapsed);
        raft.set_randomized_election_timeout(self.election_timeout);
    }

    /// Handles Raft's output until there is none, or until the disk fails.
    fn process_ready(&mut self, own: &mut NodeCommon) {
        while self.stopped.is_none() {
            let ready = match self.unwritten.take() {
                Some(ready) => ready,
                None if self.raw.has_ready() => {
                    let mut ready = self.raw.ready();
                    // A leader may send messages before its own write.
                    self.send(own, ready.take_messages());
                    Box::new(ready)
                }
                None => break,
            };
            if let Err(ready) = self.persist_and_apply(own, ready) {
                self.unwritten = Some(ready);
                break;
            }
        }
        self.compact(own);
        let (role, term, leader) = (self.role(), self.raft().term, self.leader());
        if self.published_role != (role, term, leader) {
            let (old_role, old_term, _) = std::mem::replace(&mut self.published_role, (role, term, leader));
            if (old_role, old_term) != (role, term) {
                own.out.push(Action::Event(Event::Role { role, term }));
            }
            own.out.push(Action::StateChanged);
        }
    }

    /// Writes Raft's output, then applies committed entries and sends messages. Returns the output if the write fails.
    fn persist_and_apply(&mut self, own: &mut NodeCommon, mut ready: Box<Ready>) -> Result<(), Box<Ready>> {
        debug_assert!(self.unwritten.is_none(), "Raft's outputs are written in order");
        let mut snapshot = None;
        if !ready.snapshot().is_empty() {
            let index = ready.snapshot().get_metadata().index;
            match Snapshot::open(index, ready.snapshot().get_data()) {
                Ok(opened) => snapshot = Some(opened),
                Err(error) => {
                    self.stopped = Some(format!("cannot read the leader's snapshot at index {index}: {error}"));
                    return Ok(());
                }
            }
        }
        if ready.must_sync() {
            if let Err(error) = self.raw.mut_store().persist(snapshot.clone(), ready.entries(), ready.hs()) {
                own.record_disk_failure(&error);
                return Err(ready);
            }
            own.record_disk_success();
        } else if let Some(hard_state) = ready.hs() {
            self.raw.mut_store().set_commit(hard_state.commit);
        }
        if let Some(snapshot) = snapshot {
            self.voters = snapshot.voters;
            self.learners = snapshot.learners;
            own.state = Arc::new(snapshot.state);
            own.out.push(Action::StateChanged);
        }
        let messages = ready.take_persisted_messages();
        self.apply(own, ready.take_committed_entries());
        self.send(own, messages);
        let mut light = self.raw.advance_append(*ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().set_commit(commit);
        }
        self.send(own, light.take_messages());
        self.apply(own, light.take_committed_entries());
        self.raw.advance_apply();
        Ok(())
    }

    fn send(&mut self, own: &mut NodeCommon, messages: Vec<eraftpb::Message>) {
        let disk = self.log().identity.disk;
        for message in messages {
            if message.get_msg_type() == MessageType::MsgHeartbeat && self.skips_heartbeat(own, message.to) {
                continue;
            }
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.snapshots_sent.insert(message.to, own.tick);
            }
            if let Some(encoded) = RaftMessage::of(&message) {
                own.send(node_of(message.to), disk, Body::Raft(encoded));
            }
        }
    }

    /// Reports old unacknowledged snapshots as failed, since Raft would wait for them forever.
    fn resend_snapshots(&mut self, tick: u64) {
        for (to, _) in self.snapshots_sent.extract_if(.., |_, sent_at| tick - *sent_at >= SNAPSHOT_RETRY_TICKS) {
            if self.raw.raft.prs().get(to).is_some_and(|progress| progress.state == ProgressState::Snapshot) {
                self.raw.report_snapshot(to, SnapshotStatus::Failure);
            }
        }
    }

    pub(super) fn stop_unless_supported(&mut self, own: &NodeCommon, version: ClusterVersion) {
        if let Err(error) = own.config.versions.check(version) {
            self.stopped = Some(error.to_string());
        }
    }

    /// Returns whether this node was a member and was removed.
    fn has_left(&self, own: &NodeCommon) -> bool {
        own.state.index > LogIndex::NONE && !own.state.members.contains_key(&own.config.node)
    }

    /// Informs configured nodes that are not members that there is a cluster.
    fn announce_cluster(&self, own: &mut NodeCommon) {
        if own.state.index == LogIndex::NONE || self.has_left(own) {
            return;
        }
        // Rivals have announced a cluster from a disk that has not joined this one. They must learn of this one too.
        let rivals = own.rivals();
        let is_missing = |peer: &NodeId| !own.has_joined(*peer) || rivals.contains(peer);
        for peer in own.config.peers.clone().into_iter().filter(is_missing).collect::<Vec<_>>() {
            own.send(peer, self.log().identity.disk, Body::Begun);
        }
    }

    /// Asks peers to add this disk, while it is neither voter nor learner. If this node was removed, they respond that
    /// it must join with a new log.
    pub(super) fn send_hello(&self, own: &mut NodeCommon) {
        let id = self.raft().id;
        if self.voters.contains(&id) || self.learners.contains(&id) {
            return;
        }
        let RaftConfig { incarnation, weight, versions, .. } = own.config;
        for peer in own.peers() {
            let address = own.config.address.clone();
            let body = if own.config.witness {
                Body::Witness { address, versions }
            } else {
                Body::Hello { incarnation, address, weight, versions }
            };
            own.send(peer, self.log().identity.disk, body);
        }
    }

    /// Reports the result unknown for proposals older than `max_age` ticks.
    pub(super) fn expire_proposals(&mut self, own: &mut NodeCommon, max_age: u64) {
        let tick = own.tick;
        for (_, Pending { proposal, .. }) in self.pending.extract_if(.., |_, pending| tick - pending.since >= max_age) {
            own.out.push(Action::Done { proposal, result: Err(ProposeError::Unknown) });
        }
    }
}
