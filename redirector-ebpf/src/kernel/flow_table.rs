//! Finds buckets and records in the segments of the flow tables.

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::flow::Timestamp;
use redirector_ebpf::tables::flow_layout::{FlowLayout, FlowSegment, SEGMENT_BUCKETS, SEGMENT_ENTRIES, SharedLayout};
use redirector_ebpf::tables::load::ENTRIES_PER_WORD;
use redirector_ebpf::tables::{Bucket, FlowRecord4, FlowRecord6};

use super::maps;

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

/// Returns `index % N`. The compiler must not compute it earlier: older verifiers forget the bounds of a spilled number.
#[inline(always)]
fn remainder<const N: usize>(index: u32) -> usize {
    let mut index = index as usize;
    // SAFETY: changes nothing.
    unsafe { core::arch::asm!("{0} += 0", inout(reg) index, options(nomem, nostack)) };
    index % N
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

/// Runs [`Bucket::eviction_rank`], as a global function too.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn eviction_rank(v6: u32, index: u32, seconds: u64, milliseconds: u64) -> u32 {
    let (Some(bucket), Some(node)) = (bucket(v6 != 0, index), maps::LOCAL_NODE.get(0)) else { return 0 };
    bucket.eviction_rank(&node.idle, Timestamp { now: 0, seconds, milliseconds })
}
