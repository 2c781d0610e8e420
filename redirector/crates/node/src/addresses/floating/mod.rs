//! Decides whether this node holds one group of floating VIPs. It uses no clock, socket or map.
//!
//! Two nodes without a witness have no quorum, so the network segment decides. In each round, each node that could hold
//! the VIP group sends an ARP probe for it. The holder's XDP answers. Ranks turn into waiting times, as in VRRP (RFC
//! 9568):
//!
//! | this node | counts rounds | and then |
//! |---|---|---|
//! | does not hold it | without a response | takes it; each better node that is alive adds two rounds |
//! | holds it | in which another host answers | releases it; each worse node adds two rounds |
//!
//! *Better* and *worse* nodes are before and after this one in the group's list. A node takes nothing while another one
//! answers, unless the group has `preempt`. A holder without an agent is first
//! [evicted](redirector_ebpf::tables::held_vip): a frame tells its XDP to stop answering.
//!
//! In a split brain, a holder that has just been without a quorum yields first, and otherwise the worse one. The
//! remaining one announces again. With `preempt`, the better node starts such a conflict on purpose.
//!
//! Evictions are sent each second, and take effect once the holder's agent has been inactive for 5 s. Only the holder's
//! host has the addresses, so programs on other nodes reach it as any client does.

pub(super) mod groups;
pub mod last_resort;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

use redirector_config::{Advertise, Config, VipConfig};
use redirector_types::node::NodeId;
use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::liveness::{ClusterLiveness, Eligibility};

/// Floating VIPs that move together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingGroup {
    /// The VIPs. The others follow the first one.
    pub vips: Vec<IpAddr>,
    /// The nodes that may hold them, the preferred one first.
    pub nodes: Vec<NodeId>,
    /// Whether a better node takes them back.
    pub preempt: bool,
}

impl FloatingGroup {
    /// Returns the groups of a configuration.
    pub fn of(config: &Config) -> Vec<Self> {
        let groups = floating_vips(config).filter(|vip| vip.follows.is_none()).map(|first| {
            let followers = floating_vips(config).filter(|vip| vip.follows == Some(first.address));
            let listed = first.node_ids(config);
            Self {
                vips: std::iter::once(first).chain(followers).map(|vip| vip.address.address()).collect(),
                nodes: if listed.is_empty() { config.node_ids() } else { listed },
                preempt: first.preempt,
            }
        });
        groups.collect()
    }
}

/// Returns the VIPs with `advertise = "floating"`.
pub fn floating_vips(config: &Config) -> impl Iterator<Item = &VipConfig> {
    config.vips.iter().filter(|vip| vip.advertise == Advertise::Floating)
}

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_millis(100);
/// The same while the group probably has no holder: a node has just failed, or the group moves here.
const SHORT_INTERVAL: Duration = Duration::from_millis(10);
/// Unanswered rounds after which the best node takes the group.
const MISSES: usize = 3;
/// Probes in a round that follows an unanswered one. With single probes, a standby whose link has just begun to lose
/// frames would take the group from a healthy holder.
const RETRY_PROBES: usize = 10;
/// Rounds between two ranks. The rounds of two nodes are up to one apart.
const ROUNDS_PER_RANK: usize = 2;
/// Further rounds for which a node leaves the group to another one: to the target of a move, or to a better node whose
/// first local check may still run. That check starts within a second.
const GRACE_ROUNDS: usize = 15;
/// Unanswered rounds after which a node with a lossy link takes the group. Loss alone does not cause so many.
const LOSSY_MISSES: usize = 40;
/// Further unanswered rounds that a takeover needs while the segment loses probes.
const MISSES_AFTER_LOSS: usize = 6;
/// How long [`MISSES_AFTER_LOSS`] applies after a lost probe.
const LOSS_TIME: Duration = Duration::from_secs(2);
/// How long the target of a move has priority over the other nodes.
const MOVE_TIME: Duration = Duration::from_secs(3);
/// How long a node must be ready before it preempts.
const PREEMPT_DELAY: Duration = Duration::from_secs(1);
/// For this long after it has seen no quorum, a node is the first to yield in a conflict: it was probably the isolated
/// one.
const YIELD_FIRST_TIME: Duration = Duration::from_secs(3);
/// Time between two evictions. The holder's XDP ignores those that come too early.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// Whether this host can serve a group, by its local checks and its interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostEligibility {
    /// All checks pass, and all interfaces have a carrier.
    Eligible,
    /// A check has no result yet. The node keeps what it holds, and takes nothing.
    Pending,
    /// A check fails, or an interface has no carrier.
    Ineligible,
}

