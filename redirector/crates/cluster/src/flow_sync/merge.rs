//! Decides which of two nodes' entries of one tuple stays. Pure functions, with the same result on both nodes.
//!
//! Two entries of one connection only differ in how much of it they have seen. Otherwise the client has reused its port,
//! or two nodes have each opened the flow. Then an open connection whose SYN was seen beats a guess, and else the later
//! one wins.

use redirector_ebpf::tables::flow::{FlowState, Serial};
use redirector_ebpf::tables::snat::Binding;
use redirector_types::node::NodeId;

/// Seconds by which two nodes' times for the same last packet may differ. Each node truncates its clock to seconds.
pub(super) const CLOCK_SKEW_S: u64 = 3;

/// A flow is in use if the node saw a packet within this many seconds.
const IN_USE_WITHIN_S: u64 = 5;

/// A copy looks younger by the time that it took to arrive. So ages that differ by less than this prove nothing, in ms.
const TRANSIT_MS: u64 = 100;

/// Even a delayed copy rarely takes longer than this, in ms.
const SLOW_TRANSIT_MS: u64 = 500;

/// A handshake times out after this time, when the client retransmits its SYN (RFC 6298, section 2.1).
const HANDSHAKE_MS: u64 = 1000;

/// What a node knows about a flow.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlowClaim {
    pub node: NodeId,
    /// Backend id on this node.
    pub backend: u16,
    pub binding: Binding,
    pub serial: Serial,
    pub state: FlowState,
    /// Only this node's own entry can be unassured, since no other is sent.
    pub is_assured: bool,
    /// Time since the first packet.
    pub age_ms: u64,
    /// Time since the last packet.
    pub idle_s: u64,
}

impl FlowClaim {
    fn is_closed(&self) -> bool {
        matches!(self.state, FlowState::Closing | FlowState::Reset)
    }

    fn is_handshake_only(&self) -> bool {
        self.is_assured && self.state == FlowState::HANDSHAKE_ONLY
    }

    /// Whether both send the client's packets to the same socket.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        let has_binding = self.binding.is_bound() || other.binding.is_bound();
        self.backend == other.backend && (!has_binding || self.binding.is_same_connection(other.binding))
    }

    /// Whether the claim comes from the node that has allocated its source port, and so knows the port's latest flow.
    fn is_of_allocator(&self) -> bool {
        self.node.0 == self.binding.member()
    }

    /// Whether this connection has replaced the other one. Each side of a partition counts a port's connections by itself,
    /// so the serials prove nothing against an open connection that is clearly later.
    pub(super) fn succeeds(&self, other: &Self) -> bool {
        let is_refuted = !other.is_closed() && other.age_ms.saturating_add(SLOW_TRANSIT_MS) < self.age_ms;
        self.serial.succeeds(other.serial) && !is_refuted
    }

    /// Ranks a claim against that of another connection. The first criterion that differs decides.
    fn strength(&self, other: &Self) -> impl Ord + use<> {
        let beats_guess = other.serial.is_guess() && !self.serial.is_guess() && !self.is_closed();
        // Datagrams have no start: a stray one on the other side of a partition opens a later flow.
        let is_busy_stream =
            matches!(self.state, FlowState::UdpStream | FlowState::Other) && self.idle_s <= IN_USE_WITHIN_S;
        let is_later = self.age_ms.saturating_add(TRANSIT_MS) < other.age_ms;
        let order = (self.serial, self.binding.0, self.node);
        (beats_guess, self.succeeds(other), is_busy_stream, is_later, !self.is_closed(), order)
    }
}

/// What to do with another node's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeDecision {
    /// Store it.
    Update,
    /// Ignore it.
    Keep,
    /// It is too early to say: ask the peer to send the flow again.
    Unclear,
}

/// Compares another node's entry with this node's.
pub(super) fn merge(mine: &FlowClaim, theirs: &FlowClaim) -> MergeDecision {
    if !mine.is_assured {
        return merge_unassured(mine, theirs);
    }
    if mine.serial == theirs.serial && mine.agrees_with(theirs) {
        return merge_states(mine, theirs);
    }
    if theirs.strength(mine) > mine.strength(theirs) { MergeDecision::Update } else { MergeDecision::Keep }
}

/// An unassured entry yields, unless its flow has just begun.
fn merge_unassured(mine: &FlowClaim, theirs: &FlowClaim) -> MergeDecision {
    let has_begun_here = matches!(mine.state, FlowState::SynSent | FlowState::UdpNew);
    if !has_begun_here || theirs.succeeds(mine) {
        return MergeDecision::Update;
    }
    // The peer's idle time is truncated to seconds, and may be one too long.
    let is_earlier = theirs.is_closed() || theirs.idle_s > mine.age_ms / 1000 + 1;
    if is_earlier || mine.succeeds(theirs) {
        return MergeDecision::Keep;
    }
    // The SYN has reached two nodes. Which handshake the client has ended shows only when this one has timed out.
    let may_end_here = mine.state == FlowState::SynSent && mine.age_ms < HANDSHAKE_MS;
    if may_end_here && !mine.agrees_with(theirs) { MergeDecision::Unclear } else { MergeDecision::Update }
}

