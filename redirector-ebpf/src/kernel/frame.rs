//! A packet as `(data, data_end)`. All arithmetic on packet pointers is here.

use aya_ebpf::helpers::{bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_get_buff_len};
use aya_ebpf::programs::XdpContext;
use redirector_ebpf::packet::{Frame, Head, HeadMut, Wire};

use super::log::{self, ErrorKind};

/// The packet of an XDP program's context.
pub(crate) struct XdpFrame<'a> {
    ctx: &'a XdpContext,
}

/// The largest offset that can be accessed. [`masked`] has the same number.
const OFFSET_MASK: usize = 0x3fff;

/// Returns the same offset. Older verifiers forget a comparison when the number is copied, but not a mask.
#[inline(always)]
fn masked(mut offset: usize) -> usize {
    // SAFETY: changes nothing, since the offset was compared with the mask.
    unsafe { core::arch::asm!("{0} &= 0x3fff", inout(reg) offset, options(pure, nomem, nostack)) };
    offset
}

impl<'a> XdpFrame<'a> {
    #[inline(always)]
    pub(crate) fn new(ctx: &'a XdpContext) -> Self {
        Self { ctx }
    }

    /// Returns a pointer to a `T` at `offset`, if all of it is in the linear part.
    #[inline(always)]
    fn at<T>(&self, offset: usize) -> Option<*mut T> {
        // The stages use much smaller offsets.
        if offset > OFFSET_MASK {
            return None;
        }
        let (data, end) = self.bounds();
        let start = data + masked(offset);
        if start + size_of::<T>() > end {
            return None;
        }
        Some(start as *mut T)
    }

    /// Returns start and end of the linear part.
    ///
    /// Reads both each time. Otherwise the compiler removes a check that follows from an earlier one on another
    /// register, and the verifier does not see that.
    #[inline(always)]
    fn bounds(&self) -> (usize, usize) {
        // SAFETY: the context is this program's own.
        unsafe {
            let data = (&raw const (*self.ctx.ctx).data).read_volatile();
            let end = (&raw const (*self.ctx.ctx).data_end).read_volatile();
            (data as usize, end as usize)
        }
    }
}

impl Frame for XdpFrame<'_> {
    #[inline(always)]
    fn length(&self) -> usize {
        // SAFETY: the context is this program's own.
        unsafe { bpf_xdp_get_buff_len(self.ctx.ctx) as usize }
    }

    #[inline(always)]
    fn linear_length(&self) -> usize {
        let (data, end) = self.bounds();
        end - data
    }

    #[inline(always)]
    fn has_length(&self, len: usize) -> bool {
        // A difference, since older kernels do not accept a pointer plus an unknown length as a pointer.
        self.linear_length() >= len || self.length() >= len
    }

    #[inline(always)]
    fn read<T: Wire>(&self, offset: usize) -> Option<T> {
        // SAFETY: within the packet, as `at` checked, and any bytes are a `T`. The kernel allows unaligned access to
        // packets on every machine where this loads.
        self.at::<T>(offset).map(|header| unsafe { *header })
    }

    #[inline(always)]
    fn write<T: Wire>(&mut self, offset: usize, header: T) -> Option<()> {
        // SAFETY: as in `read`.
        self.at::<T>(offset).map(|target| unsafe { *target = header })
    }

    /// Checks the offset once. Reading and writing would check it twice.
    #[inline(always)]
    fn update<T: Wire>(&mut self, offset: usize, change: impl FnOnce(&mut T)) -> Option<()> {
        // SAFETY: as in `read`, and nothing else accesses the packet while `change` runs.
        self.at::<T>(offset).map(|header| change(unsafe { &mut *header }))
    }

    #[inline(always)]
    fn head<const N: usize>(&self, skipped: u8) -> Option<Head<'_, N>> {
        let (data, end) = self.bounds();
        let data = data + usize::from(skipped);
        if data + N > end {
            return None;
        }
        // SAFETY: within the packet, as checked above.
        Some(unsafe { Head::new(data as *const u8) })
    }

    #[inline(always)]
    fn head_mut<const N: usize>(&mut self, skipped: u8) -> Option<HeadMut<'_, N>> {
        let (data, end) = self.bounds();
        let data = data + usize::from(skipped);
        if data + N > end {
            return None;
        }
        // SAFETY: as above.
        Some(unsafe { HeadMut::new(data as *mut u8) })
    }

    #[inline(always)]
    fn adjust_head(&mut self, by: i32) -> Option<()> {
        // SAFETY: the context is this program's own. All pointers are created again from it afterwards.
        check(ErrorKind::AdjustHead, unsafe { bpf_xdp_adjust_head(self.ctx.ctx, by) })
    }

    #[inline(always)]
    fn truncate(&mut self, len: usize) -> Option<()> {
        let by = len as i32 - self.length() as i32;
        // SAFETY: as in `adjust_head`.
        check(ErrorKind::AdjustTail, unsafe { bpf_xdp_adjust_tail(self.ctx.ctx, by) })
    }
}

/// Records the result of a helper if it is an error.
#[inline(always)]
fn check(kind: ErrorKind, result: i64) -> Option<()> {
    if result != 0 {
        log::record(kind, result);
        return None;
    }
    Some(())
}
