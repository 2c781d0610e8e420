//! The [flow table](super) of one address family: finds, reads and sweeps its entries.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::flow_hash::{FlowHash, HashKey};
use redirector_ebpf::packet::Tuple;
use redirector_ebpf::tables::flow::{
    Bucket, FlowEntry, FlowLayout, FlowRecord, FlowRecord4, FlowRecord6, SharedRecord, WAYS, tag_of,
};
use redirector_ebpf::tables::load::{BackendLoad, CountedBackends, ENTRIES_PER_WORD};
use redirector_tables::error::MapsError;
use redirector_tables::flows::{Flow, Occupancy};

use crate::bpf::mmap::Mapped;

/// The flow table of one address family.
pub(super) struct Table<R> {
    pub(super) layout: FlowLayout,
    buckets: Mapped<Bucket>,
    records: Mapped<R>,
    counted: Mapped<SharedU64>,
    /// Open connections by backend, shared by the tables of both families.
    pub(super) loads: Mapped<BackendLoad>,
}

/// Conversion between a flow record and the compact form of one address family.
pub(super) trait CompactRecord: aya::Pod {
    const V6: bool;
    /// The names of the maps with buckets, records and counted backends.
    const MAPS: [&str; 3];

    fn of(record: &FlowRecord) -> Self;
    fn record(&self) -> FlowRecord;
}

impl CompactRecord for FlowRecord4 {
    const V6: bool = false;
    const MAPS: [&str; 3] = ["FLOWS4", "RECORDS4", "COUNTED4"];

    fn of(record: &FlowRecord) -> Self {
        Self::of(record)
    }

    fn record(&self) -> FlowRecord {
        Self::record(self)
    }
}

impl CompactRecord for FlowRecord6 {
    const V6: bool = true;
    const MAPS: [&str; 3] = ["FLOWS6", "RECORDS6", "COUNTED6"];

    fn of(record: &FlowRecord) -> Self {
        Self::of(record)
    }

    fn record(&self) -> FlowRecord {
        Self::record(self)
    }
}

impl<R: CompactRecord> Table<R> {
    /// Maps the table that is pinned in `directory`.
    pub(super) fn open(directory: &Path, loads: Mapped<BackendLoad>) -> Result<Self, MapsError> {
        let [buckets, records, counted] = R::MAPS;
        let buckets = Mapped::open(directory, buckets)?;
        let records = Mapped::of_size(directory, records, buckets.count)?;
        let counted = Mapped::of_size(directory, counted, buckets.count)?;
        Ok(Self::new(buckets, &records, &counted, loads))
    }

    /// Creates an empty table in private memory.
    pub(super) fn in_memory(layout: FlowLayout, loads: Mapped<BackendLoad>) -> Self {
        let count = layout.buckets() as usize;
        Self::new(Mapped::in_memory(count), &Mapped::in_memory(count), &Mapped::in_memory(count), loads)
    }

    fn new(
        buckets: Mapped<Bucket>,
        records: &Mapped<[R; WAYS]>,
        counted: &Mapped<CountedBackends>,
        loads: Mapped<BackendLoad>,
    ) -> Self {
        let entries = buckets.count * WAYS;
        Self {
            layout: FlowLayout::with_buckets(buckets.count as u32),
            records: records.part(0, entries),
            counted: counted.part(0, entries / ENTRIES_PER_WORD as usize),
            buckets,
            loads,
        }
    }

    /// Returns the number of main and spare buckets.
    pub(super) fn buckets(&self) -> usize {
        self.buckets.count
    }

    pub(super) fn shared_bucket(&self, index: usize) -> Option<&Bucket> {
        self.buckets.get(index)
    }

    /// Returns the word that has the backend for which the entry at this index is counted.
    pub(super) fn counted(&self, index: usize) -> Option<&SharedU64> {
        self.counted.get(index / ENTRIES_PER_WORD as usize)
    }

    pub(super) fn record(&self, index: usize) -> Option<FlowRecord> {
        Some(self.records.read(index)?.record())
    }

    pub(super) fn shared_record(&self, index: usize) -> Option<&SharedRecord> {
        self.records.tail(index)
    }

    pub(super) fn set_record(&self, index: usize, record: &FlowRecord) {
        self.records.write(index, R::of(record));
    }

    /// Returns the bucket and the tag of a flow, by the same rules as the flow stage.
    pub(super) fn locate(&self, flow_bits: u64) -> (usize, u32) {
        let search = self.layout.search(flow_bits, |index| self.shared_bucket(index as usize));
        (search.expect("a table has all buckets of its layout").bucket() as usize, tag_of(flow_bits))
    }

    /// Returns the bits of a tuple's hash that place it in the table.
    pub(super) fn flow_bits(key: &HashKey, tuple: &Tuple) -> u64 {
        FlowHash::of(key, tuple, R::V6).flow_bits()
    }

    /// Returns the entries in the main and in the spare bucket of a tuple.
    pub(super) fn both_buckets(&self, key: &HashKey, tuple: &Tuple) -> [[Option<Flow>; WAYS]; 2] {
        let buckets = self.layout.buckets_of(Self::flow_bits(key, tuple));
        buckets.map(|bucket| std::array::from_fn(|way| self.flow(key, bucket as usize, way)))
    }

