//! Inserts flows of other nodes into the flow table, and looks up single flows.

use std::ops::Range;

use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::packet::Tuple;
use redirector_ebpf::pipeline::flow::preferred;
use redirector_ebpf::tables::flow::REQUEST_DELAY_S;
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, WAYS};
use redirector_tables::flows::Flow;

use super::{ATTEMPTS, CompactRecord, FlowTables, Table, is_being_written};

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

impl<R: CompactRecord> Table<R> {
    pub(super) fn places(&self) -> u64 {
        (self.buckets() * WAYS) as u64
    }

    fn find(&self, key: &HashKey, tuple: &Tuple) -> Option<Flow> {
        let (bucket, tag) = self.locate(key, tuple)?;
        self.find_in(bucket, tag, key, tuple)
    }

    fn find_in(&self, bucket: usize, tag: u32, key: &HashKey, tuple: &Tuple) -> Option<Flow> {
        let fits = |way: &usize| self.word(bucket, *way).is_some_and(|word| FlowEntry(word.load()).tag() == tag);
        let mut flows = (0..WAYS).filter(fits).filter_map(|way| self.flow(key, bucket, way));
        flows.find(|flow| flow.record.tuple == *tuple)
    }

    /// Selects the way for a new entry by the same rules as the flow stage. Also returns whether another entry of the
    /// bucket has the same tag.
    fn find_free_way(
        &self,
        bucket: usize,
        new: FlowEntry,
        idle: &[u32; 8],
        now: u64,
    ) -> Option<(usize, FlowEntry, bool)> {
        let tag = new.tag();
        let mut best = None;
        let mut ambiguous = false;
        for way in 0..WAYS {
            let word = self.word(bucket, way)?;
            let entry = FlowEntry(word.load());
            let fit = match entry {
                entry if entry.is_empty() => 4 + u64::from(way == preferred(tag)),
                entry if is_being_written(entry, now) => 0,
                entry if entry.expired(idle, now) => entry.expired_priority(),
                entry if yields_to(entry, new, now) => 1,
                entry => 2 * u64::from(!entry.is_assured()),
            };
            let candidate = (fit, entry.idle(now));
            if fit > 0 && best.is_none_or(|(other, _, _)| candidate > other) {
                best = Some((candidate, way, entry));
            }
            if !entry.is_empty() && entry.tag() == tag {
                ambiguous = true;
                word.compare_exchange(entry.0, entry.marked_ambiguous().0);
            }
        }
        best.map(|(_, way, entry)| (way, entry, ambiguous))
    }

    fn insert(
        &self,
        key: &HashKey,
        copy: &FlowInsert<'_>,
        entry: impl Fn(u32) -> FlowEntry,
        should_replace: impl Fn(&Flow) -> bool,
    ) -> InsertResult {
        for _ in 0..ATTEMPTS {
            let Some((bucket, tag)) = self.locate(key, &copy.record.tuple) else { break };
            let new = entry(tag);
            let (way, old, ambiguous, result) = match self.find_in(bucket, tag, key, &copy.record.tuple) {
                Some(flow) if !should_replace(&flow) => return InsertResult::Kept,
                Some(flow) => (flow.place.1, flow.entry, flow.entry.ambiguous(), InsertResult::Updated),
                None => match self.find_free_way(bucket, new, copy.idle, copy.now) {
                    // The selected entry may just have been marked as ambiguous, so read it again.
                    Some((way, _, ambiguous)) => {
                        let Some(word) = self.word(bucket, way) else { return InsertResult::Full };
                        (way, FlowEntry(word.load()), ambiguous, InsertResult::Inserted)
                    }
                    None => return InsertResult::Full,
                },
            };
            let is_in_use = old.is_assured() && !old.expired(copy.idle, copy.now) && !yields_to(old, new, copy.now)
                || is_being_written(old, copy.now);
            if result == InsertResult::Inserted && is_in_use {
                continue;
            }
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

/// Returns whether a handshake without a request gives its place to a replica. Otherwise forged handshakes would cost
/// established connections their redundancy.
fn yields_to(old: FlowEntry, new: FlowEntry, now: u64) -> bool {
    old.is_handshake_only() && old.idle(now) >= REQUEST_DELAY_S && new.is_open() && !new.is_handshake_only()
}

/// A flow from another node, with what is needed to evaluate the entries in its bucket.
pub struct FlowInsert<'a> {
    /// Its flow record.
    pub record: &'a FlowRecord,
    /// Whether it is IPv6.
    pub v6: bool,
    /// Idle timeouts by flow state: [`redirector_ebpf::tables::LocalNode::idle`].
    pub idle: &'a [u32; 8],
    /// Monotonic time in nanoseconds.
    pub now: u64,
}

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

    /// Inserts a flow; `entry` creates its entry from its tag. If the flow exists, it is replaced only if
    /// `should_replace` agrees. Otherwise an empty, expired or unassured way is used, or that of a handshake without a
    /// request.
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