/// What a node knows at one step.
#[derive(Clone, Copy)]
pub struct Situation<'a> {
    pub me: NodeId,
    /// The VIP group to decide about.
    pub group: &'a FloatingGroup,
    /// The liveness of its peers.
    pub view: &'a ClusterLiveness,
    /// Whether this host can serve the group.
    pub host_eligibility: HostEligibility,
}

impl Situation<'_> {
    fn others(&self) -> impl Iterator<Item = NodeId> {
        self.group.nodes.iter().copied().filter(|node| *node != self.me)
    }

    fn better(&self) -> impl Iterator<Item = NodeId> {
        self.group.nodes.iter().copied().take_while(|node| *node != self.me)
    }

    /// Returns the number of nodes that take the group before this one. A draining node comes last.
    fn nodes_ahead(&self) -> usize {
        match self.view.eligibility {
            Eligibility::Ready => self.better().filter(|node| self.view.can_take_over(*node)).count(),
            _ => self.others().filter(|node| self.view.can_take_over(*node)).count() + self.better().count(),
        }
    }

    /// Returns whether most members are alive. Late agents count too: they do not show that this node is isolated.
    fn hears_quorum(&self) -> bool {
        let members = &self.view.members;
        members.iter().filter(|node| self.view.alive.is_alive(node.0)).count() * 2 > members.len()
    }

    /// Returns whether this node must not even keep the group.
    fn is_barred(&self) -> bool {
        let is_listed = self.group.nodes.contains(&self.me);
        !is_listed
            || self.host_eligibility == HostEligibility::Ineligible
            || self.view.eligibility == Eligibility::Draining
    }

    fn may_take(&self) -> bool {
        !self.is_barred()
            && self.host_eligibility == HostEligibility::Eligible
            && self.view.eligibility != Eligibility::Ineligible
    }
}

/// The frames to send after a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Frames {
    /// How many times to ask the segment who holds the group.
    pub probes: usize,
    /// Whether another host has stopped answering. Clients may still have its address.
    pub needs_announcement: bool,
    /// Whether to ask nodes without an agent to stop answering for the group.
    pub needs_eviction: bool,
}

/// The state of one group on this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupStateMachine {
    is_held: bool,
    /// When the next round starts.
    due: Time,
    /// Whether the last round has sent a probe.
    is_probing: bool,
    /// Whether another host has claimed the group since the last round.
    is_answered: bool,
    /// Rounds in a row without a response, while this node could take the group.
    misses: usize,
    /// Rounds in a row with a response, while this node holds the group.
    conflicts: usize,
    has_seen_holder: bool,
    /// Number of the group's other nodes that were alive in the last view.
    alive: usize,
    fast_rounds_until: Time,
    yields_first_until: Time,
    eviction_due: Time,
    /// Until when the last lost probe counts.
    loss_until: Time,
    /// The target of a move, and until when it counts.
    moving_to: Option<(NodeId, Time)>,
    /// Whether this node has left the group to the others during its present drain.
    has_yielded: bool,
    ready_since: Option<Time>,
    /// Whether this node has had its chance to preempt since it is ready. It gets only one, or two nodes could take turns.
    has_preempted: bool,
}

impl GroupStateMachine {
    /// Creates a state machine whose first round is due at once.
    pub(crate) fn new(is_held: bool, now: Time) -> Self {
        Self { is_held, due: now, has_seen_holder: is_held, ..Self::default() }
    }

    /// Returns whether this node holds the group.
    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Returns when the next round is due.
    pub(crate) fn due(&self) -> Time {
        self.due
    }

