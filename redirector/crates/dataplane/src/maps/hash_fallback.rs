//! Finds the backend of a flow [without its entry](redirector_ebpf::pipeline::hash_fallback) in the kernel's maps.

use std::cell::RefCell;
use std::collections::HashMap;

use aya::maps::{Array, Map, MapData};
use redirector_ebpf::flow_hash::{DestinationHash, FlowHash, HashKey};
use redirector_ebpf::pipeline::maglev;
use redirector_ebpf::tables::flow::FlowRecord;
use redirector_ebpf::tables::service_cache;
use redirector_ebpf::tables::{MaglevEntry, Service};

use super::{Maps, current_table};

/// At most this many Maglev tables stay open, since each takes a file descriptor.
const OPEN_TABLES_MAX: usize = 64;

/// A service, and the Maglev table that its flows follow without an entry.
struct Fallback {
    service: Service,
    table: Array<MapData, MaglevEntry>,
    maglev_entries: u32,
}

impl Maps {
    /// Returns a function that finds the Maglev entry that a flow would follow without its own entry, as XDP does. Its result
    /// is `None` if the flow cannot work without one, or a map cannot be read.
    ///
    /// A replica may need 16 lookups to find room in a full table, and opening a service's tables takes about ten system
    /// calls. So the function keeps them open. Use it for one batch only, since it misses later changes.
    pub fn entry_by_hash(&self, key: HashKey) -> impl Fn(&FlowRecord, bool) -> Option<MaglevEntry> {
        let by_service = RefCell::new(HashMap::new());
        move |record, v6| {
            let mut by_service = by_service.borrow_mut();
            if by_service.len() > OPEN_TABLES_MAX {
                by_service.clear();
            }
            let fallback = by_service.entry(record.service).or_insert_with(|| self.fallback(&key, record, v6));
            let Fallback { service, table, maglev_entries } =
                fallback.as_ref().filter(|_| !record.binding.is_bound())?;
            let hash = maglev::entry_hash(service, &key, &record.tuple, v6, FlowHash::of(&key, &record.tuple, v6));
            Some(table.get(&hash.maglev_index(*maglev_entries), 0).ok()?.overridden_if(service.has_override()))
        }
    }

    fn fallback(&self, key: &HashKey, record: &FlowRecord, v6: bool) -> Option<Fallback> {
        let service = self.cached_service(key, record, v6)?;
        if !service.has_hash_fallback(record.tuple.protocol) {
            return None;
        }
        // A flow without an entry counts as older than any change in progress. So XDP sends it to the previous pool
        // during an override, and to the previous backend of a migrating Maglev entry.
        let pool = if service.has_override() {
            self.pool_overrides.get(&service.id.into(), 0).ok()?.previous_pool
        } else {
            service.pool
        };
        let pool = self.pools.get(pool);
        let table = current_table(|| self.pool_tables.get(&pool.table.into(), 0)).ok()?;
        Some(Fallback { service, table: Map::Array(table).try_into().ok()?, maglev_entries: pool.maglev_entries })
    }

    fn cached_service(&self, key: &HashKey, FlowRecord { tuple, .. }: &FlowRecord, v6: bool) -> Option<Service> {
        let set = |index| self.service_cache_set(index);
        let on_port = set(service_cache::set_of(DestinationHash::of(key, tuple, v6))).find(tuple, v6).copied();
        on_port.or_else(|| set(service_cache::set_of_range(key, tuple, v6)).find_range(tuple, v6).copied())
    }
}
