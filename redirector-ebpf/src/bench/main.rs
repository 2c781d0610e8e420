//! The programs of the benchmark: a wrapper that measures another program packet by packet, and baselines.
//!
//! `BPF_PROG_TEST_RUN` repeats a program on the packet that the last run left. So the wrapper does this for each
//! packet:
//! - It copies the next frame of the slice into the packet.
//! - It tail-calls the measured program from a subprogram, so that control returns.
//! - It copies the result out, and moves the packet's start back.
//!
//! The wrapper takes the time before the first packet and after the last one. The duration that the system call returns
//! is rounded for many repetitions.
#![cfg_attr(target_arch = "bpf", no_std, no_main, feature(asm_experimental_arch))]

#[cfg(not(target_arch = "bpf"))]
fn main() {}

#[cfg(target_arch = "bpf")]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

#[cfg(target_arch = "bpf")]
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

#[cfg(target_arch = "bpf")]
mod nic;

#[cfg(target_arch = "bpf")]
#[path = "../bench.rs"]
mod shared;

#[cfg(target_arch = "bpf")]
mod programs {
    use aya_ebpf::bindings::xdp_action::{XDP_ABORTED, XDP_DROP, XDP_TX};
    use aya_ebpf::btf_maps::{Array, ProgramArray};
    use aya_ebpf::helpers::{
        bpf_ktime_get_ns, bpf_xdp_adjust_head, bpf_xdp_get_buff_len, bpf_xdp_load_bytes, bpf_xdp_store_bytes,
    };
    use aya_ebpf::macros::{btf_map, xdp};
    use aya_ebpf::programs::XdpContext;

    use crate::shared::{FRAME_MAX, Slice, SliceFrame};

    /// The measured program and its baseline. The benchmark writes it.
    #[btf_map]
    static CALLED: ProgramArray<2> = ProgramArray::new();

    /// The benchmark writes the frames, and the wrapper replaces them by the results.
    #[btf_map]
    static SLICE: Array<Slice, 1> = Array::new();

    /// Runs the next frame of `SLICE`.
    #[xdp(frags)]
    fn bench_wrapper(ctx: XdpContext) -> u32 {
        let Some(slice) = SLICE.get_ptr_mut(0) else { return XDP_ABORTED };
        // SAFETY: an array's value; the benchmark runs the wrapper on one CPU at a time.
        let slice = unsafe { &mut *slice };
        if slice.done == 0 {
            // SAFETY: the helper has no arguments.
            slice.started = unsafe { bpf_ktime_get_ns() };
        }
        let Some(frame) = slice.frames.get_mut(slice.done as usize) else { return XDP_ABORTED };
        if run(&ctx, slice.program, frame).is_none() {
            return XDP_ABORTED;
        }
        slice.done += 1;
        if slice.done == u64::from(slice.count) {
            // SAFETY: the helper has no arguments.
            slice.ended = unsafe { bpf_ktime_get_ns() };
        }
        XDP_DROP
    }

    #[inline(always)]
    fn run(ctx: &XdpContext, program: u32, frame: &mut SliceFrame) -> Option<()> {
        let received = length(ctx)?;
        // SAFETY: the context is this program's own, and the frame has this many bytes.
        unsafe { bpf_xdp_store_bytes(ctx.ctx, 0, frame.bytes.as_mut_ptr().cast(), received) };
        frame.action = call(ctx, program);

        let sent = length(ctx)?;
        frame.len = sent;
        // SAFETY: as above.
        unsafe { bpf_xdp_load_bytes(ctx.ctx, 0, frame.bytes.as_mut_ptr().cast(), sent) };
        // SAFETY: the context is this program's own.
        (unsafe { bpf_xdp_adjust_head(ctx.ctx, sent as i32 - received as i32) } == 0).then_some(())
    }

    /// Returns the packet's length, if it fits into a frame of the slice.
    #[inline(always)]
    fn length(ctx: &XdpContext) -> Option<u32> {
        // A mask, since the verifier does not follow the compiler's way to compare with both limits.
        // SAFETY: the context is this program's own.
        let last = unsafe { bpf_xdp_get_buff_len(ctx.ctx) }.wrapping_sub(1) & 0xffff;
        (last < FRAME_MAX as u64).then_some(last as u32 + 1)
    }

    /// A subprogram, to which control returns when the called program ends.
    #[inline(never)]
    fn call(ctx: &XdpContext, program: u32) -> u32 {
        // SAFETY: the map is an array of programs of this type.
        unsafe { CALLED.tail_call(ctx, program) };
        let action: u32;
        // SAFETY: sets `XDP_ABORTED`, but hides it from the compiler, which would otherwise assume this result for
        // every call.
        unsafe { core::arch::asm!("{0} = 0", out(reg) action) };
        action
    }

    /// Baseline: the minimum work of a program that sends a packet back.
    #[xdp(frags)]
    fn bench_floor(ctx: XdpContext) -> u32 {
        let start = ctx.data();
        if start + 14 > ctx.data_end() {
            return XDP_ABORTED;
        }
        let mac = start as *mut [u16; 3];
        // SAFETY: within the packet, as checked above.
        unsafe {
            let dst = *mac;
            let src = *mac.add(1);
            *mac = src;
            *mac.add(1) = dst;
        }
        XDP_TX
    }

    /// Baseline: the wrapper's own cost.
    #[xdp(frags)]
    fn bench_return(_: XdpContext) -> u32 {
        XDP_TX
    }
}
