//! The flow tables, mapped into memory, so that reading, sweeping and filling them needs no system call per flow.

mod counts;
mod expiry;
mod idle;
mod insert;
mod ports;
pub mod scan;
pub mod scan_thread;

use std::ops::Range;
use std::path::Path as FilePath;
use std::sync::Arc;

pub use insert::{FlowInsert, InsertResult};
pub use ports::{PortHolder, PortUsage, Ports};
use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::flow_hash::{FlowHash, HashKey};
use redirector_ebpf::packet::Tuple;
use redirector_ebpf::tables::flow::{
    Bucket, FINE_TIMEOUT_MAX_S, FlowEntry, FlowRecord, FlowRecord4, FlowRecord6, LASTING, SharedRecord, WAYS,
    all_buckets, main_buckets, spare_bucket,
};
use redirector_ebpf::tables::flow_event::{EVENT_VERSION, FlowEvent};
use redirector_ebpf::tables::load::{BackendLoad, ENTRIES_PER_WORD};
use redirector_ebpf::tables::snat::{PORT_TABLE_SIZE, PortClaims};
use redirector_tables::error::MapsError;
use redirector_tables::flows::{Flow, FlowCounts, Occupancy};

use super::bpf::mmap::Mapped;
use super::bpf::read_pod;

/// Attempts to change a word while packets change it too.
const ATTEMPTS: usize = 8;

/// XDP writes a new entry before its record. So the record of an entry that is younger than this, in milliseconds, may
/// still be that of the previous flow.
const RECORD_DELAY_MS: u64 = 10;

/// The flow table of one address family.
struct Table<R> {
    v6: bool,
    buckets: Mapped<Bucket>,
    records: Mapped<R>,
    /// The backend for which each entry is counted.
    counted: Mapped<SharedU64>,
    /// Both tables count in the same loads.
    loads: Arc<Mapped<BackendLoad>>,
}

/// Conversion between a flow record and the compact form of one address family.
trait CompactRecord: aya::Pod {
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
    fn main_buckets(&self) -> usize {
        main_buckets(self.buckets.count as u32) as usize
    }

    /// Returns the main and the spare bucket of a flow, and its tag.
    fn locate(&self, key: &HashKey, tuple: &Tuple) -> ([usize; 2], u32) {
        let mask = self.main_buckets() as u32 - 1;
        let (main, tag) = FlowHash::of(key, tuple, self.v6).entry(mask);
        ([main as usize, spare_bucket(main, tag, mask) as usize], tag)
    }

    fn shared_bucket(&self, index: usize) -> Option<&Bucket> {
        self.buckets.get(index)
    }

    fn word(&self, bucket: usize, way: usize) -> Option<&SharedU64> {
        Some(self.shared_bucket(bucket)?.word(way))
    }

    fn flow(&self, key: &HashKey, bucket: usize, way: usize) -> Option<Flow> {
        let entry = FlowEntry(self.word(bucket, way)?.load());
        if entry.is_empty() {
            return None;
        }
        // If a packet changes the record during the read, its hash does not match the entry.
        let record = self.records.read(bucket * WAYS + way)?.record();
        let (buckets, tag) = self.locate(key, &record.tuple);
        let fits = buckets.contains(&bucket) && tag == entry.tag();
        fits.then_some(Flow { v6: self.v6, place: (bucket as u32, way), entry, record })
    }

