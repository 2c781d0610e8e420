//! Finds buckets and records in the segments of the flow tables.

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::eviction::{FlowTable, Victim};
use redirector_ebpf::tables::flow::{FlowRecord, WAYS};
use redirector_ebpf::tables::flow_layout::{FlowLayout, FlowSegment, SEGMENT_BUCKETS, SEGMENT_ENTRIES, SharedLayout};
use redirector_ebpf::tables::load::ENTRIES_PER_WORD;
use redirector_ebpf::tables::{Bucket, FlowRecord4, FlowRecord6};
use redirector_ebpf::verifier::barrier_index;

use super::{clock, maps};

#[inline(always)]
fn segment4(number: u32) -> Option<*mut FlowSegment<FlowRecord4>> {
    maps::FLOWS4.get_value_ptr_mut(number, &0)
}

#[inline(always)]
fn segment6(number: u32) -> Option<*mut FlowSegment<FlowRecord6>> {
    maps::FLOWS6.get_value_ptr_mut(number, &0)
}

/// Returns the part of a segment that is the same for both families.
#[inline(always)]
fn shared_words<'a>(v6: bool, number: u32) -> Option<&'a FlowSegment<()>> {
    let segment: *mut FlowSegment<()> = if v6 { segment6(number)?.cast() } else { segment4(number)?.cast() };
    // SAFETY: the records come last, and a segment is never removed.
    Some(unsafe { &*segment })
}

#[inline(always)]
pub(super) fn layout(v6: bool) -> FlowLayout {
    maps::FLOW_LAYOUTS.get(v6.into()).map_or(FlowLayout(0), SharedLayout::load)
}

#[inline(always)]
pub(super) fn bucket<'a>(v6: bool, index: u32) -> Option<&'a Bucket> {
    Some(&shared_words(v6, index / SEGMENT_BUCKETS as u32)?.buckets[remainder::<SEGMENT_BUCKETS>(index)])
}

#[inline(always)]
pub(super) fn counted_backends<'a>(v6: bool, index: u32) -> Option<&'a SharedU64> {
    let segment = shared_words(v6, index / SEGMENT_ENTRIES as u32)?;
    Some(&segment.counted[remainder::<SEGMENT_ENTRIES>(index) / ENTRIES_PER_WORD as usize])
}

#[inline(always)]
pub(super) fn record4<'a>(index: u32) -> Option<&'a mut FlowRecord4> {
    let segment = segment4(index / SEGMENT_ENTRIES as u32)?;
    // SAFETY: a segment is never removed. Readers check a tuple against its entry's tag.
    Some(unsafe { &mut (*segment).records[remainder::<SEGMENT_ENTRIES>(index)] })
}

#[inline(always)]
pub(super) fn record6<'a>(index: u32) -> Option<&'a mut FlowRecord6> {
    let segment = segment6(index / SEGMENT_ENTRIES as u32)?;
    // SAFETY: as above.
    Some(unsafe { &mut (*segment).records[remainder::<SEGMENT_ENTRIES>(index)] })
}

#[inline(always)]
fn records_of<'a, R>(segment: *mut FlowSegment<R>, bucket: u32) -> &'a [R; WAYS] {
    // SAFETY: as above.
    &unsafe { &(*segment).records }.as_chunks().0[remainder::<SEGMENT_BUCKETS>(bucket)]
}

/// Returns `index % N`. The compiler must not hoist it: older verifiers forget the bounds of a spilled number.
#[inline(always)]
fn remainder<const N: usize>(index: u32) -> usize {
    barrier_index(index as usize) % N
}

#[inline(always)]
fn search(v6: bool, flow_bits: u64) -> Option<u32> {
    SharedLayout::search(|| maps::FLOW_LAYOUTS.get(v6.into()), flow_bits, |index| bucket(v6, index))
}

/// Runs [`SharedLayout::search`] for IPv4. It is a global function, which the verifier checks once for all callers.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn search_flows4(flow_bits: u64) -> u32 {
    search(false, flow_bits).unwrap_or(u32::MAX)
}

/// The same for IPv6.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn search_flows6(flow_bits: u64) -> u32 {
    search(true, flow_bits).unwrap_or(u32::MAX)
}

/// The flow table of IPv4 or of IPv6.
struct Family<const V6: bool>;

impl<const V6: bool> FlowTable for Family<V6> {
    #[inline(always)]
    fn bucket(&self, index: u32) -> Option<&Bucket> {
        bucket(V6, index)
    }

    #[inline(always)]
    fn records(&self, index: u32) -> Option<impl Fn(usize) -> Option<FlowRecord>> {
        let number = index / SEGMENT_BUCKETS as u32;
        let v4 = if V6 { None } else { Some(records_of(segment4(number)?, index)) };
        let v6 = if V6 { Some(records_of(segment6(number)?, index)) } else { None };
        Some(move |way: usize| Some(if V6 { v6?[way % WAYS].record() } else { v4?[way % WAYS].record() }))
    }

    #[inline(always)]
    fn timeouts(&self) -> Option<&[u32; 8]> {
        Some(&maps::LOCAL_NODE.get(0)?.idle)
    }

    #[inline(always)]
    fn is_spare(&self, index: u32) -> bool {
        layout(V6).newest().is_spare(index)
    }
}

#[inline(always)]
fn choose_victim(table: &impl FlowTable, index: u32, service: u32) -> Victim {
    let Some(eviction) = maps::EVICTION.get_ptr_mut(0) else { return Victim::NONE };
    // SAFETY: a per-CPU value that only this function uses.
    unsafe { &mut *eviction }.choose(table, index, service as u16, clock::timestamp())
}

/// Chooses the IPv4 entry to evict, as a global function too.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn choose_victim4(index: u32, service: u32) -> u32 {
    choose_victim(&Family::<false>, index, service).0
}

/// The same for IPv6.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn choose_victim6(index: u32, service: u32) -> u32 {
    choose_victim(&Family::<true>, index, service).0
}
