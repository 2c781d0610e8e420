//! A Raft node without sockets, clocks or threads.
//!
//! ```text
//! handle_message(from, bytes) ─┐                ┌─► Send: a message to a node
//! propose(command) ────────────┼─► Raft node ───┼─► Applied: a command was committed, on every node
//! tick() ──────────────────────┘    │   ▲       ├─► Done: the result of a proposal
//!                                   ▼   │       └─► Event: an event for the event log
//!                                   disk
//! ```
//!
//! How a Raft node starts depends on its disk:
//!
//! | disk | start |
//! |---|---|
//! | empty | It asks its peers until the leader adds it as a learner. Only [`RaftNode::bootstrap`] creates a cluster. |
//! | intact log | It continues where it stopped. |
//! | damaged entries or snapshot | It fetches them from peers first. Until then it acts as if it were down. |
//! | vote lost, or no peer has the damaged records | The log is set aside. The node joins again with a new disk UUID. |
//! | unreadable at present, such as a full disk | It tries again until the disk is readable. |
//!
//! If the quorum is lost for good, [`RaftNode::recover`] lets one of the others continue alone.
//!
//! While the disk fails or is full, the node neither votes nor acknowledges. It continues when writes succeed.
//!
//! The same inputs give the same outputs: time is counted in ticks, and random numbers come from the seed.

mod action;
mod commit;
mod common;
pub(super) mod conf_change;
mod repair;
mod rest;
mod rng;
mod running;
mod status;
mod unsafe_recover;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use action::{
    Action, BootstrapError, CommitResult, Event, ProposalError, ProposalId, ProposeError, RaftConfig, RecoverError,
};
use redirector_policy::codec::FrameError;
use redirector_policy::raft_status::JoinCandidate;
use redirector_policy::state::{ClusterState, Command, LogIndex};
use redirector_policy::version::SupportedVersions;
use redirector_types::node::NodeId;
use repair::{Repair, RepairProgress};
use rest::Rest;
use rng::SeededRng;
use running::Running;
pub use status::Counters;
use unsafe_recover::SurveyResponse;

use super::log::disk::Disk;
use super::log::{Damage, Identity, Log, OpenError};
use super::message::{Body, Envelope, Snapshot, raft_id};

/// Ticks between a leader's Raft heartbeats.
pub(crate) const HEARTBEAT: usize = 5;

/// Ticks without a leader before a node may start an election. Each timeout is a random value between this and twice as
/// many.
pub(crate) const ELECTION: usize = 25;

/// Ticks between retries, for example with a full disk or an unreachable peer.
const RETRY_TICKS: u64 = 25;

/// Ticks after which a proposal that is neither committed nor replaced gets the result unknown.
const PROPOSAL_TIMEOUT_TICKS: u64 = 250;

/// Attempts to fetch the committed state from another node. A response is useless if its index is newer than this
/// node's.
const REFETCH_ATTEMPTS: u32 = 20;

/// Ticks between two events about the same peer's newer format: a minute.
const NEWER_FORMAT_INTERVAL: u64 = 3000;

/// Maximum length of a command in bytes. It fits into a message with room to spare.
pub(super) const COMMAND_BYTES: usize = 8 << 20;

pub struct RaftNode<D: Disk> {
    own: NodeCommon,
    phase: Phase<D>,
}

/// State of a Raft node that does not depend on its phase.
#[derive(Default)]
struct NodeCommon {
    config: RaftConfig,
    rng: SeededRng,
    tick: u64,
    state: Arc<ClusterState>,
    out: Vec<Action>,
    counters: Counters,
    proposals: u64,
    last_heard: BTreeMap<NodeId, u64>,
    rest: Rest,
    join_candidates: BTreeMap<NodeId, JoinCandidate>,
    is_disk_failing: bool,
    /// Nodes that have announced a cluster, each with the tick of the announcement and its disk UUID.
    bootstrapped: BTreeMap<NodeId, (u64, u128)>,
    /// Nodes in other clusters that were reported already.
    reported_rivals: BTreeSet<NodeId>,
    /// The node to fetch the committed state from, and the number of attempts left.
    refetch: Option<(NodeId, u32)>,
    /// The members that have responded to the last survey.
    surveyed: BTreeMap<NodeId, SurveyResponse>,
    /// Peers reported for a newer format: the format, and the tick of the report.
    reported_formats: BTreeMap<NodeId, (u8, u64)>,
}

