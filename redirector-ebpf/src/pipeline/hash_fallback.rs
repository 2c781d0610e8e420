//! Most tracked TCP connections are on the backend that their hash selects, so they work without their entry and without
//! their owner. These rules use that where tracking would otherwise fail a client whom a stateless service serves.

use super::context::PacketContext;
use super::flow::BucketKind;
use super::maglev::MaglevLookup;
use super::subprograms::Subprograms;
use super::transmit::Link;
use super::{flow, maglev};
use crate::flow_hash::{DestinationHash, FlowHash};
use crate::packet::{PacketKind, protocol};
use crate::reason::Reason;
use crate::tables::flow::{FlowEntry, WAYS};
use crate::tables::service::{option, tracking};
use crate::tables::{BackendState, Path, Service, Tables, service_cache};
use crate::verifier::barrier_index;

/// Whether this node serves a segment itself, since it cannot send it to the owner: it is too long for the forward header,
/// or the owner's MAC address is unknown. The flow's replica applies, or else its Maglev entry.
#[inline(always)]
pub(super) fn bypasses_owner<T: Tables>(tables: &T, context: &PacketContext, path_to_owner: &Path) -> bool {
    Link::of(tables, &context.packet, path_to_owner).is_err() && follows_hash(tables, context) == Some(true)
}

/// Whether the packet is a segment that would need no owner with `stateful = false`.
#[inline(always)]
fn follows_hash<T: Tables>(tables: &T, context: &PacketContext) -> Option<bool> {
    let packet = &context.packet;
    let service = context.service.as_ref()?;
    let is_segment = packet.tuple.protocol == protocol::TCP && matches!(packet.kind, PacketKind::Unfragmented);
    if !is_segment || service.tracking != tracking::STATEFUL || service.has(option::SCHEDULED) {
        return Some(false);
    }
    let hash = maglev::entry_hash(service, &tables.node()?.hash_key, &packet.tuple, packet.v6, context.hash);
    Some(!maglev::find(tables, service, hash).ok()?.maglev_entry.is_migrating())
}

/// Returns the backend for a SYN that had no room in the flow table: the one that its later packets will reach.
#[inline(always)]
pub(super) fn backend_without_entry<T: Subprograms>(tables: &T, context: &PacketContext, lookup: &MaglevLookup) -> u16 {
    let previous = lookup.maglev_entry.previous_backend();
    if tables.backend(previous).is_some_and(|backend| BackendState::from_number(backend.state).keeps_connections()) {
        return previous;
    }
    // Without an entry, the next segment would count as part of an old connection to the failed backend, and be reset.
    let current = lookup.maglev_entry.backend();
    if current != previous {
        force_entry(tables, context, current);
    }
    current
}

/// Records a SYN that had no room on this backend, in place of a flow that needs its entry less. Returns whether it did.
#[inline(always)]
pub(super) fn force_entry<T: Subprograms>(tables: &T, context: &PacketContext, backend: u16) -> bool {
    if tables.record_redispatched_syn(context, backend) {
        return true;
    }
    // A stateless service would have both buckets free for this connection.
    let has_room = tables.evict_redundant_flow(context, BucketKind::Main)
        || tables.evict_redundant_flow(context, BucketKind::Spare);
    has_room && tables.record_redispatched_syn(context, backend)
}

/// Makes room in one of its full buckets for a SYN that would go to a failed backend without an entry. It evicts a connection that
/// keeps its backend without one. `None` if it has evicted nothing.
#[inline(always)]
pub fn evict_redundant_flow<T: Tables>(tables: &T, context: &PacketContext, bucket: BucketKind) -> Option<()> {
    if !context.packet.is_syn() || !flow::locate(tables, &context.packet, context.hash).ok()?.is_full() {
        return None;
    }
    let location = flow::locate_newest(tables, &context.packet, context.hash, bucket)?;
    let mut way = 0;
    while way < WAYS {
        let found = location.flow_at(way);
        if is_redundant(tables, context.packet.v6, location.index_of(found), found.entry) == Some(true) {
            flow::remove(&location, found);
            // This counter shows drains and migrations that the table lacks an open connection.
            tables.count(Reason::FlowBucketFull);
            return Some(());
        }
        way = barrier_index(way + 1);
    }
    None
}

/// Whether the connection with the record at `index` would reach the same backend without its entry.
#[inline(always)]
fn is_redundant<T: Tables>(tables: &T, v6: bool, index: u32, entry: FlowEntry) -> Option<bool> {
    let record = tables.record(v6, index)?;
    if record.tuple.protocol != protocol::TCP || record.binding.is_bound() {
        return Some(false);
    }
    let tuple = &record.tuple;
    let key = &tables.node()?.hash_key;
    let destination_hash = DestinationHash::of(key, tuple, v6);
    let service = match tables.service_cache_set(service_cache::set_of(destination_hash))?.find(tuple, v6) {
        Some(service) => service,
        None => tables.service_cache_set(service_cache::set_of_range(key, tuple, v6))?.find_range(tuple, v6)?,
    };
    if service.has(option::SCHEDULED) {
        return Some(false);
    }

    // Looked up again, since the stack has no room to keep them.
    let key = &tables.node()?.hash_key;
    let tuple = &tables.record(v6, index)?.tuple;
    let hash = maglev::entry_hash(service, key, tuple, v6, FlowHash::of(key, tuple, v6));
    let pool = if service.has_override() { tables.pool_override(service.id)?.previous_pool } else { service.pool };
    let lookup = maglev::find(tables, &Service { pool, ..*service }, hash).ok()?;
    Some(lookup.maglev_entry.previous_backend() == entry.backend())
}
