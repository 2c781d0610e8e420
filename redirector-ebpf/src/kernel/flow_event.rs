//! Sends flow events to the agent. Runs only two or three times per flow.

use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::FlowEntry;
use redirector_ebpf::tables::flow_event::FlowEvent;

use super::maps;

/// Sends the event of the flow at this index. A wake-up costs more than the event, so the kernel sends one only if the
/// ring was empty. Under load, the agent reads events in batches.
#[inline(never)]
pub(crate) fn emit(v6: bool, index: u32, entry: FlowEntry, now: u64) -> bool {
    let Some(mut event) = maps::FLOW_EVENTS.reserve(0) else {
        maps::count(Reason::FlowEventLost);
        return false;
    };
    event.write(FlowEvent::new(v6, index, entry, now));
    event.submit(0);
    true
}