enum Phase<D: Disk> {
    /// The disk cannot be read yet.
    Unread(D),
    /// The disk will get an empty log.
    Blank {
        disk: D,
        /// Whether its present content must be set aside first.
        has_old_log: bool,
    },
    Repairing(Box<Repair<D>>),
    Running(Box<Running<D>>),
    Stopped,
}

impl<D: Disk> Phase<D> {
    fn has_quorum(&self, own: &NodeCommon) -> bool {
        matches!(self, Self::Running(running) if running.has_quorum(own))
    }
}

impl<D: Disk> RaftNode<D> {
    /// Opens the log on a disk.
    ///
    /// # Errors
    /// Fails if the log cannot be opened, was written by a newer version, or belongs to another node or cluster. The
    /// disk is left as it is.
    pub fn new(config: RaftConfig, disk: D) -> Result<Self, OpenError> {
        let mut own = NodeCommon { rng: SeededRng::new(config.seed), config, ..NodeCommon::default() };
        let phase = own.open(disk)?;
        let mut node = Self { own, phase };
        node.try_create_empty_log();
        node.check_stopped();
        Ok(node)
    }

    /// Creates a cluster with this node as its only member. `genesis` creates the state from the UUID of this node's
    /// disk.
    ///
    /// # Errors
    /// - [`BootstrapError::Elsewhere`] if a peer is in a cluster already.
    /// - [`BootstrapError::Begun`] if this node's log is in use already.
    /// - [`BootstrapError::Io`] if the log cannot be read or written.
    pub fn bootstrap(&mut self, genesis: impl FnOnce(u128) -> ClusterState) -> Result<(), BootstrapError> {
        self.try_create_empty_log();
        if self.own.state.index == LogIndex::NONE
            && let Some(node) = self.own.bootstrapped_peer()
        {
            return Err(BootstrapError::Elsewhere(node));
        }
        match std::mem::replace(&mut self.phase, Phase::Stopped) {
            Phase::Running(running) if running.log().snapshot().is_none() && running.raft().term == 0 => {
                let mut log = running.into_log();
                let identity = log.identity;
                let voters = vec![raft_id(identity.node, identity.disk)];
                let snapshot = Snapshot { term: 1, voters, learners: Vec::new(), state: genesis(identity.disk) };
                let written = log.persist(Some(snapshot), &[], None);
                self.phase = self.own.begin(log, Damage::default());
                Ok(written?)
            }
            blank @ (Phase::Blank { .. } | Phase::Unread(_)) => {
                self.phase = blank;
                Err(BootstrapError::Io(std::io::ErrorKind::StorageFull.into()))
            }
            phase => {
                self.phase = phase;
                Err(BootstrapError::Begun)
            }
        }
    }

    /// Counts a rejected message. A newer format is also reported as an event, but not for each message.
    pub(crate) fn reject(&mut self, from: NodeId, error: FrameError) {
        let own = &mut self.own;
        own.counters.reject(error);
        let FrameError::Newer { found, known } = error else { return };
        let last = own.reported_formats.get(&from);
        let is_reported = last.is_some_and(|&(format, at)| format == found && own.tick - at < NEWER_FORMAT_INTERVAL);
        if !is_reported {
            own.reported_formats.insert(from, (found, own.tick));
            own.out.push(Action::Event(Event::Newer { from, found, known }));
        }
    }

