//! The clocks of the packet path.

use aya_ebpf::helpers::generated::bpf_ktime_get_coarse_ns;
use redirector_ebpf::tables::flow::Timestamp;

use super::maps;

/// Returns the monotonic time in nanoseconds, with the resolution of the kernel's tick.
#[inline(always)]
pub(super) fn now() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_ktime_get_coarse_ns() }
}

/// Returns the time of the timer's last round, or the present time if no timer runs.
#[inline(always)]
pub(super) fn timestamp() -> Timestamp {
    match maps::globals().timer.timestamp() {
        Some(instant) => instant,
        None => Timestamp::at(now()),
    }
}
