//! Handles the lease requests of [standby groups](super), without I/O. The simulation runs the same code.
//!
//! An instance may reach all voters but the leader. So the other voters forward a change that has waited for 100 ms.
//! They repeat it with a backoff, and the leader proposes one change for each revision of the record. If the leader is
//! unreachable when a lease ends, the standby's agent starts an election at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use redirector_policy::lease::status::{GroupStatus, LastRequest, copies};
use redirector_policy::lease::{Change, Copies, Renewal, Request, Response, Step, View, Voter};
use redirector_policy::raft_status::{RaftStatus, Role};
use redirector_policy::state::{ClusterState, Command};
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use crate::raft::driver::TICK;

/// A change that has waited this long is forwarded to the leader.
const FORWARD_AFTER: Duration = Duration::from_millis(100);

/// Bounds of the backoff with which a pending change is submitted again. A slow leader must not get more work.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Time between two calls of [`GroupVoter::poll`].
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A supervisor connects to its own agent within this time, also after a restart of the agent.
const CONNECT_TIME: Duration = Duration::from_secs(5);

/// What a request needs from consensus.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsensusTask {
    /// Pass this command to the leader, which may be this member. Its instance may be unable to reach the leader.
    Submit(Command),
    /// This node's own instance waits for a change, and reaches a quorum. So it is safe to replace a leader that has
    /// been unreachable for this many ticks.
    ReplaceLateLeader(usize),
}

/// A change for which an instance waits.
struct PendingChange {
    /// The revision of the record that it changes.
    revision: u64,
    since: Time,
    submit_at: Time,
}

/// Votes on the leases of all standby groups, for one agent or witness.
pub struct GroupVoter {
    me: NodeId,
    voter: Voter,
    state: Arc<ClusterState>,
    views: BTreeMap<String, View>,
    role: Role,
    leader: Option<NodeId>,
    term: u64,
    /// Whether this member has caught up with the log since it became a voter. Until then it grants no lease: its state
    /// may be older than the one it acted on before a restart.
    is_current: bool,
    /// The last request of each instance, by group.
    requests: BTreeMap<String, BTreeMap<NodeId, LastRequest>>,
    /// By group and node.
    pending: BTreeMap<(String, NodeId), PendingChange>,
    /// By group: the revision that this node's instance last wanted to change, and the term in which it first did.
    first_terms: BTreeMap<String, (u64, u64)>,
    /// For each group that is active on this node, the number of polls since its supervisor's last request. With
    /// elapsed time instead, an agent that was paused would declare a live supervisor dead.
    missed_polls: BTreeMap<String, u32>,
}

impl GroupVoter {
    /// Creates a voter that grants no lease until it has caught up with the log.
    pub fn new(me: NodeId, now: Time) -> Self {
        let (state, views, requests, pending) = Default::default();
        Self {
            me,
            voter: Voter::new(now),
            state,
            views,
            role: Role::Unread,
            leader: None,
            term: 0,
            is_current: false,
            requests,
            pending,
            first_terms: BTreeMap::new(),
            missed_polls: BTreeMap::new(),
        }
    }

    /// Updates the Raft status and the committed state. The state must be at least as new as the status.
    pub fn follow(&mut self, status: &RaftStatus, state: &Arc<ClusterState>, now: Time) {
        if !Arc::ptr_eq(&self.state, state) {
            self.state = state.clone();
            self.views = state.group_views();
            self.voter.set_voters(state.voters().collect(), now);
            self.requests.retain(|group, _| self.views.contains_key(group));
            self.first_terms.retain(|group, _| self.views.contains_key(group));
            self.pending.retain(|(group, _), _| self.views.contains_key(group));
        }
        let votes = matches!(status.role, Role::Follower | Role::Candidate | Role::Leader);
        let has_caught_up = status.has_quorum && status.applied >= status.last;
        self.is_current = votes && (self.is_current || has_caught_up);
        // A failover must not wait for a backoff that the previous leader has caused.
        if self.leader != status.leader {
            self.pending.clear();
        }
        self.term = status.term;
        self.role = status.role;
        self.leader = status.leader;
    }

    /// Returns whether the cluster has a standby group.
    pub(super) fn has_groups(&self) -> bool {
        !self.views.is_empty()
    }

    /// Handles a supervisor's request. Returns `None` if the group is unknown and this member's state may be outdated.
    pub fn handle(&mut self, from: NodeId, request: Request, now: Time) -> Option<(Response, Option<ConsensusTask>)> {
        let Request { group, renewal, change, report } = request;
        if from == self.me {
            self.missed_polls.remove(&group);
        }
        let index = self.state.index.0;
        let is_current = self.is_current;
        let mut response = Response {
            index,
            view: None,
            grant: None,
            is_holder_unreachable: false,
            is_current,
            copies: Copies::new(),
        };
        let Some(view) = self.views.get(&group) else { return is_current.then_some((response, None)) };
        response.view = Some(view.clone());
        if !view.hosts.contains_key(&from) {
            return Some((response, None));
        }

        // Ignore a change that would fail on the committed record.
        let change = change.filter(|change| view.record.clone().apply(0, from, change).is_ok());
        let rival = change.as_ref().and_then(|change| self.rival(&group, view, from, &change.step, now));
        if is_current {
            let must_yield = rival.is_some() && rival == self.leader && self.state.withholds_grants(self.me);
            // The holder may know of a longer lease time before this member does. Cap it: a denial could end the lease.
            let renewal = renewal.map(|it| Renewal { lease: it.lease.min(view.record.longest_lease()), ..it });
            response.grant = renewal.filter(|it| !must_yield && self.voter.grants(&group, view, from, *it, now));
            response.is_holder_unreachable = self.voter.is_holder_unreachable(&group, view, now);
        }
        let requests = self.requests.entry(group.clone()).or_default();
        requests.insert(from, LastRequest { report, renews: renewal.is_some(), at: now });
        if view.record.holder.is_none() || response.is_holder_unreachable {
            response.copies = copies(view, requests, now);
        }
        let lease = view.lease;
        let Some(change) = change.filter(|_| rival.is_none()) else {
            self.pending.remove(&(group, from));
            return Some((response, None));
        };
        Some((response, self.task(group, from, change, lease, now)))
    }