    /// Returns the entries of some buckets, with bucket and way. Most buckets are usually empty, so each is checked as
    /// a whole first.
    fn entries(&self, buckets: Range<usize>) -> impl Iterator<Item = (usize, usize, FlowEntry)> + '_ {
        let occupied = |bucket: usize| {
            let words = self.words(bucket)?;
            words.iter().any(|word| *word != 0).then_some((bucket, words))
        };
        let entries = |(bucket, words): (usize, [u64; WAYS])| {
            words.into_iter().enumerate().map(move |(way, word)| (bucket, way, FlowEntry(word)))
        };
        buckets.filter_map(occupied).flat_map(entries).filter(|(.., entry)| !entry.is_empty())
    }

    fn words(&self, bucket: usize) -> Option<[u64; WAYS]> {
        let bucket = self.shared_bucket(bucket)?;
        Some(std::array::from_fn(|way| bucket.word(way).load()))
    }

    /// Returns the main and the spare buckets of part `part` of `parts`.
    fn part(&self, part: usize, parts: usize) -> [Range<usize>; 2] {
        let main = self.main_buckets();
        [(0, main), (main, self.buckets.count - main)]
            .map(|(first, count)| first + count * part / parts..first + count * (part + 1) / parts)
    }

    /// Counts the selected entries in part `part` of `parts`. Spare buckets add entries, but no capacity.
    fn occupancy(&self, part: usize, parts: usize, is_counted: &impl Fn(FlowEntry) -> bool) -> Occupancy {
        let [main, spare] = self.part(part, parts);
        let capacity = (main.len() * WAYS) as u64;
        let used = self.entries(main).chain(self.entries(spare)).filter(|&(_, _, entry)| is_counted(entry)).count();
        Occupancy { used: capacity.min(used as u64), capacity }
    }

    /// See [`FlowTables::sweep`].
    fn sweep(
        &self,
        [main, spare]: [Range<usize>; 2],
        key: &HashKey,
        needs_record: &impl Fn(FlowEntry) -> bool,
        is_over: &impl Fn(FlowEntry, Option<&Flow>) -> bool,
        on_kept: &mut impl FnMut(bool, FlowEntry, Option<Flow>),
    ) -> usize {
        let mut swept = 0;
        for (bucket, way, entry) in self.entries(main.clone()).chain(self.entries(spare.clone())) {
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
        self.uncount_deleted(main);
        self.uncount_deleted(spare);
        swept
    }

    fn coarsen_stamps(&self, [main, spare]: [Range<usize>; 2], idle: &[u32; 8], now: u64) {
        for (bucket, way, entry) in self.entries(main).chain(self.entries(spare)) {
            let idle_s = entry.idle(now);
            if entry.needs_coarse_stamp(idle_s, idle)
                && let Some(word) = self.word(bucket, way)
            {
                word.compare_exchange(entry.0, entry.coarsened(idle_s, now).0);
            }
        }
    }

    fn flows<'a>(&'a self, key: &'a HashKey) -> impl Iterator<Item = Flow> + 'a {
        self.entries(0..self.buckets.count).filter_map(|(bucket, way, _)| self.flow(key, bucket, way))
    }
}

/// The flow tables of both address families, and the source ports of their flows.
pub struct FlowTables {
    v4: Table<FlowRecord4>,
    v6: Table<FlowRecord6>,
    ports: Mapped<PortClaims>,
}

impl FlowTables {
    /// Maps the tables that are pinned in `directory`.
    ///
    /// # Errors
    /// Fails if a map is not pinned there, has another layout, or cannot be mapped into memory.
    pub fn open(directory: &FilePath) -> Result<Self, MapsError> {
        let loads = Arc::new(Mapped::open(directory, "BACKEND_LOADS")?);
        let v4 = Table {
            v6: false,
            buckets: Mapped::open(directory, "FLOWS4")?,
            records: Mapped::open(directory, "FLOW_RECORDS4")?,
            counted: Mapped::open(directory, "FLOWS_COUNTED4")?,
            loads: loads.clone(),
        };
        let v6 = Table {
            v6: true,
            buckets: Mapped::open(directory, "FLOWS6")?,
            records: Mapped::open(directory, "FLOW_RECORDS6")?,
            counted: Mapped::open(directory, "FLOWS_COUNTED6")?,
            loads,
        };
        Ok(Self { v4, v6, ports: Mapped::open(directory, "SNAT_PORTS")? })
    }

