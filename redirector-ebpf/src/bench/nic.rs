//! The model of a NIC: one program fills a node's receive ring, and two sinks empty its transmit ring.
//!
//! The benchmark builds and checks the frames outside the measured time. So a sink only copies their headers.

use aya_ebpf::bindings::xdp_action::{XDP_ABORTED, XDP_DROP, XDP_PASS};
use aya_ebpf::bindings::{TC_ACT_OK, TC_ACT_STOLEN};
use aya_ebpf::btf_maps::{Array, DevMapHash};
use aya_ebpf::helpers::{bpf_ktime_get_ns, bpf_skb_load_bytes, bpf_xdp_adjust_head, bpf_xdp_load_bytes};
use aya_ebpf::macros::{btf_map, classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};

use crate::shared::{Captured, FRAME_HEADERS, FRAME_MARK, Poll};

/// Length of the Ethernet, IPv4 and UDP headers in which the benchmark sends a frame.
const ENVELOPE: i32 = 14 + 20 + 8;

/// The link to each node, by the last four bytes of its MAC address. The benchmark writes it.
#[btf_map]
static WIRES: DevMapHash<8> = DevMapHash::new();

/// The current poll. The benchmark clears it, and these programs fill it.
#[btf_map]
static POLL: Array<Poll, 1> = Array::new();

/// Takes a frame out of its envelope and redirects it, so that it reaches its node without an skb, as from a NIC.
#[xdp]
fn nic_receive(ctx: XdpContext) -> u32 {
    // SAFETY: the context is this program's own.
    if unsafe { bpf_xdp_adjust_head(ctx.ctx, ENVELOPE) } != 0 || marked_headers(ctx.data(), ctx.data_end()).is_none() {
        return XDP_DROP;
    }
    let Some(poll) = poll() else { return XDP_ABORTED };
    // SAFETY: the helper has no arguments.
    poll.started = unsafe { bpf_ktime_get_ns() };
    redirect_to_node(&ctx).unwrap_or(XDP_DROP)
}

/// The sink for native XDP. It is also the switch between the nodes, so that a hop needs no skb either.
#[xdp]
fn nic_sink(ctx: XdpContext) -> u32 {
    let Some(headers) = marked_headers(ctx.data(), ctx.data_end()) else { return XDP_PASS };
    let Some(poll) = poll() else { return XDP_ABORTED };
    if let Some(action) = redirect_to_node(&ctx) {
        increment(&mut poll.hops);
        return action;
    }
    if let Some(captured) = count(poll, 1, (ctx.data_end() - ctx.data()) as u32) {
        // SAFETY: the destination has room for the longest headers.
        unsafe { bpf_xdp_load_bytes(ctx.ctx, 0, captured.headers.as_mut_ptr().cast(), headers) };
    }
    XDP_DROP
}

/// The sink for the kernel's path. It accepts a merged packet whole, as a NIC with TSO does.
#[classifier]
fn nic_sink_skb(ctx: TcContext) -> i32 {
    let Some(headers) = marked_headers(ctx.data(), ctx.data_end()) else { return TC_ACT_OK };
    let Some(poll) = poll() else { return TC_ACT_OK };
    let skb = ctx.skb.skb;
    // SAFETY: the context is this program's own.
    let frames = unsafe { (*skb).gso_segs }.max(1);
    if let Some(captured) = count(poll, frames as u16, ctx.len()) {
        // SAFETY: the destination has room for the longest headers.
        unsafe { bpf_skb_load_bytes(skb.cast(), 0, captured.headers.as_mut_ptr().cast(), headers) };
    }
    TC_ACT_STOLEN
}

#[inline(always)]
fn poll() -> Option<&'static mut Poll> {
    // SAFETY: an array's value. Two CPUs write the same field only through `increment`.
    POLL.get_ptr_mut(0).map(|poll| unsafe { &mut *poll })
}

/// Adds 1, and returns the value before. Frames stay on the benchmark's CPU, unless another one is just emptying their
/// ring for a heartbeat. Then two sinks run at once, and a plain addition would report frames as lost.
#[inline(always)]
fn increment(counter: &mut u32) -> u32 {
    let mut value = 1u64;
    // SAFETY: the instruction changes only the counter, and leaves the value before in the register.
    unsafe { core::arch::asm!("w1 = atomic_fetch_add((u32 *)(r2 + 0), w1)", inout("r1") value, in("r2") counter) };
    value as u32
}

/// Counts a packet, and returns the place for its headers.
#[inline(always)]
fn count(poll: &mut Poll, frames: u16, len: u32) -> Option<&mut Captured> {
    let index = increment(&mut poll.packets) as usize;
    let captured = poll.captured.get_mut(index)?;
    captured.frames = frames;
    captured.len = len;
    Some(captured)
}

/// Returns the action that sends a frame to the node with its destination MAC address, if there is such a node.
#[inline(always)]
fn redirect_to_node(ctx: &XdpContext) -> Option<u32> {
    WIRES.redirect(word_at(ctx.data() + 2, ctx.data_end())?, 0).ok()
}

/// Returns the length of the headers if the frame is one of the model's, bare or in IPIP.
#[inline(always)]
fn marked_headers(start: usize, end: usize) -> Option<u32> {
    // The two timestamps end the headers.
    if word_at(start + FRAME_HEADERS - 8, end)? == FRAME_MARK {
        return Some(FRAME_HEADERS as u32);
    }
    (word_at(start + 20 + FRAME_HEADERS - 8, end)? == FRAME_MARK).then_some(20 + FRAME_HEADERS as u32)
}

#[inline(always)]
fn word_at(at: usize, end: usize) -> Option<u32> {
    if at + 4 > end {
        return None;
    }
    // SAFETY: within the frame, as checked above; the kernel allows unaligned access to it.
    Some(u32::from_be(unsafe { (at as *const u32).read() }))
}
