//! Finds buckets and records in a flow table's [segments](redirector_ebpf::tables::flow_layout): its blocks of memory.

use std::mem::offset_of;

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::flow::{Bucket, FlowRecord, SharedRecord};
use redirector_ebpf::tables::flow_layout::{FlowSegment, SEGMENT_BUCKETS, SEGMENT_ENTRIES};
use redirector_ebpf::tables::load::ENTRIES_PER_WORD;

use super::{CompactRecord, Table};
use crate::bpf::inner_arrays::InnerArray;
use crate::bpf::mmap::Mapped;

/// The parts of a [`FlowSegment`].
pub(super) struct Segment<R> {
    buckets: Mapped<Bucket>,
    counted: Mapped<SharedU64>,
    records: Mapped<R>,
}

impl<R> InnerArray for Segment<R> {
    type Value = FlowSegment<R>;
    const LENGTH: usize = 1;

    fn new(segment: Mapped<FlowSegment<R>>) -> Self {
        Self {
            buckets: segment.part(offset_of!(FlowSegment<R>, buckets), SEGMENT_BUCKETS),
            counted: segment.part(offset_of!(FlowSegment<R>, counted), SEGMENT_ENTRIES / ENTRIES_PER_WORD as usize),
            records: segment.part(offset_of!(FlowSegment<R>, records), SEGMENT_ENTRIES),
        }
    }
}

impl<R: CompactRecord> Table<R> {
    pub(super) fn shared_bucket(&self, index: usize) -> Option<&Bucket> {
        self.segments.get(index / SEGMENT_BUCKETS)?.buckets.get(index % SEGMENT_BUCKETS)
    }

    /// Returns the word that has the backend for which the entry at this index is counted.
    pub(super) fn counted(&self, index: usize) -> Option<&SharedU64> {
        self.segments.get(index / SEGMENT_ENTRIES)?.counted.get(index % SEGMENT_ENTRIES / ENTRIES_PER_WORD as usize)
    }

    pub(super) fn record(&self, index: usize) -> Option<FlowRecord> {
        Some(self.segments.get(index / SEGMENT_ENTRIES)?.records.read(index % SEGMENT_ENTRIES)?.record())
    }

    pub(super) fn shared_record(&self, index: usize) -> Option<&SharedRecord> {
        self.segments.get(index / SEGMENT_ENTRIES)?.records.tail(index % SEGMENT_ENTRIES)
    }

    pub(super) fn set_record(&self, index: usize, record: &FlowRecord) {
        if let Some(segment) = self.segments.get(index / SEGMENT_ENTRIES) {
            segment.records.write(index % SEGMENT_ENTRIES, R::of(record));
        }
    }
}
