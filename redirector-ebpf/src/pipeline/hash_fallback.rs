//! Falls back on the Maglev hash when the flow table is full. Most tracked TCP
//! connections are on the backend that their hash selects, so they work without their entry. Tracking
//! must not fail a client that a stateless service would serve.
//!
//! The entry of such a connection is *redundant*. A connection on another backend is *diverted*. In a full table:
//! - A diverted connection evicts a redundant one. So does a flow without a hash to fall back on, as with source NAT.
//! - A diverted connection that has sent only its handshake may be forged, or idle in a client's pool. It is evicted only
//!   from a bucket without redundant ones, which a stateless service would have filled too.
//!
//! The agent applies the same rules to replicas.

use super::context::PacketContext;
use super::flow::{BucketKind, tuple_index};
use super::subprograms::Subprograms;
use super::{flow, maglev};
use crate::flow_hash::{DestinationHash, FlowHash};
use crate::packet::PacketKind;
use crate::reason::Reason;
use crate::tables::eviction::Evictable;
use crate::tables::flow::{FlowEntry, FlowRecord, WAYS};
use crate::tables::{BackendState, MaglevEntry, Service, Tables, service_cache};
use crate::verifier::barrier_index;

/// Returns the backend for a new flow that had no room in the flow table: the one that its later packets will reach.
#[inline(always)]
pub(super) fn backend_without_entry<T: Subprograms>(tables: &T, context: &PacketContext) -> u16 {
    let lookup = &context.lookup;
    let current = lookup.maglev_entry.backend();
    let previous = lookup.maglev_entry.previous_backend();
    let has_fallback = context.service.is_none_or(|service| service.has_hash_fallback(context.packet.tuple.protocol));
    if !has_fallback && make_room(tables, context, Evictable::Any) {
        tables.replace_handshake(context, current);
        return current;
    }
    if current == previous || !context.packet.is_syn() {
        return current;
    }
    let state = || tables.backend(previous).map(|backend| BackendState::from_number(backend.state));
    // An active backend is as good as the new one. Forcing entries would let forged handshakes evict established flows.
    if state() == Some(BackendState::Active) {
        let has_entry = make_room(tables, context, Evictable::Handshakes) && tables.replace_handshake(context, current);
        return if has_entry { current } else { previous };
    }
    let stays = !force_entry(tables, context, current) && state().is_some_and(BackendState::keeps_connections);
    if stays { previous } else { current }
}

/// Records a SYN that had no room as diverted to this backend: in place of a redundant flow, or else of a handshake.
/// Returns whether it did.
#[inline(always)]
pub(super) fn force_entry<T: Subprograms>(tables: &T, context: &PacketContext, backend: u16) -> bool {
    if !context.packet.is_syn() {
        return false;
    }
    make_room(tables, context, Evictable::Any);
    tables.replace_handshake(context, backend)
}

/// Evicts a redundant flow from either bucket of the packet's flow. Returns whether it did.
#[inline(always)]
fn make_room<T: Subprograms>(tables: &T, context: &PacketContext, evictable: Evictable) -> bool {
    tables.evict_redundant_flow(context, BucketKind::Main, evictable)
        || tables.evict_redundant_flow(context, BucketKind::Spare, evictable)
}

/// Evicts a redundant flow from one bucket of the packet's flow, if both are full. `None` if it has evicted nothing.
#[inline(always)]
pub fn evict_redundant_flow<T: Subprograms>(
    tables: &T,
    context: &PacketContext,
    bucket: BucketKind,
    evictable: Evictable,
) -> Option<()> {
    let opens_no_flow = matches!(context.packet.kind, PacketKind::Error | PacketKind::LaterFragment);
    if opens_no_flow || !flow::locate_in(tables, &context.packet, context.hash, BucketKind::Main)?.overflows() {
        return None;
    }
    // Only an empty way counts as room in the spare bucket: other services' unassured entries stay, except in a flood.
    if flow::locate_in(tables, &context.packet, context.hash, BucketKind::Spare)?.has_empty_way() {
        return None;
    }
    let location = flow::locate_in(tables, &context.packet, context.hash, bucket)?;
    location.evict_redundant(evictable, |index| tables.backend_by_hash(context, index))?;
    // From this counter, drains and migrations learn that an open connection has no entry.
    tables.count(Reason::FlowBucketFull);
    Some(())
}

