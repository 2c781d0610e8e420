//! Logs rare errors that a counter cannot explain. aya-log carries the lines to the agent.
//!
//! ```text
//! XDP ─ record ─► ERRORS ─ timer ─► AYA_LOGS ─► agent's log
//! ```
//!
//! XDP only records an error, since it has no stack to spare for a line. The timer writes the lines: the first at once,
//! and then one per [`INTERVAL_NS`] for each kind of error.

use super::maps::{self, ERROR_KINDS};
use super::repeat::repeat;

/// Least time between two lines about one kind of error.
const INTERVAL_NS: u64 = 10_000_000_000;

/// The kinds of errors. Each is an index of `ERRORS`.
#[derive(Clone, Copy)]
pub(crate) enum ErrorKind {
    ProgramMissing,
    SlotTableMissing,
    MaglevTableMissing,
    InterfaceMissing,
    AdjustHead,
    AdjustTail,
}

const _: () = assert!(ErrorKind::AdjustTail as usize + 1 == ERROR_KINDS);

/// Records an error. `detail` is a number for its line, such as the result of a helper.
///
/// It is not `#[cold]`: with that, LLVM lays out the fast path differently, and a packet takes 5 % longer.
#[inline(never)]
pub(crate) fn record(kind: ErrorKind, detail: i64) {
    if let Some(errors) = maps::ERRORS.get(kind as u32) {
        errors.detail.store(detail as u64);
        errors.count.fetch_add(1);
    }
}

/// Writes a line to the agent's log.
macro_rules! error {
    ($($text:tt)*) => { aya_log_ebpf::error!((), target: "redirector::bpf", $($text)*) };
}

/// Logs that a helper of the timer returned `result`. It needs no rate limit, since the timer does not run again.
#[inline(never)]
pub(crate) fn timer_failed(result: i64) {
    error!("cannot start the BPF timer: dead peers and paths stay alive errno={}", -result);
}

/// Writes the lines that are due.
#[inline(always)]
pub(crate) fn write_lines() {
    repeat(ERROR_KINDS as u32, |index| write_line(index));
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn write_line(index: u32) -> u32 {
    let Some((packets, detail)) = take_due(index) else { return 0 };
    let is = |kind: ErrorKind| index == kind as u32;
    if is(ErrorKind::ProgramMissing) {
        error!("a program is missing in PROGRAMS: restart the agent packets={}", packets);
    } else if is(ErrorKind::SlotTableMissing) {
        error!("slot table is missing in SLOTS packets={}", packets);
    } else if is(ErrorKind::MaglevTableMissing) {
        error!("table of a service is missing in MAGLEV_TABLES port={} packets={}", detail, packets);
    } else if is(ErrorKind::InterfaceMissing) {
        error!("outgoing interface is missing in REDIRECT_DEVS ifindex={} packets={}", detail, packets);
    } else if is(ErrorKind::AdjustHead) {
        error!("bpf_xdp_adjust_head failed errno={} packets={}", -detail, packets);
    } else if is(ErrorKind::AdjustTail) {
        error!("bpf_xdp_adjust_tail failed errno={} packets={}", -detail, packets);
    }
    0
}

/// Returns count and detail of a kind's errors if a line is due, and starts the next interval.
#[inline(always)]
fn take_due(index: u32) -> Option<(u64, i64)> {
    let errors = maps::ERRORS.get(index)?;
    let count = errors.count.load();
    if count == 0 {
        return None;
    }
    // SAFETY: the helper has no arguments.
    let now = unsafe { aya_ebpf::helpers::bpf_ktime_get_ns() };
    if now < errors.next_line_ns.load() {
        return None;
    }
    errors.next_line_ns.store(now + INTERVAL_NS);
    // Other CPUs may have added errors since the load.
    errors.count.fetch_add(count.wrapping_neg());
    Some((count, errors.detail.load() as i64))
}
