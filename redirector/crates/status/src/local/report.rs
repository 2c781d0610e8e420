//! What a node reports to its peers, so that each can tell whether the cluster is redundant.

use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::tables::NodeSet;
use redirector_node::flow_sync::FlowSyncStatus;
use redirector_node::heartbeats::detector::PeerState;
use redirector_policy::state::ClusterState;
use redirector_tables::desired::DesiredTables;
use redirector_types::node::{NodeId, name};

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
            partial_failures: self.partial_failures(synced),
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

    /// Describes the faults despite which this node serves, such as by passing packets on.
    fn partial_failures(&self, synced: &FlowSyncStatus) -> Vec<String> {
        let mut failures: Vec<String> = self.floating.iter().filter_map(|group| self.floating_failure(group)).collect();
        if self.node.record().verdict.is_link_fault() {
            failures.push("has a faulty link".to_owned());
        }
        if synced.lacks_extra_replicas {
            failures.push("has no room for the flows of other nodes, so its flow table must be enlarged".to_owned());
        }
        failures.extend(self.backend_failure());
        for (holder, vips) in self.temporarily_held_vips() {
            failures.extend(abbreviate(&vips).map(|vips| format!("holds {vips} until {} answers", name(holder))));
        }
        failures
    }

    /// Describes the backends for which this node depends on its peers.
    fn backend_failure(&self) -> Option<String> {
        let backends = abbreviate(&self.unreached_backends())?;
        let suspects: Vec<_> = self.node.backends().policy.suspects().collect();
        if suspects.iter().any(|(_, failure)| !failure.verdict.does_server_respond()) {
            return Some(format!("does not reach {backends}"));
        }

        // A server that responds is only waiting for its hold-down, or has failed a probe from this node. It would keep its
        // connections without the peers, so nothing is at risk while new ones have another backend.
        let DesiredTables { catalog, overlay, .. } = self.desired;
        let names: BTreeSet<_> = suspects.iter().map(|(backend, _)| &backend.name).collect();
        let pools: BTreeSet<_> = suspects.iter().filter_map(|(backend, _)| backend.pool).collect();
        let has_other_backends = pools.into_iter().all(|pool| {
            catalog
                .backends_of(pool)
                .any(|(id, other)| !overlay.states.contains_key(&id) && !names.contains(&other.name))
        });
        (!has_other_backends).then(|| format!("does not use {backends}, whose checks have failed there"))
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

    /// Returns the VIPs that this node holds in place of others, by their planned holders.
    fn temporarily_held_vips(&self) -> BTreeMap<NodeId, Vec<String>> {
        let mut vips: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
        for (vip, ranks) in self.node.reconciler().followed().iter().flat_map(|state| &state.vips) {
            let planned = ranks.iter().find(|node| self.view.can_take_over(**node));
            let is_held = vip.parse().is_ok_and(|vip| self.held_vips.contains(&vip));
            if let Some(&holder) = planned.filter(|holder| is_held && **holder != self.config.node.id) {
                vips.entry(holder).or_default().push(vip.clone());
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