    /// Creates empty tables in private memory, with `buckets` main buckets for each family; a power of two.
    pub(crate) fn in_memory(buckets: usize) -> Self {
        fn table<R>(v6: bool, buckets: usize, loads: Arc<Mapped<BackendLoad>>) -> Table<R> {
            let counted = Mapped::in_memory(buckets * WAYS / ENTRIES_PER_WORD as usize);
            Table {
                v6,
                buckets: Mapped::in_memory(buckets),
                records: Mapped::in_memory(buckets * WAYS),
                counted,
                loads,
            }
        }
        let buckets = all_buckets(buckets as u32) as usize;
        let loads = Arc::new(Mapped::in_memory(1 << u16::BITS));
        Self {
            v4: table(false, buckets, loads.clone()),
            v6: table(true, buckets, loads),
            ports: Mapped::in_memory(PORT_TABLE_SIZE),
        }
    }

    /// Returns a bucket that packets also read and write.
    pub(super) fn shared_bucket(&self, v6: bool, index: u32) -> Option<&Bucket> {
        if v6 { self.v6.shared_bucket(index as usize) } else { self.v4.shared_bucket(index as usize) }
    }

    /// Returns the record in an entry's place. It may belong to an older flow.
    pub(super) fn record(&self, v6: bool, index: u32) -> Option<FlowRecord> {
        if v6 {
            self.v6.records.read(index as usize).map(|record| record.record())
        } else {
            self.v4.records.read(index as usize).map(|record| record.record())
        }
    }

    /// Returns the words of a record that packets also change.
    pub(super) fn shared_record(&self, v6: bool, index: u32) -> Option<&SharedRecord> {
        if v6 { self.v6.records.tail(index as usize) } else { self.v4.records.tail(index as usize) }
    }

    /// Writes the record of an entry.
    pub(super) fn set_record(&self, v6: bool, index: u32, record: &FlowRecord) {
        if v6 {
            self.v6.records.write(index as usize, CompactRecord::of(record))
        } else {
            self.v4.records.write(index as usize, CompactRecord::of(record))
        }
    }

    /// Returns all flows, IPv4 first, in table order. A flow that changes during the read may be missing.
    pub fn iter<'a>(&'a self, key: &'a HashKey) -> impl Iterator<Item = Flow> + 'a {
        self.v4.flows(key).chain(self.v6.flows(key))
    }

    /// Returns the flow of an event, as it is now. `None` if it has been removed since: its place may have another flow.
    pub fn of_event(&self, key: &HashKey, event: &FlowEvent) -> Option<Flow> {
        let bucket = event.index as usize / WAYS;
        let way = event.index as usize % WAYS;
        let flow = if event.v6 != 0 { self.v6.flow(key, bucket, way) } else { self.v4.flow(key, bucket, way) };
        flow.filter(|flow| flow.entry.tag() == event.entry.tag())
    }

    /// Counts all flows.
    pub fn count(&self, key: &HashKey) -> FlowCounts {
        let mut counts = FlowCounts::default();
        self.iter(key).for_each(|flow| counts.add(flow.v6, flow.entry));
        counts
    }

    /// Returns the entries in the main and in the spare bucket of this tuple.
    pub fn buckets(&self, key: &HashKey, tuple: &Tuple, v6: bool) -> [[Option<Flow>; WAYS]; 2] {
        let (buckets, _) = if v6 { self.v6.locate(key, tuple) } else { self.v4.locate(key, tuple) };
        let flow = |bucket, way| if v6 { self.v6.flow(key, bucket, way) } else { self.v4.flow(key, bucket, way) };
        buckets.map(|bucket| std::array::from_fn(|way| flow(bucket, way)))
    }

    /// Returns the capacity in flows: IPv4 and IPv6. Spare buckets do not count.
    pub fn capacity(&self) -> (usize, usize) {
        (self.v4.main_buckets() * WAYS, self.v6.main_buckets() * WAYS)
    }

    /// Counts the assured flows that have not expired, in part `part` of `parts` of the fuller table.
    pub fn sample_occupancy(&self, part: usize, parts: usize, idle: &[u32; 8], now: u64) -> Occupancy {
        self.occupancy(part, parts, |entry| entry.is_assured() && !entry.expired(idle, now))
    }

    /// Returns how much of the fuller table assured entries take, in per cent. Expired ones count too. It is estimated
    /// from some thousand buckets.
    pub(crate) fn fill_percent(&self) -> u32 {
        self.sample_percent(FlowEntry::is_assured)
    }

