//! The eviction policy of the [flow table](super::flow): chooses the entry that a new flow replaces in a full bucket.
//!
//! All services share the flow table, so each entry is charged to its service. A flow evicts, in this order:
//!
//! 1. An expired entry.
//! 2. An unassured entry, of the service that has most of them in the bucket. So a flood evicts its own entries.
//! 3. A handshake without a request, or an expired entry that may be half-closed.
//!
//! A spare bucket is a flow's last resort. There, it evicts another service's entry only if that looks like part of a
//! flood, or if that service dominates the table. A dominant service loses even established flows. Its share is
//! estimated from the neighbouring buckets, a random sample since the hash is keyed. That needs no counters or agent.

use super::flow::{Bucket, FEW_UNASSURED, FlowEntry, FlowRecord, FlowState, REQUEST_DELAY_S, Timestamp, WAYS};
use crate::verifier::{barrier_index, barrier_ref, barrier_var, store_volatile};

/// Neighbouring buckets from which the services' shares of the table are estimated.
const SAMPLE_BUCKETS: u32 = 8;

/// No service evicts the established flows of another one that has at most this many in the sample.
const GUARANTEED_ENTRIES: u64 = 4;

/// Positions of the two keys by which candidates are ranked, above their [order](Way::order).
const MINOR_KEY: u32 = 16;
const MAJOR_KEY: u32 = MINOR_KEY + 5;

/// The [priority](FlowEntry::expired_priority) of an entry whose flow has certainly ended.
const EXPIRED: u64 = 3;

/// The state and the assured bit in an entry's [version](FlowEntry::version), and their value after a mere handshake.
const STATE_BITS: u16 = 0xf;
const HANDSHAKE_ONLY: u16 = (FlowState::HANDSHAKE_ONLY as u16) << 1 | 1;

/// The flow table of one address family.
pub trait FlowTable {
    /// The bucket at this index.
    fn bucket(&self, index: u32) -> Option<&Bucket>;
    /// The records of that bucket, by way.
    fn records(&self, index: u32) -> Option<impl Fn(usize) -> Option<FlowRecord>>;
    /// The idle timeouts: [`LocalNode::idle`](super::LocalNode::idle).
    fn timeouts(&self) -> Option<&[u32; 8]>;
    /// Whether the bucket at this index is a spare one.
    fn is_spare(&self, index: u32) -> bool;
}

/// The entry to evict: its way, and above that its [version](FlowEntry::version).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Victim(pub u32);

impl Victim {
    /// No entry may be evicted. No entry has this version.
    pub const NONE: Self = Self(u32::MAX);

    /// Returns its way and its entry. `None` if there is none, or a packet has assured or refreshed it since.
    #[inline(always)]
    pub fn confirm(self, bucket: &Bucket) -> Option<(usize, FlowEntry)> {
        let way = self.0 as usize % WAYS;
        let entry = FlowEntry(bucket.word(way).load());
        (entry.version() == self.0 / WAYS as u32).then_some((way, entry))
    }
}

/// The redundant flows that a new flow may evict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evictable {
    /// All of them.
    Any,
    /// Those that have not got beyond their handshake.
    Handshakes,
}

impl Evictable {
    /// The lowest [priority](FlowEntry::eviction_priority) of these flows.
    #[inline(always)]
    const fn min_priority(self) -> u64 {
        match self {
            Self::Any => 0,
            Self::Handshakes => 1,
        }
    }
}

/// Evicts a [redundant](crate::pipeline::hash_fallback) flow, an established one last, and returns its way.
/// `backend_by_hash` returns the backend that the flow in a way would reach without its entry.
#[inline(always)]
pub fn evict_redundant(
    bucket: &Bucket,
    evictable: Evictable,
    backend_by_hash: impl Fn(usize) -> Option<u16>,
) -> Option<usize> {
    // The best candidate's priority plus 1 and its victim are one number, so that one comparison is enough. 0: none.
    let mut best = 0;
    let mut way = 0;
    while way < WAYS {
        let backend = backend_by_hash(way);
        let entry = FlowEntry(bucket.word(way).load());
        if backend == Some(entry.backend()) {
            let victim = u64::from(entry.version()) * WAYS as u64 + way as u64;
            best = barrier_var(entry.0, best.max((entry.eviction_priority() + 1) << u32::BITS | victim));
        }
        way = barrier_index(way + 1);
    }
    let is_evictable = (best >> u32::BITS) > evictable.min_priority();
    let (way, entry) = if is_evictable { Victim(best as u32).confirm(bucket) } else { None }?;
    bucket.word(way).compare_exchange(entry.0, 0).then_some(way)
}

