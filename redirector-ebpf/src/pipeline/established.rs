//! The entries of established flows, as the fast path of source NAT reads them: by a tuple, or by a claim's index.

use super::connection_count::entry_word;
use super::flow::{FlowLocation, FoundFlow};
use crate::packet::{Packet, tcp};
use crate::tables::flow::{FlowEntry, Timestamp};
use crate::tables::{LocalNode, Tables};

/// The entry of an established flow.
#[derive(Clone, Copy)]
pub(super) struct EstablishedFlow {
    /// Index of its record.
    pub(super) index: u32,
    pub(super) entry: FlowEntry,
    /// When the entry was read.
    pub(super) now: Timestamp,
}

impl EstablishedFlow {
    /// Returns the flow of an entry that was found. `None` unless it is established.
    #[inline(always)]
    pub(super) fn of<T: Tables>(tables: &T, location: &FlowLocation<'_>, found: FoundFlow) -> Option<Self> {
        let flow = Self { index: location.index_of(found), entry: found.entry, now: tables.timestamp() };
        found.entry.is_established().then_some(flow)
    }

    /// Reads the entry of a record. `None` unless it is established.
    #[inline(always)]
    pub(super) fn at<T: Tables>(tables: &T, v6: bool, index: u32) -> Option<Self> {
        let now = tables.timestamp();
        let entry = FlowEntry(entry_word(tables, v6, index)?.load());
        entry.is_established().then_some(Self { index, entry, now })
    }

    /// Records that the flow is alive. This writes once a second.
    #[inline(always)]
    pub(super) fn stamp<T: Tables>(&self, tables: &T, node: &LocalNode, v6: bool) {
        if self.entry.has_stamp_of(self.now) {
            return;
        }
        let stamped = self.entry.restamped(tables.timestamp());
        // If another CPU is faster, it has written the same stamp or ended the flow.
        let is_stored =
            entry_word(tables, v6, self.index).is_some_and(|word| word.compare_exchange(self.entry.0, stamped.0));
        if is_stored && node.emit_flow_events != 0 && stamped.ends_long_pause(self.entry, &node.idle) {
            tables.emit_flow_event(v6, self.index, stamped);
        }
    }
}

/// Whether the packet has a SYN, FIN or RST.
#[inline(always)]
pub(super) fn opens_or_closes(packet: &Packet) -> bool {
    packet.tcp_flags & (tcp::SYN | tcp::FIN | tcp::RST) != 0
}
