//! Finds buckets and records in the maps of the flow tables.

use redirector_ebpf::atomic::SharedU64;
use redirector_ebpf::tables::eviction::{FlowTable, Victim};
use redirector_ebpf::tables::flow::{FlowLayout, FlowRecord, Search, WAYS};
use redirector_ebpf::tables::load::ENTRIES_PER_WORD;
use redirector_ebpf::tables::{Bucket, FlowRecord4, FlowRecord6};
use redirector_ebpf::verifier::masked;

use super::{clock, maps};

#[inline(always)]
pub(super) fn layout(v6: bool) -> FlowLayout {
    let [size4, size6] = &maps::FLOW_BUCKETS;
    FlowLayout { size: if v6 { size6.load() } else { size4.load() } }
}

#[inline(always)]
pub(super) fn bucket<'a>(v6: bool, index: u32) -> Option<&'a Bucket> {
    if v6 { maps::FLOWS6.get(index) } else { maps::FLOWS4.get(index) }
}

#[inline(always)]
pub(super) fn counted_backends<'a>(v6: bool, index: u32) -> Option<&'a SharedU64> {
    let bucket = index / WAYS as u32;
    let words = if v6 { maps::COUNTED6.get(bucket) } else { maps::COUNTED4.get(bucket) }?;
    Some(&words[masked::<WAYS>(index as usize) / ENTRIES_PER_WORD as usize])
}

#[inline(always)]
pub(super) fn record4<'a>(index: u32) -> Option<&'a mut FlowRecord4> {
    let records = maps::RECORDS4.get_ptr_mut(index / WAYS as u32)?;
    // SAFETY: an array's value lives as long as the program. Readers check a tuple against its entry's tag.
    Some(unsafe { &mut (*records)[masked::<WAYS>(index as usize)] })
}

#[inline(always)]
pub(super) fn record6<'a>(index: u32) -> Option<&'a mut FlowRecord6> {
    let records = maps::RECORDS6.get_ptr_mut(index / WAYS as u32)?;
    // SAFETY: as above.
    Some(unsafe { &mut (*records)[masked::<WAYS>(index as usize)] })
}

#[inline(always)]
fn search(v6: bool, flow_bits: u64) -> Search {
    layout(v6).search(flow_bits, |index| bucket(v6, index)).unwrap_or(Search::FAILED)
}

/// Runs [`FlowLayout::search`] for IPv4. It is a global function, which the verifier checks once for all callers.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn search_flows4(flow_bits: u64) -> u32 {
    search(false, flow_bits).0
}

/// The same for IPv6.
#[unsafe(no_mangle)]
#[inline(never)]
pub(super) extern "C" fn search_flows6(flow_bits: u64) -> u32 {
    search(true, flow_bits).0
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
        let v4 = if V6 { None } else { Some(maps::RECORDS4.get(index)?) };
        let v6 = if V6 { Some(maps::RECORDS6.get(index)?) } else { None };
        Some(move |way: usize| Some(if V6 { v6?[way % WAYS].record() } else { v4?[way % WAYS].record() }))
    }

    #[inline(always)]
    fn timeouts(&self) -> Option<&[u32; 8]> {
        Some(&maps::globals().node.idle)
    }

    #[inline(always)]
    fn is_spare(&self, index: u32) -> bool {
        layout(V6).is_spare(index)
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
