//! Decides which nodes need a copy of a flow, and which of two conflicting claims on a flow wins. Pure functions.
//!
//! A flow hashes to a [`Slot`], which lists up to four nodes by *rank*. The first live one is the flow's owner.
//!
//! Copies go to the other ranks, and to the slot's previous owner. Before `init`, they go to the first two live ranks.
//! A node with a source address gets all flows.
//!
//! All other nodes get *extra replicas* of the flows of a service that has a migrating pool, a pool override or a
//! scheduler. These may fill half of a flow table, or a quarter if they have only a handshake. If a node refuses any
//! other flow, `status` says `not-redundant`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use redirector_ebpf::abi::RANKS;
use redirector_ebpf::pipeline::owner::first_alive;
use redirector_ebpf::tables::snat::SnatSources;
use redirector_ebpf::tables::{NodeSet, Slot};
use redirector_types::node::NodeId;

/// Seconds by which two nodes' times for the same last packet may differ. Each node truncates its clock to seconds.
pub(super) const CLOCK_SKEW_S: u64 = 3;

/// A flow is in use if the node saw a packet within this many seconds. Its choice of a backend then wins.
pub(super) const IN_USE_WITHIN_S: u64 = 5;

/// Slot table and alive nodes, as the agent last applied them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    /// The slots. Their number is a power of two, or zero.
    pub slots: Vec<Slot>,
    /// Alive nodes. If one is missing here, the next rank gets copies of its flows and keeps them until they expire. So
    /// the agent should not remove a node on every suspicion.
    pub alive: NodeSet,
    /// Whether all ranks of a slot need its flows, instead of the first two. While slots move, a later rank may need
    /// them to become the owner.
    pub to_all_ranks: bool,
    /// Services whose flows also go to nodes outside the ranks, as *extra replicas*. A node that reaches no owner
    /// serves all packets itself, and cannot derive the backends of these flows from the Maglev tables.
    pub extra_replica_services: BTreeSet<u16>,
    /// Whether this node returns from isolation. It is then in no rank of `slots`, although it still serves.
    pub is_returning: bool,
    /// Whether this node still uses [headless forwarding](redirector_ebpf::pipeline::headless).
    pub is_headless: bool,
    /// For each peer, a number that changes when it needs a full sync before it is marked alive again.
    pub resyncs: BTreeMap<NodeId, u64>,
    /// The peers that have applied this node's committed state. They will learn no further names.
    pub caught_up: BTreeSet<NodeId>,
    /// The addresses for source NAT. Their members need all flows, also while they have no slots: they get the replies to
    /// their address, and must know which of their ports are in use.
    pub snat_sources: SnatSources,
}

impl View {
    /// Returns the log index of the last change of the slot table.
    pub fn version(&self) -> u64 {
        self.slots.iter().map(|slot| slot.version).max().unwrap_or(0)
    }

    /// Returns the mask that turns a flow hash into a slot.
    pub(crate) fn slot_mask(&self) -> u32 {
        (self.slots.len() as u32).saturating_sub(1)
    }

    /// Returns whether all ranks of a slot are filled by other nodes, and `node` is not its previous owner either.
    pub(crate) fn is_outside(&self, slot: u32, node: NodeId) -> bool {
        let Some(slot) = self.slots.get(slot as usize) else { return false };
        slot.previous != node.0 && slot.ranks.iter().all(|rank| ![0, node.0].contains(rank))
    }

    /// Returns the first live owner of a slot; 0 if it has none.
    pub(crate) fn owner(&self, slot: u32) -> NodeId {
        self.slots.get(slot as usize).map_or(NodeId::NONE, |slot| NodeId(first_alive(slot, &self.alive)))
    }

    /// Returns how many live ranks of a slot need its flows.
    pub(crate) fn copies(&self) -> usize {
        if self.to_all_ranks { RANKS } else { 2 }
    }
}

/// Returns whether `peer` needs this node's flows of a slot: it is one of the first `copies` live ranks. This node and
/// the peer always count as alive, because a syncing peer's alive bit is off until it has its flows.
///
/// The previous owner needs them too. It serves the flows that it knows, and a client may have reused its port since.
pub(super) fn needs_copy(slot: &Slot, alive: &NodeSet, copies: usize, me: NodeId, peer: NodeId) -> bool {
    let counts_as_alive = |node: NodeId| node != NodeId::NONE && (node == me || node == peer || alive.is_alive(node.0));
    let mut owners = slot.ranks[..RANKS].iter().copied().map(NodeId).filter(|node| counts_as_alive(*node)).take(copies);
    peer != me && (slot.previous == peer.0 || owners.any(|node| node == peer))
}

/// A set of slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotSet(Vec<u64>);

