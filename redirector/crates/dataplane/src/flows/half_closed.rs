//! Restores the expired entries of connections that may be half-closed, so that a drain can [ask](super::inquiry) their
//! clients.
//!
//! Without source NAT, a connection that waits for a late response looks the same as one that its server has closed
//! first. Asking each client when its flow expires would add two packets to every connection, so only a drain does.
//! Until then the flow needs no entry: its record stays in the empty way, with a mark, until a new flow overwrites it.

use std::cmp::Reverse;

use redirector_ebpf::tables::LocalNode;
use redirector_ebpf::tables::flow::{FINE_TIMEOUT_MAX_S, FlowEntry, FlowRecord, FlowState, WAYS};
use redirector_ebpf::tables::snat::Binding;
use redirector_tables::flows::Flow;

use super::{CompactRecord, FlowInsert, FlowTables, InsertResult, Table};

/// At most this many flows are restored at once, the most recent ones. A busy table has millions of marked records, and
/// their tickles would be a flood.
const RESTORED_MAX: usize = 4096;

impl<R: CompactRecord> Table<R> {
    /// Returns the flows that have expired with a mark. Their entries are empty.
    fn marked_flows(&self, v6: bool) -> impl Iterator<Item = Flow> + '_ {
        (0..self.buckets() * WAYS).filter_map(move |index| {
            let record = self.record(index).filter(|record| record.binding == Binding::HALF_CLOSED)?;
            let entry = FlowEntry(self.word(index / WAYS, index % WAYS)?.load());
            entry.is_empty().then_some(Flow { v6, place: ((index / WAYS) as u32, index % WAYS), entry, record })
        })
    }
}

impl FlowTables {
    /// Marks a flow that is about to expire after its client's FIN. The mark must precede the deletion, since the record
    /// may belong to a new flow afterwards.
    pub(super) fn mark_half_closed(&self, flow: &Flow, now: u64) {
        if let Some(record) = self.shared_record(flow.v6, flow.index()) {
            record.replace_binding(Binding::NONE, Binding::HALF_CLOSED);
            record.since.store(now);
        }
    }

    /// Restores the marked flows for which `backend_of` returns a backend. Returns false if a table had no room for one.
    pub(super) fn restore_half_closed(
        &self,
        node: &LocalNode,
        now: u64,
        mut backend_of: impl FnMut(&Flow) -> Option<u16>,
    ) -> bool {
        let max_age_s = u64::from(node.idle[FlowState::Established as usize]).min(FINE_TIMEOUT_MAX_S);
        let marked = self.v4.marked_flows(false).chain(self.v6.marked_flows(true));
        let recent = marked.filter(|flow| now.saturating_sub(flow.record.since) / 1_000_000_000 < max_age_s);
        let mut flows: Vec<_> = recent.filter_map(|flow| Some((backend_of(&flow)?, flow))).collect();
        flows.sort_unstable_by_key(|(_, flow)| Reverse(flow.record.since));

        let mut has_room = true;
        for (backend, flow) in flows.iter().take(RESTORED_MAX) {
            has_room &= self.restore(flow, *backend, node, now) != InsertResult::Full;
        }
        has_room
    }

    fn restore(&self, flow: &Flow, backend: u16, node: &LocalNode, now: u64) -> InsertResult {
        // Without the mark, no later drain asks this client again.
        if let Some(record) = self.shared_record(flow.v6, flow.index()) {
            record.replace_binding(Binding::HALF_CLOSED, Binding::NONE);
        }
        let record = FlowRecord { binding: Binding::NONE, ..flow.record };
        let copy =
            FlowInsert { record: &record, v6: flow.v6, idle: &node.idle, now, backend_by_hash: &|_, _| Some(backend) };
        // The entry keeps its idle time, or a new connection from the same port would stay on the draining backend. It
        // is deferred, since no other node may have known the flow.
        let entry = |tag| {
            let state = FlowState::Closing;
            FlowEntry::first(tag, backend, state, false, now).refreshed(state, true, record.since).with_deferred(true)
        };
        self.insert(&node.hash_key, &copy, entry, |_newer| false)
    }
}
