//! Runs the state machines of all VIP groups on the VIP thread, and keeps the held VIPs on `lo`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use redirector_base::clock::TimeExt as _;
use redirector_base::error::with_causes;
use redirector_base::netlink::subnet::SubnetAddress;
use redirector_config::Prefix;
use redirector_dataplane::program::host_setup;
use redirector_node::addresses::election::VipAction;
use redirector_node::addresses::floating::{GroupStateMachine, HostEligibility, Situation};
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_policy::state::VipMove;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::{FloatingSettings, LocalGroup, VipSubnet};

/// How long a node holds nothing after it could not set up its host. Another node takes over in this time.
const HOST_RETRY: Duration = Duration::from_secs(5);

/// The floating VIPs of this node. The caller must execute the actions that its methods return.
pub(in crate::vip) struct FloatingHolder {
    me: NodeId,
    pins: PathBuf,
    /// By the first VIP.
    groups: BTreeMap<IpAddr, (LocalGroup, GroupStateMachine)>,
    /// `None` until the first one arrives. No round runs before.
    view: Option<ClusterLiveness>,
    moves: Option<BTreeMap<IpAddr, VipMove>>,
    held: BTreeSet<IpAddr>,
    /// When to try again, if the host could not be set up.
    retry_at: Option<Time>,
}

impl FloatingHolder {
    /// Starts with the floating VIPs that an earlier agent holds. [`Self::configure`] must follow.
    pub(in crate::vip) fn new(me: NodeId, pins: PathBuf, held: BTreeSet<IpAddr>) -> Self {
        let retry_at = None;
        let mut holder = Self { me, pins, groups: BTreeMap::new(), view: None, moves: None, held, retry_at };
        if holder.held.is_empty() {
            // The configuration may have lost its floating VIPs while no agent ran.
            holder.set_up_host(Time::now());
        }
        holder
    }

    pub(in crate::vip) fn held(&self) -> &BTreeSet<IpAddr> {
        &self.held
    }

    /// Returns when [`Self::handle_time`] must be called next.
    pub(in crate::vip) fn due(&self) -> Option<Time> {
        self.view.as_ref().and(self.groups.values().map(|(_, machine)| machine.due()).min())
    }

    pub(in crate::vip) fn configure(&mut self, settings: FloatingSettings, now: Time) -> Vec<VipAction> {
        let mut before = std::mem::take(&mut self.groups);
        let had_none = before.is_empty() && self.held.is_empty();
        for local in settings.groups {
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
        if let Some(moves) = settings.moves {
            self.apply_moves(moves, now);
        }
        if had_none && self.groups.is_empty() {
            return Vec::new();
        }
        let actions = self.update_held();
        // This also repairs what another program has removed.
        self.set_up_host(now);
        actions
    }

    /// Acts on new moves. Those in the first committed state that this agent sees are old.
    fn apply_moves(&mut self, moves: BTreeMap<IpAddr, VipMove>, now: Time) {
        for (vip, new) in &moves {
            // Without known moves, the agent has just started, and would repeat a move that is long over.
            if self.moves.as_ref().is_some_and(|known| known.get(vip) != Some(new))
                && let Some((_, machine)) = self.groups.get_mut(vip)
            {
                machine.handle_move(self.me, new.node, now);
            }
        }
        self.moves = Some(moves);
    }

    pub(in crate::vip) fn handle_view(&mut self, view: &ClusterLiveness, now: Time) {
        for (local, machine) in self.groups.values_mut() {
            machine.handle_view(
                Situation { me: self.me, group: &local.group, view, host_eligibility: local.host_eligibility() },
                now,
            );
        }
        self.view = Some(view.clone());
    }

    /// Notes that another host claims an address.
    pub(in crate::vip) fn handle_response(&mut self, address: IpAddr) {
        if let Some((_, machine)) = self.groups.get_mut(&address) {
            machine.handle_response();
        }
    }

    /// Notes that a frame for a VIP could not be sent.
    pub(in crate::vip) fn handle_unsent_frame(&mut self, vip: IpAddr) {
        if let Some((_, machine)) = self.groups.get_mut(&vip) {
            machine.handle_unsent_probe();
        }
    }

    /// Releases the groups with a VIP that XDP has given up while the agent was inactive.
    pub(in crate::vip) fn release_evicted(&mut self, is_evicted: impl Fn(IpAddr) -> bool, now: Time) -> Vec<VipAction> {
        for (first, (local, machine)) in &mut self.groups {
            if machine.is_held() && local.group.vips.iter().copied().any(&is_evicted) {
                tracing::warn!(vip = %first, "XDP released the floating VIP to a peer while the agent was inactive");
                machine.handle_eviction(now);
            }
        }
        let actions = self.update_held();
        if !actions.is_empty() {
            self.set_up_host(now);
        }
        actions
    }

    /// Runs the rounds that are due. The caller must have passed on all replies that arrived before `now`.
    pub(in crate::vip) fn handle_time(&mut self, now: Time) -> Vec<VipAction> {
        let Some(view) = &self.view else { return Vec::new() };
        let mut sends = Vec::new();
        let mut has_changed = false;
        for (first, (local, machine)) in self.groups.iter_mut().filter(|(_, (_, machine))| machine.due() <= now) {
            // A host that could not be set up may lack the address on `lo`. As a holder, it would attract clients in
            // vain.
            let host_eligibility =
                if self.retry_at.is_some() { HostEligibility::Ineligible } else { local.host_eligibility() };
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
            self.set_up_host(now);
        }
        actions.extend(sends);
        actions
    }

    /// Makes the held VIPs those of the held groups.
    fn update_held(&mut self) -> Vec<VipAction> {
        let held = self.groups.values().filter(|(_, machine)| machine.is_held());
        let held: BTreeSet<IpAddr> = held.flat_map(|(local, _)| local.group.vips.iter().copied()).collect();
        let released = self.held.difference(&held).copied().map(VipAction::Release);
        let taken = held.difference(&self.held).flat_map(|vip| [VipAction::Hold(*vip), VipAction::Announce(*vip)]);
        let actions = released.chain(taken).collect();
        self.held = held;
        actions
    }

    fn held_subnets(&self) -> Vec<SubnetAddress> {
        let held = self.groups.values().filter(|(_, machine)| machine.is_held());
        held.flat_map(|(local, _)| &local.subnets).filter_map(VipSubnet::on_host).collect()
    }

    /// Lets the kernel accept the held VIPs, and no other floating ones.
    pub(in crate::vip) fn set_up_host(&mut self, now: Time) {
        let all = self.groups.values().flat_map(|(local, _)| &local.group.vips).copied().map(Prefix::from).collect();
        let held = self.held.iter().copied().map(Prefix::from).collect();
        let result = host_setup::keep_floating_vips(&self.pins, &all, &held);
        let result = result.and(host_setup::sync_subnets(&self.pins, &self.held_subnets()));
        // A success must not end the pause early: this node could take the VIPs back before another node has them.
        if self.retry_at.is_some_and(|at| now < at) {
            return;
        }
        self.retry_at = result.is_err().then(|| now + HOST_RETRY);
        if let Err(error) = result {
            tracing::error!("this node cannot hold floating VIPs, will retry: {}", with_causes(&error));
        }
    }
}
