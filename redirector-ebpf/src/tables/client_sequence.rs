//! The sequence numbers of clients whose backend drains or has failed. Flow entries have no room for them.
//!
//! They distinguish a connection's real end from a forged one, and let the agent reset a fenced backend with the exact
//! number. If connections share a cell, the last one wins, and the others only lose these two benefits.

use crate::atomic::SharedU64;
use crate::flow_hash::FlowHash;

/// Number of cells; a power of two.
pub const SEQUENCE_CELLS: usize = 1 << 15;

/// What a client has last sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientSequence {
    /// Start of its last segment with data. After a retransmission, the backend may still expect this number.
    pub last_data: u32,
    /// The number that follows all that it has sent.
    pub next: u32,
    /// When it last sent a segment that fits these numbers, in monotonic seconds.
    pub seen_at_s: u32,
    /// Whether such a segment was a FIN or RST, or source NAT has accepted the backend's FIN.
    pub has_ended: bool,
}

/// A [`ClientSequence`], with the tag of its flow.
#[repr(C)]
#[derive(Default)]
pub struct SequenceCell {
    /// Tag (32 bits), time (31), end (1).
    head: SharedU64,
    /// `last_data` in the upper half, `next` in the lower half.
    numbers: SharedU64,
}

impl SequenceCell {
    /// Returns the index of a flow's cell.
    #[inline(always)]
    pub fn index(flow: FlowHash) -> u32 {
        Self::index_of_bits(flow.flow_bits())
    }

    /// The same by its [`FlowHash::flow_bits`].
    #[inline(always)]
    pub fn index_of_bits(bits: u64) -> u32 {
        bits as u32 & (SEQUENCE_CELLS as u32 - 1)
    }

    /// Records the end of the connection with these bits, if it has the cell.
    #[inline(always)]
    pub fn mark_as_ended(&self, bits: u64) {
        let head = self.head.load();
        if head >> 32 == bits >> 32 {
            self.head.store(head | 1);
        }
    }

    /// Returns the numbers, unless they are those of another flow.
    #[inline(always)]
    pub fn load(&self, flow: FlowHash) -> Option<ClientSequence> {
        (self.head.load() >> 32 == flow.flow_bits() >> 32).then(|| self.load_any())
    }

    /// Returns the numbers of whichever flow has the cell. All are 0 if none has.
    #[inline(always)]
    pub fn load_any(&self) -> ClientSequence {
        let head = self.head.load() as u32;
        let numbers = self.numbers.load();
        ClientSequence {
            last_data: (numbers >> 32) as u32,
            next: numbers as u32,
            seen_at_s: head >> 1,
            has_ended: head & 1 == 1,
        }
    }

    /// Gives the cell to a flow.
    #[inline(always)]
    pub fn store(&self, flow: FlowHash, sequence: ClientSequence) {
        self.numbers.store(u64::from(sequence.last_data) << 32 | u64::from(sequence.next));
        self.head
            .store(flow.flow_bits() >> 32 << 32 | u64::from(sequence.seen_at_s << 1) | u64::from(sequence.has_ended));
    }
}
