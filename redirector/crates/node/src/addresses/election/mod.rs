//! Elects the holder of each VIP: the node that answers ARP and ND for it. This state machine has no I/O. Its inputs
//! are views of the cluster, responses to ARP or ND *probes*, and the time; its outputs are actions.
//!
//! The committed *plan* ranks the nodes for each VIP; those before this node are *better*. This node holds the VIP if
//! every better node is *out*: it reports that it holds no VIPs, or a quorum of the members suspects it. This node's
//! own view is one vote; the views in the peers' heartbeats are the others. Without a quorum in sight, all votes must
//! agree, and probes for the VIP must also time out.
//!
//! A node without an agent may still hold VIPs, but its view is frozen, and it can neither take nor announce one:
//!
//! - It has no vote.
//! - It is out if probes time out, or if another better node has failed.
//! - A lower-ranked peer that is cut off from it would wait for it, so that peer is treated in the same way.
//! - A draining node holds its VIPs while no other node can take them.
//! - Its replies to probes do not prove that clients have left a failed holder. So the successor of a failed node takes
//!   the VIP anyway, unless it has heard a peer announce it.
//!
//! | state | left when |
//! |---|---|
//! | off | this node becomes ready: a better node is not out → standby, else → probing |
//! | standby | every better node is out: by quorum → held; without a quorum in sight → probing |
//! | standby | the holder is alive but does not answer, see [`super::watch`] → temporary holder |
//! | probing | probes time out → held; another node answers → contested; a better node is back → standby |
//! | contested | hold-down is over → held; no quorum, now or at first → probing; a better node is back → standby |
//! | held | a better node is back, or this node drains → temporary holder |
//! | held | this node [cannot serve](super::stranded) the VIP, and a peer wants it → contested |
//! | temporary holder | after the hold-down, another node answers → standby or off; every better node is out again → held |
//! | any | this node is unhealthy → off |
//!
//! A *foreign host* is one outside the cluster. While it answers, a VIP that the cluster never held stays contested.
//!
//! So two nodes may hold a VIP for a moment. That does no harm, because every node serves it. A VIP is without a holder
//! at most for the detection time, plus the time for the probes.

mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use redirector_ebpf::tables::NodeSet;
use redirector_policy::vip_plan::HolderPlan;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

pub use self::rules::ShouldHold;
pub(super) use self::rules::has_quorum;
pub use self::rules::should_hold;
use self::rules::{has_new_failure, holder, is_first_only_without_agent, may_be_unannounced, watcher};
use super::liveness::{ClusterLiveness, Eligibility};

/// Number of probes that must time out before a VIP counts as free.
const PROBES: u8 = 3;

/// How long to wait for the response to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(10);

/// How long a better-ranked node must be back before it gets the VIP back.
const HOLD_DOWN: Duration = Duration::from_secs(1);

/// Without a quorum, a contested VIP is probed again after this time.
const CONTESTED_RETRY: Duration = PROBE_TIMEOUT.saturating_mul(10);

/// Factor on the number of probes if the holder is alive and only its agent is late. Probing repeats for as long as the
/// agent is late, so with few probes a little loss would soon move the VIPs.
const LIVE_HOLDER_FACTOR: u8 = 4;

/// Within this time, a running agent has noticed a failure and announced its new VIPs, or has been found late.
const TAKEOVER_TIME: Duration = Duration::from_secs(1);

/// Least average time between two probes for VIPs that foreign hosts hold. Switches drop more than 1,000 per second.
const FOREIGN_PROBE_INTERVAL: Duration = Duration::from_millis(2);

/// What the caller must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VipAction {
    /// Start to answer for the VIP.
    Hold(IpAddr),
    /// Stop answering for the VIP.
    Release(IpAddr),
    /// Ask the network segment whether another node answers for the VIP.
    Probe(IpAddr),
    /// Ask a holder without an agent to stop answering for the floating VIP.
    Evict(IpAddr),
    /// Announce the VIP now, and repeat it.
    Announce(IpAddr),
}

