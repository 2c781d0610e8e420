//! Creates the flow and port tables that a configuration needs, and lets the flow tables grow.
//!
//! A flow table starts at a fraction of its configured size. It gets the full size long before a bucket overflows, since
//! flows keep arriving while the memory is allocated. Each step adds a
//! [generation](redirector_ebpf::tables::flow_layout) of buckets.

use parking_lot::Mutex;
use redirector_ebpf::tables::flow::{FlowEntry, WAYS};
use redirector_ebpf::tables::flow_layout::{FILTER_WORDS, FlowLayout, FlowSegment, filter_bit};
use redirector_ebpf::tables::snat::{PORT_TABLE_SIZE, PortClaims};
use redirector_ebpf::tables::{FlowRecord4, FlowRecord6};
use redirector_tables::error::MapsError;
use redirector_tables::flows::TableNeeds;

use super::{CompactRecord, FlowTables, Table};

/// A table starts at its configured size divided by this, but at least at [`INITIAL_FLOWS_MIN`].
const INITIAL_SIZE_DIVISOR: u32 = 16;
const INITIAL_FLOWS_MIN: u32 = 1 << 16;

/// A table grows when one in this many entries is used. One bucket in 100,000 is full then.
const GROWTH_LOAD_DIVISOR: usize = 8;

/// Buckets that are sampled to estimate the load.
const SAMPLE_BUCKETS: u32 = 64;

/// Segments that are added in one call. Each needs a file descriptor until then.
const SEGMENTS_AT_ONCE: usize = 64;

/// Held while a table grows. Only the process with the lock of the pins adds to the tables.
static GROWING: Mutex<()> = Mutex::new(());

fn buckets_for(flows: u32) -> u32 {
    flows.div_ceil(WAYS as u32).next_power_of_two()
}

impl<R: CompactRecord> Table<R> {
    fn is_smaller_than(&self, flows: u32) -> bool {
        self.capacity() < flows as usize
    }

    fn is_crowded(&self) -> bool {
        let newest = self.layout().newest();
        let sample = newest.first as usize..(newest.first + newest.size.min(SAMPLE_BUCKETS)) as usize;
        self.entries(sample.clone()).count() * GROWTH_LOAD_DIVISOR >= sample.len() * WAYS
    }

    fn sample_tags(&self, buckets: u32) -> Vec<Option<u32>> {
        let newest = self.layout().newest();
        let sample = newest.first as usize..(newest.first + newest.size.min(buckets)) as usize;
        let entries = sample.filter_map(|bucket| self.words(bucket)).flatten().map(FlowEntry);
        entries.map(|entry| (!entry.is_empty()).then_some(entry.tag())).collect()
    }

    fn grow(&self, flows: u32) -> Result<(), MapsError> {
        let _growing = GROWING.lock();
        if !self.is_smaller_than(flows) {
            return Ok(());
        }
        let old = self.layout();
        let new = old.grown(buckets_for(flows)).ok_or(MapsError::GrowthLimit { flows, size: self.capacity() })?;
        // Clear the filter of tags that the old generations lack. The current generation is about to become an old one,
        // and lookups would miss its flows.
        self.layout.shared(0).absent.iter().for_each(|word| word.store(0));
        for first in (old.segments()..new.segments()).step_by(SEGMENTS_AT_ONCE) {
            self.segments.create(first..new.segments().min(first + SEGMENTS_AT_ONCE))?;
        }
        self.layout.shared(0).word.store(new.0);
        Ok(())
    }

    fn update_filter(&self, settled: FlowLayout) {
        let older = 0..settled.newest().first as usize;
        if older.is_empty() {
            return;
        }
        let mut absent = [u64::MAX; FILTER_WORDS];
        // Scan twice, since a packet may have removed an entry that it is about to insert again.
        for (.., entry) in self.entries(older.clone()).chain(self.entries(older)) {
            let (word, bit) = filter_bit(entry.tag());
            absent[word] &= !bit;
        }
        let _growing = GROWING.lock();
        if self.layout() == settled {
            self.layout.shared(0).absent.iter().zip(absent).for_each(|(word, bits)| word.store(bits));
        }
    }
}

impl FlowTables {
    /// Returns the generations of a family's table.
    pub fn layout(&self, v6: bool) -> FlowLayout {
        self.shared_layout(v6).load()
    }

    /// Returns the layouts of the IPv4 and the IPv6 table.
    pub fn layouts(&self) -> [FlowLayout; 2] {
        [self.v4.layout(), self.v6.layout()]
    }

    /// Lets lookups skip old generations for tags that are not in them. The layouts must be old enough that no packet
    /// still inserts by an earlier one. A table that has grown since is skipped.
    pub fn update_filters(&self, [v4, v6]: [FlowLayout; 2]) {
        self.v4.update_filter(v4);
        self.v6.update_filter(v6);
    }

    /// Creates the needed tables that do not exist yet.
    pub fn create(&self, needs: &TableNeeds) -> Result<(), MapsError> {
        for (v6, flows) in [(false, needs.flows4), (true, needs.flows6)] {
            if flows > 0 && self.layout(v6) == FlowLayout::default() {
                self.grow(v6, (flows / INITIAL_SIZE_DIVISOR).max(INITIAL_FLOWS_MIN).min(flows))?;
            }
        }
        for (index, is_needed) in [needs.tcp_ports, needs.udp_ports].into_iter().enumerate() {
            if is_needed {
                self.ports.create(index..index + 1)?;
            }
        }
        Ok(())
    }

    /// Returns the tables that must [grow](Self::grow) now: whether each is that of IPv6, and its new size.
    pub fn crowded(&self, needs: &TableNeeds) -> impl Iterator<Item = (bool, u32)> + use<> {
        let v4 = self.v4.is_smaller_than(needs.flows4) && self.v4.is_crowded();
        let v6 = self.v6.is_smaller_than(needs.flows6) && self.v6.is_crowded();
        v4.then_some((false, needs.flows4)).into_iter().chain(v6.then_some((true, needs.flows6)))
    }

    /// Returns the tag of each entry in the first buckets that get new flows; `None` for an empty entry.
    pub fn sample_tags(&self, v6: bool, buckets: u32) -> Vec<Option<u32>> {
        if v6 { self.v6.sample_tags(buckets) } else { self.v4.sample_tags(buckets) }
    }

    /// Gives a table room for this many new flows, unless it is that large. Its present flows stay where they are.
    ///
    /// # Errors
    /// The kernel has no memory, or the table cannot grow any more. It keeps working at its size.
    pub fn grow(&self, v6: bool, flows: u32) -> Result<(), MapsError> {
        if v6 { self.v6.grow(flows) } else { self.v4.grow(flows) }
    }

    /// Gives both tables their configured size, for a data plane that no agent watches.
    pub fn grow_fully(&self, needs: &TableNeeds) -> Result<(), MapsError> {
        self.v4.grow(needs.flows4)?;
        self.v6.grow(needs.flows6)
    }

    /// Returns the memory of a family's table, in bytes.
    pub fn memory(&self, v6: bool) -> usize {
        let segment = if v6 { size_of::<FlowSegment<FlowRecord6>>() } else { size_of::<FlowSegment<FlowRecord4>>() };
        self.layout(v6).segments() * segment
    }

    /// Returns the number of places in the port tables, and their memory in bytes.
    pub fn port_table_size(&self) -> (usize, usize) {
        let places = self.port_tables().count() * PORT_TABLE_SIZE;
        (places, places * size_of::<PortClaims>())
    }
}