    /// Returns tasks that withdraw traffic from groups whose active supervisor on this node has died. A standby
    /// normally does that, but all supervisors may have died.
    pub fn poll(&mut self) -> Vec<ConsensusTask> {
        let before = std::mem::take(&mut self.missed_polls);
        let mut tasks = Vec::new();
        for (group, View { record, lease, .. }) in &self.views {
            if !self.is_current || !record.is_serving || record.holder_node() != Some(self.me) {
                continue;
            }
            let polls = before.get(group).map_or(1, |polls| polls.saturating_add(1));
            self.missed_polls.insert(group.clone(), polls);
            if POLL_INTERVAL * polls <= *lease + CONNECT_TIME {
                continue;
            }
            let change = Change { revision: record.revision, step: Step::Withdraw };
            let command = Command::ChangeGroup { group: group.clone(), node: self.me, change };
            tasks.push(ConsensusTask::Submit(command));
        }
        tasks
    }

    /// Returns the [rival](ClusterState::rival) of an instance, if the rival has sent a request recently.
    fn rival(&self, group: &str, view: &View, from: NodeId, step: &Step, now: Time) -> Option<NodeId> {
        let rival = self.state.rival(self.me, &view.record, from, step)?;
        let last_request = self.requests.get(group)?.get(&rival)?;
        (now - last_request.at < view.lease / 2).then_some(rival)
    }

    /// Returns how this member helps to commit a change. An instance repeats its request until it sees the result.
    fn task(
        &mut self,
        group: String,
        node: NodeId,
        change: Change,
        lease: Duration,
        now: Time,
    ) -> Option<ConsensusTask> {
        let is_leader = self.role == Role::Leader;
        if node == self.me && !is_leader {
            return Some(ConsensusTask::ReplaceLateLeader(self.late_ticks(group, change.revision, lease)));
        }

        let key = (group.clone(), node);
        let revision = change.revision;
        if self.pending.get(&key).is_some_and(|pending| pending.revision != revision) {
            self.pending.remove(&key);
        }
        let submit_at = if is_leader { now } else { now + FORWARD_AFTER };
        let pending = self.pending.entry(key).or_insert(PendingChange { revision, since: now, submit_at });
        if now < pending.submit_at {
            return None;
        }
        pending.submit_at = now + (now - pending.since).clamp(BACKOFF_MIN, BACKOFF_MAX);
        Some(ConsensusTask::Submit(Command::ChangeGroup { group, node, change }))
    }

    /// Returns after how many ticks without a message the leader is replaced for a change of this node's instance.
    fn late_ticks(&mut self, group: String, revision: u64, lease: Duration) -> usize {
        let (known_revision, first_term) = self.first_terms.entry(group).or_insert((revision, self.term));
        if *known_revision != revision {
            *known_revision = revision;
            *first_term = self.term;
        }
        // A leader that has died with the holder has been unreachable for most of a lease. Each later leader gets
        // more time, or slow nodes would depose each other before either has committed the change.
        let elections = self.term.saturating_sub(*first_term) as usize;
        (lease * 2 / 3).div_duration_f32(TICK) as usize * (1 + elections)
    }

    /// Returns how often the instances on this node have repaired damaged files, by group.
    pub(crate) fn own_repairs(&self) -> BTreeMap<String, u32> {
        let own = self.requests.iter().filter_map(|(group, requests)| Some((group, requests.get(&self.me)?)));
        own.map(|(group, request)| (group.clone(), request.report.repairs)).collect()
    }

    /// Returns the groups for which this member is a voter, but does not renew the lease.
    pub fn ungranted_leases(&self, now: Time) -> BTreeSet<String> {
        let is_voter = |view: &View| view.voters.contains_key(&self.me);
        let ungranted =
            self.views.iter().filter(|(group, view)| is_voter(view) && !self.voter.has_granted(group, view, now));
        ungranted.map(|(group, _)| group.clone()).collect()
    }

    /// Returns all groups, with what their instances have reported to this member.
    pub(crate) fn status(&self, now: Time) -> Vec<GroupStatus> {
        let none = BTreeMap::new();
        self.views
            .iter()
            .map(|(name, view)| GroupStatus::of(name, view, self.requests.get(name).unwrap_or(&none), now))
            .collect()
    }
}
