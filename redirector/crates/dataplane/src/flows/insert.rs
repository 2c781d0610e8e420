//! Inserts replicas from peers into the [flow tables](super), by the same eviction rules as XDP. Also looks up flows.

use std::ops::Range;

use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::packet::Tuple;
use redirector_ebpf::pipeline::flow::preferred;
use redirector_ebpf::tables::eviction::{self, Evictable, Eviction, FlowTable, Victim};
use redirector_ebpf::tables::flow::{Bucket, FlowEntry, FlowRecord, WAYS};
use redirector_tables::flows::Flow;

use super::{CAS_ATTEMPTS, CompactRecord, FlowTables, Table, is_being_written};

/// The result of inserting a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InsertResult {
    /// The flow is new in the table.
    Inserted,
    /// The flow existed and was updated.
    Updated,
    /// The flow existed and was not changed.
    Kept,
    /// Its buckets are full of other assured flows.
    Full,
}

/// Why a bucket has no way for a new entry.
enum NoFreeWay {
    Full,
    /// A packet has just changed the entry that was to be evicted.
    Contended,
}

impl<R: CompactRecord> Table<R> {
    pub(super) fn places(&self) -> u64 {
        (self.buckets() * WAYS) as u64
    }

    fn find(&self, key: &HashKey, tuple: &Tuple) -> Option<Flow> {
        let (bucket, tag) = self.locate(Self::flow_bits(key, tuple));
        self.find_in(bucket, tag, key, tuple)
    }

    fn find_in(&self, bucket: usize, tag: u32, key: &HashKey, tuple: &Tuple) -> Option<Flow> {
        let has_tag = |way: &usize| self.word(bucket, *way).is_some_and(|word| FlowEntry(word.load()).tag() == tag);
        let mut flows = (0..WAYS).filter(has_tag).filter_map(|way| self.flow(key, bucket, way));
        flows.find(|flow| flow.record.tuple == *tuple)
    }

    fn choose_victim(&self, bucket: u32, service: u16, idle: &[u32; 8], now: u64) -> Victim {
        Eviction::default().choose(&WithTimeouts { table: self, idle }, bucket, service, now.into())
    }

    /// Marks the entries of a bucket that have this tag as ambiguous. Returns whether there is one.
    pub(super) fn mark_ambiguous(&self, bucket: usize, tag: u32) -> bool {
        let mut is_ambiguous = false;
        for (_, way, entry) in self.entries(bucket..bucket + 1).filter(|(.., entry)| entry.tag() == tag) {
            is_ambiguous = true;
            self.word(bucket, way).map(|word| word.compare_exchange(entry.0, entry.marked_ambiguous().0));
        }
        is_ambiguous
    }

    /// Selects the way for a new entry by the same rules as the flow stage. Also returns the entry that is there.
    fn find_free_way(
        &self,
        index: usize,
        new: FlowEntry,
        copy: &FlowInsert<'_>,
    ) -> Result<(usize, FlowEntry), NoFreeWay> {
        let bucket = self.shared_bucket(index).ok_or(NoFreeWay::Full)?;
        if let Some(empty) = empty_way(bucket, new.tag()) {
            return Ok((empty, FlowEntry(0)));
        }

        let service = copy.record.service;
        let (way, old) = match self.choose_victim(index as u32, service, copy.idle, copy.now) {
            Victim::NONE => return Err(NoFreeWay::Full),
            victim => victim.confirm(bucket).ok_or(NoFreeWay::Contended)?,
        };
        // A replica must be worth more than the handshake that it evicts. Otherwise the nodes would keep replacing each
        // other's handshakes.
        let is_no_better = old.is_handshake_only()
            && (new.is_handshake_only() || !new.is_open())
            && self.record(index * WAYS + way).is_some_and(|record| record.service == service);
        if is_no_better || is_being_written(old, copy.now) || self.yields_to_diverted_flow(index, way, new, copy) {
            return Err(NoFreeWay::Full);
        }
        Ok((way, old))
    }

    /// As [`hash_fallback::yields_to_diverted_flow`](redirector_ebpf::pipeline::hash_fallback::yields_to_diverted_flow).
    fn yields_to_diverted_flow(&self, index: usize, way: usize, new: FlowEntry, copy: &FlowInsert<'_>) -> bool {
        let Some(old) = self.diverted_entry(index, way, copy) else { return false };
        let Some(fallback) = (copy.backend_by_hash)(copy.record, copy.v6) else { return false };
        let is_redundant =
            |(_, way, entry): (_, _, FlowEntry)| self.backend_by_hash(index, way, copy) == Some(entry.backend());
        // Without a redundant flow to evict instead, a flood of diverted handshakes would keep all replicas out.
        !old.is_assured() || fallback == new.backend() && self.entries(index..index + 1).any(is_redundant)
    }

