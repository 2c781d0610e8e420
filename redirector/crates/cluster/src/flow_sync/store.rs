//! Access to the flow tables for replication. Tests use their own implementation.

use std::ops::Range;

use redirector_dataplane::flows::{FlowInsert, FlowTables, InsertResult, Ports};
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::tables::MaglevEntry;
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord};
use redirector_tables::flows::Flow;
use redirector_types::time::Time;

use super::key::FlowKey;

/// Flow tables of a node.
pub trait Flows {
    /// Returns the number of positions (*places*) for flows in the tables of both families, including empty ones.
    fn places(&self) -> u64;

    /// Returns the flow at a position.
    fn at(&self, place: u64) -> Option<Flow>;

    /// Returns the entry at a position. That is cheaper than its flow.
    fn entry_at(&self, place: u64) -> Option<FlowEntry> {
        Some(self.at(place)?.entry)
    }

    /// Returns a flow whose copies are no longer deferred. `None` if it has gone.
    fn end_deferral(&self, flow: Flow) -> Option<Flow> {
        Some(flow)
    }

    /// Returns whether the hash will lead a flow to another backend when a change of its pool has ended.
    fn is_migrating(&self, _flow: &Flow) -> bool {
        false
    }

    /// Returns the first of these positions that may have a flow, or else their end.
    fn skip_empty(&self, places: Range<u64>) -> u64 {
        places.start
    }

    /// Returns the flow with this key.
    fn find(&self, key: &FlowKey) -> Option<Flow>;

    /// Inserts a flow. `entry` builds the flow entry from the flow's tag. If the flow exists, it is replaced only if
    /// `should_replace` returns true.
    fn put(
        &self,
        record: &FlowRecord,
        v6: bool,
        now: Time,
        entry: &dyn Fn(u32) -> FlowEntry,
        should_replace: &dyn Fn(&Flow) -> bool,
    ) -> InsertResult;

    /// Idle timeouts in seconds, indexed by the number of the flow state.
    fn idle(&self) -> &[u32; 8];

    /// Returns the port table of source NAT, if there is one.
    fn ports(&self, _now: Time) -> Option<Ports<'_>> {
        None
    }
}

/// Returns the [Maglev entry](redirector_ebpf::pipeline::hash_fallback::entry_by_hash) of a flow, given its record and
/// whether it is IPv6.
pub type EntryByHash<'a> = dyn Fn(&FlowRecord, bool) -> Option<MaglevEntry> + 'a;

/// The pinned flow tables, and the settings of this node that they need.
pub struct Mapped<'a> {
    /// Memory-mapped tables.
    pub tables: &'a FlowTables,
    /// Key of the flow hash.
    pub hash_key: HashKey,
    /// Idle timeouts in seconds, by flow state.
    pub idle: [u32; 8],
    /// A full table evicts the flows that work without their entry.
    pub entry_by_hash: Box<EntryByHash<'a>>,
}

impl Flows for Mapped<'_> {
    fn places(&self) -> u64 {
        self.tables.places()
    }

    fn at(&self, place: u64) -> Option<Flow> {
        self.tables.at(&self.hash_key, place)
    }

    fn entry_at(&self, place: u64) -> Option<FlowEntry> {
        self.tables.entry_at(place)
    }

    fn end_deferral(&self, flow: Flow) -> Option<Flow> {
        self.tables.end_deferral(&self.hash_key, flow.v6, flow.index(), |entry| entry.tag() == flow.entry.tag())
    }

    fn is_migrating(&self, flow: &Flow) -> bool {
        (self.entry_by_hash)(&flow.record, flow.v6).is_none_or(MaglevEntry::is_migrating)
    }

    fn skip_empty(&self, places: Range<u64>) -> u64 {
        self.tables.skip_empty(places)
    }

    fn find(&self, key: &FlowKey) -> Option<Flow> {
        self.tables.find(&self.hash_key, &key.tuple(), key.v6())
    }

    fn put(
        &self,
        record: &FlowRecord,
        v6: bool,
        now: Time,
        entry: &dyn Fn(u32) -> FlowEntry,
        should_replace: &dyn Fn(&Flow) -> bool,
    ) -> InsertResult {
        let backend_by_hash =
            &|record: &FlowRecord, v6| (self.entry_by_hash)(record, v6).map(MaglevEntry::previous_backend);
        let copy = FlowInsert { record, v6, idle: &self.idle, now: now.as_nanos(), backend_by_hash };
        self.tables.insert(&self.hash_key, &copy, entry, should_replace)
    }

    fn idle(&self) -> &[u32; 8] {
        &self.idle
    }

    fn ports(&self, now: Time) -> Option<Ports<'_>> {
        Some(self.tables.ports(&self.hash_key, &self.idle, now.as_nanos()))
    }
}
