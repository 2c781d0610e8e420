//! Sends flow events to the agent. Runs only two or three times per flow, and not at all for most short ones.

use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::FlowEntry;
use redirector_ebpf::tables::flow_event::FlowEvent;

use super::{counters, maps};

/// Sends the event of the flow at this index. A wake-up costs more than the event, so the kernel sends one only if the
/// ring was empty. Under load, the agent reads events in batches.
#[inline(never)]
pub(crate) fn emit(v6: bool, index: u32, entry: FlowEntry, now: u64) -> bool {
    let Some(mut event) = maps::FLOW_EVENTS.reserve(0) else {
        counters::count(Reason::FlowEventLost);
        return false;
    };
    event.write(FlowEvent::new(v6, index, entry, now));
    event.submit(0);
    true
}

/// Adds the flow at this index to the deferred ones of this CPU. It is a global function, which the verifier checks once.
#[inline(never)]
#[unsafe(no_mangle)]
pub(super) extern "C" fn defer_flow(v6: u32, index: u32) -> u32 {
    let Some(block) = maps::cpu_block() else { return 0 };
    (block.deferred.push(v6 != 0, index) && emit(false, 0, FlowEvent::WAKE_UP, 0)).into()
}
