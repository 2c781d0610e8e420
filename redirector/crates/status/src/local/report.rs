//! What a node reports to its peers, so that each can tell whether the cluster is redundant.

use redirector_ebpf::tables::NodeSet;
use redirector_node::flow_sync::FlowSyncStatus;
use redirector_node::heartbeats::detector::PeerState;
use redirector_policy::state::ClusterState;
use redirector_types::node::NodeId;

use super::{FloatingFacts, NodeFacts};
use crate::problem::abbreviate;
use crate::redundancy::MemberReport;

impl NodeFacts<'_> {
    /// Returns the node's report. The caller adds the failures of its disk and of its maps.
    pub fn report(&self, state: &ClusterState, synced: &FlowSyncStatus) -> MemberReport {
        MemberReport {
            version: self.node.reconciler().running_version(),
            problem: self.node.problem().cloned(),
            cannot_vote: false,
            suspects: self.node.controller().peers_in(&[PeerState::Suspect, PeerState::Unknown]).collect(),
            partial_failures: self.partial_failures(),
            has_unsynced_flows: has_unsynced_flows(self.config.node.id, &self.view.alive, state, synced),
        }
    }

    /// Returns the names of the backends that this node does not reach, although the cluster uses them.
    pub fn unreached_backends(&self) -> Vec<String> {
        let suspects = self.node.backends().policy.suspects();
        let mut names: Vec<String> = suspects.map(|(backend, _)| backend.name.to_string()).collect();
        names.sort_unstable();
        names
    }

    /// Describes the faults despite which this node serves, such as by rerouting.
    fn partial_failures(&self) -> Vec<String> {
        let mut failures: Vec<String> = self.floating.iter().filter_map(|group| self.floating_failure(group)).collect();
        if self.node.record().verdict.is_link_fault() {
            failures.push("has a faulty link".to_owned());
        }
        if let Some(backends) = abbreviate(&self.unreached_backends()) {
            // A server that responds is only waiting for its hold-down, or has failed a probe from this node.
            let mut suspects = self.node.backends().policy.suspects();
            failures.push(if suspects.all(|(_, failure)| failure.verdict.does_server_respond()) {
                format!("does not use {backends}, whose checks have failed there")
            } else {
                format!("does not reach {backends}")
            });
        }
        if let Some(vips) = abbreviate(&self.temporarily_held_vips()) {
            failures.push(format!("holds {vips} until the planned holder answers"));
        }
        failures
    }

    /// Describes why floating VIPs may have no second node.
    fn floating_failure(&self, group: &FloatingFacts) -> Option<String> {
        let vip = group.vip;
        let has_successor = group.nodes.iter().any(|node| *node != self.config.node.id && self.view.has_vote(*node));
        match &group.ineligible_reason {
            Some(why) => Some(format!("cannot hold {vip}: {why}")),
            None if has_successor || self.view.members.len() < 2 => None,
            None => Some(format!("is the only node that can hold {vip}")),
        }
    }

    fn temporarily_held_vips(&self) -> Vec<String> {
        let mut vips = Vec::new();
        for (vip, ranks) in self.node.reconciler().followed().iter().flat_map(|state| &state.vips) {
            let planned = ranks.iter().find(|node| self.view.can_take_over(**node));
            let is_held = vip.parse().is_ok_and(|vip| self.held_vips.contains(&vip));
            if is_held && planned.is_some_and(|holder| *holder != self.config.node.id) {
                vips.push(vip.clone());
            }
        }
        vips
    }
}

/// Returns whether a live peer lacks flows that node `me` must send it.
pub fn has_unsynced_flows(me: NodeId, alive: &NodeSet, state: &ClusterState, synced: &FlowSyncStatus) -> bool {
    let mut unsynced = state.members.keys().filter(|id| **id != me && !synced.to.contains(id));
    // A node without slots does not receive flow copies.
    unsynced.any(|&id| state.is_up(id) && alive.is_alive(id.0) && !state.owns_nothing(id))
}