    pub(super) fn word(&self, bucket: usize, way: usize) -> Option<&SharedU64> {
        Some(self.shared_bucket(bucket)?.word(way))
    }

    pub(super) fn flow(&self, key: &HashKey, bucket: usize, way: usize) -> Option<Flow> {
        let entry = FlowEntry(self.word(bucket, way)?.load());
        if entry.is_empty() {
            return None;
        }
        // If a packet changes the record during the read, its hash does not match the entry.
        let record = self.record(bucket * WAYS + way)?;
        let bits = Self::flow_bits(key, &record.tuple);
        let is_consistent = tag_of(bits) == entry.tag() && self.layout.buckets_of(bits).contains(&(bucket as u32));
        is_consistent.then_some(Flow { v6: R::V6, place: (bucket as u32, way), entry, record })
    }

    /// Returns the entries of some buckets, with bucket and way. Most buckets are usually empty, so each is checked as
    /// a whole first.
    pub(super) fn entries(&self, buckets: Range<usize>) -> impl Iterator<Item = (usize, usize, FlowEntry)> + '_ {
        let occupied = |bucket: usize| {
            let words = self.words(bucket)?;
            words.iter().any(|word| *word != 0).then_some((bucket, words))
        };
        let entries = |(bucket, words): (usize, [u64; WAYS])| {
            words.into_iter().enumerate().map(move |(way, word)| (bucket, way, FlowEntry(word)))
        };
        buckets.filter_map(occupied).flat_map(entries).filter(|(.., entry)| !entry.is_empty())
    }

    pub(super) fn words(&self, bucket: usize) -> Option<[u64; WAYS]> {
        let bucket = self.shared_bucket(bucket)?;
        Some(std::array::from_fn(|way| bucket.word(way).load()))
    }

    /// Returns the main and the spare buckets of part `part` of `parts`.
    pub(super) fn part(&self, part: usize, parts: usize) -> [Range<usize>; 2] {
        let size = self.layout.size as usize;
        [0..size, size..self.buckets()]
            .map(|all| all.start + all.len() * part / parts..all.start + all.len() * (part + 1) / parts)
    }

    /// Counts the selected entries in part `part` of `parts`. Spare buckets add entries, but no capacity.
    pub(super) fn occupancy(&self, part: usize, parts: usize, is_counted: &impl Fn(FlowEntry) -> bool) -> Occupancy {
        let [main, spare] = self.part(part, parts);
        let capacity = (main.len() * WAYS) as u64;
        let used = self.entries(main).chain(self.entries(spare)).filter(|&(_, _, entry)| is_counted(entry)).count();
        Occupancy { used: capacity.min(used as u64), capacity }
    }

    /// Estimates each service's share of the capacity, from a sample of about this many `entries`.
    pub(super) fn usage(&self, entries: usize, is_counted: &mut impl FnMut(&Flow) -> bool) -> BTreeMap<u16, f64> {
        let [main, spare] = self.part(0, self.layout.capacity().div_ceil(entries).max(1));
        let capacity = (main.len() * WAYS) as f64;
        let sample = self.entries(main).chain(self.entries(spare)).filter_map(|(bucket, way, entry)| {
            Some(Flow { v6: R::V6, place: (bucket as u32, way), entry, record: self.record(bucket * WAYS + way)? })
        });
        let mut usage = BTreeMap::new();
        for flow in sample.filter(is_counted) {
            *usage.entry(flow.record.service).or_default() += 1.0 / capacity;
        }
        usage
    }

    /// See [`FlowTables::sweep`](super::FlowTables::sweep).
    pub(super) fn sweep(
        &self,
        buckets: Range<usize>,
        key: &HashKey,
        needs_record: &impl Fn(FlowEntry) -> bool,
        is_over: &impl Fn(FlowEntry, Option<&Flow>) -> bool,
        on_kept: &mut impl FnMut(bool, FlowEntry, Option<Flow>),
    ) -> usize {
        let mut swept = 0;
        for (bucket, way, entry) in self.entries(buckets.clone()) {
            self.recount(bucket * WAYS + way);
            let (entry, flow) = if entry.is_assured() && !needs_record(entry) {
                (entry, None)
            } else {
                match self.flow(key, bucket, way) {
                    Some(flow) => (flow.entry, Some(flow)),
                    None => continue,
                }
            };
            let clear = || self.word(bucket, way).is_some_and(|word| word.compare_exchange(entry.0, 0));
            if is_over(entry, flow.as_ref()) && clear() { swept += 1 } else { on_kept(R::V6, entry, flow) }
        }
        self.uncount_deleted(buckets);
        swept
    }

    pub(super) fn coarsen_stamps(&self, buckets: Range<usize>, idle: &[u32; 8], now: u64) {
        for (bucket, way, entry) in self.entries(buckets) {
            let idle_s = entry.idle(now);
            if entry.needs_coarse_stamp(idle_s, idle)
                && let Some(word) = self.word(bucket, way)
            {
                word.compare_exchange(entry.0, entry.coarsened(idle_s, now).0);
            }
        }
    }

    pub(super) fn flows<'a>(&'a self, key: &'a HashKey) -> impl Iterator<Item = Flow> + 'a {
        self.entries(0..self.buckets()).filter_map(|(bucket, way, _)| self.flow(key, bucket, way))
    }
}
