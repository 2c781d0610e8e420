//! Runs the state machines of all VIP groups, and decides when the kernel's addresses must be updated.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use redirector_policy::state::VipMove;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{FloatingGroup, GroupStateMachine, HostEligibility, Situation};
use crate::addresses::election::VipAction;
use crate::addresses::liveness::ClusterLiveness;

/// How long a node holds nothing after it could not set up its host. Another node takes over in this time.
const HOST_RETRY: Duration = Duration::from_secs(5);

/// A VIP group, and whether this host can serve it.
struct LocalGroup {
    group: FloatingGroup,
    host_eligibility: HostEligibility,
}

/// The floating VIPs of this node. The caller must execute the actions that its methods return.
pub(crate) struct FloatingGroups {
    me: NodeId,
    /// The groups, by their first VIP.
    groups: BTreeMap<IpAddr, (LocalGroup, GroupStateMachine)>,
    /// `None` until the first view arrives. No round runs before that.
    view: Option<ClusterLiveness>,
    moves: Option<BTreeMap<IpAddr, VipMove>>,
    held: BTreeSet<IpAddr>,
    needs_host_setup: bool,
    /// When to try again, if the host could not be set up.
    retry_at: Option<Time>,
}

impl FloatingGroups {
    /// Starts with the floating VIPs that an earlier agent holds. [`Self::configure`] must follow.
    pub(crate) fn new(me: NodeId, held: BTreeSet<IpAddr>) -> Self {
        // The configuration may have lost its floating VIPs while no agent ran.
        let needs_host_setup = true;
        Self { me, groups: BTreeMap::new(), view: None, moves: None, held, needs_host_setup, retry_at: None }
    }

    pub(crate) fn held(&self) -> &BTreeSet<IpAddr> {
        &self.held
    }

    /// Returns when [`Self::handle_time`] must be called next.
    pub(crate) fn due(&self) -> Option<Time> {
        self.view.as_ref().and(self.groups.values().map(|(_, machine)| machine.due()).min())
    }

    pub(crate) fn configure(
        &mut self,
        groups: Vec<FloatingGroup>,
        moves: Option<BTreeMap<IpAddr, VipMove>>,
        now: Time,
    ) -> Vec<VipAction> {
        let mut before = std::mem::take(&mut self.groups);
        let had_none = before.is_empty() && self.held.is_empty();
        for group in groups {
            let local = LocalGroup { group, host_eligibility: HostEligibility::Pending };
            let Some(&first) = local.group.vips.first() else { continue };
            let machine = match before.remove(&first) {
                Some((old, mut machine)) => {
                    if old.group.nodes != local.group.nodes {
                        machine.handle_new_order();
                    }
                    machine
                }
                None => GroupStateMachine::new(self.held.contains(&first), now),
            };
            self.groups.insert(first, (local, machine));
        }
        if let Some(moves) = moves {
            self.apply_moves(moves, now);
        }
        if had_none && self.groups.is_empty() {
            return Vec::new();
        }
        let actions = self.update_held();
        // This also repairs what another program has removed.
        self.needs_host_setup = true;
        actions
    }

    /// Acts on the operator's moves that are new in the committed state.
    fn apply_moves(&mut self, moves: BTreeMap<IpAddr, VipMove>, now: Time) {
        for (vip, new) in &moves {
            // An agent that has just started knows no moves yet. It must not replay those that are long over.
            if self.moves.as_ref().is_some_and(|known| known.get(vip) != Some(new))
                && let Some((_, machine)) = self.groups.get_mut(vip)
            {
                machine.handle_move(self.me, new.node, now);
            }
        }
        self.moves = Some(moves);
    }

    pub(crate) fn handle_view(&mut self, view: &ClusterLiveness, now: Time) {
        for (local, machine) in self.groups.values_mut() {
            machine.handle_view(
                Situation { me: self.me, group: &local.group, view, host_eligibility: local.host_eligibility },
                now,
            );
        }
        self.view = Some(view.clone());
    }

