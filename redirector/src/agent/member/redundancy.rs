//! Finds single points of failure. It asks the rules that would act: [`first_alive`] for slots, and [`should_hold`] for
//! VIPs.

use std::collections::BTreeMap;

use redirector_base::node_name::name;
use redirector_ebpf::pipeline::owner::first_alive;
use redirector_ebpf::tables::AliveNodes;

use crate::cluster::peers::{ClusterLiveness, Eligibility};
use crate::cluster::state::ClusterState;
use crate::vip::election::{ShouldHold, should_hold};

/// Describes what would not be served without some node, one sentence for each such node. `view` is that of node `me`.
pub(super) fn single_points_of_failure(state: &ClusterState, view: &ClusterLiveness, me: u8) -> Vec<String> {
    let mut losses: BTreeMap<u8, String> = BTreeMap::new();
    for (vip, ranks) in &state.vips {
        let can_hold = |node: &&u8| eligibility(view, me, **node) == Eligibility::Ready;
        if let Some(&holder) = ranks.iter().find(can_hold)
            && !has_successor(view, me, holder, ranks)
        {
            losses.entry(holder).or_insert_with(|| format!("no node would hold {vip}"));
        }
    }
    let mut serving = AliveNodes::default();
    state.members.keys().for_each(|&node| serving.set(node, state.is_up(node) && view.alive.is_alive(node)));
    for slot in state.slots.iter().map(|slot| (*slot).into()) {
        let owner = first_alive(&slot, &serving);
        if owner != 0 && first_alive(&slot, &without(serving, owner)) == 0 {
            losses.entry(owner).or_insert_with(|| "no node would have the flows of its slots".to_owned());
        }
    }
    losses.into_iter().map(|(node, loss)| format!("without {}, {loss}", name(node))).collect()
}

/// Returns whether another node would hold a VIP after the failure of its holder.
fn has_successor(view: &ClusterLiveness, me: u8, holder: u8, ranks: &[u8]) -> bool {
    let alive = without(view.alive, holder);
    let survivors = view.members.iter().copied().filter(|node| alive.is_alive(*node));
    let mut after = ClusterLiveness { alive, peers: survivors.map(|node| (node, alive)).collect(), ..view.clone() };
    after.unwilling.set(me, view.eligibility != Eligibility::Ready);
    view.members.iter().filter(|node| **node != holder).any(|&node| {
        after.eligibility = eligibility(view, me, node);
        matches!(after.eligibility, Eligibility::Ready | Eligibility::LastResort)
            && should_hold(&after, node, ranks) != ShouldHold::Other
    })
}

/// Returns whether a node may hold VIPs, as far as node `me` knows.
fn eligibility(view: &ClusterLiveness, me: u8, node: u8) -> Eligibility {
    if node == me {
        view.eligibility
    } else if !view.has_vote(node) {
        Eligibility::Ineligible
    } else if view.unwilling.is_alive(node) {
        Eligibility::LastResort
    } else {
        Eligibility::Ready
    }
}

fn without(mut nodes: AliveNodes, node: u8) -> AliveNodes {
    nodes.set(node, false);
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u8]) -> AliveNodes {
        let mut nodes = AliveNodes::default();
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
                members: [1, 2, 3].into(),
                alive: nodes(alive),
                without_agent: nodes(without_agent),
                unwilling: nodes(draining),
                eligibility: Eligibility::Ready,
                ..ClusterLiveness::default()
            };
            assert_eq!(has_successor(&view, 1, 1, ranks), expected, "{label}");
        }
    }
}
