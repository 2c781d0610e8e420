//! Chooses the node that serves a packet. Each flow hashes to a *slot*, which lists up to four nodes; the first live
//! one is the *owner*. A packet forwarded as *final* must be served by its receiver, with the exceptions below. Every
//! stage that hands a packet to another node of its slot calls [`choose_node`].
//!
//! | [`Cause`] | a client's packet goes to | a forwarded packet goes to | a final packet goes to |
//! |---|---|---|---|
//! | `Tracked` | the owner | | |
//! | `FirstFragment` | the owner, as final | the same, unless the owner sent it | |
//! | `UnknownFlow` | the previous owner, as final | the owner, or else the previous owner, as final | |
//! | `NoBinding` | another owner, as final | the same | |
//! | `AfterHeadless` | the next owner, as final | the same, or else its sender | |
//! | `NoSourceAddress` | another owner, or else any peer, as final | the same | its sender, if it made a new entry |
//! | `NoPath` | another owner, as final | the same, or else its sender | its sender, if it made a new entry |
//! | `Paused` | another owner, as final | the same, or else its sender | its sender, once for each flow |
//! | `Headless` | the next owner | the next owner, or else its sender, as final | its sender |
//!
//! In an empty cell, or if no such node is alive, this node serves the packet.
//!
//! No packet can loop, even if the nodes' tables differ:
//! - The first three rows forward a packet twice at most, and never back to its first sender or to the node itself.
//! - The other rows may return a packet to its sender, but as final.
//! - Only the last four rows move a final packet, and none can repeat: a node records and returns a flow once, and only
//!   one node [forwards headless](super::headless).

use crate::abi::RANKS;
use crate::tables::{ForwardedBy, NodeSet, Slot};

/// Why a stage may leave a packet to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The flow is tracked, so its owner decides.
    Tracked,
    /// The same for a first fragment, which is at the owner of its [fragment slot](super::fragment).
    FirstFragment,
    /// The flow is unknown, and this packet does not open one. The owner may be another node, if the sender has a newer
    /// slot table or suspects a node.
    UnknownFlow,
    /// The flow has no source port here, and this node cannot give it one.
    NoBinding,
    /// The flow needs a source port, and this node has no source address that it may use.
    NoSourceAddress {
        /// Whether this packet has made the flow's entry.
        has_new_entry: bool,
        /// A peer with source addresses, for a slot without another live owner; 0: none.
        last_resort: u8,
    },
    /// The flow is unknown, and this node may have forwarded its first packets while it was headless.
    AfterHeadless,
    /// This node cannot reach the flow's backend.
    NoPath {
        /// Whether this packet has made the flow's entry, or that entry is a midstream pickup or a single datagram.
        lacks_replica: bool,
        /// Whether the sender may have forwarded an unknown flow here, although this node is not the previous owner.
        may_be_asked: bool,
    },
    /// This node has lost its quorum, and has paused the flow's backend. Its slot table may be outdated.
    Paused,
    /// This node has no agent, and its tables are outdated.
    Headless,
}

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

impl OwnerDecision {
    /// Returns the node that gets the packet. `None`: this node serves it.
    #[inline(always)]
    pub fn target(self) -> Option<u8> {
        match self {
            Self::Serve => None,
            Self::Forward(node) | Self::ForwardFinal(node) => Some(node),
        }
    }
}

/// The nodes of a slot, as one node sees them.
#[derive(Clone, Copy)]
pub struct Owners<'a> {
    slot: &'a Slot,
    alive: &'a NodeSet,
    /// The slot's [`first_alive`] node.
    pub owner: u8,
    me: u8,
}

impl<'a> Owners<'a> {
    /// Returns the view of node `me`.
    #[inline(always)]
    pub fn of(slot: &'a Slot, alive: &'a NodeSet, me: u8) -> Self {
        Self { slot, alive, owner: first_alive(slot, alive), me }
    }

    /// Whether this node owns the slot, or no owner is alive.
    #[inline(always)]
    pub fn is_own(&self) -> bool {
        self.owner == 0 || self.owner == self.me
    }