/// Whether the entry at `index` belongs to a diverted flow, and the packet's new flow must not evict it. If the new
/// flow needs an entry too, [`backend_without_entry`] takes that of a redundant flow.
#[inline(always)]
pub fn yields_to_diverted_flow<T: Subprograms>(tables: &T, context: &PacketContext, index: u32) -> Option<bool> {
    let packet = &context.packet;
    let bucket = tables.bucket(packet.v6, index / WAYS as u32)?;
    // A full bucket that does not overflow has many unassured entries: a flood, which must stay evictable.
    if !bucket.overflows() {
        return Some(false);
    }
    let entry = FlowEntry(bucket.word(index as usize).load());
    if entry.expired_by_fine_stamp(&tables.node()?.idle, tables.timestamp()) {
        return Some(false);
    }
    if tables.backend_by_hash(context, index)? == entry.backend() {
        return Some(false);
    }
    let has_fallback = context.service.as_ref()?.has_hash_fallback(context.packet.tuple.protocol);
    if has_fallback && !entry.is_handshake_only() {
        return Some(true);
    }
    // Without a redundant flow to evict instead, a flood of diverted connections would lock other flows out.
    Some((has_fallback || context.is_new_flow) && has_redundant_flow(tables, context, index / WAYS as u32)?)
}

/// Whether the bucket with this index has a redundant flow.
#[inline(always)]
fn has_redundant_flow<T: Subprograms>(tables: &T, context: &PacketContext, bucket: u32) -> Option<bool> {
    let entries = tables.bucket(context.packet.v6, bucket)?;
    let mut way = 0;
    while way < WAYS {
        let backend = tables.backend_by_hash(context, tuple_index(bucket, way));
        if backend == Some(FlowEntry(entries.word(way).load()).backend()) {
            return Some(true);
        }
        way = barrier_index(way + 1);
    }
    Some(false)
}

/// Returns the backend that the flow with this record would reach without its entry. `None` if the flow cannot work
/// without it, or its service is not in the service cache.
#[inline(always)]
pub fn backend_by_hash<T: Tables>(tables: &T, record: impl Fn() -> Option<FlowRecord>, v6: bool) -> Option<u16> {
    entry_by_hash(tables, record, v6).map(MaglevEntry::previous_backend)
}

/// Returns the Maglev entry with that backend as its previous one. With a pool override, it counts as migrating.
#[inline(always)]
pub fn entry_by_hash<T: Tables>(tables: &T, record: impl Fn() -> Option<FlowRecord>, v6: bool) -> Option<MaglevEntry> {
    let tuple = &record().filter(|record| !record.binding.is_bound())?.tuple;
    let key = &tables.node()?.hash_key;
    let destination_hash = DestinationHash::of(key, tuple, v6);
    let service = match tables.service_cache_set(service_cache::set_of(destination_hash))?.find(tuple, v6) {
        Some(service) => service,
        None => tables.service_cache_set(service_cache::set_of_range(key, tuple, v6))?.find_range(tuple, v6)?,
    };
    if !service.has_hash_fallback(tuple.protocol) {
        return None;
    }

    // Key and tuple are looked up again, since the stack has no room to keep them.
    let key = &tables.node()?.hash_key;
    let tuple = &record()?.tuple;
    let hash = maglev::entry_hash(service, key, tuple, v6, FlowHash::of(key, tuple, v6));
    let pool = if service.has_override() { tables.pool_override(service.id)?.previous_pool } else { service.pool };
    let lookup = maglev::find(tables, &Service { pool, ..*service }, hash).ok()?;
    Some(lookup.maglev_entry.overridden_if(service.has_override()))
}
