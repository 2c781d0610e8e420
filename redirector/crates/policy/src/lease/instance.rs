//! The client side of the [lease protocol](super): a standby group's instance claims, renews and releases the lease.
//!
//! ```text
//! standby ─ its claim is committed ─► acquiring ─ a quorum grants ───► active ─ hands over ─► leaving
//!    ▲                                    │ no grants                    │ no renewal            │ stopped and flushed
//!    └────────────────────────────────────┴──────────────────────────────┴───────────────────────┘
//! ```
//!
//! A holder releases the lease only after its demotion. If that is [stuck](Activity::Stuck), the holder stops renewing,
//! so that its successor fences it. Without a fence, it keeps renewing, so that no successor is promoted.
//!
//! Call [`Instance::handle_response`] for each response. Then call [`Instance::update`], follow [`Instance::duty`], and
//! send the result of [`Instance::poll`] to all voters.
//!
//! An instance's own agent may be cut off from the leader, and never learn of a new token. So the instance claims only
//! while a quorum has the newest record, and withdraws a claim that no quorum has seen after a second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::history::Position;
use super::message::{Renewal, Response};
use super::record::{Change, CopyId, Force, Holder, Step, Successor};
use super::recovery::{Condition, Copies, FileState, recoverable};
use super::token::Token;
use super::view::View;

/// Time between requests while the instance waits for a commit, or for its first grants.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Longest time between requests.
const INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The shares of the lease after which its [`Deadlines`] are due.
const STOP_PERCENT: u32 = 65;
const KILL_PERCENT: u32 = 80;
const END_PERCENT: u32 = 90;

/// A claim that gets no quorum for this many of the longest leases is given up.
const ACQUIRE_LEASES: u32 = 3;

/// A claim of which no quorum has learnt for this long is given up.
const UNKNOWN_CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// A standby accepts an older view if no voter has confirmed its own for this long, as after a restore from a backup.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// A holder whose node is not up hands over after this time. A node that has booted is down or syncing for a while, and
/// its peer may count as up only because the cluster has not yet noticed the peer's boot.
const BOOT_TIME: Duration = Duration::from_secs(15);

/// What the application does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Activity {
    /// It does not run, or it stands by.
    #[default]
    Idle,
    /// It is being promoted or stopped.
    Changing,
    /// It serves.
    Serving,
    /// The hook `demote` runs or is due. The host may still have what the hook `promote` gave it.
    Demoting,
    /// The hook `demote` has failed, and is retried. The application has ended.
    Stuck,
}

/// A standby that has all changes, and whose acknowledgements the holder waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Follower {
    pub copy: CopyId,
    /// Whether its application could be promoted.
    pub is_eligible: bool,
}

/// What the supervisor knows about its own host.
#[derive(Clone, Debug, Default)]
pub struct Local {
    pub copy: CopyId,
    /// Its replicated directory, if it has one.
    pub files: Option<FileState>,
    /// Whether its checkpoints have been part of a group. A new record cannot tell whether they are the newest.
    pub is_used: bool,
    /// Whether its disk and its application work.
    pub is_eligible: bool,
    /// Whether the supervisor is about to end.
    pub is_ending: bool,
    /// What its application does.
    pub activity: Activity,
    /// Whether the next holder fences a host that has not released the lease.
    pub has_fence: bool,
    /// On the holder: its followers.
    pub followers: BTreeMap<NodeId, Follower>,
    /// On the holder, while it leaves: whether they have acknowledged its last change.
    pub is_flushed: bool,
}

impl Local {
    /// Returns whether its files, if it has any, are consistent and undamaged.
    pub fn is_consistent(&self) -> bool {
        self.files.is_none_or(|files| files.condition == Condition::Consistent)
    }

    /// Returns whether its disk has the generation of a fencing token. Until then, the application must not be
    /// promoted.
    pub fn has_begun(&self, token: Token) -> bool {
        self.files.is_none_or(|files| files.position.is_some_and(|position| position.token == token))
    }
}

/// What the supervisor must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Stand by. An application that is still active must stop by the [`Deadlines`].
    StandBy,
    /// Be active.
    Serve(Token),
    /// Stop the application, and flush its changes. The lease goes on.
    Leave(Token),
}

/// When a lease ends without a further renewal. They count from the sending of the last one that a quorum has granted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deadlines {
    /// After 65 % of the lease, writes fail and the application is asked to stop.
    pub stop: Time,
    /// After 80 %, it is killed.
    pub kill: Time,
    /// After 90 %, the kernel kills a supervisor that has not done that.
    pub end: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// It does not hold the lease. The time is when it first found the lease free.
    Standby(Option<Time>),
    /// Its claim is committed, and it has been waiting for grants since this time.
    Acquiring(Time),
    Active,
    /// It hands over, to this successor if there is one.
    Leaving(Option<NodeId>),
}