    /// Whether a node is alive, and is neither this node nor `sender`.
    #[inline(always)]
    fn is_candidate(&self, node: u8, sender: u8) -> bool {
        node != 0 && node != self.me && node != sender && self.alive.is_alive(node)
    }

    /// Returns the first candidate in the slot's list, or else `sender`, as in a cluster of two nodes.
    #[inline(always)]
    fn other_owner(&self, sender: u8) -> u8 {
        let mut rank = 0;
        while rank < RANKS {
            let node = self.slot.ranks[rank];
            if self.is_candidate(node, sender) {
                return node;
            }
            rank += 1;
        }
        sender
    }

    /// Returns the first other live node in the slot's list, or else `sender`. The choice must not skip the sender: if
    /// the router moved a connection that has no replicas yet, it would then reach a node that does not know it.
    #[inline(always)]
    fn next_owner(&self, sender: u8) -> u8 {
        match self.other_owner(0) {
            0 => self.if_alive(sender),
            node => node,
        }
    }

    /// Returns the node if it is alive; otherwise 0.
    #[inline(always)]
    fn if_alive(&self, node: u8) -> u8 {
        if self.alive.is_alive(node) { node } else { 0 }
    }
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

/// Chooses the node for a packet by the [table](self) above. `cause` is a constant, so each call compiles to one row.
#[inline(always)]
pub fn choose_node(cause: Cause, owners: &Owners<'_>, forwarded_by: ForwardedBy) -> OwnerDecision {
    use OwnerDecision::{Forward, ForwardFinal, Serve};
    let forward = |node: u8| if node == 0 { Serve } else { Forward(node) };
    let forward_final = |node: u8| if node == 0 { Serve } else { ForwardFinal(node) };
    let Owners { slot, owner, me, .. } = *owners;
    let sender = forwarded_by.sender();
    let is_from_client = forwarded_by.is_none();
    let is_final = forwarded_by.is_final();

    match cause {
        Cause::Tracked if is_from_client && !owners.is_own() => Forward(owner),
        Cause::Tracked => Serve,

        Cause::Headless if is_final => forward_final(owners.if_alive(sender)),
        Cause::Headless if is_from_client => forward(owners.other_owner(0)),
        Cause::Headless => forward_final(owners.next_owner(sender)),

        // The flow is new to both nodes, and the owner that has sent it here may be able to reach its backend. If this
        // node is still the owner in its own table, the sender may have installed the slot's move a moment earlier.
        Cause::NoPath { lacks_replica: true, may_be_asked }
            if is_final && (may_be_asked || slot.previous == me || owner == me) =>
        {
            forward_final(sender)
        }
        Cause::NoSourceAddress { has_new_entry: true, .. } if is_final && slot.previous == me => forward_final(sender),
        // Whatever its old slot table says, this node may be the previous owner by now. It cannot replicate its flows.
        Cause::Paused if is_final => forward_final(sender),
        _ if is_final => Serve,
        Cause::NoPath { .. } | Cause::Paused => forward_final(owners.other_owner(sender)),

        Cause::FirstFragment if !owners.is_own() && owner != sender => ForwardFinal(owner),
        Cause::UnknownFlow if !is_from_client && owners.is_candidate(owner, sender) => ForwardFinal(owner),
        Cause::UnknownFlow if owners.is_candidate(slot.previous, sender) => ForwardFinal(slot.previous),
        Cause::AfterHeadless if owner == me => forward_final(owners.next_owner(sender)),
        Cause::NoBinding => forward_final(owners.other_owner(0)),
        Cause::NoSourceAddress { last_resort, .. } => forward_final(owners.next_owner(last_resort)),
        Cause::FirstFragment | Cause::UnknownFlow | Cause::AfterHeadless => Serve,
    }
}

#[cfg(test)]
mod tests {
    use super::OwnerDecision::{Forward, ForwardFinal, Serve};
    use super::*;

    const NO_SOURCE_ADDRESS: Cause = Cause::NoSourceAddress { has_new_entry: true, last_resort: 0 };
    const NO_PATH: Cause = Cause::NoPath { lacks_replica: false, may_be_asked: false };
    const NO_PATH_FOR_NEW_ENTRY: Cause = Cause::NoPath { lacks_replica: true, may_be_asked: false };
    const ASKED_FOR_NEW_ENTRY: Cause = Cause::NoPath { lacks_replica: true, may_be_asked: true };