/// State of a VIP on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VipState {
    /// This node takes no VIPs.
    Off,
    /// A better node is not out.
    Standby,
    /// This node may have to hold the VIP.
    Probing {
        /// Number of probes left to send.
        left: u8,
        /// When the last probe that was sent times out.
        due: Time,
    },
    /// This node should hold the VIP, but another node still answers.
    Contested {
        /// Whether a quorum backed this node's claim when the other node answered.
        turn: ShouldHold,
        /// When to check again.
        due: Time,
    },
    /// This node holds the VIP.
    Held,
    /// This node holds the VIP until the node that should hold it answers.
    TemporaryHolder {
        /// Number of probes left to send.
        left: u8,
        /// When the next step is due.
        due: Time,
    },
}

impl VipState {
    /// Returns whether this node answers for the VIP.
    pub fn holds(self) -> bool {
        matches!(self, Self::Held | Self::TemporaryHolder { .. })
    }

    fn due(self) -> Option<Time> {
        match self {
            Self::Probing { due, .. } | Self::Contested { due, .. } | Self::TemporaryHolder { due, .. } => Some(due),
            _ => None,
        }
    }
}

/// An announcement in reply to another node's claim.
#[derive(Clone, Copy, Debug)]
struct Defence {
    /// The end of its hold-down, which limits the rate of such replies.
    until: Time,
    /// Whether another claim came during the hold-down. It needs a reply too, or neighbours would keep that node's MAC
    /// address even after it has released the VIP.
    must_repeat: bool,
    /// Whether a foreign host has made one of these claims. The reply to it needs no quorum.
    has_foreign_rival: bool,
}

/// State machine for all VIPs of a plan on one node.
#[derive(Debug, Default)]
pub(crate) struct VipStateMachine {
    me: NodeId,
    view: ClusterLiveness,
    vips: BTreeMap<IpAddr, (Vec<NodeId>, VipState)>,
    /// When a draining node releases its remaining VIPs.
    release_at: Option<Time>,
    /// VIPs that this node holds since their holder is alive but does not answer.
    without_successor: BTreeSet<IpAddr>,
    defended: BTreeMap<IpAddr, Defence>,
    /// VIPs that this node has held, or for which a peer has answered. No foreign host delays their failover.
    once_held: BTreeSet<IpAddr>,
    /// The other VIPs for which a foreign host has answered.
    foreign: BTreeSet<IpAddr>,
    /// VIPs that have entered the plan since the start.
    added: BTreeSet<IpAddr>,
    /// When a node last failed, or an agent returned after that. `None`: all agents have run for [`TAKEOVER_TIME`] since.
    takeover_since: Option<Time>,
    /// VIPs that a peer has announced since a node last failed.
    announced: BTreeSet<IpAddr>,
}

impl VipStateMachine {
    /// Creates a state machine without a view. VIPs in `held` stay held. The caller must release those that are not in
    /// the plan.
    pub(crate) fn new(me: NodeId, plan: &HolderPlan, held: &BTreeSet<IpAddr>) -> Self {
        let vips = plan.iter().map(|(vip, ranks)| {
            let state = if held.contains(vip) { VipState::Held } else { VipState::Off };
            (*vip, (ranks.clone(), state))
        });
        Self { me, vips: vips.collect(), once_held: held.clone(), ..Self::default() }
    }