    /// Handles a message. The transport has authenticated the sender.
    pub(crate) fn handle_message(&mut self, from: NodeId, bytes: &[u8]) {
        let envelope = match Envelope::open(self.own.config.cluster, bytes) {
            Ok(envelope) if from != self.own.config.node => envelope,
            rejected => return self.reject(from, rejected.err().unwrap_or(FrameError::Foreign)),
        };
        self.own.last_heard.insert(from, self.own.tick);
        let own_disk = self.log().map(|log| log.identity.disk);
        if self.own.state.removed_disks.contains(&envelope.disk) {
            self.own.send(from, own_disk.unwrap_or(0), Body::Removed(envelope.disk));
            return;
        }
        let tick = self.own.tick;
        match (envelope.body, &mut self.phase) {
            (Body::Hello { incarnation, address, weight, versions }, _) => {
                let candidate =
                    JoinCandidate { disk: envelope.disk, incarnation, address, weight, witness: false, tick };
                self.handle_hello(from, versions, candidate);
            }
            // The `Hello` of a witness: a voter without a data plane.
            (Body::Witness { address, versions }, _) => {
                let disk = envelope.disk;
                let candidate = JoinCandidate { disk, incarnation: 0, address, weight: 0, witness: true, tick };
                self.handle_hello(from, versions, candidate);
            }
            // Before an unsafe recovery, a node asks which members are reachable, and how long their logs are.
            (Body::Survey, Phase::Running(running)) => {
                let (term, last) = running.end_of_log();
                self.own.send(from, running.log().identity.disk, Body::Surveyed { term, last });
            }
            (Body::Surveyed { term, last }, _) => {
                // A member that has lost its disk has no vote.
                if self.own.is_disk_of(from, envelope.disk) {
                    self.own.surveyed.insert(from, SurveyResponse { end_of_log: (term, last), tick });
                }
            }
            // A node of another cluster must not remove a member of a working one. But without a quorum, this node's
            // member list may be outdated, so it believes any sender.
            (Body::Removed(lost), phase)
                if own_disk == Some(lost) && (self.own.has_joined(from) || !phase.has_quorum(&self.own)) =>
            {
                self.rejoin_as_new(from);
            }
            (Body::Unsupported(version), Phase::Running(running))
                if self.own.state.members.is_empty() || self.own.is_disk_of(from, envelope.disk) =>
            {
                running.stop_unless_supported(&self.own, version);
            }
            // The sender announces that it is a member of a cluster, which may be another one.
            (Body::Begun, _) => self.own.handle_cluster_announcement(from, envelope.disk),
            (Body::Raft(message), Phase::Running(running)) => {
                running.handle(&mut self.own, from, envelope.disk, message)
            }
            (Body::Fetch { entries, snapshot }, Phase::Running(running)) => {
                let commit = running.raft().raft_log.committed;
                let take_snapshot = || running.snapshot(&self.own.state);
                let body = repair::respond(running.log(), commit, &entries, snapshot, take_snapshot);
                self.own.send(from, running.log().identity.disk, body);
            }
            (Body::Fetch { entries, snapshot }, Phase::Repairing(repair)) => {
                self.own.send(from, repair.log.identity.disk, repair.respond(&entries, snapshot));
            }
            (Body::Fetched { snapshot: Some(snapshot), .. }, Phase::Running(running))
                if self.own.refetch.is_some_and(|(source, _)| source == from) =>
            {
                running.install_state(&mut self.own, from, &snapshot);
            }
            (Body::Fetched { entries, commit, snapshot }, Phase::Repairing(repair)) => {
                let progress = repair.handle_fetched(&mut self.own, from, entries, commit, snapshot);
                self.end_repair(progress);
            }
            _ => self.own.counters.out_of_turn += 1,
        }
        self.check_stopped();
    }

