//! Finds the backend of a flow [without its entry](redirector_ebpf::pipeline::hash_fallback) in the kernel's maps.

use aya::maps::{Array, Map, MapData};
use redirector_ebpf::flow_hash::{DestinationHash, FlowHash, HashKey};
use redirector_ebpf::pipeline::maglev;
use redirector_ebpf::tables::flow::FlowRecord;
use redirector_ebpf::tables::service_cache::{self, ServiceCacheSet};
use redirector_ebpf::tables::{MaglevEntry, Service};

use super::{Maps, current_table};

impl Maps {
    /// Returns the backend that a flow would reach without its entry, as XDP finds it. `None` if the flow cannot work
    /// without one, or a map cannot be read. It takes about ten system calls.
    pub fn backend_by_hash(&self, key: &HashKey, record: &FlowRecord, v6: bool) -> Option<u16> {
        let tuple = &record.tuple;
        let service = self.cached_service(key, record, v6)?;
        if record.binding.is_bound() || !service.has_hash_fallback(tuple.protocol) {
            return None;
        }
        // A flow without an entry counts as older than any change in progress. So XDP sends it to the previous pool
        // during an override, and to the previous backend of a migrating Maglev entry.
        let pool = if service.has_override() {
            self.pool_overrides.get(&service.id.into(), 0).ok()?.previous_pool
        } else {
            service.pool
        };
        let pool = self.pools.get(&pool.into(), 0).ok()?;
        let hash = maglev::entry_hash(&service, key, tuple, v6, FlowHash::of(key, tuple, v6));
        let table = current_table(|| self.pool_tables.get(&pool.table.into(), 0)).ok()?;
        let table: Array<MapData, MaglevEntry> = Map::Array(table).try_into().ok()?;
        Some(table.get(&hash.maglev_index(pool.maglev_entries), 0).ok()?.previous_backend())
    }

    fn cached_service(&self, key: &HashKey, FlowRecord { tuple, .. }: &FlowRecord, v6: bool) -> Option<Service> {
        let cache = current_table(|| self.service_cache.get(&0, 0)).ok()?;
        let cache: Array<MapData, ServiceCacheSet> = Map::Array(cache).try_into().ok()?;
        let set = |index: u32| cache.get(&index, 0).ok();
        let on_port = set(service_cache::set_of(DestinationHash::of(key, tuple, v6)))?.find(tuple, v6).copied();
        on_port.or_else(|| set(service_cache::set_of_range(key, tuple, v6))?.find_range(tuple, v6).copied())
    }
}
