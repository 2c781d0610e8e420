//! Gets a client's RST to the node that can verify it.
//!
//! Only the member with the flow's source address sees the backend's segments, and so knows the sequence numbers. After
//! a slot has moved, that need not be the owner. No packet follows a RST, so after an unverified RST the flow would
//! keep its port for hours, and delay drains.

use super::reply::is_serving;
use crate::packet::{Packet, PacketKind};
use crate::pipeline::context::PacketContext;
use crate::pipeline::destination::Destination;
use crate::pipeline::flow;
use crate::pipeline::snat_context::Action;
use crate::reason::Reason;
use crate::tables::{ForwardedBy, LocalNode, Tables};

/// Whether the packet is a RST of an established flow that has a source port of this node.
#[inline(always)]
pub fn is_reset_of_own_port<T: Tables>(tables: &T, context: &PacketContext) -> Option<bool> {
    let packet = &context.packet;
    if !is_reset(packet) {
        return None;
    }
    let location = flow::locate(tables, packet, context.hash).ok()?;
    let found = flow::find(tables, &location, packet)?;
    let binding = tables.shared_record(packet.v6, location.index_of(found))?.binding();
    Some(found.entry.is_established() && binding.is_bound() && binding.member() == tables.node()?.id)
}

/// Forwards a RST that this node could not verify to the member with its source port. `None` for any other packet, or
/// if that member has sent it here or does not serve.
#[inline(always)]
pub(super) fn leave_to_member<T: Tables>(
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> Option<Destination> {
    let update = &context.snat.update;
    let member = update.binding.member();
    if !is_reset(&context.packet) || update.action != Action::Pass || update.phase.is_finished() || member == node.id {
        return None;
    }
    let forwarded_by = context.forwarded_by(tables);
    if forwarded_by.is_final() || forwarded_by.sender() == member || !is_serving(tables, member)? {
        return None;
    }
    context.owner = member;
    context.backend = 0;
    Some(Destination::node(ForwardedBy::forwarded_final(node.id), Reason::ForwardedFinal))
}

#[inline(always)]
fn is_reset(packet: &Packet) -> bool {
    packet.is_rst() && matches!(packet.kind, PacketKind::Unfragmented)
}
