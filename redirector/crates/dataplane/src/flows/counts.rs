//! Keeps the [counts of open connections](redirector_ebpf::tables::load) per backend correct for changes that XDP does
//! not count: replicas from peers, and deleted flows.

use std::ops::Range;

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::flow::WAYS;
use redirector_ebpf::tables::load::{BackendLoad, ENTRIES_PER_WORD, recount};

use super::{CompactRecord, FlowTables, Table};

const PER_WORD: usize = ENTRIES_PER_WORD as usize;

impl<R: CompactRecord> Table<R> {
    /// Makes the counts agree with the entry at this index.
    pub(super) fn recount(&self, index: usize) {
        if let Some((entry, counted)) = self.word(index / WAYS, index % WAYS).zip(self.counted(index)) {
            recount(entry, counted, index as u32, |backend| self.loads.get(backend.into()));
        }
    }

    /// Recounts all entries of these buckets that are counted. Some may be empty by now.
    pub(super) fn uncount_deleted(&self, buckets: Range<usize>) {
        for word in buckets.start * WAYS / PER_WORD..buckets.end * WAYS / PER_WORD {
            if self.counted(word * PER_WORD).is_some_and(|counted| counted.load() != 0) {
                (word * PER_WORD..(word + 1) * PER_WORD).for_each(|index| self.recount(index));
            }
        }
    }
}

impl FlowTables {
    /// Returns the load of a backend.
    pub fn backend_load(&self, backend: u16) -> Option<&BackendLoad> {
        self.v4.loads.get(backend.into())
    }

    /// Returns the number of a backend's open connections in these tables, with the replicas.
    pub fn open_connections(&self, backend: u16) -> u64 {
        self.backend_load(backend).map_or(0, BackendLoad::open)
    }

    /// Returns the backend for which the entry at this index is counted; 0: none.
    pub fn counted_backend(&self, v6: bool, index: u32) -> u16 {
        self.counted_backends(v6, index)
            .map_or(0, |word| (word.load() >> (index % ENTRIES_PER_WORD * u16::BITS)) as u16)
    }

    pub(crate) fn counted_backends(&self, v6: bool, index: u32) -> Option<&SharedU64> {
        if v6 { self.v6.counted(index as usize) } else { self.v4.counted(index as usize) }
    }

    pub(super) fn recount(&self, v6: bool, index: u32) {
        if v6 { self.v6.recount(index as usize) } else { self.v4.recount(index as usize) }
    }
}