/// A voter's last response.
#[derive(Clone, Copy, Debug)]
struct LastResponse {
    at: Time,
    /// The revision of its record, if it grants leases.
    revision: Option<u64>,
    /// The fencing token whose holder has timed out at this voter.
    unreachable: Option<Token>,
}

/// The state of one instance.
#[derive(Debug)]
pub struct Instance {
    me: Holder,
    phase: Phase,
    /// The newest view, its log index, and when a voter last had it.
    view: Option<View>,
    view_index: u64,
    view_confirmed_at: Time,
    responses: BTreeMap<NodeId, LastResponse>,
    /// The copies of the other instances, and the revision at which they were reported.
    copies: Copies,
    copies_revision: u64,
    /// The last grant of each voter, for the present claim.
    grants: BTreeMap<NodeId, Renewal>,
    deadlines: Deadlines,
    /// The claim that it has last given up, and its successor.
    retired: Option<(Holder, Option<NodeId>)>,
    /// The copies that it has proposed as in sync, and at which revision. They may still be committed.
    proposed: BTreeSet<NodeId>,
    proposed_revision: u64,
    /// When it last sent a request, and the change in it.
    sent_at: Time,
    sent_change: Option<Change>,
    /// Since when it has been active on a node that is only a last resort.
    last_resort_since: Option<Time>,
}

impl Instance {
    /// Creates the instance of a node. `random` must differ with each start.
    pub fn new(node: NodeId, random: u64) -> Self {
        Self {
            me: Holder { node, claim: random },
            phase: Phase::Standby(None),
            view: None,
            view_index: 0,
            view_confirmed_at: Time::ZERO,
            responses: BTreeMap::new(),
            copies: Copies::new(),
            copies_revision: 0,
            grants: BTreeMap::new(),
            deadlines: Deadlines::default(),
            retired: None,
            proposed: BTreeSet::new(),
            proposed_revision: 0,
            sent_at: Time::ZERO,
            sent_change: None,
            last_resort_since: None,
        }
    }

    /// Returns the newest view of its group.
    pub fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    /// Returns what the supervisor must do.
    pub fn duty(&self) -> Duty {
        match (self.phase, self.held_view()) {
            (Phase::Active, Some(view)) => Duty::Serve(view.record.token),
            (Phase::Leaving(_), Some(view)) => Duty::Leave(view.record.token),
            _ => Duty::StandBy,
        }
    }

    /// Returns whether the record names it as the holder, also by a claim that it has given up.
    pub fn is_named(&self) -> bool {
        let holder = self.view.as_ref().and_then(|view| view.record.holder);
        holder.is_some_and(|holder| holder == self.me || self.retired.is_some_and(|(retired, _)| holder == retired))
    }

    /// Returns whether it keeps all instances from being promoted, since its host is not demoted and cannot be fenced.
    /// Its lease may have ended, or be that of an earlier supervisor.
    pub fn blocks_promotions(&self, local: &Local) -> bool {
        let holder = self.view.as_ref().and_then(|view| view.record.holder_node());
        matches!(local.activity, Activity::Demoting | Activity::Stuck)
            && !local.has_fence
            && holder == Some(self.me.node)
    }

    /// Returns when its present or last lease ends.
    pub fn deadlines(&self) -> Deadlines {
        self.deadlines
    }

    /// Returns whether the committed record names a node as in sync, or still might. The holder must wait for it then.
    pub fn may_be_in_sync(&self, node: NodeId) -> bool {
        let Some(View { record, .. }) = &self.view else { return true };
        let is_proposed = self.proposed_revision == record.revision && self.proposed.contains(&node);
        record.in_sync.contains_key(&node) || is_proposed
    }

    /// Returns whether a quorum of the voters responds.
    pub fn has_quorum(&self, now: Time) -> bool {
        self.is_quorum(now, |_| true)
    }

    /// Returns when the next request is due.
    pub fn next_request_at(&self) -> Time {
        let is_waiting = self.sent_change.is_some() || matches!(self.phase, Phase::Acquiring(_));
        let interval = self.view.as_ref().map_or(INTERVAL_MAX, |view| INTERVAL_MAX.min(view.lease / 10));
        self.sent_at + if is_waiting { INTERVAL_MIN } else { interval }
    }

