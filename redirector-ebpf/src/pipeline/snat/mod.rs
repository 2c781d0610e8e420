//! Source NAT. A backend gets a flow's packets from a member's source address, so its replies return without a route.
//!
//! ```text
//! client:40000 ─► VIP:80 ─► node ─► source:2048 ─► backend:8080        [`request`]
//! client:40000 ◄─ VIP:80 ◄─ node ◄─ source:2048 ◄─ backend:8080        [`reply`]
//! ```
//!
//! A node allocates [`ports`] only on its own address, so no partition makes two nodes choose the same one. It translates
//! every binding that it knows, so a replicated flow outlives the node that has bound it.
//!
//! This stage runs between the slow path's decision and the transmit stage. It only finds the new tuple. The packet is
//! [rewritten](super::nat::translate) last.

mod bound_flow;
mod ports;
mod reply;
mod request;

pub use ports::PortSearch;

use super::context::PacketContext;
use super::destination::Destination;
use super::reroute::other_owner;
use super::subprograms::Subprograms;
use super::{fragment, slow_path};
use crate::packet::{Frame, PacketKind};
use crate::reason::{Reason, StageResult, Verdict};
use crate::tables::path::kind;
use crate::tables::{ForwardedBy, FragmentKey, LocalNode, Path, Tables};
use crate::verifier::barrier_ref;

/// Whether the packet needs this stage on the way to the destination in its context.
#[inline(always)]
pub(super) fn is_needed<T: Tables>(tables: &T, context: &PacketContext) -> bool {
    match Destination::from_word(context.destination) {
        Destination::Client => true,
        Destination::Backend => tables.path(context.path).is_some_and(|path| path.kind == kind::SNAT),
        _ => false,
    }
}

/// Returns a path to this backend, if it is in mode `snat`. All its paths have the same address and port.
#[inline(always)]
pub(super) fn path_to<T: Tables>(tables: &T, backend: u16) -> Option<&Path> {
    tables.path(tables.backend(backend)?.paths[0]).filter(|path| path.kind == kind::SNAT)
}

/// Finds the new tuple of a request or a reply, or another destination for it. Then sends it, and counts the verdict.
#[inline(always)]
pub fn run<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Verdict {
    let reason = match choose_destination(frame, tables, context) {
        Ok(Destination::Client) => {
            slow_path::finish(tables, context);
            return tables.translate(frame, context);
        }
        Ok(destination) => {
            context.destination = destination.word();
            return tables.transmit(frame, context);
        }
        Err(reason) => reason,
    };
    context.verdict = Verdict { reason, interface: 0 };
    slow_path::finish(tables, context)
}

#[inline(always)]
fn choose_destination<F: Frame, T: Tables>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    let node = tables.node().ok_or(Reason::TablesMissing)?;
    if context.packet.is_fragment() {
        share_ports_between_fragments(tables, context)?;
    }
    let context = barrier_ref(context);
    match Destination::from_word(context.destination) {
        Destination::Client => reply::choose_destination(frame, tables, node, context),
        _ => request::choose_destination(frame, tables, node, context),
    }
}

/// Gives later fragments the protocol and the ports of the first one, so that they find the same flow.
#[inline(always)]
fn share_ports_between_fragments<T: Tables>(tables: &T, context: &mut PacketContext) -> StageResult<()> {
    let key = FragmentKey { is_for_ports: 1, ..fragment::key(context) };
    let tuple = &mut context.packet.tuple;
    if matches!(context.packet.kind, PacketKind::FirstFragment) {
        let word = u64::from(tuple.protocol) << 32 | u64::from(tuple.dport) << 16 | u64::from(tuple.sport);
        tables.store_fragment(&key, word);
        return Ok(());
    }
    let word = tables.fragment(&key);
    if word == 0 {
        return Err(Reason::FragmentWithoutFirst);
    }
    tuple.sport = word as u16;
    tuple.dport = (word >> 16) as u16;
    tuple.protocol = (word >> 32) as u8;
    Ok(())
}

/// Whether this node has lost its maps, and still lacks the flows that its peers have kept.
#[inline(always)]
fn lacks_flows<T: Tables>(tables: &T) -> bool {
    tables.local_status().is_some_and(|status| status.lacks_flows.load() != 0)
}

/// Leaves a packet to the first other live owner of its slot. `None` if there is none, or the packet is final.
#[inline(always)]
fn leave_to_peer<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<Destination> {
    let slot = tables.slot(context.slot)?;
    let peer = other_owner(slot, tables.alive()?, node.id, 0);
    if peer == 0 || context.forwarded_by.is_final() {
        return None;
    }
    context.owner = peer;
    context.backend = 0;
    Some(Destination::Node(ForwardedBy::forwarded_final(node.id), Reason::ForwardedFinal))
}
