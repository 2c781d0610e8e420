//! Connects the product's election of a floating VIP to the simulated segment.

use std::collections::BTreeSet;
use std::net::IpAddr;

use redirector_config::Config;
use redirector_node::addresses::election::VipAction;
use redirector_node::addresses::floating::{FloatingGroup, GroupStateMachine, HostEligibility, Situation};
use redirector_node::addresses::liveness::ClusterLiveness;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::Agent;
use crate::data_plane::Plane;

pub(crate) struct Floating {
    me: NodeId,
    group: FloatingGroup,
    pub(super) machine: GroupStateMachine,
    /// The result of the check of this node's application.
    pub(crate) host_eligibility: HostEligibility,
}

impl Floating {
    /// Takes the floating VIP out of those that an earlier agent holds. `None` if none is configured.
    pub(super) fn adopt(config: &Config, held: &mut BTreeSet<IpAddr>, now: Time) -> Option<Self> {
        let group = FloatingGroup::of(config).pop()?;
        let machine = GroupStateMachine::new(held.remove(&group.vips[0]), now);
        Some(Self { me: config.node.id, group, machine, host_eligibility: HostEligibility::Pending })
    }

    pub(super) fn handle_view(&mut self, view: &ClusterLiveness, now: Time) {
        self.machine.handle_view(
            Situation { me: self.me, group: &self.group, view, host_eligibility: self.host_eligibility },
            now,
        );
    }
}

impl Agent {
    pub(super) fn run_floating(&mut self, plane: &mut Plane, now: Time) {
        let Some(Floating { me, group, machine, host_eligibility }) = &mut self.floating else { return };
        if now < machine.due() {
            return;
        }
        let was_held = machine.is_held();
        let frames = machine
            .run_round(Situation { me: *me, group, view: &self.vip_view, host_eligibility: *host_eligibility }, now);

        let vip = group.vips[0];
        let mut actions = match (was_held, machine.is_held()) {
            (false, true) => vec![VipAction::Hold(vip), VipAction::Announce(vip)],
            (true, false) => vec![VipAction::Release(vip)],
            _ => Vec::new(),
        };
        actions.extend(std::iter::repeat_n(VipAction::Probe(vip), frames.probes));
        actions.extend(frames.needs_announcement.then_some(VipAction::Announce(vip)));
        self.hold(plane, actions);
    }
}
