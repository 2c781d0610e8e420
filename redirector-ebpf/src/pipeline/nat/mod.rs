//! Destination NAT. It needs no state for each flow, so any node can translate any packet.
//!
//! ```text
//! client ─► VIP:80 ─► node ─► backend:8080        the path has the backend's address and port
//! client ◄─ VIP:80 ◄─ node ◄─ backend:8080        `NAT_SOURCES` has the VIP and its port
//! ```
//!
//! A packet is translated last, after all checks. So an ICMP error of the node quotes what the sender has sent.

pub mod reply;
mod rewrite;
pub(super) mod unfinished;

use rewrite::Side;

use super::context::PacketContext;
use crate::packet::{Frame, Packet};
use crate::reason::{Reason, Verdict};
use crate::tables::{Path, Tables};
use crate::verifier::barrier_ref;

/// Translates a packet of the fast path, whose checksum is finished.
#[inline(always)]
pub(super) fn translate_plain<F: Frame>(frame: &mut F, packet: &Packet, path: &Path, v6: bool) -> Option<()> {
    let difference = rewrite::address(frame, packet.l3.into(), v6, Side::Destination, &path.remote)?;
    let port = port(packet, path);
    rewrite::port(frame, packet.l4.into(), usize::MAX, packet.tuple.protocol, Side::Destination, port, difference)?;
    Some(())
}

/// Translates any packet that has the link-layer header of its path, and returns its verdict.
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
    let path = tables.path(context.path)?;
    let l3 = if path.vlan == 0 { 14 } else { 18 };
    let packet = &mut context.packet;
    packet.l4 = packet.l4 - packet.l3 + l3;
    packet.l3 = l3;
    if unfinished::is_unfinished(frame, &barrier_ref(context).packet) {
        unfinished::finish(frame, context)?;
    }
    let packet = &barrier_ref(context).packet;
    rewrite::packet(frame, packet, Side::Destination, &path.remote, port(packet, path))
}

#[inline(always)]
fn port(packet: &Packet, path: &Path) -> u16 {
    if path.remote_port == 0 { packet.tuple.dport } else { path.remote_port }
}