    /// Proposes a command. Exactly one action reports the result.
    pub(crate) fn propose(&mut self, command: &Command) -> ProposalId {
        self.own.proposals += 1;
        let proposal = ProposalId(self.own.proposals);
        let accepted = match &mut self.phase {
            Phase::Running(running) => running.propose(&mut self.own, proposal, command),
            _ => Err(ProposalError::NotJoined),
        };
        if let Err(why) = accepted {
            self.own.out.push(Action::Done { proposal, result: Err(ProposeError::NotAccepted(why)) });
        }
        self.check_stopped();
        proposal
    }

    /// Returns whether a node with these versions can be in this node's cluster. If not, it is told so and stops.
    pub(crate) fn admit(&mut self, node: NodeId, versions: SupportedVersions) -> bool {
        let version = self.own.state.cluster_version;
        if self.own.state.members.is_empty() || versions.contains(version) {
            return true;
        }
        let disk = self.log().map_or(0, |log| log.identity.disk);
        self.own.send(node, disk, Body::Unsupported(version));
        false
    }

    /// Remembers a join candidate, and responds if this node is a member of a cluster.
    fn handle_hello(&mut self, from: NodeId, versions: SupportedVersions, candidate: JoinCandidate) {
        if !self.admit(from, versions) {
            self.own.join_candidates.remove(&from);
            return;
        }
        self.own.join_candidates.insert(from, candidate);
        if let Phase::Running(running) = &self.phase
            && self.own.state.index > LogIndex::NONE
        {
            self.own.send(from, running.log().identity.disk, Body::Begun);
        }
    }

    /// Asks all peers whether they are members of a cluster.
    pub(crate) fn send_hello(&mut self) {
        if let Phase::Running(running) = &self.phase {
            running.send_hello(&mut self.own);
        }
    }

    /// Replaces the committed state by that of another node. The caller knows that most nodes have a different state.
    pub fn refetch(&mut self, from: NodeId) {
        if let Phase::Running(running) = &mut self.phase {
            self.own.refetch = Some((from, REFETCH_ATTEMPTS));
            running.ask_for_state(&mut self.own);
        }
    }

    /// Changes the committed state without the log, to test that the audit finds it.
    #[cfg(test)]
    pub(super) fn corrupt(&mut self, change: impl FnOnce(&mut ClusterState)) {
        change(Arc::make_mut(&mut self.own.state));
    }

    /// Passes leadership to another voter that is not `leaving`, if this node leads.
    pub fn resign(&mut self, leaving: &BTreeSet<NodeId>) {
        if let Phase::Running(running) = &mut self.phase {
            running.resign(&mut self.own, leaving);
        }
    }

    /// Starts an election if the leader has been unreachable for this many ticks. The caller must know that a quorum is
    /// reachable from this host: an isolated node would depose a healthy leader when it returns.
    pub fn replace_late_leader(&mut self, ticks: usize) {
        if let Phase::Running(running) = &mut self.phase {
            running.replace_late_leader(&mut self.own, ticks);
        }
    }

    /// Sets how many ticks ago the peers' agents were last active, so that Raft heartbeats can be skipped: see `rest`.
    pub(crate) fn set_agent_ages(&mut self, ages: impl Iterator<Item = (NodeId, u64)>) {
        let NodeCommon { rest, state, tick, .. } = &mut self.own;
        rest.active_at.clear();
        // Skip none with standby groups: their failover replaces a leader that is late with a single Raft heartbeat.
        if state.groups.is_empty() {
            rest.active_at.extend(ages.map(|(peer, age)| (peer, tick.saturating_sub(age))));
        }
    }

    /// Returns whether Raft may *rest* between this node and a peer: skip Raft heartbeats while its agent is active.
    pub(crate) fn rests_with(&self, peer: NodeId) -> bool {
        self.own.rest.includes(peer, self.own.tick)
    }

