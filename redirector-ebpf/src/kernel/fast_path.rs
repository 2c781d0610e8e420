//! The subprograms of the fast path. Each has all registers for itself, and is a global function, which the verifier checks
//! once. Such a function takes the packet and up to four numbers, and returns a number.

use core::mem::transmute;

use aya_ebpf::bindings::xdp_md;
use aya_ebpf::programs::XdpContext;
use redirector_ebpf::packet::headers::Vlan;
use redirector_ebpf::pipeline::fast_path::{Arrival, Framing, snat, tracking};
use redirector_ebpf::reason::{Reason, Verdict};
use redirector_ebpf::tables::Service;
use redirector_ebpf::tables::flow::FlowEntry;

use super::frame::XdpFrame;
use super::tables::MapTables;

/// Stands in for the reason if a subprogram has no verdict.
const NO_VERDICT: u32 = 0xff;

#[inline(always)]
fn pack_verdict(verdict: Option<Verdict>) -> u32 {
    verdict.map_or(NO_VERDICT, |Verdict { reason, interface }| reason as u32 | u32::from(interface) << 8)
}

#[inline(always)]
fn unpack_verdict(number: u32) -> Option<Verdict> {
    if number & 0xff == NO_VERDICT {
        return None;
    }
    // SAFETY: `pack_verdict` has made these bits from a reason.
    let reason = unsafe { transmute::<u32, Reason>(number & 0xff) };
    Some(Verdict { reason, interface: (number >> 8) as u8 })
}

/// The lowest bit of a packed [`Framing`]. The length of the tag leaves it free.
const V6: u64 = 1;

#[inline(always)]
fn pack(framing: Framing) -> u64 {
    u64::from(framing.tag) | u64::from(framing.v6)
}

#[inline(always)]
fn pack_service(service: &Service) -> u64 {
    // SAFETY: a service is one word without padding.
    unsafe { transmute(*service) }
}

#[inline(always)]
fn unpack_service(word: u64) -> Service {
    // SAFETY: any word is a service.
    unsafe { transmute(word) }
}

/// Evaluates `$stage` with the frame, the tables and the framing. The compiler makes a version for each family.
macro_rules! run {
    ($md:ident, $packed:ident, |$frame:ident, $tables:ident, $framing:ident| $stage:expr) => {{
        let ctx = XdpContext::new($md);
        let ($frame, $tables) = (&mut XdpFrame::new(&ctx), &MapTables::new(&ctx));
        let tag = $packed as u8 & Vlan::LEN;
        pack_verdict(if $packed & V6 == 0 {
            let $framing = Framing { tag, v6: false };
            $stage
        } else {
            let $framing = Framing { tag, v6: true };
            $stage
        })
    }};
}

#[inline(always)]
pub(super) fn open_flow(ctx: &XdpContext, Arrival { framing, service, sum }: Arrival<'_>) -> Option<Verdict> {
    unpack_verdict(fast_open(ctx.ctx, pack(framing), pack_service(service), sum))
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn fast_open(md: *mut xdp_md, packed: u64, service: u64, sum: u64) -> u32 {
    let service = &unpack_service(service);
    run!(md, packed, |frame, tables, framing| tracking::open_flow(frame, tables, Arrival { framing, service, sum }))
}

#[inline(always)]
pub(super) fn continue_flow(ctx: &XdpContext, arrival: Arrival<'_>, index: u32, entry: FlowEntry) -> Option<Verdict> {
    let packed = pack(arrival.framing) | u64::from(index) << 32;
    unpack_verdict(fast_continue(ctx.ctx, packed, pack_service(arrival.service), arrival.sum, entry.0))
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn fast_continue(md: *mut xdp_md, packed: u64, service: u64, sum: u64, entry: u64) -> u32 {
    let service = &unpack_service(service);
    let index = (packed >> 32) as u32;
    run!(md, packed, |frame, tables, framing| {
        tracking::continue_flow(frame, tables, Arrival { framing, service, sum }, index, FlowEntry(entry))
    })
}

#[inline(always)]
pub(super) fn leased_request(ctx: &XdpContext, Arrival { framing, service, sum }: Arrival<'_>) -> Option<Verdict> {
    unpack_verdict(fast_request(ctx.ctx, pack(framing), pack_service(service), sum))
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn fast_request(md: *mut xdp_md, packed: u64, service: u64, sum: u64) -> u32 {
    let service = &unpack_service(service);
    run!(md, packed, |frame, tables, framing| snat::leased_request(frame, tables, Arrival { framing, service, sum }))
}

#[inline(always)]
pub(super) fn leased_reply(ctx: &XdpContext, framing: Framing) -> Option<Verdict> {
    unpack_verdict(fast_reply(ctx.ctx, pack(framing)))
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn fast_reply(md: *mut xdp_md, packed: u64) -> u32 {
    run!(md, packed, |frame, tables, framing| snat::leased_reply(frame, tables, framing))
}
