//! The flow tables, mapped into memory, so that reading, sweeping and filling them needs no system call per flow.
//!
//! A [table](redirector_ebpf::tables::flow) consists of *buckets* with eight *ways*. Each way holds a one-word *entry*,
//! identified by a *tag* from the flow's hash. The full 5-tuple is in a separate *record*.

mod counts;
mod deferred;
mod expiry;
mod half_closed;
mod idle;
pub mod inquiry;
mod insert;
mod port_tables;
mod ports;
pub mod resize;
pub mod scan;
pub mod scan_thread;
mod table;

use std::collections::BTreeMap;
use std::mem::offset_of;
use std::path::Path as FilePath;
use std::sync::Arc;

pub use deferred::DeferredReader;
pub use insert::{BackendByHash, FlowInsert, InsertResult};
pub use ports::{PortHolder, PortUsage, Ports};
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::packet::Tuple;
use redirector_ebpf::peer_liveness::IDLE_ROUND;
use redirector_ebpf::tables::cpu_block::CpuBlock;
use redirector_ebpf::tables::deferred_flows::DeferredFlows;
use redirector_ebpf::tables::flow::{
    Bucket, FINE_TIMEOUT_MAX_S, FlowEntry, FlowLayout, FlowRecord, FlowRecord4, FlowRecord6, FlowState, SharedRecord,
    WAYS,
};
use redirector_ebpf::tables::flow_event::{EVENT_VERSION, FlowEvent};
use redirector_tables::error::MapsError;
use redirector_tables::flows::{Flow, FlowCounts, Occupancy};

use self::port_tables::PortTables;
use self::table::{CompactRecord, Table};
use super::bpf::mmap::Mapped;
use super::bpf::read_pod;

/// Most compare-and-swap attempts on a word that XDP changes too.
const CAS_ATTEMPTS: usize = 8;

/// XDP writes a new entry before its record. So the record of an entry that is younger than this, in milliseconds, may
/// still be that of the previous flow. The clock for timestamps may lag by one round of the timer.
const RECORD_DELAY_MS: u64 = 10 + IDLE_ROUND / 1_000_000;

/// The flow tables of both address families, and the source ports of their flows.
pub struct FlowTables {
    v4: Table<FlowRecord4>,
    v6: Table<FlowRecord6>,
    ports: Arc<PortTables>,
    /// The ring of each CPU.
    pub(crate) deferred: Mapped<DeferredFlows>,
}

impl FlowTables {
    /// Maps the tables that are pinned in `directory`.
    pub fn open(directory: &FilePath) -> Result<Self, MapsError> {
        Self::open_beside(directory, directory)
    }

    /// As [`Self::open`], but buckets and records are pinned in `flows`.
    fn open_beside(directory: &FilePath, flows: &FilePath) -> Result<Self, MapsError> {
        let loads = Mapped::open(directory, "BACKEND_LOADS")?;
        Ok(Self {
            v4: Table::open(flows, loads.clone())?,
            v6: Table::open(flows, loads)?,
            ports: Arc::new(PortTables::open(directory)?),
            deferred: Mapped::<CpuBlock>::open(directory, "CPU_BLOCKS")?.field(offset_of!(CpuBlock, deferred)),
        })
    }

    /// Creates empty tables in private memory, with `buckets` main buckets for each family; a power of two.
    pub(crate) fn in_memory(buckets: usize) -> Self {
        let loads = Mapped::in_memory(1 << u16::BITS);
        let layout = FlowLayout { size: buckets as u32 };
        Self {
            v4: Table::in_memory(layout, loads.clone()),
            v6: Table::in_memory(layout, loads),
            ports: Arc::new(PortTables::in_memory()),
            deferred: Mapped::in_memory(1),
        }
    }

    /// Returns the size of a family's table.
    pub fn layout(&self, v6: bool) -> FlowLayout {
        if v6 { self.v6.layout } else { self.v4.layout }
    }

    /// Returns a bucket that packets also read and write.
    pub(super) fn shared_bucket(&self, v6: bool, index: u32) -> Option<&Bucket> {
        if v6 { self.v6.shared_bucket(index as usize) } else { self.v4.shared_bucket(index as usize) }
    }

    /// Returns the record in an entry's place. It may belong to an older flow.
    pub(super) fn record(&self, v6: bool, index: u32) -> Option<FlowRecord> {
        if v6 { self.v6.record(index as usize) } else { self.v4.record(index as usize) }
    }

    /// Returns the words of a record that packets also change.
    pub(super) fn shared_record(&self, v6: bool, index: u32) -> Option<&SharedRecord> {
        if v6 { self.v6.shared_record(index as usize) } else { self.v4.shared_record(index as usize) }
    }