impl SlotSet {
    /// Returns the slots whose flows `peer` needs from this node.
    pub(super) fn wanted(view: &View, me: NodeId, peer: NodeId) -> Self {
        let mut words = vec![0; view.slots.len().div_ceil(64)];
        let is_wanted = |slot: &Slot| {
            view.snat_sources.of(peer.0).is_some() || needs_copy(slot, &view.alive, view.copies(), me, peer)
        };
        for (index, _) in view.slots.iter().enumerate().filter(|(_, slot)| is_wanted(slot)) {
            words[index / 64] |= 1 << (index % 64);
        }
        Self(words)
    }

    pub(super) fn contains(&self, slot: u32) -> bool {
        self.0.get(slot as usize / 64).is_some_and(|word| word >> (slot % 64) & 1 == 1)
    }

    /// Returns whether the set contains a slot that `other` lacks.
    pub(super) fn exceeds(&self, other: &Self) -> bool {
        self.0.iter().enumerate().any(|(at, word)| word & !other.0.get(at).copied().unwrap_or(0) != 0)
    }
}

/// A node's claim on a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FlowClaim {
    /// Backend id on this node.
    pub backend: u16,
    /// Seconds since the last packet.
    pub idle: u64,
    /// Version of the slot when the flow was recorded. 0 if the node does not own the slot and could not reach an
    /// owner.
    pub version: u32,
    /// Node that makes the claim.
    pub node: NodeId,
    /// Node that chose the backend.
    pub origin: NodeId,
    /// Whether this is a copy, and the node `origin` can decide for itself. A copy may miss the flow's last packets.
    pub is_copy: bool,
    /// Whether the connection was closed.
    pub is_closed: bool,
    /// Whether the client has sent nothing after its handshake.
    pub is_handshake_only: bool,
}

/// What to do with another node's claim on a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeDecision {
    /// It is the newer state of the same connection: store it.
    Update,
    /// This node's state is newer: ignore the claim.
    Keep,
    /// It is unclear which state is newer: ask the peer to send the flow again.
    Unclear,
    /// Two nodes chose different backends while isolated from each other. The other node's choice wins.
    ConflictLost,
    /// Two nodes chose different backends while isolated from each other. This node's choice wins.
    ConflictWon,
}

/// Compares another node's claim on a flow with this node's claim. Both nodes reach the same result.
///
/// If the same node chose both backends, its own claim is the newer one: the ports serve a new connection, or the first
/// backend has failed.
///
/// If two nodes chose different backends, the first of these rules that makes a difference decides:
///
/// 1. A flow in use wins, see [`IN_USE_WITHIN_S`].
/// 2. The choice under the later slot table wins.
/// 3. An open connection wins over a closed one.
/// 4. The choice of the node with the lower id wins.
///
/// A copy does not decide, unless its flow is in use. The node that chose the backend decides, and then sends the
/// result to the nodes with copies. A copy on this node yields to a flow in use, because this node may be the owner.
pub(super) fn merge(mine: &FlowClaim, theirs: &FlowClaim) -> MergeDecision {
    if mine.backend == theirs.backend {
        return merge_states(mine, theirs);
    }

    // Version 0 means a choice without contact to an owner. The node may have restarted and forgotten its earlier
    // choice, so the two count as different choices.
    let is_same_choice = mine.origin == theirs.origin && (mine.version == 0) == (theirs.version == 0);
    if is_same_choice {
        if theirs.node == theirs.origin {
            return MergeDecision::Update;
        }
        if mine.node == mine.origin {
            return MergeDecision::Keep;
        }
        return if is_later_choice(mine, theirs) { MergeDecision::Keep } else { MergeDecision::Update };
    }

    let decides = |claim: &FlowClaim| !claim.is_copy || claim.idle <= IN_USE_WITHIN_S;
    match (decides(mine), decides(theirs)) {
        (false, _) if theirs.node == mine.origin => return MergeDecision::Update,
        // If our backend is in use too, the origin of our copy learns of the conflict and sends the flow again.
        (false, true) if theirs.idle <= IN_USE_WITHIN_S => return MergeDecision::ConflictLost,
        // This node may be serving the flow from its copy. The owner then sees the flow as idle, and may have yielded.
        (true, false) if mine.idle <= IN_USE_WITHIN_S => return MergeDecision::ConflictWon,
        (true, true) => {}
        _ => return MergeDecision::Keep,
    }
    let strength =
        |claim: &FlowClaim| (claim.idle <= IN_USE_WITHIN_S, claim.version, !claim.is_closed, Reverse(claim.origin));
    if strength(theirs) > strength(mine) { MergeDecision::ConflictLost } else { MergeDecision::ConflictWon }
}

