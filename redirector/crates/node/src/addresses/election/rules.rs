//! Which node should hold a VIP. `ranks` lists its nodes, the best first.
//!
//! A node is *out* if it has failed, or reports that it holds no VIPs. See the [election](super) for the whole picture.

use redirector_types::node::NodeId;

use crate::addresses::liveness::{ClusterLiveness, Eligibility};

/// Whether this node should hold a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShouldHold {
    /// No: another node should, or this node is not in the plan.
    Other,
    /// Yes, if no other node answers for it.
    Perhaps,
    /// Yes: a quorum agrees that all better nodes are out, or that one has failed while the rest are out or cannot act.
    Mine,
}

/// Returns whether node `me` should hold a VIP: each better-ranked node is out, or cannot act.
pub fn should_hold(view: &ClusterLiveness, me: NodeId, ranks: &[NodeId]) -> ShouldHold {
    if view.eligibility == Eligibility::LastResort {
        return ShouldHold::Perhaps;
    }
    let Some(rank) = ranks.iter().position(|node| *node == me) else { return ShouldHold::Other };
    let quorum = has_quorum(view);
    let mut all_are_out = true;
    let mut one_has_failed = false;
    for &node in ranks[..rank].iter().filter(|node| view.members.contains(node)) {
        let has_failed = has_failed(view, me, node);
        let is_out = has_failed || view.ineligible.contains(node.0);
        // A better node comes first unless it is out or cannot act: it has no agent, or waits for a node that has none.
        if !is_out && !view.without_agent.contains(node.0) && !waits_for_node_without_agent(view, me, node, ranks) {
            return ShouldHold::Other;
        }
        all_are_out &= is_out;
        one_has_failed |= has_failed;
    }
    // A better node that cannot act may still hold the VIP, so this node probes first. But not if another one has
    // failed: clients may have the failed node's MAC address, and a node without an agent announces nothing.
    if quorum && (all_are_out || one_has_failed) { ShouldHold::Mine } else { ShouldHold::Perhaps }
}

/// Returns whether a peer suspects a better node that is alive, but has no agent. No quorum confirms that suspicion, so
/// the peer waits for that node, and neither of them takes the VIP.
fn waits_for_node_without_agent(view: &ClusterLiveness, me: NodeId, peer: NodeId, ranks: &[NodeId]) -> bool {
    let mut better = ranks.iter().copied().take_while(|node| *node != peer);
    better.any(|node| {
        view.without_agent.contains(node.0) && suspects(view, me, peer, node) && !has_failed(view, me, node)
    })
}

/// Returns the first node that is not out.
pub(super) fn holder(view: &ClusterLiveness, me: NodeId, ranks: &[NodeId]) -> Option<NodeId> {
    let mut members = ranks.iter().copied().filter(|node| view.members.contains(node));
    members.find(|node| !has_failed(view, me, *node) && !view.ineligible.contains(node.0))
}

/// Returns the node that watches whether the holder of a VIP answers: the first successor that gets its heartbeats.
///
/// A successor that is cut off from the holder would take over a working VIP, and could not forward to the holder.
pub(super) fn watcher(view: &ClusterLiveness, me: NodeId, ranks: &[NodeId]) -> Option<NodeId> {
    let holder = holder(view, me, ranks)?;
    let able = ranks.iter().copied().filter(|node| *node == me || view.can_take_over(*node));
    able.skip(1).find(|node| !suspects(view, me, *node, holder))
}

/// Returns whether a majority suspects a node. Without a quorum in sight, all members that have a vote must suspect it.
/// Otherwise the ends of one broken link would take each other's source addresses, although a third node hears both.
fn has_failed(view: &ClusterLiveness, me: NodeId, node: NodeId) -> bool {
    if has_quorum(view) {
        is_quorum(view, |member| suspects(view, me, member, node))
    } else {
        let mut peers = view.peers.keys().filter(|peer| view.has_vote(**peer));
        suspects(view, me, me, node) && peers.all(|peer| suspects(view, me, *peer, node))
    }
}

/// Returns whether a member has failed that was working or unknown in the `old` view.
pub(super) fn has_new_failure(old: &ClusterLiveness, view: &ClusterLiveness, me: NodeId) -> bool {
    let mut failed = view.members.iter().filter(|node| has_failed(view, me, **node));
    failed.any(|node| !old.members.contains(node) || !has_failed(old, me, *node))
}

/// Returns whether clients may still send to a failed holder although probes for the VIP are answered. That takes two
/// nodes: a better one that has failed, and any member without an agent, which answers probes but announces nothing.
pub(super) fn may_be_unannounced(view: &ClusterLiveness, me: NodeId, ranks: &[NodeId]) -> bool {
    let mut better = ranks.iter().take_while(|node| **node != me).filter(|node| view.members.contains(node));
    better.any(|node| has_failed(view, me, *node)) && view.lacks_an_agent()
}

/// Returns whether the first node of a VIP is a peer that serves, but has no agent. It probably still holds the VIP.
pub(super) fn is_first_only_without_agent(view: &ClusterLiveness, me: NodeId, ranks: &[NodeId]) -> bool {
    ranks.first().is_some_and(|&first| {
        first != me
            && view.alive.is_alive(first.0)
            && view.without_agent.contains(first.0)
            && !view.ineligible.contains(first.0)
    })
}

/// Returns whether a member is known to suspect a node.
fn suspects(view: &ClusterLiveness, me: NodeId, member: NodeId, node: NodeId) -> bool {
    if member == me {
        return !view.alive.is_alive(node.0);
    }
    let may_vote = member != node && view.has_vote(member);
    may_vote && view.peers.get(&member).is_some_and(|sees_alive| !sees_alive.is_alive(node.0))
}

pub(crate) fn has_quorum(view: &ClusterLiveness) -> bool {
    is_quorum(view, |member| view.has_vote(member))
}

fn is_quorum(view: &ClusterLiveness, agrees: impl Fn(NodeId) -> bool) -> bool {
    view.members.iter().filter(|member| agrees(**member)).count() * 2 > view.members.len()
}