    /// Notes that another host has answered for the group, or has announced it.
    pub(crate) fn handle_response(&mut self) {
        self.is_answered = true;
        self.has_seen_holder = true;
    }

    /// Notes that the probe of this round was not sent. So the missing response means nothing.
    pub(crate) fn handle_unsent_probe(&mut self) {
        self.is_probing = false;
    }

    /// Notes that the order of the nodes has changed. A node may preempt again.
    pub(crate) fn handle_new_order(&mut self) {
        self.has_preempted = false;
    }

    /// Speeds up the rounds if a node has failed and this node is next in rank. The others keep their pace, so the
    /// order holds.
    pub(crate) fn handle_view(&mut self, situation: Situation<'_>, now: Time) {
        let alive = situation.others().filter(|node| situation.view.alive.is_alive(node.0)).count();
        let has_lost_node = alive < self.alive;
        self.alive = alive;
        if has_lost_node && !self.is_held && situation.nodes_ahead() == 0 {
            self.expedite(now, INTERVAL);
        }
    }

    /// Follows an operator's move: the holder releases, and the target takes the group as soon as no node answers.
    pub(crate) fn handle_move(&mut self, me: NodeId, target: NodeId, now: Time) {
        self.moving_to = Some((target, now + MOVE_TIME));
        self.has_preempted = true;
        if target != me {
            self.release();
        } else if !self.is_held {
            self.expedite(now, MOVE_TIME);
        }
    }

    /// Notes that XDP no longer answers for the group, since the agent was inactive. The other nodes come first.
    pub(crate) fn handle_eviction(&mut self, now: Time) {
        self.release();
        self.moving_to = Some((NodeId::NONE, now + MOVE_TIME));
        self.ready_since = None;
        self.has_preempted = false;
    }

    /// Runs a round. The caller must have passed on all responses that arrived before `now`.
    pub(crate) fn run_round(&mut self, situation: Situation<'_>, now: Time) -> Frames {
        let is_answered = std::mem::take(&mut self.is_answered);
        let is_unclaimed = self.is_probing && !is_answered;
        if !situation.hears_quorum() {
            self.yields_first_until = now + YIELD_FIRST_TIME;
        }
        let needs_announcement = self.is_held && is_unclaimed && self.conflicts > 0;
        self.conflicts = if self.is_held && is_answered { self.conflicts + 1 } else { 0 };
        // A response after a few misses shows that the holder is alive, and that the segment loses probes.
        if is_answered && (1..MISSES).contains(&self.misses) {
            self.loss_until = now + LOSS_TIME;
        }
        self.misses = if !self.is_held && is_unclaimed && situation.may_take() { self.misses + 1 } else { 0 };

        let must_yield = self.must_yield(situation);
        let may_preempt = self.may_preempt(situation, now);
        if self.is_held {
            if situation.is_barred() || must_yield || self.conflicts >= self.rounds_before_release(situation, now) {
                self.release();
            }
        } else if may_preempt {
            self.take();
            self.yields_first_until = Time::ZERO;
        } else if self.misses >= self.needed_misses(situation, now) {
            self.take();
        }

        self.is_probing = self.is_held || situation.may_take();
        self.due = now + if now < self.fast_rounds_until { SHORT_INTERVAL } else { INTERVAL };
        let needs_eviction = self.must_evict(situation, now);
        // The kernel of an evicted holder still has the VIPs. Its own ARP requests may draw clients back.
        let needs_announcement = self.is_held && (needs_announcement || needs_eviction);
        let probes = if self.misses > 0 && self.has_seen_holder && !self.is_held {
            RETRY_PROBES
        } else {
            usize::from(self.is_probing)
        };
        Frames { probes, needs_announcement, needs_eviction }
    }

    /// Returns true once per interval while a peer has no agent, if this node can serve in its place.
    fn must_evict(&mut self, situation: Situation<'_>, now: Time) -> bool {
        let view = situation.view;
        let can_serve = self.is_held || (situation.may_take() && view.eligibility == Eligibility::Ready);
        // Any member counts: a holder may have been removed from the group's list after its agent stopped.
        let lacks_agent = view.lacks_an_agent();
        if !can_serve || !lacks_agent || now < self.eviction_due {
            return false;
        }
        self.eviction_due = now + EVICTION_INTERVAL;
        true
    }

