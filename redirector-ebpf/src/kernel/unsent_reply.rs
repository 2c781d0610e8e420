//! Gives the agent the replies for which XDP has no next hop.
//!
//! The kernel would treat them as packets of another host. It drops those if forwarding is off, if `rp_filter` is strict, or
//! if the firewall's forward policy says so. The agent sends them as packets of this host.

use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS};
use aya_ebpf::helpers::{bpf_ktime_get_ns, bpf_xdp_get_buff_len, bpf_xdp_load_bytes};
use aya_ebpf::programs::XdpContext;
use redirector_ebpf::abi::UNSENT_REPLY_BYTES;

use super::maps;

/// An agent whose keepalive is older may have ended.
const KEEPALIVE_AGE_MAX_NS: u64 = 500_000_000;

/// Copies the frame for the agent, and returns the action for the driver. If the agent may not send the reply, the kernel
/// gets it too: a duplicate does less harm than a loss.
#[inline(never)]
pub(super) fn hand_over(ctx: &XdpContext) -> u32 {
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
        Some(status) if now.saturating_sub(status.agent.load()) < KEEPALIVE_AGE_MAX_NS => XDP_DROP,
        _ => XDP_PASS,
    }
}
