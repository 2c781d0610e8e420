//! Owner: decides which node serves the flow, with two pure functions.
//!
//! A packet from outside goes to the first node in its slot's list that is alive. That node serves it, with one
//! exception: if the flow is unknown and the packet does not open one, it forwards the packet once more, as final. The
//! packet then goes to the slot's owner by this node's table or, if that is this node, to the previous owner.
//!
//! So a packet is forwarded twice at most. The second forward never goes to the sender of the first one, nor to the
//! node itself. So no node gets a packet twice, even if the nodes' tables differ. Only [rerouting](super::reroute) or
//! [headless forwarding](super::headless) may return it to its sender.

use crate::abi::RANKS;
use crate::tables::{ForwardedBy, NodeSet, Slot};

/// What a node does with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnerDecision {
    /// Serves it.
    Serve,
    /// Forwards it to this node, which may forward it once more.
    Forward(u8),
    /// Forwards it to this node, which must serve it.
    ForwardFinal(u8),
}

/// Returns the first node in the slot's list that is alive; 0: none.
#[inline(always)]
pub fn first_alive(slot: &Slot, alive: &NodeSet) -> u8 {
    let mut rank = 0;
    while rank < RANKS {
        let node = slot.ranks[rank];
        if node != 0 && alive.is_alive(node) {
            return node;
        }
        rank += 1;
    }
    0
}

/// Decides before the flow table is read. `owner` is the slot's [`first_alive`] node.
#[inline(always)]
pub fn route_before_lookup(owner: u8, me: u8, forwarded_by: ForwardedBy) -> OwnerDecision {
    if owner == 0 || owner == me || !forwarded_by.is_none() {
        OwnerDecision::Serve
    } else {
        OwnerDecision::Forward(owner)
    }
}

/// Decides for an unknown flow that this packet does not open. Another node may know the flow:
///
/// - The slot's `owner` by this node's table. It differs from this node if the sender has a newer slot table, or
///   suspects another node.
/// - The slot's previous owner.
#[inline(always)]
pub fn route_unknown_flow(slot: &Slot, alive: &NodeSet, owner: u8, me: u8, forwarded_by: ForwardedBy) -> OwnerDecision {
    let may_go_to = |node: u8| node != 0 && node != me && node != forwarded_by.sender() && alive.is_alive(node);
    if forwarded_by.is_final() {
        OwnerDecision::Serve
    } else if !forwarded_by.is_none() && may_go_to(owner) {
        OwnerDecision::ForwardFinal(owner)
    } else if may_go_to(slot.previous) {
        OwnerDecision::ForwardFinal(slot.previous)
    } else {
        OwnerDecision::Serve
    }
}