    /// Handles a voter's response.
    pub fn handle_response(&mut self, from: NodeId, response: Response, now: Time) {
        let Response { index, view, grant, is_holder_unreachable, is_current, copies } = response;
        let reported_at = view.as_ref().map(|view| view.record.revision);
        let unreachable = view.as_ref().filter(|_| is_holder_unreachable).map(|view| view.record.token);
        let revision = view.as_ref().filter(|_| is_current).map(|view| view.record.revision);
        self.responses.insert(from, LastResponse { at: now, revision, unreachable });
        let voters = view.as_ref().map(|view| view.voters.clone());

        // A voter that lags must not roll the view back. Only a standby accepts that, as after a restore from a backup.
        let may_roll_back = matches!(self.phase, Phase::Standby(_)) && now - self.view_confirmed_at >= FORGET_AFTER;
        if index >= self.view_index || may_roll_back {
            self.view = view;
            self.view_index = index;
            self.view_confirmed_at = now;
        }
        self.note_copies(reported_at, copies);

        let Some((grant, view)) = grant.zip(self.held_view()) else { return };
        // A voter delays first grants after a change of the voters. That helps only if it knows of the change.
        let counts = grant.is_established || voters.is_some_and(|voters| voters.keys().eq(view.voters.keys()));
        // A reordered response must not replace a later grant.
        let is_newer = self.grants.get(&from).is_none_or(|last| last.sent_at_ns < grant.sent_at_ns);
        if grant.token == view.record.token && counts && is_newer {
            self.grants.insert(from, grant);
        }
    }

    fn note_copies(&mut self, reported_at: Option<u64>, copies: Copies) {
        let revision = self.view.as_ref().map_or(0, |view| view.record.revision);
        if self.copies_revision != revision {
            self.copies.clear();
            self.copies_revision = revision;
        }
        if reported_at == Some(revision) {
            self.copies.extend(copies);
        }
    }

    /// Changes its phase, by the responses so far.
    pub fn update(&mut self, local: &Local, now: Time) {
        let is_holder = self.held_view().is_some();
        let is_established = matches!(self.phase, Phase::Active | Phase::Leaving(_));
        // Check this before the deadlines are extended: a late grant must not revive an expired lease.
        if is_established && (!is_holder || now >= self.deadlines.stop) {
            return self.retire(None);
        }
        self.extend_deadlines();
        let is_last_resort =
            is_established && self.held_view().is_some_and(|view| view.hosts[&self.me.node].is_last_resort);
        self.last_resort_since = is_last_resort.then(|| self.last_resort_since.unwrap_or(now));
        match self.phase {
            Phase::Standby(_) if is_holder => self.phase = Phase::Acquiring(now),
            Phase::Standby(since) => self.phase = Phase::Standby(self.is_free(now).then(|| since.unwrap_or(now))),
            Phase::Acquiring(since) => {
                let timeout = match &self.view {
                    Some(view) if self.could_be_granted(now) => view.record.longest_lease() * ACQUIRE_LEASES,
                    _ => UNKNOWN_CLAIM_TIMEOUT,
                };
                if !is_holder || !local.is_eligible || local.is_ending || now - since >= timeout {
                    self.retire(None);
                } else if self.granted_until(STOP_PERCENT) > now {
                    self.phase = Phase::Active;
                }
            }
            // A failed holder that has not stored its generation cannot sync a standby, so it could never hand over.
            Phase::Active
                if !local.is_eligible && !self.held_view().is_some_and(|it| local.has_begun(it.record.token)) =>
            {
                self.retire(None);
            }
            Phase::Active => self.phase = self.handover(local, now).map_or(Phase::Active, Phase::Leaving),
            Phase::Leaving(successor) => {
                let will_be_fenced = local.activity == Activity::Stuck && local.has_fence;
                if (local.activity == Activity::Idle || will_be_fenced) && local.is_flushed {
                    self.retire(successor);
                }
            }
        }
    }

    /// Returns the renewal and the change of the next request, if one is due.
    pub fn poll(&mut self, local: &Local, now: Time) -> Option<(Option<Renewal>, Option<Change>)> {
        // An isolated node must not make its agent start elections.
        let view = self.view.as_ref().filter(|_| self.has_quorum(now));
        let change =
            view.and_then(|view| Some(Change { revision: view.record.revision, step: self.step(view, local, now)? }));
        if now < self.next_request_at() && change == self.sent_change {
            return None;
        }
        if let Some(Change { revision, step: Step::Update { in_sync, .. } }) = &change {
            if self.proposed_revision != *revision {
                self.proposed.clear();
                self.proposed_revision = *revision;
            }
            self.proposed.extend(in_sync.keys());
        }
        self.sent_at = now;
        self.sent_change.clone_from(&change);
        let is_established = self.duty() != Duty::StandBy;
        // Without a fence, a host that is not demoted keeps renewing: promoting another one would cause split brain.
        let renewed = if self.blocks_promotions(local) { self.view.as_ref() } else { self.held_view() };
        let sent_at_ns = now.as_nanos();
        let renewal =
            renewed.map(|view| Renewal { token: view.record.token, lease: view.lease, sent_at_ns, is_established });
        Some((renewal, change))
    }