/// Chooses the newer of two claims with the same backend.
fn merge_states(mine: &FlowClaim, theirs: &FlowClaim) -> MergeDecision {
    let is_simultaneous = mine.idle.abs_diff(theirs.idle) <= CLOCK_SKEW_S;
    match (mine.is_closed, theirs.is_closed) {
        // A connection closes only once. Later packets belong to a new one.
        (false, true) if is_simultaneous => MergeDecision::Update,
        (true, false) if theirs.idle + CLOCK_SKEW_S >= mine.idle => MergeDecision::Unclear,
        // A late copy of the handshake must not make the flow easy to evict: the owner may see no packet that corrects it.
        (false, false) if is_simultaneous && mine.is_handshake_only != theirs.is_handshake_only => {
            if mine.is_handshake_only { MergeDecision::Update } else { MergeDecision::Keep }
        }
        _ if theirs.idle <= mine.idle => MergeDecision::Update,
        _ => MergeDecision::Keep,
    }
}

/// Returns whether `one` is the later of two choices that a third node has made. The FIN of a connection may pass
/// another node than the next SYN from its port, so their replicas can arrive in either order.
fn is_later_choice(one: &FlowClaim, other: &FlowClaim) -> bool {
    if one.idle.abs_diff(other.idle) > CLOCK_SKEW_S {
        return one.idle < other.idle;
    }
    (one.version, !one.is_closed, Reverse(one.idle)) > (other.version, !other.is_closed, Reverse(other.idle))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn slot(ranks: [u8; 4]) -> Slot {
        Slot { ranks, ..Slot::default() }
    }

    fn alive(nodes: &[u8]) -> NodeSet {
        let mut alive = NodeSet::default();
        nodes.iter().for_each(|node| alive.set(*node, true));
        alive
    }

    #[test]
    fn first_two_live_ranks_need_copies() {
        let everyone = [1, 2, 3, 4, 5];
        // Ranks, alive nodes, sender, and the nodes that need a copy.
        for (ranks, living, me, copies) in [
            ([1, 2, 3, 4], &everyone[..], 1, &[2][..]),
            ([1, 2, 3, 4], &everyone, 2, &[1]),
            ([1, 2, 3, 4], &everyone, 3, &[1, 2]),
            ([1, 2, 3, 4], &everyone, 5, &[1, 2]),
            ([1, 2, 0, 0], &everyone, 5, &[1, 2]),
            ([1, 0, 0, 0], &everyone, 1, &[]),
            // A node that is not alive still needs copies, because it may be syncing.
            ([1, 2, 3, 4], &[1, 3, 4], 1, &[2, 3]),
            ([1, 2, 3, 4], &[3, 4], 3, &[1, 2, 4]),
            ([1, 2, 3, 4], &[1, 2], 1, &[2]),
        ] {
            let of = |peer: &u8| needs_copy(&slot(ranks), &alive(living), 2, NodeId(me), NodeId(*peer));
            let got: Vec<u8> = everyone.iter().copied().filter(of).collect();
            assert_eq!(got, copies, "{ranks:?}, alive {living:?}, from {me}");
        }
    }

    #[test]
    fn slot_set_contains_exactly_the_wanted_slots() {
        let ranks = |at: u8| if at.is_multiple_of(3) { [1, 2, 3, 0] } else { [3, 1, 2, 0] };
        let mut view =
            View { slots: (0..200).map(|at| slot(ranks(at))).collect(), alive: alive(&[1, 2, 3]), ..View::default() };
        let before = SlotSet::wanted(&view, NodeId(1), NodeId(2));
        assert!((0..200).all(|at| before.contains(at) == at.is_multiple_of(3)) && !before.contains(200));
        view.alive.set(3, false);
        let after = SlotSet::wanted(&view, NodeId(1), NodeId(2));
        assert!(after.exceeds(&before) && !before.exceeds(&after) && !after.exceeds(&after));
        assert!(after.contains(199));
    }

    fn claim(backend: u16, idle: u64, version: u32, origin: NodeId) -> FlowClaim {
        FlowClaim {
            backend,
            idle,
            version,
            node: origin,
            origin,
            is_copy: false,
            is_closed: false,
            is_handshake_only: false,
        }
    }

    #[test]
    fn conflict_is_decided_by_activity_then_version_then_node() {
        let mine = claim(1, 6, 10, NodeId(2));
        for (theirs, becomes) in [
            (claim(1, 6, 0, NodeId(3)), MergeDecision::Update),
            (claim(1, 7, 99, NodeId(3)), MergeDecision::Keep),
            (claim(2, 0, 11, NodeId(2)), MergeDecision::Update),
            (claim(2, 6, 0, NodeId(2)), MergeDecision::ConflictWon),
            (claim(2, 5, 0, NodeId(9)), MergeDecision::ConflictLost),
            (claim(2, 6, 11, NodeId(9)), MergeDecision::ConflictLost),
            (claim(2, 6, 10, NodeId(1)), MergeDecision::ConflictLost),
            (claim(2, 6, 10, NodeId(3)), MergeDecision::ConflictWon),
            (claim(2, 6, 9, NodeId(1)), MergeDecision::ConflictWon),
        ] {
            assert_eq!(merge(&mine, &theirs), becomes, "{theirs:?}");
        }
    }

    #[test]
    fn older_claim_does_not_undo_a_request_or_a_close() {
        let handshake = |claim| FlowClaim { is_handshake_only: true, ..claim };
        let over = |claim| FlowClaim { is_closed: true, ..claim };
        let at = |idle| claim(1, idle, 1, NodeId(2));
        for (mine, theirs, becomes) in [
            (at(2), handshake(at(1)), MergeDecision::Keep),
            (handshake(at(1)), at(2), MergeDecision::Update),
            (at(9), handshake(at(1)), MergeDecision::Update),
            (at(1), over(at(3)), MergeDecision::Update),
            (at(1), over(at(5)), MergeDecision::Keep),
            (over(at(1)), at(1), MergeDecision::Unclear),
            (over(at(3)), at(0), MergeDecision::Unclear),
            (over(at(4)), at(0), MergeDecision::Update),
            (over(at(2)), over(at(2)), MergeDecision::Update),
            (over(at(2)), over(at(3)), MergeDecision::Keep),
        ] {
            assert_eq!(merge(&mine, &theirs), becomes, "{mine:?} {theirs:?}");
        }
    }

    #[test]
    fn new_choice_of_the_same_node_replaces_its_earlier_one() {
        let over = |claim| FlowClaim { is_closed: true, ..claim };
        let copy = |claim| FlowClaim { node: NodeId(3), ..claim };
        let old = claim(1, 0, 1, NodeId(2));
        let new = claim(2, 0, 1, NodeId(2));
        for old in [copy(old), over(copy(old))] {
            assert_eq!(merge(&new, &old), MergeDecision::Keep, "{old:?}");
            assert_eq!(merge(&old, &new), MergeDecision::Update, "{old:?}");
        }
    }

    #[test]
    fn late_replica_of_a_closed_connection_does_not_replace_the_next_one() {
        let closed = FlowClaim { node: NodeId(3), is_closed: true, ..claim(1, 0, 7, NodeId(2)) };
        for version in [7, 8] {
            let next = FlowClaim { node: NodeId(4), ..claim(2, 1, version, NodeId(2)) };
            assert_eq!(merge(&next, &closed), MergeDecision::Keep);
            assert_eq!(merge(&closed, &next), MergeDecision::Update);
        }
    }

    #[test]
    fn copy_yields_to_the_node_that_chose() {
        let copy = |claim| FlowClaim { is_copy: true, node: NodeId(7), ..claim };
        let mine = claim(1, 30, 10, NodeId(2));
        let theirs = claim(2, 30, 11, NodeId(9));
        for (mine, theirs, from, becomes) in [
            (mine, copy(theirs), 8, MergeDecision::Keep),
            (copy(mine), theirs, 9, MergeDecision::Keep),
            (copy(mine), copy(theirs), 8, MergeDecision::Keep),
            // The node that chose has yielded to another choice.
            (copy(mine), copy(theirs), 2, MergeDecision::Update),
            // A flow in use wins, even if only a copy reports it.
            (mine, copy(claim(2, 1, 0, NodeId(9))), 8, MergeDecision::ConflictLost),
            (copy(mine), claim(2, 1, 0, NodeId(9)), 9, MergeDecision::ConflictLost),
            (copy(mine), copy(claim(2, 1, 0, NodeId(9))), 8, MergeDecision::ConflictLost),
            (copy(claim(1, 1, 0, NodeId(2))), theirs, 9, MergeDecision::ConflictWon),
            (copy(claim(1, 1, 0, NodeId(2))), copy(theirs), 2, MergeDecision::ConflictWon),
        ] {
            let theirs = FlowClaim { node: NodeId(from), ..theirs };
            assert_eq!(merge(&mine, &theirs), becomes, "{mine:?}, {theirs:?}");
        }
    }

    proptest! {
        #[test]
        fn both_nodes_resolve_a_conflict_alike(
            mine in (0..20u64, 0..3u32, 1..=9u8),
            theirs in (0..20u64, 0..3u32, 1..=9u8),
        ) {
            prop_assume!(mine.2 != theirs.2);
            let mine = claim(1, mine.0, mine.1, NodeId(mine.2));
            let theirs = claim(2, theirs.0, theirs.1, NodeId(theirs.2));
            let here = merge(&mine, &theirs) == MergeDecision::ConflictWon;
            let there = merge(&theirs, &mine) == MergeDecision::ConflictWon;
            prop_assert!(here != there);
        }
    }
}