    /// Returns the decisions of node `me` for a client's packet, and for a forwarded and a final one from node 2. The
    /// slot lists the nodes 1 to 3, and its previous owner is node 4.
    fn decisions(cause: Cause, me: u8, alive_nodes: &[u8]) -> [OwnerDecision; 3] {
        let slot = Slot { ranks: [1, 2, 3, 0], previous: 4, ..Slot::default() };
        let mut alive = NodeSet::default();
        for &node in alive_nodes {
            alive.set(node, true);
        }
        [ForwardedBy::NONE, ForwardedBy::forwarded(2), ForwardedBy::forwarded_final(2)]
            .map(|forwarded_by| choose_node(cause, &Owners::of(&slot, &alive, me), forwarded_by))
    }

    #[test]
    fn each_cause_chooses_by_its_row() {
        for (cause, me, expected) in [
            (Cause::Tracked, 1, [Serve, Serve, Serve]),
            (Cause::Tracked, 3, [Forward(1), Serve, Serve]),
            (Cause::FirstFragment, 1, [Serve, Serve, Serve]),
            (Cause::FirstFragment, 3, [ForwardFinal(1), ForwardFinal(1), Serve]),
            (Cause::UnknownFlow, 1, [ForwardFinal(4), ForwardFinal(4), Serve]),
            (Cause::UnknownFlow, 3, [ForwardFinal(4), ForwardFinal(1), Serve]),
            (Cause::NoBinding, 1, [ForwardFinal(2), ForwardFinal(2), Serve]),
            (Cause::AfterHeadless, 1, [ForwardFinal(2), ForwardFinal(2), Serve]),
            (Cause::AfterHeadless, 3, [Serve, Serve, Serve]),
            (NO_SOURCE_ADDRESS, 1, [ForwardFinal(2), ForwardFinal(2), Serve]),
            (NO_SOURCE_ADDRESS, 4, [ForwardFinal(1), ForwardFinal(1), ForwardFinal(2)]),
            (NO_PATH, 1, [ForwardFinal(2), ForwardFinal(3), Serve]),
            (NO_PATH, 4, [ForwardFinal(1), ForwardFinal(1), Serve]),
            (NO_PATH_FOR_NEW_ENTRY, 1, [ForwardFinal(2), ForwardFinal(3), ForwardFinal(2)]),
            (NO_PATH_FOR_NEW_ENTRY, 3, [ForwardFinal(1), ForwardFinal(1), Serve]),
            (NO_PATH_FOR_NEW_ENTRY, 4, [ForwardFinal(1), ForwardFinal(1), ForwardFinal(2)]),
            (ASKED_FOR_NEW_ENTRY, 3, [ForwardFinal(1), ForwardFinal(1), ForwardFinal(2)]),
            (Cause::Paused, 1, [ForwardFinal(2), ForwardFinal(3), ForwardFinal(2)]),
            (Cause::Headless, 1, [Forward(2), ForwardFinal(2), ForwardFinal(2)]),
        ] {
            assert_eq!(decisions(cause, me, &[1, 2, 3, 4]), expected, "{cause:?} on node {me}");
        }
    }

    #[test]
    fn packet_returns_to_its_sender_only_if_this_node_cannot_serve_it() {
        for cause in [Cause::NoBinding, Cause::AfterHeadless, NO_PATH, Cause::Headless] {
            assert_eq!(decisions(cause, 1, &[1, 2])[1], ForwardFinal(2), "{cause:?}");
        }
        for cause in [Cause::Tracked, Cause::FirstFragment, Cause::UnknownFlow] {
            assert_eq!(decisions(cause, 3, &[2, 3])[1], Serve, "{cause:?}");
        }
    }

    #[test]
    fn last_node_serves_its_clients() {
        use Cause::*;
        for cause in [Tracked, FirstFragment, UnknownFlow, NoBinding, AfterHeadless, NO_PATH, Headless] {
            assert_eq!(decisions(cause, 3, &[3])[0], Serve, "{cause:?}");
        }
    }
}