    /// Returns the view if it names this instance's present claim.
    fn held_view(&self) -> Option<&View> {
        self.view.as_ref().filter(|view| view.record.holder == Some(self.me) && view.hosts.contains_key(&self.me.node))
    }

    fn retire(&mut self, successor: Option<NodeId>) {
        self.retired = Some((self.me, successor));
        // The record may still name the old claim. With the same number, this instance would acquire that lease again.
        self.me.claim = self.me.claim.wrapping_add(1);
        self.phase = Phase::Standby(None);
        self.grants.clear();
    }

    /// Returns until when a quorum has granted this share of the lease.
    fn granted_until(&self, percent: u32) -> Time {
        let Some(View { voters, .. }) = &self.view else { return Time::ZERO };
        let grants = voters.keys().filter_map(|voter| self.grants.get(voter));
        let mut times: Vec<Time> =
            grants.map(|it| Time::from_nanos(it.sent_at_ns) + it.lease * percent / 100).collect();
        times.sort_unstable();
        times.into_iter().nth_back(voters.len() / 2).unwrap_or_default()
    }

    fn extend_deadlines(&mut self) {
        self.deadlines = Deadlines {
            stop: self.deadlines.stop.max(self.granted_until(STOP_PERCENT)),
            kill: self.deadlines.kill.max(self.granted_until(KILL_PERCENT)),
            end: self.deadlines.end.max(self.granted_until(END_PERCENT)),
        };
    }

    /// Returns whether a quorum of the voters has just sent a response for which `condition` holds.
    fn is_quorum(&self, now: Time, condition: impl Fn(&LastResponse) -> bool) -> bool {
        let Some(View { voters, lease, .. }) = &self.view else { return false };
        let responses = voters.keys().filter_map(|voter| self.responses.get(voter));
        responses.filter(|response| now - response.at < *lease / 2 && condition(response)).count() * 2 > voters.len()
    }

    /// Returns whether a quorum could grant it a lease: these voters have the newest record. An agent that is
    /// partitioned from the leader responds too, but never learns of a new token.
    fn could_be_granted(&self, now: Time) -> bool {
        let Some(View { record, .. }) = &self.view else { return false };
        self.is_quorum(now, |response| response.revision >= Some(record.revision))
    }

    /// Returns whether it may claim the lease. A claim that nobody grants would only keep the other instances waiting.
    fn is_free(&self, now: Time) -> bool {
        let Some(View { record, .. }) = &self.view else { return false };
        let is_over =
            record.holder.is_none() || self.is_quorum(now, |response| response.unreachable == Some(record.token));
        is_over && self.could_be_granted(now)
    }

    /// Returns the successor, perhaps none, if the holder should leave.
    fn handover(&self, local: &Local, now: Time) -> Option<Option<NodeId>> {
        let View { record, hosts, .. } = self.view.as_ref()?;
        let can_serve = |node: &NodeId| {
            local.followers.get(node).is_some_and(|it| it.is_eligible && record.in_sync.get(node) == Some(&it.copy))
        };
        let best = hosts.iter().filter(|(node, _)| can_serve(node)).min_by_key(|(_, host)| host.is_last_resort);
        let is_last_resort = hosts.get(&self.me.node).is_none_or(|host| host.is_draining)
            || self.last_resort_since.is_some_and(|since| now - since >= BOOT_TIME);
        let is_failing = !local.is_eligible || !local.is_consistent();
        match (record.successor, best) {
            (Some(Successor { node, force }), _)
                if node != self.me.node && (force != Force::None || can_serve(&node)) =>
            {
                Some(Some(node))
            }
            (_, Some((node, host))) if is_failing || local.is_ending || (is_last_resort && !host.is_last_resort) => {
                Some(Some(*node))
            }
            _ => local.is_ending.then_some(None),
        }
    }