    fn take(&mut self) {
        self.is_held = true;
        self.has_seen_holder = true;
        self.fast_rounds_until = Time::ZERO;
    }

    fn release(&mut self) {
        // Ignore the last probe: it was unanswered only because this node was the holder.
        self.is_held = false;
        self.is_probing = false;
        self.conflicts = 0;
    }

    fn expedite(&mut self, now: Time, time: Duration) {
        self.fast_rounds_until = self.fast_rounds_until.max(now + time);
        self.due = self.due.min(now + SHORT_INTERVAL);
    }

    /// Returns after how many unanswered rounds this node takes the group.
    fn needed_misses(&self, situation: Situation<'_>, now: Time) -> usize {
        let by_rank = MISSES + ROUNDS_PER_RANK * situation.nodes_ahead();
        let may_have_yielded = situation.others().any(|node| situation.view.ineligible.contains(node.0));
        match self.moving_to.filter(|(_, until)| now < *until) {
            Some((target, _)) if target == situation.me => MISSES,
            _ if situation.view.eligibility == Eligibility::Lossy => LOSSY_MISSES,
            Some(_) => by_rank + GRACE_ROUNDS,
            None if !self.has_seen_holder && by_rank > MISSES => by_rank + GRACE_ROUNDS,
            None if now < self.loss_until && !may_have_yielded => by_rank + MISSES_AFTER_LOSS,
            None => by_rank,
        }
    }

    /// Returns after how many rounds of split brain this node releases the group. The best holder waits longest.
    fn rounds_before_release(&self, situation: Situation<'_>, now: Time) -> usize {
        let all = situation.group.nodes.len();
        let worse = situation.others().count() - situation.better().count();
        let priority = match situation.view.eligibility {
            Eligibility::Ineligible | Eligibility::Lossy => 0,
            _ if now < self.yields_first_until => 1 + worse,
            _ => 1 + worse + all,
        };
        ROUNDS_PER_RANK * (1 + priority)
    }

    /// Returns true once per drain, when another node could take the group. If none does, this node takes it back.
    fn must_yield(&mut self, situation: Situation<'_>) -> bool {
        let view = situation.view;
        let has_successor = situation.others().any(|node| match view.eligibility {
            Eligibility::LastResort => view.can_take_over(node),
            // This node may suspect all its peers for as long as it loses frames.
            Eligibility::Lossy => view.peers.contains_key(&node) && !view.ineligible.contains(node.0),
            Eligibility::Ready | Eligibility::Draining | Eligibility::Ineligible => false,
        });
        // A node that takes the group only because no peer could must yield again when one is back.
        if view.eligibility == Eligibility::Ready || !(has_successor || self.is_held) {
            self.has_yielded = false;
        }
        has_successor && !std::mem::replace(&mut self.has_yielded, true)
    }

    /// Returns true once after this node has become ready, if it is the best one that is alive.
    fn may_preempt(&mut self, situation: Situation<'_>, now: Time) -> bool {
        let view = situation.view;
        if !situation.may_take() || view.eligibility != Eligibility::Ready {
            self.ready_since = None;
            self.has_preempted = false;
            return false;
        }
        let is_steady = now - *self.ready_since.get_or_insert(now) >= PREEMPT_DELAY;
        // A holder without an agent would not notice the conflict.
        let all_can_yield = !situation.others().any(|node| view.without_agent.contains(node.0));
        if !situation.group.preempt || !is_steady || !all_can_yield || !situation.hears_quorum() {
            return false;
        }
        // Use the peers that are heard, since a better peer that has just returned does not count as alive yet.
        let has_better_peer =
            situation.better().any(|node| view.peers.contains_key(&node) && !view.ineligible.contains(node.0));
        !std::mem::replace(&mut self.has_preempted, true) && !has_better_peer
    }
}