/// Chooses the newer of two states of one connection.
fn merge_states(mine: &FlowClaim, theirs: &FlowClaim) -> MergeDecision {
    let is_simultaneous = mine.idle_s.abs_diff(theirs.idle_s) <= CLOCK_SKEW_S;
    match (mine.is_closed(), theirs.is_closed()) {
        (false, true) if is_simultaneous => MergeDecision::Update,
        // The connection may have outlived a forged RST.
        (true, false) if theirs.idle_s + CLOCK_SKEW_S >= mine.idle_s => MergeDecision::Unclear,
        // A late copy of the handshake must not make the flow easy to evict: this node may see no packet that corrects it.
        (false, false) if is_simultaneous && mine.is_handshake_only() != theirs.is_handshake_only() => {
            if mine.is_handshake_only() { MergeDecision::Update } else { MergeDecision::Keep }
        }
        _ if theirs.idle_s <= mine.idle_s => MergeDecision::Update,
        _ => MergeDecision::Keep,
    }
}

/// Returns whether a peer's flow takes over a source port that another flow holds on this node. One of the two flows is
/// outdated.
pub(super) fn takes_port(holder: &FlowClaim, theirs: &FlowClaim) -> bool {
    theirs.is_of_allocator() || (!holder.is_of_allocator() && theirs.age_ms < holder.age_ms)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redirector_ebpf::tables::flow::Timestamp;

    use super::MergeDecision::{Keep, Unclear, Update};
    use super::*;

    /// An established connection on the backend with its node's number, which that node has opened so long ago.
    fn opened(node: u8, age_ms: u64) -> FlowClaim {
        FlowClaim {
            node: NodeId(node),
            backend: node.into(),
            binding: Binding::NONE,
            serial: Serial(u32::from(node) * 1_000_000),
            state: FlowState::Established,
            is_assured: true,
            age_ms,
            idle_s: 0,
        }
    }

    fn closed(claim: FlowClaim) -> FlowClaim {
        FlowClaim { state: FlowState::Closing, ..claim }
    }

    fn guessed(claim: FlowClaim) -> FlowClaim {
        FlowClaim { serial: Serial::first(Timestamp::default(), true), ..claim }
    }

    #[test]
    fn handshake_beats_a_guess_and_otherwise_the_later_connection_wins() {
        let old = opened(2, 9000);
        let stream = |claim, idle_s| FlowClaim { state: FlowState::UdpStream, idle_s, ..claim };
        for (winner, loser) in [
            (old, guessed(opened(1, 5000))),
            (guessed(opened(1, 5000)), closed(old)),
            (opened(1, 8800), old),
            (closed(opened(1, 8800)), old),
            (opened(1, 9050), closed(old)),
            // The copy of the first connection took longer to arrive than that connection had lasted.
            (FlowClaim { serial: old.serial.next(), ..opened(1, 9500) }, old),
            // The other side of a partition has counted more connections.
            (old, FlowClaim { serial: old.serial.next(), ..closed(opened(1, 12_000)) }),
            (stream(old, 1), stream(opened(1, 7000), 6)),
        ] {
            assert_eq!((merge(&winner, &loser), merge(&loser, &winner)), (Keep, Update), "{winner:?}, {loser:?}");
        }
    }

    #[test]
    fn older_state_does_not_undo_a_request_or_a_close() {
        let handshake = |claim| FlowClaim { state: FlowState::HANDSHAKE_ONLY, ..claim };
        let at = |idle_s| FlowClaim { idle_s, ..opened(1, 60_000) };
        for (mine, theirs, becomes) in [
            (at(2), handshake(at(1)), Keep),
            (handshake(at(1)), at(2), Update),
            (at(9), handshake(at(1)), Update),
            (at(1), closed(at(3)), Update),
            (at(1), closed(at(5)), Keep),
            (closed(at(1)), at(1), Unclear),
            (closed(at(4)), at(0), Update),
            (closed(at(2)), closed(at(3)), Keep),
        ] {
            assert_eq!(merge(&mine, &theirs), becomes, "{mine:?} {theirs:?}");
        }
    }

    #[test]
    fn handshake_yields_only_to_the_connection_of_the_same_syn() {
        let syn = |age_ms| FlowClaim { state: FlowState::SynSent, is_assured: false, ..opened(1, age_ms) };
        for (mine, theirs, becomes) in [
            (syn(10), closed(opened(2, 500)), Keep),
            (syn(10), FlowClaim { idle_s: 9, ..opened(2, 60_000) }, Keep),
            (syn(10), opened(2, 1010), Unclear),
            (syn(1500), opened(2, 500), Update),
            (syn(10), FlowClaim { backend: 1, ..opened(2, 1010) }, Update),
        ] {
            assert_eq!(merge(&mine, &theirs), becomes, "{mine:?} {theirs:?}");
        }
    }

    #[test]
    fn port_goes_to_the_flow_of_its_allocator_or_else_to_the_younger_one() {
        let old = |node| FlowClaim { binding: Binding::new(1, 0, 3000), ..opened(node, 90_000) };
        let young = |node| FlowClaim { age_ms: 1000, ..old(node) };
        assert!(takes_port(&young(2), &old(1)));
        assert!(!takes_port(&old(1), &young(2)));
        assert!(takes_port(&old(2), &young(3)));
        assert!(!takes_port(&young(2), &old(3)));
    }

    proptest! {
        #[test]
        fn both_nodes_resolve_a_conflict_alike(claims in [any::<(u8, u8, bool, bool)>(), any::<(u8, u8, bool, bool)>()]) {
            let [first, second] = [1, 2].map(|node| {
                let (age, serial, is_closed, is_guess) = claims[usize::from(node) - 1];
                let serial = Serial::first(Timestamp::at(u64::from(serial) * 1_000_000), is_guess);
                let claim = FlowClaim { serial, ..opened(node, age.into()) };
                if is_closed { closed(claim) } else { claim }
            });
            prop_assert_ne!(merge(&first, &second), merge(&second, &first));
        }
    }
}
