//! Destination NAT. It needs no per-flow state, so any node can translate any packet.
//!
//! ```text
//! client ─► VIP:80 ─► node ─► backend:8080        the path has the backend's address and port
//! client ◄─ VIP:80 ◄─ node ◄─ backend:8080        `NAT_SOURCES` has the VIP and its port
//! ```
//!
//! A packet is translated last, after all checks. So an ICMP error of the node quotes what the sender has sent.

pub mod reply;
pub(super) mod rewrite;
pub(super) mod unfinished;

use rewrite::Side;

use super::context::PacketContext;
use super::transmit;
use crate::packet::{Frame, Packet};
use crate::reason::{Reason, Verdict, XdpAction};
use crate::tables::{Path, Tables};
use crate::verifier::{barrier_ref, store_volatile};

/// Translates a packet of the fast path, whose checksum is finished.
#[inline(always)]
pub(super) fn translate_plain<F: Frame>(frame: &mut F, packet: &Packet, path: &Path, v6: bool) -> Option<()> {
    let difference = rewrite::address(frame, packet.l3.into(), v6, Side::Destination, &path.remote)?;
    let port = path.backend_port(packet.tuple.dport);
    rewrite::port(frame, packet.l4.into(), usize::MAX, packet.tuple.protocol, Side::Destination, port, difference)?;
    Some(())
}

/// Translates any packet that has the link-layer header for its next hop, and returns its verdict. This includes both
/// directions of [source NAT](super::snat).
#[inline(always)]
pub fn translate<F: Frame, T: Tables>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Verdict {
    if try_translate(frame, tables, context).is_none() {
        context.verdict.reason = Reason::MalformedTransport;
        tables.count(Reason::MalformedTransport);
    }
    barrier_ref(context).verdict
}

/// Returns `None` if the bytes that it needs are not in linear memory.
#[inline(always)]
fn try_translate<F: Frame, T: Tables>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Option<()> {
    if context.verdict.reason == Reason::Served {
        let path = tables.path(context.path)?;
        transmit::move_offsets(&mut context.packet, path.vlan);
        // A plain copy would be a call to `memmove`.
        store_volatile(&mut context.translated.dst, path.remote);
        context.translated.dport = path.backend_port(context.packet.tuple.dport);
    }
    let is_passed = |context: &PacketContext| context.verdict.reason.action() == XdpAction::Pass;
    if unfinished::finish_or_defer(frame, barrier_ref(context), is_passed)? {
        rewrite_tuple(frame, context)?;
        return unfinished::restart(frame, &context.packet, &context.translated.src, &context.translated.dst);
    }
    rewrite_tuple(frame, context)?;

    let PacketContext { packet, binding, snat, .. } = &*barrier_ref(context);
    if binding.is_bound() && packet.is_fragment() {
        rewrite::fragment_id(frame, packet, snat.identification)?;
    }
    Some(())
}

/// Replaces the destination, and with a binding also the source.
#[inline(always)]
fn rewrite_tuple<F: Frame>(frame: &mut F, context: &mut PacketContext) -> Option<()> {
    let PacketContext { packet, translated, .. } = &*barrier_ref(context);
    rewrite::packet(frame, packet, Side::Destination, &translated.dst, translated.dport)?;
    let PacketContext { packet, translated, binding, .. } = &*barrier_ref(context);
    if binding.is_bound() {
        rewrite::packet(frame, packet, Side::Source, &translated.src, translated.sport)?;
    }
    Some(())
}
