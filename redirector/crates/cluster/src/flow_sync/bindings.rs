//! Resolves conflicts between two nodes' replicas of a flow with source NAT. Pure functions.
//!
//! A flow's [`Binding`] names its source port, and the node that has allocated that port (its *member*).

use std::cmp::Reverse;

use redirector_ebpf::tables::snat::Binding;
use redirector_types::node::NodeId;

use super::placement::{CLOCK_SKEW_S, IN_USE_WITHIN_S, MergeDecision};

/// What a node knows about a flow with a binding.
#[derive(Clone, Copy, Debug)]
pub(super) struct BindingClaim {
    /// Node that makes the claim.
    pub node: NodeId,
    pub binding: Binding,
    /// Seconds since the first packet.
    pub age: u64,
    /// Seconds since the last packet.
    pub idle: u64,
    /// Whether the client has closed the connection.
    pub is_closed: bool,
    /// Whether its TCP handshake has not ended yet.
    pub is_opening: bool,
}

impl BindingClaim {
    /// Whether the claim comes from the node that has allocated the port, and so knows the port's latest flow.
    fn is_of_allocator(&self) -> bool {
        self.node.0 == self.binding.member()
    }
}

/// Chooses between two bindings of one 5-tuple. There are two if the client has reused its port, or if two nodes have
/// each allocated a source port.
pub(super) fn merge(mine: &BindingClaim, theirs: &BindingClaim) -> MergeDecision {
    if mine.binding.member() == theirs.binding.member() {
        if theirs.is_of_allocator() {
            return MergeDecision::Update;
        }
        if mine.is_of_allocator() {
            return MergeDecision::Keep;
        }
    }
    // During our handshake, the peer's connection is probably the client's previous one, unless our SYN was a
    // duplicate. The end of the handshake settles that. If the peer's connection is younger, it cannot be the previous
    // one: the client has retransmitted its SYN, and the peer has served it.
    let may_be_previous = theirs.age >= mine.age && !theirs.binding.succeeds(mine.binding);
    if mine.is_opening && mine.age <= IN_USE_WITHIN_S && may_be_previous {
        return MergeDecision::Unclear;
    }

    if strength(theirs, mine) > strength(mine, theirs) {
        MergeDecision::ConflictLost
    } else {
        MergeDecision::ConflictWon
    }
}

/// Ranks a claim against its rival. The first criterion that differs decides.
fn strength(claim: &BindingClaim, other: &BindingClaim) -> impl Ord + use<> {
    let is_younger = claim.age + CLOCK_SKEW_S < other.age;
    // Recent packets outrank the binding's generation, which wraps if a client reconnects often during a partition.
    let is_in_use = claim.idle <= IN_USE_WITHIN_S.min(other.idle + CLOCK_SKEW_S);
    // Ages are too coarse for a client that reconnects at once, and its FIN may not have been replicated.
    let is_successor = claim.binding.succeeds(other.binding);
    // A smaller difference than the skew proves nothing, but is a better guess than the order of the bindings.
    let seems_newer = claim.idle + 1 < other.idle;
    (!claim.is_opening, is_in_use, is_younger, is_successor, !claim.is_closed, seems_newer, Reverse(claim.binding.0))
}

/// Returns whether a peer's flow takes over a source port that another flow holds on this node. One of the two flows is
/// outdated.
pub(super) fn takes_port(holder: &BindingClaim, theirs: &BindingClaim) -> bool {
    theirs.is_of_allocator() || (!holder.is_of_allocator() && theirs.age < holder.age)
}

#[cfg(test)]
mod tests {
    use super::MergeDecision::{ConflictLost, ConflictWon, Keep, Unclear, Update};
    use super::*;

    fn claim(node: u8, member: u8, port: u16) -> BindingClaim {
        let binding = Binding::new(member, 0, port);
        BindingClaim { node: NodeId(node), binding, age: 1, idle: 0, is_closed: false, is_opening: false }
    }

    #[test]
    fn current_connection_wins_on_both_nodes() {
        let current = claim(2, 2, 3000);
        let other = claim(1, 1, 3000);
        for outdated in [
            BindingClaim { is_closed: true, ..other },
            BindingClaim { age: 60, ..other },
            BindingClaim { idle: 6, ..other },
            BindingClaim { age: 4, idle: 4, binding: other.binding.succeeding(current.binding), ..other },
            BindingClaim { age: 3, idle: 3, ..other },
            BindingClaim { age: 6, is_opening: true, ..other },
            claim(3, 3, 3000),
        ] {
            assert_eq!(merge(&current, &outdated), ConflictWon, "{outdated:?}");
            assert_eq!(merge(&outdated, &current), ConflictLost, "{outdated:?}");
        }
    }

    #[test]
    fn allocator_knows_its_latest_binding() {
        let allocator = BindingClaim { is_closed: true, ..claim(1, 1, 3001) };
        assert_eq!(merge(&allocator, &claim(2, 1, 3000)), Keep);
        assert_eq!(merge(&claim(2, 1, 3000), &allocator), Update);
    }

    #[test]
    fn replica_does_not_interrupt_a_handshake() {
        assert_eq!(merge(&BindingClaim { is_opening: true, ..claim(2, 2, 3000) }, &claim(1, 1, 3000)), Unclear);
    }

    #[test]
    fn connection_of_a_repeated_syn_replaces_the_first_handshake() {
        let first = BindingClaim { is_opening: true, age: 3, ..claim(2, 2, 3000) };
        assert_eq!(merge(&first, &BindingClaim { age: 2, ..claim(1, 1, 3000) }), ConflictLost);
    }

    #[test]
    fn port_goes_to_the_flow_of_its_allocator_or_else_to_the_younger_one() {
        let old = |node| BindingClaim { age: 90, ..claim(node, 1, 3000) };
        let young = |node| claim(node, 1, 3000);
        assert!(takes_port(&young(2), &old(1)));
        assert!(!takes_port(&old(1), &young(2)));
        assert!(takes_port(&old(2), &young(3)));
        assert!(!takes_port(&young(2), &old(3)));
    }
}