    /// Returns whether closed flows take so much of a table that it may fill up between two slow scans.
    pub fn has_many_closed_flows(&self) -> bool {
        const MANY_PERCENT: u32 = 15;
        self.sample_percent(FlowEntry::is_closed) >= MANY_PERCENT
    }

    fn sample_percent(&self, is_counted: impl Fn(FlowEntry) -> bool) -> u32 {
        const SAMPLE_ENTRIES: usize = 1 << 15;
        let (v4, v6) = self.capacity();
        let parts = v4.min(v6).div_ceil(SAMPLE_ENTRIES);
        self.occupancy(0, parts, is_counted).percent() as u32
    }

    /// Returns the occupancy of the fuller table, since one family's table may be full while the other is empty.
    fn occupancy(&self, part: usize, parts: usize, is_counted: impl Fn(FlowEntry) -> bool) -> Occupancy {
        let v4 = self.v4.occupancy(part, parts, &is_counted);
        let v6 = self.v6.occupancy(part, parts, &is_counted);
        if v6.is_fuller_than(v4) { v6 } else { v4 }
    }

    /// Keeps the stamps of flows that may be idle for many hours from wrapping, in part `part` of `parts` of both tables.
    fn coarsen_stamps(&self, (part, parts): (usize, usize), idle: &[u32; 8], now: u64) {
        if idle.iter().any(|timeout_s| u64::from(*timeout_s) > FINE_TIMEOUT_MAX_S) {
            self.v4.coarsen_stamps(self.v4.part(part, parts), idle, now);
            self.v6.coarsen_stamps(self.v6.part(part, parts), idle, now);
        }
    }

    /// Deletes the flows for which `is_over` holds, in part `part` of `parts` of both tables. Calls `on_kept` with the
    /// others, and whether they are IPv6. Returns the number of deleted flows. A flow that gets a packet during the
    /// sweep is kept. Of assured flows, only those that `needs_record` selects are read whole: there may be millions,
    /// and each record costs a cache miss.
    pub fn sweep(
        &self,
        (part, parts): (usize, usize),
        key: &HashKey,
        needs_record: impl Fn(FlowEntry) -> bool,
        is_over: impl Fn(FlowEntry, Option<&Flow>) -> bool,
        mut on_kept: impl FnMut(bool, FlowEntry, Option<Flow>),
    ) -> usize {
        let v4 = self.v4.part(part, parts);
        let v6 = self.v6.part(part, parts);
        self.v4.sweep(v4, key, &needs_record, &is_over, &mut on_kept)
            + self.v6.sweep(v6, key, &needs_record, &is_over, &mut on_kept)
    }
}

/// Returns whether a flow has been idle for longer than its timeout. The timestamp of an unassured entry wraps after
/// eight seconds, so its record must confirm the age.
pub fn is_over(entry: FlowEntry, record: Option<&FlowRecord>, idle: &[u32; 8], now: u64) -> bool {
    if entry.is_assured() {
        return entry.expired(idle, now);
    }
    let Some(record) = record else { return false };
    let limit_s = u64::from(idle[usize::from(entry.state_bits() & 7)]);
    // A flow that reuses a port keeps the record of the flow before it, except with source NAT. By the record alone, a
    // connection would be deleted during its handshake, and its ACK could reach another backend.
    let min_age_ms = if record.binding.is_bound() { RECORD_DELAY_MS } else { LASTING };
    entry.idle(now) >= min_age_ms && now.saturating_sub(record.since) / 1_000_000_000 > limit_s
}

/// Returns whether XDP may still be writing the record of an entry.
fn is_being_written(entry: FlowEntry, now: u64) -> bool {
    !entry.is_empty() && !entry.is_assured() && entry.idle(now) < RECORD_DELAY_MS
}

/// Decodes an event from the ring buffer. `None` if it is too short, or from another version of the program.
pub fn read_event(bytes: &[u8]) -> Option<FlowEvent> {
    let event: FlowEvent = read_pod(bytes)?;
    (event.version == EVENT_VERSION).then_some(event)
}
