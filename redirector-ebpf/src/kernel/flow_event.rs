//! Sends flow events to the agent. Runs only two or three times per flow.

use aya_ebpf::bindings::BPF_RB_NO_WAKEUP;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::flow::FlowEntry;
use redirector_ebpf::tables::flow_event::FlowEvent;

use super::maps;

/// Sends the event of the flow at this index. Does not wake the agent, which would cost more than the event: the agent
/// polls the ring buffer.
#[inline(never)]
pub(crate) fn emit(v6: bool, index: u32, entry: FlowEntry, now: u64) -> bool {
    let Some(mut event) = maps::FLOW_EVENTS.reserve(0) else {
        maps::count(Reason::FlowEventLost);
        return false;
    };
    event.write(FlowEvent::new(v6, index, entry, now));
    event.submit(u64::from(BPF_RB_NO_WAKEUP));
    true
}
