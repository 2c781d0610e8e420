//! The parts that exist only in the kernel: packets as pointers, tables as maps, and the programs.

mod clock;
mod counters;
mod fast_path;
mod flow_event;
mod flow_table;
mod frame;
mod log;
mod maps;
mod repeat;
mod route;
mod subprograms;
mod tables;
mod timer;
mod trace;
mod unsent_reply;

use aya_ebpf::bindings::xdp_action::{XDP_ABORTED, XDP_DROP, XDP_PASS, XDP_TX};
use aya_ebpf::macros::xdp;
use aya_ebpf::programs::XdpContext;
use frame::XdpFrame;
use log::ErrorKind;
use redirector_ebpf::abi::program;
use redirector_ebpf::reason::{Reason, Verdict, XdpAction};
use redirector_ebpf::tables::Tables as _;
use redirector_ebpf::verifier::{barrier_index, barrier_ref};
use redirector_ebpf::{decap, pipeline};
use subprograms::tail_call;
use tables::{BackendTables, MapTables};

/// The data plane of a node: the fast path, with a tail call to the slow path.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector(ctx: XdpContext) -> u32 {
    match pipeline::fast_path::run(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx)) {
        Some(verdict) => xdp_action(verdict),
        None => {
            subprograms::begin_context();
            leave_fast_path(&ctx)
        }
    }
}

/// The fast path for requests with source NAT, after `redirector`.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector_request(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: a per-CPU value that no other program uses.
    let context = unsafe { &mut *context };
    match pipeline::fast_path::snat::request(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx), context) {
        Some(verdict) => xdp_action(verdict),
        None => leave_fast_path(&ctx),
    }
}

/// The fast path for replies with source NAT, after `redirector`.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector_reply(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: as above.
    let context = unsafe { &mut *context };
    match pipeline::fast_path::snat::reply(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx), context) {
        Some(verdict) => xdp_action(verdict),
        None => leave_fast_path(&ctx),
    }
}

/// Calls the first program for a packet that no fast path has taken.
#[inline(always)]
fn leave_fast_path(ctx: &XdpContext) -> u32 {
    if maps::globals().node.has_nat != 0 {
        return xdp_action(tail_call(ctx, program::NAT_REPLY));
    }
    xdp_action(tail_call(ctx, program::SLOW_PATH))
}

/// The slow path.
///
/// Inlined into the entry function that the macro creates. A separate function's frame would count against the stack.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector_slow(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: a per-CPU value that no other program uses; an XDP program is not interrupted by another.
    let context = unsafe { &mut *context };
    let verdict = pipeline::process_packet(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx), context);
    if verdict.reason == Reason::TablesMissing {
        record_missing_table(&ctx);
    }
    xdp_action(verdict)
}

/// Records the table that the slow path missed for the current packet. Only inner maps can be missing.
#[inline(never)]
fn record_missing_table(ctx: &XdpContext) {
    let Some(context) = maps::PACKET_CONTEXT.get(0) else { return };
    let tables = MapTables::new(ctx);
    if let Some(service) = &context.service
        && let Some(pool) = tables.pool(service.pool)
        && tables.maglev_entry(pool.table.into(), 0).is_none()
    {
        log::record(ErrorKind::MaglevTableMissing, u16::from_be(context.packet.tuple.dport).into());
    } else if tables.slot(0).is_none() {
        log::record(ErrorKind::SlotTableMissing, 0);
    }
}

/// Sends packets, or replies to them, as the slow path has decided. It has a stack of its own.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector_transmit(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: as above.
    let context = unsafe { &mut *context };
    let verdict = pipeline::transmit_packet(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx), context);
    if verdict.reason == Reason::ReplyViaKernel {
        return unsent_reply::hand_over(&ctx, context.service_id());
    }
    xdp_action(verdict)
}