    /// Writes the record of an entry.
    pub(super) fn set_record(&self, v6: bool, index: u32, record: &FlowRecord) {
        if v6 { self.v6.set_record(index as usize, record) } else { self.v4.set_record(index as usize, record) }
    }

    /// Ends a flow as its client's RST would, unless a packet has changed it. Its replicas then end too.
    fn mark_as_reset(&self, flow: &Flow, now: u64) {
        if let Some(bucket) = self.shared_bucket(flow.v6, flow.place.0) {
            let reset = flow.entry.refreshed(FlowState::Reset, true, now);
            bucket.word(flow.place.1).compare_exchange(flow.entry.0, reset.0);
        }
    }

    /// Returns all flows, IPv4 first, in table order. A flow that changes during the read may be missing.
    pub fn iter<'a>(&'a self, key: &'a HashKey) -> impl Iterator<Item = Flow> + 'a {
        self.v4.flows(key).chain(self.v6.flows(key))
    }

    /// Returns the flow of an event, as it is now. `None` if it has been removed since: its place may have another flow.
    pub fn of_event(&self, key: &HashKey, event: &FlowEvent) -> Option<Flow> {
        self.with_index(key, event.v6 != 0, event.index).filter(|flow| flow.entry.tag() == event.entry.tag())
    }

    fn with_index(&self, key: &HashKey, v6: bool, index: u32) -> Option<Flow> {
        let bucket = index as usize / WAYS;
        let way = index as usize % WAYS;
        if v6 { self.v6.flow(key, bucket, way) } else { self.v4.flow(key, bucket, way) }
    }

    pub fn count(&self, key: &HashKey) -> FlowCounts {
        let mut counts = FlowCounts::default();
        self.iter(key).for_each(|flow| counts.add(flow.v6, flow.entry));
        counts
    }

    /// Returns the entries in the main and in the spare bucket of this tuple.
    pub fn buckets(&self, key: &HashKey, tuple: &Tuple, v6: bool) -> [[Option<Flow>; WAYS]; 2] {
        if v6 { self.v6.both_buckets(key, tuple) } else { self.v4.both_buckets(key, tuple) }
    }

    /// Returns the capacity in flows: IPv4 and IPv6. Spare buckets do not count.
    pub fn capacity(&self) -> (usize, usize) {
        (self.v4.layout.capacity(), self.v6.layout.capacity())
    }

    /// Counts the assured flows that have not expired, in part `part` of `parts` of the fuller table.
    pub fn sample_occupancy(&self, part: usize, parts: usize, idle: &[u32; 8], now: u64) -> Occupancy {
        let is_counted = |entry: FlowEntry| entry.is_assured() && !entry.expired(idle, now);
        self.v4.occupancy(part, parts, &is_counted).fuller(self.v6.occupancy(part, parts, &is_counted))
    }

    /// Estimates the part of the fuller table that the selected entries of each service take, by its id. With the spare
    /// buckets, their sum may reach 1.5.
    pub fn usage_by_service(&self, is_counted: impl FnMut(&Flow) -> bool) -> BTreeMap<u16, f64> {
        self.sample_usage(1 << 15, is_counted)
    }

    /// Returns whether closed flows take so much of a table that it may fill up between two slow scans.
    pub fn has_many_closed_flows(&self) -> bool {
        const MANY: f64 = 0.15;
        self.sample_usage(1 << 11, |flow| flow.entry.is_closed()).values().sum::<f64>() >= MANY
    }

    fn sample_usage(&self, entries: usize, mut is_counted: impl FnMut(&Flow) -> bool) -> BTreeMap<u16, f64> {
        let v4 = self.v4.usage(entries, &mut is_counted);
        let v6 = self.v6.usage(entries, &mut is_counted);
        if v6.values().sum::<f64>() > v4.values().sum() { v6 } else { v4 }
    }

    /// Gives long-idle flows a coarser timestamp, so that it does not wrap. For part `part` of `parts` of a table.
    fn coarsen_stamps(&self, (part, parts): (usize, usize), idle: &[u32; 8], now: u64) {
        if idle.iter().any(|timeout_s| u64::from(*timeout_s) > FINE_TIMEOUT_MAX_S) {
            self.v4.part(part, parts).into_iter().for_each(|buckets| self.v4.coarsen_stamps(buckets, idle, now));
            self.v6.part(part, parts).into_iter().for_each(|buckets| self.v6.coarsen_stamps(buckets, idle, now));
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
        let mut swept = 0;
        for buckets in self.v4.part(part, parts) {
            swept += self.v4.sweep(buckets, key, &needs_record, &is_over, &mut on_kept);
        }
        for buckets in self.v6.part(part, parts) {
            swept += self.v6.sweep(buckets, key, &needs_record, &is_over, &mut on_kept);
        }
        swept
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
    !is_being_written(entry, now) && now.saturating_sub(record.since) / 1_000_000_000 > limit_s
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
