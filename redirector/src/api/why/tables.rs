//! Copies the parts of the BPF maps that one flow needs into memory, so that `why` can run the pipeline on them.

use std::collections::BTreeMap;
use std::sync::Arc;

use redirector_base::clock::now;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_dataplane::maps::{Maps, overlay, read as reading};
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::packet::Packet;
use redirector_ebpf::pipeline::flow::tuple_index;
use redirector_ebpf::pipeline::service;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::service::option;
use redirector_ebpf::tables::{LocalNode, Path};
use redirector_policy::backend::ServiceId;
use redirector_tables::desired::DesiredTables;
use redirector_tables::error::MapsError;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;

use super::query::Query;
use crate::api::view::names::Names;
use crate::api::view::{LocalMaps, ranges, vips_in_maps};

/// Copies the tables. Of the flow table, copies only the flow's buckets. Of the pools, copies only the service's.
pub(super) fn read(
    LocalMaps { maps, names, node, .. }: &LocalMaps,
    desired: DesiredTables,
    query: &Query,
) -> Result<MemoryTables, MapsError> {
    let mut tables = MemoryTables::new(desired, 1);
    tables.now.set(now());
    tables.unfit = maps.liveness.unfit();
    tables.ingress = tables.desired.interfaces.iter().position(|interface| interface.ifindex != 0).unwrap_or(0) as u8;
    for (id, _) in names.registry.of(kind::NEIGHBOUR) {
        let word = maps.neighbours.get(id);
        tables.neighbours.borrow_mut().insert(id, word);
    }

    let tracked_backends = copy_flow(maps, names, &node.hash_key, query, &mut tables);
    let packet = Packet { v6: query.v6(), tuple: query.tuple(), ..Packet::default() };
    let vip = service::find_vip(&tables, &packet).ok();
    let Some(service) = vip.and_then(|vip| service::find(&tables, &vip, &packet)) else { return Ok(tables) };

    let pool_override = maps.pool_overrides.get(&u32::from(service.id), 0).map_err(reading("POOL_OVERRIDES"))?;
    if service.has(option::RESTRICTED) || pool_override.canary_pool != 0 {
        let clients = maps.clients.iter().map(|entry| entry.map(|(key, v6)| ((key.prefix_len(), key.data()), v6)));
        tables.desired.clients = clients.collect::<Result<_, _>>().map_err(reading("CLIENTS"))?;
    }
    tables.desired.overlay.pool_overrides.insert(ServiceId(service.id), pool_override);
    tables.desired.overlay.closed = overlay::read_closed(maps)?;
    tables.desired.overlay.outages = overlay::read_outages(maps)?;

    let mut pools = vec![service.pool, pool_override.previous_pool];
    pools.extend((pool_override.canary_pool != 0).then_some(pool_override.canary_pool));
    for &id in &pools {
        let pool = maps.pools.get(id);
        tables.tables.insert(pool.table, maps.maglev_table(&pool)?);
        tables.pools.insert(id, pool);
    }
    let backends = names.registry.backends.iter();
    let backends = backends.filter(|(id, backend)| pools.contains(&backend.pool) || tracked_backends.contains(id));
    for path in backends.flat_map(|(_, backend)| backend.paths).filter(|path| *path != 0) {
        let word = maps.path_alive.get(path);
        tables.paths_off.insert(path, word);
    }
    Ok(tables)
}

/// Copies the flow's two buckets, and returns the backends in them. The in-memory table has no other buckets. A
/// lookup still works there, since the hash tags in flow entries do not depend on the table's size.
fn copy_flow(maps: &Maps, names: &Names, key: &HashKey, query: &Query, tables: &mut MemoryTables) -> Vec<u16> {
    let v6 = query.v6();
    let mut backends = Vec::new();
    for (index, flows) in (0..).zip(maps.flows.buckets(key, &query.tuple(), v6)) {
        tables.set_bucket(v6, index, flows.map(|flow| flow.map_or(0, |flow| flow.entry.0)));
        for flow in flows.into_iter().flatten() {
            tables.set_tuple(v6, tuple_index(index, flow.place.1), flow.record);
            backends.push(flow.entry.backend());
        }
    }

    // Without a copy of its source NAT port, the pipeline would treat the flow as one that has lost its port.
    let LocalNode { idle, snat_sources, .. } = &tables.desired.node;
    if let Some(flow) = maps.flows.find(key, &query.tuple(), v6)
        && let Some(place) = flow.port_place(key, snat_sources, &names.registry)
        && maps.flows.ports(key, idle, now()).is_held_by(&flow, place)
        && let Some(copy) = tables.flows.find(key, &query.tuple(), v6)
    {
        tables.flows.ports(key, idle, now()).take(&copy, place, &tables.desired.node, None);
    }
    backends
}

/// Reads the tables that do not depend on the flow.
pub(super) fn desired(maps: &Maps, names: &Names, node: LocalNode) -> Result<DesiredTables, MapsError> {
    let interfaces = maps.interfaces.iter().collect();
    let services = maps.services.iter().collect::<Result<_, _>>().map_err(reading("SERVICES"))?;
    let mut peers = BTreeMap::new();
    for id in NodeId::all() {
        let path = maps.peer(id)?;
        if path != Path::default() {
            peers.insert(id, path);
        }
    }
    let registry = &names.registry;
    Ok(DesiredTables {
        // A running trace must not log this packet.
        node: LocalNode { trace: 0, ..node },
        interfaces,
        vips: vips_in_maps(maps)?,
        services,
        ranges: ranges(maps)?.into_iter().map(|(key, bits, service)| ((key, bits), service)).collect(),
        backends: Arc::new(registry.backends.iter().map(|(id, value)| (*id, *value)).collect()),
        paths: Arc::new(registry.paths.iter().map(|(id, value)| (*id, *value)).collect()),
        peers,
        slots: maps.slots()?,
        alive: maps.liveness.alive(),
        ..DesiredTables::default()
    })
}