    /// Returns the entry in a way of an overflowing bucket, if its flow is not on the backend that its hash selects.
    fn diverted_entry(&self, index: usize, way: usize, copy: &FlowInsert<'_>) -> Option<FlowEntry> {
        let bucket = self.shared_bucket(index).filter(|bucket| bucket.overflows())?;
        let entry = Some(FlowEntry(bucket.word(way).load())).filter(|entry| !entry.expired(copy.idle, copy.now))?;
        (self.backend_by_hash(index, way, copy)? != entry.backend()).then_some(entry)
    }

    fn backend_by_hash(&self, bucket: usize, way: usize, copy: &FlowInsert<'_>) -> Option<u16> {
        if is_being_written(FlowEntry(self.word(bucket, way)?.load()), copy.now) {
            return None;
        }
        (copy.backend_by_hash)(&self.record(bucket * WAYS + way)?, copy.v6)
    }

    /// Evicts a flow that works without its entry, for a replica that does not. Returns whether it has evicted one.
    fn make_room(&self, key: &HashKey, new: FlowEntry, copy: &FlowInsert<'_>) -> bool {
        let needs_entry = match (copy.backend_by_hash)(copy.record, copy.v6) {
            Some(fallback) => fallback != new.backend(),
            // A handshake may be forged, and a flood of them would evict the flows of all other services.
            None => !new.is_handshake_only(),
        };
        if !needs_entry {
            return false;
        }
        let evict = |index: usize| {
            let bucket = self.shared_bucket(index).filter(|bucket| bucket.overflows())?;
            let way = eviction::evict_redundant(bucket, Evictable::Any, |way| self.backend_by_hash(index, way, copy))?;
            self.recount(index * WAYS + way);
            Some(())
        };
        let flow_bits = Self::flow_bits(key, &copy.record.tuple);
        self.layout.buckets_of(flow_bits).into_iter().any(|index| evict(index as usize).is_some())
    }

    fn insert(
        &self,
        key: &HashKey,
        copy: &FlowInsert<'_>,
        entry: impl Fn(u32) -> FlowEntry,
        should_replace: impl Fn(&Flow) -> bool,
    ) -> InsertResult {
        for _ in 0..CAS_ATTEMPTS {
            let (bucket, tag) = self.locate(Self::flow_bits(key, &copy.record.tuple));
            let new = entry(tag);
            let (way, old, ambiguous, result) = match self.find_in(bucket, tag, key, &copy.record.tuple) {
                Some(flow) if !should_replace(&flow) => return InsertResult::Kept,
                Some(flow) => (flow.place.1, flow.entry, flow.entry.ambiguous(), InsertResult::Updated),
                None => {
                    let ambiguous = self.mark_ambiguous(bucket, tag);
                    let is_diverted = |way| self.diverted_entry(bucket, way, copy).is_some();
                    match self.find_free_way(bucket, new, copy) {
                        // A diverted connection would break, so a redundant one goes first.
                        Ok((way, _)) if is_diverted(way) && self.make_room(key, new, copy) => continue,
                        Ok((way, old)) => (way, old, ambiguous, InsertResult::Inserted),
                        Err(NoFreeWay::Contended) => continue,
                        Err(NoFreeWay::Full) if self.make_room(key, new, copy) => continue,
                        Err(NoFreeWay::Full) => break,
                    }
                }
            };
            let new = if ambiguous { new.marked_ambiguous() } else { new };
            let index = bucket * WAYS + way;
            let Some(word) = self.word(bucket, way) else {
                return InsertResult::Full;
            };
            // Write the entry first, as XDP does: the writer of the entry owns its record.
            if word.compare_exchange(old.0, new.0) {
                // Readers check the record against its entry's tag.
                self.set_record(index, copy.record);
                self.recount(index);
                return result;
            }
        }
        InsertResult::Full
    }
}

/// Returns the empty way that a new entry with this tag takes.
pub(super) fn empty_way(bucket: &Bucket, tag: u32) -> Option<usize> {
    std::iter::once(preferred(tag)).chain(0..WAYS).find(|way| bucket.word(*way).load() == 0)
}

/// A table as the rules of eviction see it.
struct WithTimeouts<'a, R> {
    table: &'a Table<R>,
    idle: &'a [u32; 8],
}

