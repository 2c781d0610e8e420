//! Hands replies to the agent, through a ring buffer, if XDP has no next hop for them.
//!
//! After `XDP_PASS`, the kernel would treat them as transit traffic, and drop them if forwarding is off, `rp_filter` is
//! strict, or the firewall's forward policy says so. The agent sends them as local traffic.

use aya_ebpf::bindings::BPF_RB_AVAIL_DATA;
use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS};
use aya_ebpf::helpers::{bpf_ktime_get_ns, bpf_ringbuf_query, bpf_xdp_get_buff_len, bpf_xdp_load_bytes};
use aya_ebpf::programs::XdpContext;
use redirector_ebpf::abi::UNSENT_REPLY_BYTES;
use redirector_ebpf::tables::{RateLimit, Tables as _, UNSENT_REPLIES_PER_S};

use super::maps;
use super::tables::MapTables;

/// The queue is crowded with this many bytes: half of its size.
const CROWDED_BYTES: u64 = 1 << 18;

/// Copies the frame for the agent, and returns the action for the driver. If the agent might fail to send the reply,
/// the kernel gets it too: a duplicate does less harm than a loss.
#[inline(never)]
pub(super) fn hand_over(ctx: &XdpContext, service: u16) -> u32 {
    // SAFETY: the map is a ring buffer.
    let queued =
        unsafe { bpf_ringbuf_query((&raw const maps::UNSENT_REPLIES).cast_mut().cast(), BPF_RB_AVAIL_DATA.into()) };
    // The resets for a flood at one service must leave room for the replies of the others.
    if queued >= CROWDED_BYTES
        && !MapTables::new(ctx).try_acquire(service, RateLimit::UnsentReplies, UNSENT_REPLIES_PER_S)
    {
        return XDP_PASS;
    }

    let Some(record) = maps::UNSENT_SCRATCH.get_ptr_mut(0) else { return XDP_PASS };
    // SAFETY: the context is this program's own.
    let mut last = unsafe { bpf_xdp_get_buff_len(ctx.ctx) }.wrapping_sub(1);
    if last >= UNSENT_REPLY_BYTES as u64 {
        return XDP_PASS;
    }
    // The verifier forgets a comparison when the number is copied, but not a mask.
    // SAFETY: changes nothing, since the index is below the mask.
    unsafe {
        core::arch::asm!("{0} &= {1}", inout(reg) last, const UNSENT_REPLY_BYTES - 1, options(pure, nomem, nostack));
    }
    let length = last as usize + 1;

    // SAFETY: the helper has no arguments.
    let now = unsafe { bpf_ktime_get_ns() };
    // SAFETY: a per-CPU value that only this function uses. It has room for the time and `length` bytes.
    let bytes = unsafe {
        (*record).time_ns = now;
        if bpf_xdp_load_bytes(ctx.ctx, 0, (&raw mut (*record).frame).cast(), length as u32) != 0 {
            return XDP_PASS;
        }
        core::slice::from_raw_parts(record.cast::<u8>(), size_of::<u64>() + length)
    };
    if maps::UNSENT_REPLIES.output_untyped::<[u8]>(bytes, 0).is_err() {
        return XDP_PASS;
    }
    match maps::LOCAL_STATUS.get(0) {
        Some(status) if !status.is_agent_late(now) => XDP_DROP,
        _ => XDP_PASS,
    }
}
