//! Canaries: some new flows of a service with a pool override go to another pool.
//!
//! The pool is chosen by other bits of the hash that selects the Maglev entry. So all nodes agree, a sticky client
//! stays in one pool, and raising the canary's share only adds flows to it.

use super::context::PacketContext;
use super::maglev;
use crate::flow_hash::FlowHash;
use crate::packet::Address;
use crate::tables::service::{CANARY_CLIENTS, WHOLE_SHARE};
use crate::tables::{BackendState, Service, Tables};

/// Returns the pool that gets the packet's flow if it is new.
#[inline(always)]
pub fn find_pool<T: Tables>(tables: &T, context: &PacketContext) -> u16 {
    let (Some(service), Some(node)) = (&context.service, tables.node()) else { return 0 };
    if !service.has_override() {
        return service.pool;
    }
    let packet = &context.packet;
    let hash = maglev::entry_hash(service, &node.hash_key, &packet.tuple, packet.v6, context.hash);
    canary_pool(tables, service, hash, &packet.tuple.src).unwrap_or(service.pool)
}

/// Returns the canary's pool if a new flow goes there. The service must have a pool override. `hash` comes from
/// [`maglev::entry_hash`].
#[inline(always)]
pub(super) fn canary_pool<T: Tables>(tables: &T, service: &Service, hash: FlowHash, client: &Address) -> Option<u16> {
    let pool_override = tables.pool_override(service.id).filter(|pool_override| pool_override.canary_pool != 0)?;
    let pool = pool_override.canary_pool;
    let is_in_share =
        (u32::from(hash.entropy()) * u32::from(WHOLE_SHARE)) >> 16 < u32::from(pool_override.canary_share);
    if !is_in_share && !tables.lists_client(u32::from(service.id) | CANARY_CLIENTS, client) {
        return None;
    }
    // Until a failed canary is aborted, the service's own pool serves instead.
    let id = maglev::find(tables, &Service { pool, ..*service }, hash).ok()?.maglev_entry.backend();
    (id != 0 && tables.backend(id)?.state == BackendState::Active as u32).then_some(pool)
}