impl<R: CompactRecord> FlowTable for WithTimeouts<'_, R> {
    fn bucket(&self, index: u32) -> Option<&Bucket> {
        self.table.shared_bucket(index as usize)
    }

    fn records(&self, index: u32) -> Option<impl Fn(usize) -> Option<FlowRecord>> {
        Some(move |way| self.table.record(index as usize * WAYS + way))
    }

    fn timeouts(&self) -> Option<&[u32; 8]> {
        Some(self.idle)
    }

    fn is_spare(&self, index: u32) -> bool {
        self.table.layout.is_spare(index)
    }
}

/// A flow from another node, with what is needed to evaluate the entries in its bucket.
pub struct FlowInsert<'a> {
    /// The record to store, with this node's id of the service.
    pub record: &'a FlowRecord,
    /// Whether it is IPv6.
    pub v6: bool,
    /// Idle timeouts by flow state: [`redirector_ebpf::tables::LocalNode::idle`].
    pub idle: &'a [u32; 8],
    /// Monotonic time in nanoseconds.
    pub now: u64,
    /// It is called only if the flow's buckets are full.
    pub backend_by_hash: &'a BackendByHash<'a>,
}

/// Returns the backend that a flow would [reach without its entry](redirector_ebpf::pipeline::hash_fallback), given its
/// record and whether it is IPv6. `None` if it cannot work without one.
pub type BackendByHash<'a> = dyn Fn(&FlowRecord, bool) -> Option<u16> + 'a;

impl FlowTables {
    /// Returns the number of positions in the tables of both families.
    pub fn places(&self) -> u64 {
        self.v4.places() + self.v6.places()
    }

    /// Returns the flow at a position; IPv4 comes first.
    pub fn at(&self, key: &HashKey, place: u64) -> Option<Flow> {
        let ways = WAYS as u64;
        match place.checked_sub(self.v4.places()) {
            None => self.v4.flow(key, (place / ways) as usize, (place % ways) as usize),
            Some(place) => self.v6.flow(key, (place / ways) as usize, (place % ways) as usize),
        }
    }

    /// Returns the entry at a position, without reading its record.
    pub fn entry_at(&self, place: u64) -> Option<FlowEntry> {
        let ways = WAYS as u64;
        let word = match place.checked_sub(self.v4.places()) {
            None => self.v4.word((place / ways) as usize, (place % ways) as usize),
            Some(place) => self.v6.word((place / ways) as usize, (place % ways) as usize),
        };
        Some(FlowEntry(word?.load()))
    }

    /// Returns the first of these positions whose bucket is not empty, or else their end.
    pub fn skip_empty(&self, places: Range<u64>) -> u64 {
        let ways = WAYS as u64;
        let v4_buckets = self.v4.buckets();
        let is_used = |bucket: &u64| {
            let words = match (*bucket as usize).checked_sub(v4_buckets) {
                None => self.v4.words(*bucket as usize),
                Some(bucket) => self.v6.words(bucket),
            };
            words.is_some_and(|words| words != [0; WAYS])
        };
        let used = (places.start / ways..places.end.div_ceil(ways)).find(is_used);
        used.map_or(places.end, |bucket| places.start.max(bucket * ways))
    }

    /// Returns the flow of this tuple.
    pub fn find(&self, key: &HashKey, tuple: &Tuple, v6: bool) -> Option<Flow> {
        if v6 { self.v6.find(key, tuple) } else { self.v4.find(key, tuple) }
    }

    /// Returns the entry that a new flow of a service evicts from a bucket.
    pub(crate) fn choose_victim(&self, v6: bool, bucket: u32, service: u16, idle: &[u32; 8], now: u64) -> Victim {
        if v6 {
            self.v6.choose_victim(bucket, service, idle, now)
        } else {
            self.v4.choose_victim(bucket, service, idle, now)
        }
    }

    /// Inserts a flow; `entry` creates its entry from its tag. If the flow exists, it is replaced only if
    /// `should_replace` agrees. Otherwise it takes an empty way, or [evicts](Eviction) an entry as XDP would.
    pub fn insert(
        &self,
        key: &HashKey,
        copy: &FlowInsert<'_>,
        entry: impl Fn(u32) -> FlowEntry,
        should_replace: impl Fn(&Flow) -> bool,
    ) -> InsertResult {
        if copy.v6 {
            self.v6.insert(key, copy, entry, should_replace)
        } else {
            self.v4.insert(key, copy, entry, should_replace)
        }
    }
}