    /// Returns the change of the record to propose now, if any.
    fn step(&self, view: &View, local: &Local, now: Time) -> Option<Step> {
        let is_named_as_serving = view.record.is_serving && view.record.holder_node() == Some(self.me.node);
        match self.phase {
            _ if local.activity == Activity::Stuck && is_named_as_serving => Some(Step::Withdraw),
            // A release before the demotion has ended would let the successor start beside this application.
            Phase::Standby(_) if local.activity != Activity::Idle => None,
            Phase::Standby(free_since) => match self.retired {
                Some((retired, successor)) if view.record.holder == Some(retired) => Some(Step::Release { successor }),
                _ => self.takeover_step(view, local, now - free_since?),
            },
            Phase::Acquiring(_) => None,
            Phase::Active if view.record.successor.is_some() && self.handover(local, now).is_none() => {
                Some(Step::Decline)
            }
            Phase::Active => self.update_step(view, local, local.activity == Activity::Serving),
            Phase::Leaving(_) => self.update_step(view, local, view.record.is_serving),
        }
    }

    /// Returns a standby's step for a lease that has been free for a time: it claims the lease once its delay is over.
    /// If it cannot take over, it only expires the unreachable holder.
    fn takeover_step(&self, view: &View, local: &Local, free_for: Duration) -> Option<Step> {
        match (self.claim(view, local), self.claim_delay(view, local)) {
            (Some(claim), Some(delay)) => (free_for >= delay).then_some(claim),
            _ => (view.record.holder.is_some() && free_for >= view.lease).then_some(Step::Expire),
        }
    }

    /// Returns the step that makes it the holder. `None` if its copy must not be promoted.
    fn claim(&self, view: &View, local: &Local) -> Option<Step> {
        let record = &view.record;
        let Holder { node: me, claim } = self.me;
        let copy = local.copy;
        let Some(files) = local.files else {
            let is_unknown = record.in_sync.is_empty() && local.is_used && copy != CopyId::NONE;
            let has_data = (record.is_in_sync(me, copy) && !is_unknown) || record.force(me) != Force::None;
            return has_data.then_some(Step::Claim { claim, copy });
        };

        let is_in_sync = record.in_sync.get(&me) == Some(&copy);
        let force = record.force(me);
        let may_claim = match files.condition {
            Condition::Consistent => is_in_sync || force != Force::None,
            // One bad block must not stop a group that has no better copy.
            Condition::Damaged => (is_in_sync && record.in_sync.len() == 1) || force == Force::Damaged,
            Condition::Inconsistent => force == Force::Damaged,
        };
        if may_claim {
            return Some(Step::Claim { claim, copy });
        }

        let mut copies = self.copies.clone();
        copies.insert(me, (copy, files));
        let is_recoverable = recoverable(view, &copies).is_ok_and(|nodes| nodes.contains(&me));
        is_recoverable.then_some(Step::Recover { claim, copy, floor: files.position })
    }

    /// Returns how long a free lease is left to better instances. `None` if this one cannot serve.
    fn claim_delay(&self, view: &View, local: &Local) -> Option<Duration> {
        let View { record, hosts, lease, .. } = view;
        let me = self.me.node;
        let host = hosts.get(&me).filter(|_| local.is_eligible && !local.is_ending)?;
        if record.successor.is_some_and(|successor| successor.node == me) {
            return Some(Duration::ZERO);
        }
        // Instances claim one after the other. Their agents would otherwise split the votes of an election.
        let is_rival = |node: &NodeId| record.in_sync.contains_key(node) && record.holder_node() != Some(*node);
        let rank = hosts.range(..me).filter(|(node, host)| is_rival(node) && !host.is_last_resort).count() as u32;
        // It also leaves one lease to a named successor, and two leases to all others if it is a last resort.
        let extra_leases = u32::from(record.successor.is_some()) + 2 * u32::from(host.is_last_resort);
        Some(*lease * rank / 2 + *lease * extra_leases)
    }

    fn update_step(&self, view: &View, local: &Local, is_serving: bool) -> Option<Step> {
        if !local.has_begun(view.record.token) {
            return None;
        }
        let followers = local.followers.iter().map(|(node, follower)| (*node, follower.copy));
        let in_sync: BTreeMap<NodeId, CopyId> = followers.chain([(self.me.node, local.copy)]).collect();
        // Only a new revision shows that an earlier proposal will not be committed any more.
        let is_settled = self.proposed_revision != view.record.revision || self.proposed.iter().eq(in_sync.keys());
        let is_committed = is_serving == view.record.is_serving && in_sync == view.record.in_sync;
        // A follower has this generation, but perhaps not yet its last sync.
        let position = local.files.and_then(|files| files.position);
        let floor = if in_sync.len() == 1 { position } else { position.map(|it| Position { syncs: 0, ..it }) };
        (!is_committed || !is_settled).then_some(Step::Update { is_serving, in_sync, floor })
    }
}