    /// Notes that another host claims an address.
    pub(crate) fn handle_response(&mut self, address: IpAddr) {
        if let Some((_, machine)) = self.groups.get_mut(&address) {
            machine.handle_response();
        }
    }

    /// Notes that a frame for a VIP could not be sent.
    pub(crate) fn handle_unsent_frame(&mut self, vip: IpAddr) {
        if let Some((_, machine)) = self.groups.get_mut(&vip) {
            machine.handle_unsent_probe();
        }
    }

    /// Releases the groups with a VIP that XDP has given up while the agent was inactive.
    pub(crate) fn release_evicted(&mut self, evicted: &BTreeSet<IpAddr>, now: Time) -> Vec<VipAction> {
        for (first, (local, machine)) in &mut self.groups {
            if machine.is_held() && local.group.vips.iter().any(|vip| evicted.contains(vip)) {
                tracing::warn!(vip = %first, "XDP released the floating VIP to a peer while the agent was inactive");
                machine.handle_eviction(now);
            }
        }
        let actions = self.update_held();
        if !actions.is_empty() {
            self.needs_host_setup = true;
        }
        actions
    }

    /// Runs the rounds that are due. The caller must have passed on all replies that arrived before `now`.
    pub(crate) fn handle_time(&mut self, now: Time) -> Vec<VipAction> {
        let Some(view) = &self.view else { return Vec::new() };
        let mut sends = Vec::new();
        let mut has_changed = false;
        for (first, (local, machine)) in self.groups.iter_mut().filter(|(_, (_, machine))| machine.due() <= now) {
            // A host that could not be set up may lack the address. As a holder, it would attract clients and
            // drop their packets.
            let host_eligibility =
                if self.retry_at.is_some() { HostEligibility::Ineligible } else { local.host_eligibility };
            let was_held = machine.is_held();
            let frames = machine.run_round(Situation { me: self.me, group: &local.group, view, host_eligibility }, now);
            has_changed |= machine.is_held() != was_held;
            if frames.needs_eviction {
                sends.extend(local.group.vips.iter().copied().map(VipAction::Evict));
            }
            sends.extend(std::iter::repeat_n(VipAction::Probe(*first), frames.probes));
            if frames.needs_announcement {
                sends.extend(local.group.vips.iter().copied().map(VipAction::Announce));
            }
        }
        let mut actions = if has_changed { self.update_held() } else { Vec::new() };
        if has_changed || self.retry_at.is_some_and(|at| at <= now) {
            self.needs_host_setup = true;
        }
        actions.extend(sends);
        actions
    }

    /// Recomputes the held VIPs from the held groups, and returns the actions for the difference.
    fn update_held(&mut self) -> Vec<VipAction> {
        let held = self.groups.values().filter(|(_, machine)| machine.is_held());
        let held: BTreeSet<IpAddr> = held.flat_map(|(local, _)| local.group.vips.iter().copied()).collect();
        let released = self.held.difference(&held).copied().map(VipAction::Release);
        let taken = held.difference(&self.held).flat_map(|vip| [VipAction::Hold(*vip), VipAction::Announce(*vip)]);
        let actions = released.chain(taken).collect();
        self.held = held;
        actions
    }

    /// Returns whether the host must be set up for the held VIPs. [`Self::handle_host_setup`] must follow if so.
    pub(crate) fn take_host_setup(&mut self) -> bool {
        std::mem::take(&mut self.needs_host_setup)
    }

    /// Takes the result of setting up the host.
    pub(crate) fn handle_host_setup(&mut self, result: anyhow::Result<()>, now: Time) {
        // A success must not end the pause early: this node could take the VIPs back before another node has them.
        if self.retry_at.is_some_and(|at| now < at) {
            return;
        }
        self.retry_at = result.is_err().then(|| now + HOST_RETRY);
        if let Err(error) = result {
            tracing::error!("this node cannot hold floating VIPs, will retry: {error:#}");
        }
    }

    pub(crate) fn set_host_eligibility(&mut self, first: IpAddr, host_eligibility: HostEligibility) {
        if let Some((local, _)) = self.groups.get_mut(&first) {
            local.host_eligibility = host_eligibility;
        }
    }
}
