//! What the agent says about floating VIPs, and their move by an operator.

use std::net::IpAddr;

use redirector_node::addresses::liveness::Eligibility;
use redirector_status::local::FloatingFacts;
use redirector_types::node::{NodeId, name};

use super::Agent;
use super::change::error::ApplyError;
use super::change::outcome::PendingChange;
use crate::vip::floating::{FloatingStatus, LocalGroup};
use crate::vip::{self, Vips};

impl Agent {
    fn floating_groups(&self) -> &[LocalGroup] {
        self.vips.as_ref().map_or(&[], Vips::floating_groups)
    }

    /// Returns the VIP groups that this node may hold.
    fn own_floating_groups(&self) -> impl Iterator<Item = &LocalGroup> {
        self.floating_groups().iter().filter(|local| local.group.nodes.contains(&self.config.running.node.id))
    }

    pub(super) fn has_floating_vips(&self) -> bool {
        !self.floating_groups().is_empty()
    }

    pub(super) fn floating_status(&self) -> Vec<FloatingStatus> {
        if !self.has_floating_vips() {
            return Vec::new();
        }
        let held = vip::held(&self.data_plane.maps).unwrap_or_default();
        let of_node = match self.view().eligibility {
            Eligibility::Ready => None,
            Eligibility::LastResort | Eligibility::Draining => Some("it is drained or unhealthy"),
            Eligibility::Lossy => Some("its link loses frames"),
            Eligibility::Ineligible => Some("it still syncs, or XDP is not attached"),
        };
        let status = |local: &LocalGroup| FloatingStatus {
            group: local.group.clone(),
            passes_checks: local.passes_checks(),
            is_held: held.contains(&local.group.vips[0]),
            ineligible_reason: local.ineligible_reason().or(of_node.map(str::to_owned)),
        };
        self.floating_groups().iter().map(status).collect()
    }

    pub(super) fn floating_facts(&self) -> Vec<FloatingFacts> {
        let facts = self.own_floating_groups().map(|local| FloatingFacts {
            vip: local.group.vips[0],
            nodes: local.group.nodes.clone(),
            check_fault: local.check_fault().map(|fault| fault.to_string()),
            ineligible_reason: local.ineligible_reason().filter(|_| !local.has_healthy_replica()),
        });
        facts.collect()
    }

    /// Proposes to move a floating VIP, with its VIP group.
    pub(super) fn move_vip(&self, vip: IpAddr, node: NodeId) -> Result<PendingChange, ApplyError> {
        let group = self.floating_groups().iter().map(|local| &local.group).find(|group| group.vips.contains(&vip));
        let group = group.ok_or(ApplyError::NotFloating(vip))?;
        if !group.nodes.contains(&node) {
            return Err(ApplyError::NotListed(name(node), group.vips[0]));
        }
        self.cluster.move_vip(group.vips[0], node)
    }
}
