//! Events that the data plane sends to the agent when a flow becomes assured, closes or changes its backend.

use super::flow::FlowEntry;
use super::no_padding;

/// Version of [`FlowEvent`].
pub const EVENT_VERSION: u16 = 3;

/// A change of a flow that is replicated to other nodes. The agent reads the flow's record itself: that cache miss
/// would cost the packet a third of its time.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowEvent {
    /// Time of the packet, monotonic nanoseconds.
    pub time: u64,
    /// The flow's entry after the change. Its tag shows whether the record still belongs to this flow.
    pub entry: FlowEntry,
    /// Index of the flow's record.
    pub index: u32,
    /// [`EVENT_VERSION`].
    pub version: u16,
    /// 1: IPv6; 0: IPv4.
    pub v6: u16,
}

impl FlowEvent {
    /// The entry of an event that only wakes the agent for its [deferred flows](super::deferred_flows).
    pub const WAKE_UP: FlowEntry = FlowEntry(0);

    /// Creates the event for a packet that changed the entry at `index` to `entry`.
    #[inline(always)]
    pub fn new(v6: bool, index: u32, entry: FlowEntry, time: u64) -> Self {
        Self { time, entry, index, version: EVENT_VERSION, v6: v6.into() }
    }
}

no_padding! { FlowEvent = 24 }
