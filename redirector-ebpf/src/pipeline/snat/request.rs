//! Packets of clients: finds the binding of their flow, or makes one.

use super::bound_flow::{BoundFlow, has_transport_header};
use super::{lacks_flows, leave_to_peer, ports};
use crate::flow_hash::FlowHash;
use crate::packet::{Frame, Packet, PacketKind, Tuple, protocol};
use crate::pipeline::context::PacketContext;
use crate::pipeline::destination::{Destination, reject};
use crate::pipeline::reroute::other_owner;
use crate::pipeline::{flow, owner};
use crate::reason::{Reason, StageResult};
use crate::tables::flow::{FlowEntry, FlowRecord};
use crate::tables::snat::{self, Binding, Claim};
use crate::tables::{LocalNode, Path, Tables};
use crate::verifier::barrier_ref;

/// How long an unknown connection may wait for its replica. Then it is reset, or its client would retransmit for minutes.
const REPLICA_TIMEOUT_NS: u64 = 2_000_000_000;

/// Writes the new tuple of a client's packet to its context, unless the packet gets another destination.
#[inline(always)]
pub(super) fn choose_destination<F: Frame, T: Tables>(
    frame: &F,
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
) -> StageResult<Destination> {
    let path = tables.path(context.path).ok_or(Reason::NoPath)?;
    let Some(index) = find_flow(tables, node, context) else {
        if !opens_flow(&context.packet) {
            return leave_to_peer(tables, node, context).ok_or(Reason::SnatNoBinding);
        }
        tables.count(Reason::SnatNoFlowEntry);
        return reject(&context.packet);
    };
    context.flow_index = index;
    if let Some(destination) = ensure_binding(tables, node, path, barrier_ref(context))? {
        return Ok(destination);
    }

    let context = barrier_ref(context);
    let flow = current_flow(tables, context)?;
    let Packet { tuple, v6, .. } = &context.packet;
    context.binding = flow.binding;
    context.translated = Tuple {
        src: *node.snat_sources.address_of(flow.binding.member(), *v6).ok_or(Reason::SnatNoBinding)?,
        dst: path.remote,
        sport: flow.binding.port().to_be(),
        dport: path.backend_port(tuple.dport),
        protocol: tuple.protocol,
    };
    flow.track_request(frame, tables, &context.packet);
    Ok(Destination::Backend)
}

/// Returns the index of the flow's record, and writes its slot to the context.
#[inline(always)]
fn find_flow<T: Tables>(tables: &T, node: &LocalNode, context: &mut PacketContext) -> Option<u32> {
    let packet = &context.packet;
    // The context of a later fragment has a hash without ports.
    let hash = FlowHash::of(&node.hash_key, &packet.tuple, packet.v6);
    context.slot = hash.slot(node.slot_mask);
    flow::find_exactly(tables, &flow::locate(tables, packet, hash).ok()?, packet)
}

#[inline(always)]
fn current_flow<'a, T: Tables>(tables: &'a T, context: &PacketContext) -> StageResult<BoundFlow<'a>> {
    BoundFlow::at(tables, context.packet.v6, context.flow_index).ok_or(Reason::SnatNoBinding)
}

#[inline(always)]
fn opens_flow(packet: &Packet) -> bool {
    has_transport_header(packet) && (packet.is_syn() || packet.tuple.protocol == protocol::UDP)
}

/// Makes sure that the flow has a binding for this path. Returns another destination for the packet if it cannot.
#[inline(always)]
fn ensure_binding<T: Tables>(
    tables: &T,
    node: &LocalNode,
    path: &Path,
    context: &mut PacketContext,
) -> StageResult<Option<Destination>> {
    let flow = current_flow(tables, context)?;
    let Packet { tuple, v6, .. } = &context.packet;
    let row = snat::row(&path.remote, path.backend_port(tuple.dport), tuple.protocol);
    // The flow may have moved to another backend, or its member may have been removed.
    let fits = flow.binding.row() == row && node.snat_sources.address_of(flow.binding.member(), *v6).is_some();
    if fits && flow.entry.is_assured() {
        return Ok(None);
    }

    // A flow that opens again keeps its port, unless that is a peer's: the peer may give it to another client.
    if fits
        && flow.binding.member() == node.id
        && let Some(word) = flow.claim(tables)
    {
        let claim = Claim(word.load());
        if opens_flow(&context.packet) && (claim.is_assured() || context.has_new_entry) {
            word.compare_exchange(claim.0, claim.renewed().0);
            begin_flow(tables, context, flow.binding.renewed())?;
        }
        return Ok(None);
    }
    bind(tables, node, barrier_ref(context), row)
}

