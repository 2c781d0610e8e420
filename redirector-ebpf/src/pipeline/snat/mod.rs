//! Source NAT. Requests get a source address of a cluster member, so backends need no route back through the nodes.
//! That address and its port are the flow's *binding*. The port is reserved by a [*claim*](crate::tables::snat).
//!
//! ```text
//! client:40000 ─► VIP:80 ─► node ─► source:2048 ─► backend:8080        [`request`]
//! client:40000 ◄─ VIP:80 ◄─ node ◄─ source:2048 ◄─ backend:8080        [`reply`]
//! ```
//!
//! A node allocates [`ports`] only on its own address, so even in a partition no two nodes choose the same one. It
//! translates every binding that it knows, so a replicated flow outlives the node that has bound it.
//!
//! **A backend's packet reaches only the client whose flow it belongs to.** A backend may keep its side of a flow that
//! the nodes have lost, so each protocol needs a rule for the port's next client:
//!
//! - [`tcp`]: a new flow gets nothing before the response to its own SYN.
//! - [`udp`]: a port is not reused until its backend has sent nothing for the whole timeout.
//!
//! The same holds for the [`identification`] of a fragmented request.
//!
//! This stage runs between the slow path's decision and the transmit stage. It only finds the new tuple. The packet is
//! [rewritten](super::nat::translate) last.

mod bound_flow;
mod fragments;
mod identification;
pub(super) mod lines;
pub(super) mod mtu;
pub(super) mod open_claim;
mod ports;
mod reply;
mod request;
mod retry;
mod tcp;
mod udp;

pub use identification::try_next_identification;
pub use ports::{TRIES, try_next_port};

use super::context::PacketContext;
use super::destination::Destination;
use super::subprograms::Subprograms;
use super::{syn_data, verdict};
use crate::packet::{Address, Frame, Packet, PacketKind, Tuple};
use crate::reason::{Reason, StageResult, Verdict};
use crate::tables::path::kind;
use crate::tables::snat::{Binding, Places, RequestLine};
use crate::tables::{Path, Tables};
use crate::verifier::barrier_ref;

/// Whether the packet needs this stage on the way to the destination in its context.
#[inline(always)]
pub(super) fn is_needed<T: Tables>(tables: &T, context: &PacketContext) -> bool {
    match Destination::from_word(context.destination) {
        Destination::CLIENT => true,
        Destination::BACKEND => tables.path(context.path).is_some_and(|path| path.kind == kind::SNAT),
        _ => false,
    }
}

/// Returns a path to this backend, if it is in mode `snat`. All its paths have the same address and port.
#[inline(always)]
fn path_to<T: Tables>(tables: &T, backend: u16) -> Option<&Path> {
    tables.path(tables.backend(backend)?.paths[0]).filter(|path| path.kind == kind::SNAT)
}

/// Returns the line for the requests of the flow with this fingerprint. It may hold another flow.
#[inline(always)]
fn request_line<T: Tables>(tables: &T, protocol: u8, fingerprint: u64) -> Option<&RequestLine> {
    Some(&tables.port_claims(Places::of_request(protocol, fingerprint))?.request)
}

/// Returns the tuple that a request gets on this path, with the source address and the port of its binding.
#[inline(always)]
fn request_tuple(packet: &Packet, source: Address, binding: Binding, path: &Path) -> Tuple {
    Tuple {
        src: source,
        dst: path.remote.in_family(packet.v6),
        sport: binding.port().to_be(),
        dport: path.backend_port(packet.tuple.dport),
        protocol: packet.tuple.protocol,
    }
}

/// Whether this backend is in mode `snat`.
#[inline(always)]
pub fn is_snat_backend<T: Tables>(tables: &T, backend: u16) -> bool {
    path_to(tables, backend).is_some()
}

/// Finds the new tuple of a request or a reply, or another destination for it. Then sends it, and counts the verdict.
#[inline(always)]
pub fn run<F: Frame, T: Subprograms>(frame: &mut F, tables: &T, context: &mut PacketContext) -> Verdict {
    let reason = match choose_destination(frame, tables, context) {
        Ok(Destination::CLIENT) => {
            verdict::finish(tables, context);
            return tables.translate(frame, context);
        }
        Ok(_) => return tables.transmit(frame, context),
        Err(reason) => reason,
    };
    context.verdict = Verdict { reason, interface: 0 };
    let context = barrier_ref(context);
    if context.verdict.reason == Reason::SnatSynRefused && retry::rebuild_syn(frame, tables, context).is_some() {
        return tables.process_again(frame, context);
    }
    verdict::finish(tables, context)
}

#[inline(always)]
fn choose_destination<F: Frame, T: Subprograms>(
    frame: &mut F,
    tables: &T,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    let node = tables.node().ok_or(Reason::TablesMissing)?;
    if context.packet.is_fragment() {
        fragments::share_ports(frame, tables, context)?;
    } else if context.destination == Destination::BACKEND.word() {
        syn_data::remove(frame, context).ok_or(Reason::ResizeFailed)?;
    }
    let PacketContext { packet, snat, .. } = barrier_ref(context);
    tcp::read_segment(frame, packet, &mut snat.segment);
    let context = barrier_ref(context);
    let destination = match Destination::from_word(context.destination) {
        Destination::CLIENT => reply::choose_destination(frame, tables, node, context),
        _ => request::choose_destination(frame, tables, node, context),
    };
    // Stored even for a dropped fragment, or the next ones would follow an earlier packet with the same identification.
    if barrier_ref(context).packet.is_fragment() {
        fragments::store_ports(tables, context);
    }
    context.destination = destination?.word();
    let context = barrier_ref(context);
    if context.packet.is_fragment() && !Destination::from_word(context.destination).is_node() {
        identification::translate(frame, tables, node, context)?;
    }
    Ok(Destination::from_word(barrier_ref(context).destination))
}

/// Whether the packet has a TCP or UDP header of its own.
#[inline(always)]
fn has_transport_header(packet: &Packet) -> bool {
    matches!(packet.kind, PacketKind::Unfragmented | PacketKind::FirstFragment)
}

/// Whether this node has lost its maps, and still lacks the flows that its peers have kept.
#[inline(always)]
fn lacks_flows<T: Tables>(tables: &T) -> bool {
    tables.local_status().is_some_and(|status| status.lacks_flows.load() != 0)
}