    /// Advances time by one tick.
    pub(crate) fn tick(&mut self) {
        self.own.tick += 1;
        match &mut self.phase {
            Phase::Unread(_) if self.own.tick.is_multiple_of(RETRY_TICKS) => self.read_again(),
            Phase::Blank { .. } if self.own.tick.is_multiple_of(RETRY_TICKS) => self.try_create_empty_log(),
            Phase::Running(running) => running.tick(&mut self.own),
            Phase::Repairing(repair) => repair.tick(&mut self.own),
            Phase::Unread(_) | Phase::Blank { .. } | Phase::Stopped => {}
        }
        self.check_stopped();
    }

    /// Returns how many ticks pass before the next Raft heartbeat, or before an election may begin.
    pub(crate) fn idle_ticks(&self) -> u32 {
        if let Phase::Running(running) = &self.phase { running.idle_ticks() as u32 } else { 0 }
    }

    fn read_again(&mut self) {
        let Phase::Unread(disk) = std::mem::replace(&mut self.phase, Phase::Stopped) else { return };
        match self.own.open(disk) {
            Ok(phase) => self.phase = phase,
            Err(error) => self.phase = self.own.stop(error.to_string()),
        }
        self.try_create_empty_log();
    }

    /// Returns the actions since the last call.
    pub(crate) fn poll(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.own.out)
    }

    pub(crate) fn config(&self) -> &RaftConfig {
        &self.own.config
    }

    /// Returns the committed state, as far as this node knows it.
    pub(crate) fn state(&self) -> &Arc<ClusterState> {
        &self.own.state
    }

    /// Returns the join candidates heard recently, by node.
    pub(crate) fn join_candidates(&self) -> impl Iterator<Item = (NodeId, &JoinCandidate)> {
        let is_current = |(id, candidate): &(&NodeId, &JoinCandidate)| {
            !self.own.is_disk_of(**id, candidate.disk) && self.own.tick - candidate.tick <= 4 * RETRY_TICKS
        };
        self.own.join_candidates.iter().filter(is_current).map(|(&id, candidate)| (id, candidate))
    }

    /// Returns the disk, so that tests can damage it.
    #[cfg(test)]
    pub(crate) fn disk_mut(&mut self) -> Option<&mut D> {
        match &mut self.phase {
            Phase::Unread(disk) | Phase::Blank { disk, .. } => Some(disk),
            Phase::Repairing(repair) => Some(&mut repair.log.disk),
            Phase::Running(running) => Some(&mut running.raw.mut_store().disk),
            Phase::Stopped => None,
        }
    }

    /// Returns the log, if it is readable.
    fn log(&self) -> Option<&Log<D>> {
        match &self.phase {
            Phase::Running(running) => Some(running.log()),
            Phase::Repairing(repair) => Some(&repair.log),
            Phase::Unread(_) | Phase::Blank { .. } | Phase::Stopped => None,
        }
    }

    /// Creates an empty log if the disk has none.
    fn try_create_empty_log(&mut self) {
        match std::mem::replace(&mut self.phase, Phase::Stopped) {
            Phase::Blank { disk, has_old_log } => self.phase = self.own.create_empty_log(disk, has_old_log),
            phase => self.phase = phase,
        }
    }

    fn end_repair(&mut self, progress: RepairProgress) {
        if progress == RepairProgress::Incomplete {
            return;
        }
        match std::mem::replace(&mut self.phase, Phase::Stopped) {
            Phase::Repairing(repair) => {
                let Repair { log, damage, .. } = *repair;
                self.phase = match progress {
                    RepairProgress::GaveUp => self.own.rejoin(log.disk, "no peer has the damaged records".to_owned()),
                    _ => self.own.begin(log, damage),
                };
                self.try_create_empty_log();
            }
            phase => self.phase = phase,
        }
    }

    fn check_stopped(&mut self) {
        let Phase::Running(running) = &mut self.phase else { return };
        if !self.own.state.members.is_empty() {
            running.stop_unless_supported(&self.own, self.own.state.cluster_version);
        }
        if let Some(why) = running.stopped.take() {
            running.expire_proposals(&mut self.own, 0);
            self.phase = self.own.stop(why);
        }
    }
}
