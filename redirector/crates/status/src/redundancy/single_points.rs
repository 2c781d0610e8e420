//! Finds single points of failure by simulating the loss of each node with the real failover rules: [`first_alive`] for
//! slots, and [`should_hold`] for VIPs.

use std::collections::BTreeMap;

use redirector_ebpf::pipeline::owner::first_alive;
use redirector_ebpf::tables::NodeSet;
use redirector_node::addresses::election::{ShouldHold, should_hold};
use redirector_node::addresses::liveness::{ClusterLiveness, Eligibility};
use redirector_policy::state::ClusterState;
use redirector_types::node::NodeId;

/// Describes what would not be served without a node, for each such node. `view` is that of node `me`.
pub(super) fn single_points_of_failure(
    state: &ClusterState,
    view: &ClusterLiveness,
    me: NodeId,
) -> BTreeMap<NodeId, String> {
    let mut losses: BTreeMap<NodeId, String> = BTreeMap::new();
    for (vip, ranks) in &state.vips {
        let can_hold = |node: &&NodeId| eligibility(view, me, **node) == Eligibility::Ready;
        if let Some(&holder) = ranks.iter().find(can_hold)
            && !has_successor(view, me, holder, ranks)
        {
            losses.entry(holder).or_insert_with(|| format!("no node would hold {vip}"));
        }
    }
    let mut serving = NodeSet::default();
    state.members.keys().for_each(|&node| serving.set(node.0, state.is_up(node) && view.alive.is_alive(node.0)));
    for slot in state.slots.iter().map(|slot| (*slot).into()) {
        let owner = NodeId(first_alive(&slot, &serving));
        if owner != NodeId::NONE && first_alive(&slot, &without(serving, owner)) == 0 {
            losses.entry(owner).or_insert_with(|| "no node in service would take over its slots".to_owned());
        }
    }
    losses
}

/// Returns whether another node would hold a VIP after the failure of its holder.
fn has_successor(view: &ClusterLiveness, me: NodeId, holder: NodeId, ranks: &[NodeId]) -> bool {
    let alive = without(view.alive, holder);
    let survivors = view.members.iter().copied().filter(|node| alive.is_alive(node.0));
    let mut after = ClusterLiveness { alive, peers: survivors.map(|node| (node, alive)).collect(), ..view.clone() };
    after.ineligible.set(me.0, view.eligibility != Eligibility::Ready);
    view.members.iter().filter(|node| **node != holder).any(|&node| {
        after.eligibility = eligibility(view, me, node);
        matches!(after.eligibility, Eligibility::Ready | Eligibility::LastResort)
            && should_hold(&after, node, ranks) != ShouldHold::Other
    })
}

/// Returns whether a node may hold VIPs, as far as node `me` knows.
fn eligibility(view: &ClusterLiveness, me: NodeId, node: NodeId) -> Eligibility {
    if node == me {
        view.eligibility
    } else if !view.has_vote(node) {
        Eligibility::Ineligible
    } else if view.ineligible.contains(node.0) {
        Eligibility::LastResort
    } else {
        Eligibility::Ready
    }
}

fn without(mut nodes: NodeSet, node: NodeId) -> NodeSet {
    nodes.set(node.0, false);
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u8]) -> NodeSet {
        let mut nodes = NodeSet::default();
        ids.iter().for_each(|id| nodes.set(*id, true));
        nodes
    }

    /// Node 1 holds the VIP, and asks whether it may fail.
    #[test]
    fn holder_needs_a_successor_that_would_act() {
        for (label, ranks, alive, without_agent, draining, expected) in [
            ("all are well", &[1, 2, 3][..], &[1, 2, 3][..], &[][..], &[][..], true),
            ("the next node has no agent", &[1, 2, 3], &[1, 2, 3], &[2], &[], true),
            ("no other node has an agent", &[1, 2, 3], &[1, 2, 3], &[2, 3], &[], false),
            ("one is dead, one has no agent", &[1, 2, 3], &[1, 3], &[3], &[], false),
            ("a drained node is the last resort", &[1], &[1, 2], &[], &[2], true),
            ("the others are not in the plan", &[1], &[1, 2, 3], &[], &[], false),
        ] {
            let view = ClusterLiveness {
                members: [1, 2, 3].map(NodeId).into(),
                alive: nodes(alive),
                without_agent: nodes(without_agent),
                ineligible: nodes(draining),
                eligibility: Eligibility::Ready,
                ..ClusterLiveness::default()
            };
            let ranks: Vec<NodeId> = ranks.iter().copied().map(NodeId).collect();
            assert_eq!(has_successor(&view, NodeId(1), NodeId(1), &ranks), expected, "{label}");
        }
    }
}