/// As [`ensure_binding`], for a flow that has no usable binding.
#[inline(always)]
fn bind<T: Tables>(
    tables: &T,
    node: &LocalNode,
    context: &mut PacketContext,
    row: u8,
) -> StageResult<Option<Destination>> {
    let is_ready = may_allocate(tables, node, context) == Some(true);
    let opens_flow = opens_flow(&context.packet);
    // The next owner has served the slot while this node was away. Its newest connections have no replicas yet.
    if (!is_ready || !opens_flow || is_fragment_of_peer(tables, node, context))
        && let Some(destination) = leave_to_peer(tables, node, context)
    {
        current_flow(tables, context)?.remove();
        return Ok(Some(destination));
    }
    if !is_ready {
        return Err(Reason::SnatNotReady);
    }
    if !opens_flow {
        return reset_lost_connection(tables, context).map(Some);
    }

    let previous = current_flow(tables, context)?.binding;
    let Some(binding) = ports::allocate(tables, node, context, row) else {
        current_flow(tables, context)?.remove();
        tables.count(Reason::SnatPortsExhausted);
        return reject(&context.packet).map(Some);
    };
    begin_flow(tables, barrier_ref(context), binding.succeeding(previous))?;
    Ok(None)
}

/// Whether this node may allocate a port. A node that lacks its flows does not know which of its ports they use.
#[inline(always)]
fn may_allocate<T: Tables>(tables: &T, node: &LocalNode, context: &PacketContext) -> Option<bool> {
    let v6 = context.packet.v6;
    let address = node.snat_sources.address_of(node.id, v6)?;
    if !lacks_flows(tables) {
        return Some(true);
    }
    // The last node must serve. A peer that still served these flows would have kept the address.
    let is_alone = other_owner(tables.slot(context.slot)?, tables.alive()?, node.id, 0) == 0;
    Some(is_alone && tables.held_vip(address, v6).is_some())
}

/// Whether a fragment has come here although its flow has another owner. Only the owner may bind the flow, or the
/// backend would get its long and its short datagrams from two sources.
#[inline(always)]
fn is_fragment_of_peer<T: Tables>(tables: &T, node: &LocalNode, context: &PacketContext) -> bool {
    let Some((slot, alive)) = tables.slot(context.slot).zip(tables.alive()) else { return false };
    context.packet.is_fragment() && owner::first_alive(slot, alive) != node.id
}

/// Records the packet as the first one of its flow, with this binding. The entry may be that of an earlier connection.
#[inline(always)]
fn begin_flow<T: Tables>(tables: &T, context: &PacketContext, binding: Binding) -> StageResult<()> {
    let flow = current_flow(tables, context)?;
    let packet = &context.packet;
    let now = tables.timestamp();
    let state = flow::first_state(packet);
    flow.replace_entry(FlowEntry::first(flow.entry.tag(), context.backend, state, flow.entry.ambiguous(), now));

    let service = context.service.map_or(0, |service| service.id);
    let record = FlowRecord { tuple: packet.tuple, service, since: now.now, version: context.version as u32, binding };
    tables.store_record(packet.v6, flow.index, &record);
    Ok(())
}

/// Drops a packet whose source port is unknown, or resets its connection if no replica has come in time.
#[inline(always)]
fn reset_lost_connection<T: Tables>(tables: &T, context: &PacketContext) -> StageResult<Destination> {
    let flow = current_flow(tables, context)?;
    let is_segment = matches!(context.packet.kind, PacketKind::Unfragmented);
    if !is_segment || flow.age_ns(tables.timestamp().now) < REPLICA_TIMEOUT_NS {
        return Err(Reason::SnatNoBinding);
    }
    flow.remove();
    reject(&context.packet)
}