/// The best candidate so far; 0: none. Its rank is one number, so that one comparison is enough.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Candidate(u32);

impl Candidate {
    #[inline(always)]
    fn way(self) -> usize {
        self.0 as usize % WAYS
    }

    #[inline(always)]
    fn major_key(self) -> u64 {
        (self.0 >> MAJOR_KEY).into()
    }

    #[inline(always)]
    fn minor_key(self) -> u64 {
        ((self.0 % (1 << MAJOR_KEY)) >> MINOR_KEY).into()
    }

    #[inline(always)]
    fn consider(&mut self, major_key: u64, minor_key: u64, order: u64) {
        self.0 = self.0.max((major_key << MAJOR_KEY | minor_key << MINOR_KEY | order) as u32);
    }
}

/// Scratch space for choosing a victim. In the kernel it is in a map, since the callers have no stack to spare.
#[derive(Default)]
pub struct Eviction {
    /// Index of the bucket.
    index: u32,
    /// The service of the new flow.
    service: u16,
    is_spare: bool,
    now: Timestamp,
    ways: [Way; WAYS],
    /// Entries of the new flow's service: first in the bucket, then in the sample.
    own_entries: u64,
    /// Entries of the largest service in the sample.
    largest_entries: u64,
    /// The best candidate by its priority, then by how many entries of that priority its service has.
    evictable: Candidate,
    /// The best candidate by its service's entries in the bucket, then by its priority. A bare handshake wins a tie.
    of_largest: Candidate,
}

/// What is known about an entry of the bucket.
#[derive(Default)]
struct Way {
    service: u16,
    /// Its [`priority`].
    priority: u16,
    /// Its idle time, and in the lowest bits its way.
    order: u32,
    version: u32,
}

impl Eviction {
    /// Returns the entry that a new flow of `service` evicts from the bucket at `index`.
    #[inline(always)]
    pub fn choose(&mut self, table: &impl FlowTable, index: u32, service: u16, now: Timestamp) -> Victim {
        self.index = index;
        self.service = service;
        self.now.seconds = now.seconds;
        self.now.milliseconds = now.milliseconds;
        barrier_ref(self).search(table).unwrap_or(Victim::NONE)
    }

    #[inline(always)]
    fn search(&mut self, table: &impl FlowTable) -> Option<Victim> {
        self.is_spare = table.is_spare(self.index);
        self.own_entries = 0;
        self.evictable = Candidate(0);
        self.of_largest = Candidate(0);
        let this = self.repeat(WAYS, |this, way| this.read(table, way % WAYS))?;
        let this = this.repeat(WAYS, |this, way| this.rank(way % WAYS))?;

        let has_expendable = is_expendable(this.evictable.major_key(), this.evictable.minor_key() / 2);
        if this.is_spare && !has_expendable && this.of_largest.major_key() > this.own_entries {
            return this.consider_largest(table)?.victim();
        }
        this.victim()
    }

    #[inline(always)]
    fn victim(&self) -> Option<Victim> {
        let way = self.evictable.way();
        (self.evictable != Candidate(0)).then_some(Victim(self.ways[way].version * WAYS as u32 + way as u32))
    }

    /// Runs `step` for each number below `count`. The state passes through barriers, or the compiler would unroll the
    /// loop, or keep the addresses of fields on the stack.
    #[inline(always)]
    fn repeat(
        &mut self,
        count: usize,
        mut step: impl FnMut(&mut Self, usize) -> Option<&mut Self>,
    ) -> Option<&mut Self> {
        let mut this = self;
        let mut number = 0;
        while number < count {
            this = step(barrier_ref(this), number)?;
            number = barrier_index(number + 1);
        }
        Some(barrier_ref(this))
    }

    /// Copies what the ranking needs from the entry in this way, and counts it if it is of the new flow's service.
    #[inline(always)]
    fn read(&mut self, table: &impl FlowTable, way: usize) -> Option<&mut Self> {
        self.ways[way].service = table.records(self.index)?(way)?.service;
        self.own_entries += one_if_equal(self.ways[way].service, self.service);

        let this = barrier_ref(self);
        let entry = FlowEntry(table.bucket(this.index)?.word(way).load());
        let timeouts = table.timeouts()?;
        let way = barrier_index(way) % WAYS;
        this.ways[way].version = entry.version();
        this.ways[way].order = (entry.idle_wrapping(this.now) * WAYS as u64) as u32 + way as u32;
        this.ways[way].priority = priority(entry, timeouts, this.now) as u16;
        Some(this)
    }

