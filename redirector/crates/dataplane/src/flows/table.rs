//! The [flow table](super) of one address family: finds, reads and sweeps its entries.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::flow_hash::{FlowHash, HashKey};
use redirector_ebpf::packet::Tuple;
use redirector_ebpf::tables::flow::{FlowEntry, FlowRecord, FlowRecord4, FlowRecord6, WAYS};
use redirector_ebpf::tables::flow_layout::{FlowLayout, Generation, SharedLayout, tag_of};
use redirector_ebpf::tables::load::BackendLoad;
use redirector_tables::error::MapsError;
use redirector_tables::flows::{Flow, Occupancy};

use super::segment::Segment;
use crate::bpf::inner_arrays::InnerArrays;
use crate::bpf::mmap::Mapped;

/// The flow table of one address family.
pub(super) struct Table<R> {
    v6: bool,
    pub(super) layout: Mapped<SharedLayout>,
    pub(super) segments: InnerArrays<Segment<R>>,
    /// Open connections by backend, shared by the tables of both families.
    pub(super) loads: Arc<Mapped<BackendLoad>>,
}

/// Conversion between a flow record and the compact form of one address family.
pub(super) trait CompactRecord: aya::Pod {
    fn of(record: &FlowRecord) -> Self;
    fn record(&self) -> FlowRecord;
}

impl CompactRecord for FlowRecord4 {
    fn of(record: &FlowRecord) -> Self {
        Self::of(record)
    }

    fn record(&self) -> FlowRecord {
        Self::record(self)
    }
}

impl CompactRecord for FlowRecord6 {
    fn of(record: &FlowRecord) -> Self {
        Self::of(record)
    }

    fn record(&self) -> FlowRecord {
        Self::record(self)
    }
}

impl<R: CompactRecord> Table<R> {
    pub(super) fn new(
        v6: bool,
        layouts: &Mapped<SharedLayout>,
        segments: InnerArrays<Segment<R>>,
        loads: Arc<Mapped<BackendLoad>>,
    ) -> Self {
        Self { v6, layout: layouts.part(usize::from(v6) * size_of::<SharedLayout>(), 1), segments, loads }
    }

    /// Maps all segments. One that cannot be mapped would look empty.
    pub(super) fn map_segments(&self) -> Result<(), MapsError> {
        (0..self.layout().segments()).try_for_each(|place| self.segments.map(place).map(drop))
    }

    pub(super) fn layout(&self) -> FlowLayout {
        self.layout.shared(0).load()
    }

    pub(super) fn capacity(&self) -> usize {
        self.layout().newest().size as usize * WAYS
    }

    /// Returns the number of buckets in all generations.
    pub(super) fn buckets(&self) -> usize {
        self.layout().newest().end() as usize
    }

    fn generation_of(&self, bucket: usize) -> Option<Generation> {
        self.layout().generations().find(|generation| bucket < generation.end() as usize)
    }

    /// Returns the bucket and the tag of a flow, by the same rules as the flow stage. `None` if the table does not exist.
    pub(super) fn locate(&self, key: &HashKey, tuple: &Tuple) -> Option<(usize, u32)> {
        let bits = FlowHash::of(key, tuple, self.v6).flow_bits();
        let layout = Some(self.layout()).filter(|layout| *layout != FlowLayout::default())?;
        let bucket = |index: u32| self.shared_bucket(index as usize);
        let main = layout.newest().main_bucket(bits);
        let index = if bucket(main)?.has_tag(tag_of(bits)) {
            main
        } else {
            SharedLayout::search(|| self.layout.get(0), bits, bucket)?
        };
        Some((index as usize, tag_of(bits)))
    }

    /// Returns the main and the spare bucket of a flow.
    pub(super) fn both_buckets(&self, key: &HashKey, tuple: &Tuple) -> [usize; 2] {
        let bits = FlowHash::of(key, tuple, self.v6).flow_bits();
        let generation = self.locate(key, tuple).and_then(|(bucket, _)| self.generation_of(bucket));
        generation.map_or([0; 2], |generation| generation.buckets_of(bits).map(|index| index as usize))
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
        let bits = FlowHash::of(key, &record.tuple, self.v6).flow_bits();
        let is_consistent =
            tag_of(bits) == entry.tag() && self.generation_of(bucket)?.buckets_of(bits).contains(&(bucket as u32));
        is_consistent.then_some(Flow { v6: self.v6, place: (bucket as u32, way), entry, record })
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

    /// Returns the buckets of part `part` of `parts`. A bucket stays in its part when the table grows, so a scan misses none.
    pub(super) fn part(&self, part: usize, parts: usize) -> impl Iterator<Item = Range<usize>> {
        self.layout().generations().flat_map(move |generation| part_of(generation, part, parts))
    }

    /// Counts the selected entries in part `part` of `parts` of the newest generation.
    /// Spare buckets add entries, but no capacity.
    pub(super) fn occupancy(&self, part: usize, parts: usize, is_counted: &impl Fn(FlowEntry) -> bool) -> Occupancy {
        let [main, spare] = part_of(self.layout().newest(), part, parts);
        let capacity = (main.len() * WAYS) as u64;
        let used = self.entries(main).chain(self.entries(spare)).filter(|&(_, _, entry)| is_counted(entry)).count();
        Occupancy { used: capacity.min(used as u64), capacity }
    }

    /// Estimates each service's share of the capacity, from a sample of about this many `entries`.
    pub(super) fn usage(&self, entries: usize, is_counted: &mut impl FnMut(&Flow) -> bool) -> BTreeMap<u16, f64> {
        let [main, spare] = part_of(self.layout().newest(), 0, self.capacity().div_ceil(entries).max(1));
        let capacity = (main.len() * WAYS) as f64;
        let sample = self.entries(main).chain(self.entries(spare)).filter_map(|(bucket, way, entry)| {
            Some(Flow { v6: self.v6, place: (bucket as u32, way), entry, record: self.record(bucket * WAYS + way)? })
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
            if is_over(entry, flow.as_ref()) && clear() { swept += 1 } else { on_kept(self.v6, entry, flow) }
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

/// Returns the main and the spare buckets of part `part` of `parts` of a generation.
fn part_of(generation: Generation, part: usize, parts: usize) -> [Range<usize>; 2] {
    let [first, size, end] = [generation.first, generation.size, generation.end()].map(|index| index as usize);
    let main = first..first + size;
    let spare = first + size..end;
    [main, spare].map(|all| all.start + all.len() * part / parts..all.start + all.len() * (part + 1) / parts)
}