/// Translates a packet, after `redirector_transmit` or `redirector_snat`.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector_nat(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: as above.
    let context = unsafe { &mut *context };
    match pipeline::nat::translate(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx), context) {
        Verdict { reason: Reason::NatReplyUnresolved, .. } => unsent_reply::hand_over(&ctx, context.service_id()),
        verdict => xdp_action(verdict),
    }
}

/// Schedules and counts connections, after `redirector_slow`.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector_schedule(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: as above.
    let context = unsafe { &mut *context };
    xdp_action(pipeline::schedule::run(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx), context))
}

/// Finds the binding of a request or a reply with source NAT, after `redirector_slow`.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector_snat(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: as above.
    let context = unsafe { &mut *context };
    xdp_action(pipeline::snat::run(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx), context))
}

/// Translates the replies of backends, with a tail call to the slow path for all other packets.
#[xdp(frags)]
#[inline(always)]
pub(crate) fn redirector_nat_reply(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: as above.
    let context = unsafe { &mut *context };
    match pipeline::nat::reply::run(&mut XdpFrame::new(&ctx), &MapTables::new(&ctx), context) {
        Some(Verdict { reason: Reason::NatReplyUnresolved, .. }) => {
            unsent_reply::hand_over(&ctx, context.reply_service)
        }
        // Reloaded: if LLVM knows the reason here, it emits a jump out of the program, which the verifier rejects.
        Some(verdict) => {
            context.verdict = verdict;
            xdp_action(barrier_ref(context).verdict)
        }
        None => xdp_action(tail_call(&ctx, program::SLOW_PATH)),
    }
}

/// Converts a verdict into the action for the driver.
#[inline(always)]
fn xdp_action(verdict: Verdict) -> u32 {
    // Most packets are served, and need no table of actions.
    let action = if verdict.reason == Reason::Served { XdpAction::Transmit } else { verdict.reason.action() };
    match action {
        XdpAction::Pass => XDP_PASS,
        XdpAction::Drop => XDP_DROP,
        _ if u32::from(verdict.interface) == maps::ingress() => XDP_TX,
        _ => redirect(verdict.interface.into()),
    }
}

/// Returns the action that sends the packet out of the interface with this number.
#[inline(always)]
fn redirect(number: u32) -> u32 {
    maps::REDIRECT_DEVS.redirect(number, 0).unwrap_or_else(|_| {
        let ifindex =
            maps::globals().interfaces.get(barrier_index(number as usize)).map_or(0, |interface| interface.ifindex);
        log::record(ErrorKind::InterfaceMissing, ifindex.into());
        XDP_ABORTED
    })
}

/// Decapsulates tunnel packets on a backend.
#[xdp(frags)]
pub(crate) fn redirector_decap(ctx: XdpContext) -> u32 {
    let Some(context) = maps::PACKET_CONTEXT.get_ptr_mut(0) else { return XDP_ABORTED };
    // SAFETY: as above.
    let heartbeat = unsafe { &mut (*context).heartbeat };
    let reason = decap::run(&mut XdpFrame::new(&ctx), &BackendTables, heartbeat);
    if let Some(counter) = maps::DECAP_REASONS.get(reason as u32) {
        counter.add(1);
    }
    match reason.action() {
        XdpAction::Drop => XDP_DROP,
        XdpAction::Transmit => XDP_TX,
        _ => XDP_PASS,
    }
}

/// Passes all packets. One end of a veth pair needs a native program, so that it receives its peer's `XDP_TX` and
/// redirects.
#[xdp(frags)]
pub(crate) fn redirector_pass(_: XdpContext) -> u32 {
    XDP_PASS
}

/// Starts the timer when it is run once. Not for attaching to an interface.
///
/// In the same ELF section as the other programs, since a loader changes the section's name for generic mode.
#[xdp(frags)]
pub(crate) fn redirector_timer(_: XdpContext) -> u32 {
    match timer::start() {
        0 => XDP_PASS,
        // The agent retries, so this is no error yet.
        result if result == -timer::ENOMEM => XDP_DROP,
        result => {
            log::timer_failed(result);
            XDP_ABORTED
        }
    }
}