    /// Makes the entry in this way the candidate in `of_largest` and `evictable`, if it ranks higher.
    #[inline(always)]
    fn rank(&mut self, way: usize) -> Option<&mut Self> {
        let Way { service, priority, .. } = self.ways[way];
        // Counts its service's entries, and those with its priority, unless the new flow's service fills the bucket.
        let mut entries = self.own_entries;
        let mut same_priority = 0;
        let mut this = self;
        if entries != WAYS as u64 {
            entries = 0;
            this = this.repeat(WAYS, |this, other| {
                let is_same_service = one_if_equal(this.ways[other % WAYS].service, service);
                entries += is_same_service;
                same_priority += is_same_service & one_if_equal(this.ways[other % WAYS].priority, priority);
                Some(this)
            })?;
        }

        let Way { order, version, .. } = this.ways[barrier_index(way) % WAYS];
        let order = order.into();
        // A young handshake has the priority of an established flow. If a flood of them makes its service dominate, the
        // oldest entry would be a real connection.
        let is_handshake = one_if_equal(version as u16 & STATE_BITS, HANDSHAKE_ONLY);
        this.of_largest.consider(entries, 2 * u64::from(priority) + is_handshake, order);
        let is_protected = this.is_spare && service != this.service && !is_expendable(priority.into(), same_priority);
        if priority != 0 && !is_protected {
            // In a tie, the new flow's own service yields.
            this.evictable.consider(priority.into(), 2 * same_priority + one_if_equal(service, this.service), order);
        }
        Some(this)
    }

    /// Chooses an entry of the largest service in the bucket, if that service dominates the table.
    #[inline(always)]
    fn consider_largest(&mut self, table: &impl FlowTable) -> Option<&mut Self> {
        store_volatile(&mut self.own_entries, 0);
        store_volatile(&mut self.largest_entries, 0);
        let this = self.repeat(SAMPLE_BUCKETS as usize, |this, offset| this.sample(table, offset as u32))?;

        // An eviction breaks an established flow if its hash does not select its backend: with source NAT, with a
        // scheduler, or after a pool change. So services of a similar size must not evict each other.
        let is_established = this.of_largest.minor_key() / 2 == 0;
        let limit = if is_established { 2 * this.own_entries + GUARANTEED_ENTRIES } else { this.own_entries };
        if this.largest_entries > limit {
            this.evictable = this.of_largest;
        }
        Some(this)
    }

    /// Counts the entries of the new flow's service and of the largest one in one bucket of the sample.
    #[inline(always)]
    fn sample(&mut self, table: &impl FlowTable, offset: u32) -> Option<&mut Self> {
        let index = self.index / SAMPLE_BUCKETS * SAMPLE_BUCKETS + offset;
        let bucket = table.bucket(index)?;
        let record = table.records(index)?;
        self.repeat(WAYS, |this, way| {
            // An empty entry keeps the record of its last flow.
            let is_used = 1 - one_if_equal(FlowEntry(bucket.word(way).load()).backend(), 0);
            let service = record(way)?.service;
            this.own_entries += is_used & one_if_equal(service, this.service);
            this.largest_entries += is_used & one_if_equal(service, this.ways[this.of_largest.way()].service);
            Some(this)
        })
    }
}

/// Returns how readily an entry is evicted: from 0, which is in use, to [`EXPIRED`].
#[inline(always)]
fn priority(entry: FlowEntry, timeouts: &[u32; 8], now: Timestamp) -> u64 {
    if entry.expired_by_fine_stamp(timeouts, now) {
        entry.expired_priority()
    } else if entry.is_assured() && entry.idle_wrapping(now) < REQUEST_DELAY_S {
        // The request of a young handshake may still come.
        0
    } else {
        entry.eviction_priority()
    }
}

/// Whether an entry has expired, or is probably part of a flood. Its service has `same_priority` entries of its
/// priority in the bucket.
#[inline(always)]
fn is_expendable(priority: u64, same_priority: u64) -> bool {
    priority == EXPIRED || same_priority > FEW_UNASSURED
}

/// Compares without a branch, since the verifier would follow each combination of the results.
#[inline(always)]
fn one_if_equal(one: u16, other: u16) -> u64 {
    barrier_var(one.into(), u64::from(one ^ other).wrapping_sub(1)) >> 63
}
