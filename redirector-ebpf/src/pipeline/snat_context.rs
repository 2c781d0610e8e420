//! The part of the packet context that belongs to [source NAT](super::snat).

use crate::tables::snat::{Binding, ClaimState, Phase, Places, PortRange, PortShare, SequenceNumbers};

/// The state of this stage. It is in a map, so that the verifier checks each step once for all earlier branches.
#[derive(Clone, Copy, Debug, Default)]
pub struct SnatContext {
    /// Index of the flow's record.
    pub(super) flow_index: u32,
    /// The flow's hash, as in its claim.
    pub(super) fingerprint: u64,
    /// The index of the flow's source port in the port table.
    pub(super) place: u32,
    /// The member whose port it is.
    pub(super) member: u8,
    /// The backend in the entry of a reply's flow.
    pub(super) backend: u16,
    /// For a fragment: the ports and the missing length that later fragments need, as a word.
    pub(super) first_fragment: u64,
    /// The identification that a fragment gets, as in [`Packet::fragment_id`](crate::packet::Packet::fragment_id).
    pub(super) identification: u32,
    pub(super) segment: Segment,
    pub(super) update: Update,
    pub(super) search: PortSearch,
}

/// The header fields of a segment, in host order.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Segment {
    pub(super) flags: u8,
    pub(super) seq: u32,
    /// The number that acknowledges it.
    pub(super) end: u32,
    pub(super) ack: u32,
    /// The sender's timestamp; 0: none.
    pub(super) timestamp: u32,
}

/// A flow's state after a packet. It starts as the present state, and the rules of the protocol change it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Update {
    pub(super) action: Action,
    pub(super) phase: Phase,
    pub(super) numbers: SequenceNumbers,
    pub(super) binding: Binding,
    pub(super) is_assured: bool,
    /// The values from which this update was computed. A compare-and-swap with them detects another writer.
    pub(super) old_state: ClaimState,
    pub(super) old_numbers: SequenceNumbers,
    pub(super) old_binding: Binding,
}

/// What happens to a packet and its flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Action {
    /// It passes, and restarts the flow's timeout.
    #[default]
    Refresh,
    /// It passes, but does not show that the flow is alive.
    Pass,
    /// It passes as the first packet of the client's next flow, which keeps the port.
    Restart,
    /// It passes, and the client's next connection is established.
    Renew,
    Drop,
    /// Its sender gets a RST.
    Reset,
}

/// The state of a search. It is in a map, so that all iterations look the same to the verifier.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PortSearch {
    /// Where the ports of the flow's backend are.
    pub(super) places: Places,
    pub(super) range: PortRange,
    pub(super) share: PortShare,
    /// Selects the next port.
    pub(super) position: u32,
    /// Distance between two positions.
    pub(super) stride: u32,
    /// Hashes of the client's network and address.
    pub(super) network: u64,
    pub(super) client: u64,
    /// For an identification: the position of this node among the members with a source address.
    pub(super) node_position: u8,
    pub(super) tries: u32,
    /// The port that is tried.
    pub(super) port: u16,
    pub(super) best_port: u16,
    pub(super) best: Availability,
}

/// How well a port suits a new flow, the worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub(super) enum Availability {
    /// Its backend or a peer may still send for another client.
    #[default]
    Busy,
    /// Taking it delays a client: its handshake is young, or its backend is in TIME_WAIT and will ignore this SYN.
    Doubtful,
    /// Its flow has finished within [`REST_S`](crate::tables::snat::REST_S).
    Resting,
    /// Its handshake has not ended in time, as in a flood.
    Abandoned,
    /// Its claim has expired.
    Free,
}