    /// Returns the states of all VIPs.
    pub(crate) fn states(&self) -> impl Iterator<Item = (IpAddr, VipState)> + '_ {
        self.vips.iter().map(|(vip, (_, state))| (*vip, *state))
    }

    /// Applies a new view of the cluster.
    pub(crate) fn handle_view(&mut self, mut view: ClusterLiveness, now: Time) -> Vec<VipAction> {
        if view.eligibility == Eligibility::LastResort && !view.should_serve() {
            view.eligibility = Eligibility::Draining;
        }
        let old = std::mem::replace(&mut self.view, view);
        self.note_takeover(&old, now);
        let has_gained_node = has_new_node(&old.alive, &self.view.alive);
        let has_lost_node =
            has_new_node(&self.view.alive, &old.alive) || has_new_node(&old.ineligible, &self.view.ineligible);
        let have_suspicions_changed = old.suspecting(self.me).ne(self.view.suspecting(self.me));
        let is_draining = self.view.eligibility == Eligibility::Draining;
        self.release_at = if is_draining { self.release_at.or(Some(now + HOLD_DOWN)) } else { None };

        let mut actions = Vec::new();
        self.update_all(|machine, vip, ranks, state| {
            let next = machine.after_change(vip, ranks, state, has_lost_node, now, &mut actions);
            // Clients may have learned the MAC address of a node that was away, has just failed, or has suspected this
            // one.
            let must_announce = match (state, next) {
                (VipState::Held, VipState::Held) => has_gained_node || has_lost_node || have_suspicions_changed,
                // This node still answers probes, so the successor of a failed holder may not take over.
                (VipState::TemporaryHolder { .. }, VipState::TemporaryHolder { .. }) => has_lost_node && !is_draining,
                _ => false,
            };
            if must_announce {
                actions.push(VipAction::Announce(vip));
            }
            next
        });
        actions
    }

    /// Tracks whether clients may still use the MAC address of a failed node. That period must end: otherwise each
    /// stall of the new holder's agent would move its VIPs, for as long as the failed node is away.
    fn note_takeover(&mut self, old: &ClusterLiveness, now: Time) {
        let was_waiting_for_agent = self.takeover_since.is_some() && old.lacks_an_agent();
        let has_new_failure = has_new_failure(old, &self.view, self.me);
        if has_new_failure {
            self.announced.clear();
        }
        if was_waiting_for_agent || has_new_failure {
            self.takeover_since = Some(now);
        }
        self.takeover_since.take_if(|since| now - *since >= TAKEOVER_TIME);
    }

    /// Notes that a peer has announced a VIP to all hosts. Its takeover is complete then, even if its agent stalls next.
    pub(crate) fn note_announcement(&mut self, vip: IpAddr) {
        // While the successor has no agent, the announcement may come from a failed holder that still sends.
        if self.takeover_since.is_some() && !self.view.lacks_an_agent() {
            self.announced.insert(vip);
        }
    }

    /// Applies a new committed plan.
    pub(crate) fn handle_plan(&mut self, plan: &HolderPlan, now: Time) -> Vec<VipAction> {
        let removed = self.vips.iter().filter(|(vip, (_, state))| !plan.contains_key(vip) && state.holds());
        let mut actions: Vec<VipAction> = removed.map(|(vip, _)| VipAction::Release(*vip)).collect();

        self.added.retain(|vip| plan.contains_key(vip));
        self.added.extend(plan.keys().filter(|vip| !self.vips.contains_key(vip)));
        let vips = plan.iter().map(|(vip, ranks)| {
            let state = match self.vips.get(vip) {
                // The old holder is not out, so this node probes first, like a node that returns.
                Some((before, VipState::Standby)) if before != ranks => VipState::Off,
                known => known.map_or(VipState::Off, |(_, state)| *state),
            };
            (*vip, (ranks.clone(), state))
        });
        self.vips = vips.collect();
        self.once_held.retain(|vip| plan.contains_key(vip));
        self.foreign.retain(|vip| plan.contains_key(vip));
        self.update_all(|machine, vip, ranks, state| machine.after_change(vip, ranks, state, false, now, &mut actions));
        actions
    }

    /// Handles a response for a VIP from another node.
    pub(crate) fn handle_response(&mut self, vip: IpAddr, now: Time) -> Vec<VipAction> {
        let mut actions = Vec::new();
        let Some((ranks, state)) = self.vips.get(&vip) else { return actions };
        self.once_held.insert(vip);
        self.foreign.remove(&vip);
        let next = match *state {
            VipState::Probing { .. } => match self.should_hold(ranks) {
                ShouldHold::Mine => VipState::Contested { turn: ShouldHold::Mine, due: now + HOLD_DOWN },
                // The response may come from a node without an agent, which cannot announce the VIP to the failed
                // holder's clients.
                ShouldHold::Perhaps
                    if self.takeover_since.is_some()
                        && !self.announced.contains(&vip)
                        && may_be_unannounced(&self.view, self.me, ranks) =>
                {
                    hold(vip, &mut actions)
                }
                // Without a quorum, this node cannot know whether the other one is about to release the VIP.
                turn => VipState::Contested { turn, due: now + CONTESTED_RETRY },
            },
            // Fewer than `PROBES` are left, so this node has begun to probe for a successor, and one has answered.
            VipState::TemporaryHolder { left, .. } if left < PROBES => {
                // The holder's interface works again, but may have missed this node's announcements. Announce once
                // more: the holder then defends the VIP, which moves the clients back to it.
                if self.release_at.is_none() && self.without_successor.remove(&vip) {
                    actions.push(VipAction::Announce(vip));
                    VipState::TemporaryHolder { left: PROBES, due: now + CONTESTED_RETRY }
                } else {
                    actions.push(VipAction::Release(vip));
                    self.idle_state()
                }
            }
            // Another node announces the VIP. Without a quorum, both would reply to each other for ever.
            VipState::Held if self.should_hold(ranks) == ShouldHold::Mine => {
                self.defend(vip, now, &mut actions);
                VipState::Held
            }
            // A late response, or one to another node's probe.
            other => other,
        };
        if let Some((_, state)) = self.vips.get_mut(&vip) {
            *state = next;
        }
        actions
    }

    /// Leaves a VIP to a peer that wants it. This node takes it back only if its probes time out after a hold-down.
    pub(crate) fn release_to_peer(&mut self, vip: IpAddr, now: Time) -> Vec<VipAction> {
        let Some((_, state @ VipState::Held)) = self.vips.get_mut(&vip) else { return Vec::new() };
        *state = VipState::Contested { turn: ShouldHold::Perhaps, due: now + HOLD_DOWN };
        vec![VipAction::Release(vip)]
    }

    /// Returns whether this node waits for responses before it takes a VIP.
    pub(crate) fn is_probing(&self, vip: IpAddr) -> bool {
        matches!(self.vips.get(&vip), Some((_, VipState::Probing { .. })))
    }

    /// Handles a response for a VIP from a host outside the cluster.
    pub(crate) fn handle_foreign_response(&mut self, vip: IpAddr, now: Time) -> Vec<VipAction> {
        if self.once_held.contains(&vip) {
            return self.overrule_foreign_host(vip, now);
        }
        if let Some((_, state)) = self.vips.get_mut(&vip) {
            self.foreign.insert(vip);
            if matches!(state, VipState::Probing { .. }) {
                let for_all = FOREIGN_PROBE_INTERVAL * self.foreign.len() as u32;
                *state = VipState::Contested { turn: ShouldHold::Perhaps, due: now + for_all.max(CONTESTED_RETRY) };
            }
        }
        Vec::new()
    }

    /// Handles a response from a foreign host that has no right to a VIP. It must not count as a peer's response:
    /// without a quorum, this node would then neither take the VIP over nor defend it.
    pub(crate) fn overrule_foreign_host(&mut self, vip: IpAddr, now: Time) -> Vec<VipAction> {
        let mut actions = Vec::new();
        self.foreign.remove(&vip);
        match self.vips.get(&vip) {
            Some((_, VipState::Held)) => self.defend(vip, now, &mut actions).has_foreign_rival = true,
            // A VIP with `preempt` that is new to the cluster waits for one hold-down.
            Some((_, VipState::Probing { .. })) if !self.once_held.contains(&vip) => {
                return self.handle_response(vip, now);
            }
            _ => {}
        }
        actions
    }

    /// Announces a VIP in reply to a claim, at once or after the hold-down of the last reply.
    fn defend(&mut self, vip: IpAddr, now: Time, actions: &mut Vec<VipAction>) -> &mut Defence {
        let next = Defence { until: now + HOLD_DOWN, must_repeat: false, has_foreign_rival: false };
        let defence = self.defended.entry(vip).or_insert(Defence { until: now, ..next });
        if now < defence.until {
            defence.must_repeat = true;
        } else {
            *defence = next;
            actions.push(VipAction::Announce(vip));
        }
        defence
    }

    /// Shortens the hold-down of a [`Defence`], so that it ends no later than `until`.
    pub(crate) fn end_hold_down_by(&mut self, vip: IpAddr, until: Time) {
        self.defended.entry(vip).and_modify(|defence| defence.until = defence.until.min(until));
    }

    /// Returns the VIPs that this node would take over next. It must watch whether their holders answer.
    pub(crate) fn watched(&self) -> BTreeSet<IpAddr> {
        let standby = self.vips.iter().filter(|(_, (_, state))| *state == VipState::Standby);
        let watched = standby.filter(|(_, (ranks, _))| watcher(&self.view, self.me, ranks) == Some(self.me));
        watched.map(|(vip, _)| *vip).collect()
    }

    /// Returns the VIPs whose holders the next view makes this node watch in place of another one: that one is out, or
    /// has stood in while this node suspected the holder.
    ///
    /// A watcher that only suspects the holder does not count. This node will probably suspect it in a moment too, and
    /// would take its VIPs before the election does.
    pub(crate) fn inherited_watches(&self, next: &ClusterLiveness) -> BTreeSet<IpAddr> {
        let Self { me, view, .. } = self;
        let inherited = self.vips.iter().filter(|(_, (ranks, _))| {
            let has_suspected_holder = holder(view, *me, ranks).is_some_and(|holder| !view.alive.is_alive(holder.0));
            let is_replaced = |before: NodeId| before != *me && (has_suspected_holder || !next.can_take_over(before));
            watcher(next, *me, ranks) == Some(*me)
                && watcher(view, *me, ranks).is_some_and(is_replaced)
                && holder(view, *me, ranks) == holder(next, *me, ranks)
        });
        inherited.map(|(vip, _)| *vip).collect()
    }

    /// Handles a watched VIP for which no node answers. This node holds it until another one answers.
    pub(crate) fn handle_unreachable_vip(&mut self, vip: IpAddr, now: Time) -> Vec<VipAction> {
        let Some((_, state @ VipState::Standby)) = self.vips.get_mut(&vip) else { return Vec::new() };
        *state = VipState::TemporaryHolder { left: PROBES, due: now + HOLD_DOWN };
        self.without_successor.insert(vip);
        self.once_held.insert(vip);
        self.foreign.remove(&vip);
        vec![VipAction::Hold(vip), VipAction::Announce(vip)]
    }

    /// Returns whether this node holds a VIP only as a temporary holder, since its holder does not answer.
    pub(crate) fn is_temporary_holder(&self, vip: IpAddr) -> bool {
        self.without_successor.contains(&vip)
    }

    /// Handles the timers that are due. Call it at the time that [`VipStateMachine::due`] returns.
    pub(crate) fn handle_time(&mut self, now: Time) -> Vec<VipAction> {
        let mut actions = self.repeat_defences(now);
        let is_draining = self.release_at.is_some();
        for (vip, (_, state)) in &self.vips {
            // The node that should take over does not answer, and clients may have its MAC address.
            let have_probes_timed_out = matches!(state, VipState::TemporaryHolder { left: 0, due } if *due <= now);
            if !is_draining && have_probes_timed_out && self.without_successor.insert(*vip) {
                actions.push(VipAction::Announce(*vip));
            }
        }
        self.update_all(|machine, vip, ranks, state| match state.due() {
            Some(at) if at <= now => machine.after_timeout(vip, ranks, state, now, &mut actions),
            _ => state,
        });
        actions
    }

    /// Returns when [`VipStateMachine::handle_time`] must be called next.
    pub(crate) fn due(&self) -> Option<Time> {
        let defences = self.defended.values().filter(|defence| defence.must_repeat).map(|defence| defence.until);
        self.vips.values().filter_map(|(_, state)| state.due()).chain(defences).min()
    }

    /// Replies to the claims that came during a hold-down, if this node should still hold their VIPs.
    fn repeat_defences(&mut self, now: Time) -> Vec<VipAction> {
        let ended: Vec<_> = self.defended.extract_if(.., |_, defence| defence.until <= now).collect();
        let mut actions = Vec::new();
        for (vip, defence) in ended {
            if defence.must_repeat
                && let Some((ranks, VipState::Held)) = self.vips.get(&vip)
                && (defence.has_foreign_rival || self.should_hold(ranks) == ShouldHold::Mine)
            {
                actions.push(VipAction::Announce(vip));
            }
        }
        actions
    }

    fn update_all(&mut self, mut next: impl FnMut(&Self, IpAddr, &[NodeId], VipState) -> VipState) {
        let mut vips = std::mem::take(&mut self.vips);
        for (vip, (ranks, state)) in &mut vips {
            let before = *state;
            *state = next(self, *vip, ranks, before);
            if state.holds() && !before.holds() {
                self.once_held.insert(*vip);
                self.foreign.remove(vip);
            }
        }
        self.without_successor.retain(|vip| matches!(vips.get(vip), Some((_, VipState::TemporaryHolder { .. }))));
        self.vips = vips;
    }

    /// Returns the state of a VIP that another node should hold.
    fn idle_state(&self) -> VipState {
        if self.view.eligibility == Eligibility::Ready { VipState::Standby } else { VipState::Off }
    }

    /// Returns the next state of a VIP after a change of view or plan.
    fn after_change(
        &self,
        vip: IpAddr,
        ranks: &[NodeId],
        state: VipState,
        has_lost_node: bool,
        now: Time,
        actions: &mut Vec<VipAction>,
    ) -> VipState {
        match (self.view.eligibility, state) {
            // Without a quorum, the successor takes the VIP only if its probes time out. So release it now.
            (Eligibility::Draining, state) if state.holds() && !has_quorum(&self.view) => {
                actions.push(VipAction::Release(vip));
                return VipState::Off;
            }
            (Eligibility::Ineligible | Eligibility::Lossy, state) => {
                if state.holds() {
                    actions.push(VipAction::Release(vip));
                }
                return VipState::Off;
            }
            (Eligibility::Draining, VipState::Held) => return probe_before_releasing(vip, PROBES, now, actions),
            (Eligibility::Draining, VipState::TemporaryHolder { left, .. }) if left == PROBES => {
                return probe_before_releasing(vip, PROBES, now, actions);
            }
            (Eligibility::Draining, VipState::TemporaryHolder { .. }) => return state,
            (Eligibility::Draining, _) => return VipState::Off,
            (Eligibility::Ready | Eligibility::LastResort, _) => {}
        }
        match (state, self.should_hold(ranks)) {
            (VipState::Held, ShouldHold::Other) => VipState::TemporaryHolder { left: PROBES, due: now + 2 * HOLD_DOWN },
            (VipState::TemporaryHolder { .. }, ShouldHold::Perhaps | ShouldHold::Mine) => {
                // Clients may have the address of the node that was about to take over.
                actions.push(VipAction::Announce(vip));
                VipState::Held
            }
            (VipState::Held | VipState::TemporaryHolder { .. }, _) => state,
            (_, ShouldHold::Other) => VipState::Standby,
            // This node saw the holder before, and knows that it is out now.
            (VipState::Standby, ShouldHold::Mine) if !self.may_be_foreign(vip) => hold(vip, actions),
            (VipState::Contested { .. }, _) if !has_lost_node => state,
            // The lost node may be the holder. It could answer one last probe, and start another hold-down.
            (VipState::Contested { .. }, ShouldHold::Mine) if !self.foreign.contains(&vip) => hold(vip, actions),
            (VipState::Probing { .. }, _) => state,
            (VipState::Off | VipState::Standby | VipState::Contested { .. }, _) => {
                self.probe_before_holding(vip, self.probes_before_holding(ranks), now, actions)
            }
        }
    }

    /// Returns the next state of a VIP whose timer has expired.
    fn after_timeout(
        &self,
        vip: IpAddr,
        ranks: &[NodeId],
        state: VipState,
        now: Time,
        actions: &mut Vec<VipAction>,
    ) -> VipState {
        match state {
            VipState::Probing { left: 0, .. } => hold(vip, actions),
            VipState::Probing { left, .. } => self.probe_before_holding(vip, left, now, actions),
            // Only a hold-down that started with a quorum counts. Otherwise, probe again.
            VipState::Contested { turn: ShouldHold::Mine, .. } if self.should_hold(ranks) == ShouldHold::Mine => {
                hold(vip, actions)
            }
            VipState::Contested { .. } => {
                self.probe_before_holding(vip, self.probes_before_holding(ranks), now, actions)
            }
            VipState::TemporaryHolder { left: 0, .. } if self.release_at.is_some_and(|at| at <= now) => {
                actions.push(VipAction::Release(vip));
                VipState::Off
            }
            // No successor has answered yet.
            VipState::TemporaryHolder { left: 0, .. } if self.release_at.is_some() => {
                probe_before_releasing(vip, PROBES, now, actions)
            }
            VipState::TemporaryHolder { left: 0, .. } => {
                VipState::TemporaryHolder { left: PROBES, due: now + HOLD_DOWN }
            }
            VipState::TemporaryHolder { left, .. } => {
                // A holder whose interface works again must learn that clients have this node's address.
                if left == PROBES && self.without_successor.contains(&vip) {
                    actions.push(VipAction::Announce(vip));
                }
                probe_before_releasing(vip, left, now, actions)
            }
            other => other,
        }
    }

    /// Returns whether a foreign host may hold a VIP. For a new VIP, only the node that has probed for it would know.
    fn may_be_foreign(&self, vip: IpAddr) -> bool {
        self.foreign.contains(&vip) || (self.added.contains(&vip) && !self.once_held.contains(&vip))
    }

    /// Returns how many probes must time out.
    fn probes_before_holding(&self, ranks: &[NodeId]) -> u8 {
        let is_holder_alive = is_first_only_without_agent(&self.view, self.me, ranks);
        if is_holder_alive { PROBES * LIVE_HOLDER_FACTOR } else { PROBES }
    }

    fn probe_before_holding(&self, vip: IpAddr, left: u8, now: Time, actions: &mut Vec<VipAction>) -> VipState {
        actions.push(VipAction::Probe(vip));
        // A foreign host does not answer in XDP, so it may be late.
        let timeout = if self.foreign.contains(&vip) { CONTESTED_RETRY } else { PROBE_TIMEOUT };
        VipState::Probing { left: left.saturating_sub(1), due: now + timeout }
    }

    fn should_hold(&self, ranks: &[NodeId]) -> ShouldHold {
        should_hold(&self.view, self.me, ranks)
    }
}

fn probe_before_releasing(vip: IpAddr, left: u8, now: Time, actions: &mut Vec<VipAction>) -> VipState {
    actions.push(VipAction::Probe(vip));
    VipState::TemporaryHolder { left: left.saturating_sub(1), due: now + PROBE_TIMEOUT }
}

fn hold(vip: IpAddr, actions: &mut Vec<VipAction>) -> VipState {
    actions.extend([VipAction::Hold(vip), VipAction::Announce(vip)]);
    VipState::Held
}

/// Returns whether `to` has a node that `from` lacks.
fn has_new_node(from: &NodeSet, to: &NodeSet) -> bool {
    from.words.iter().zip(to.words).any(|(from, to)| to & !from != 0)
}
