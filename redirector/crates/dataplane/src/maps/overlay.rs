//! Reads and writes the [`Overlay`]: the part of the maps that follows from the health of backends.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::service::option;
use redirector_ebpf::tables::{BackendState, ClosedService, Outage, Pool};
use redirector_policy::backend::overlay::{ClosedServices, Overlay};
use redirector_policy::backend::{BackendId, PoolId, ServiceId};
use redirector_tables::committed::ClusterTables;
use redirector_tables::desired::DesiredTables;
use redirector_tables::error::MapsError;

use super::services::vips_and_services;
use super::update::update;
use super::{Maps, read};

/// Reads the state that an earlier agent has left in the maps, so that new tables can inherit it.
pub fn read_present(maps: &Maps) -> Result<DesiredTables, MapsError> {
    let mut present = DesiredTables { registry: maps.registry()?, ..DesiredTables::default() };
    let overlay = &mut present.overlay;
    for service in maps.services()? {
        let id = ServiceId(service.id);
        if service.has_override() {
            let pool_override = maps.pool_overrides.get(&service.id.into(), 0).map_err(read("POOL_OVERRIDES"))?;
            overlay.pool_overrides.insert(id, pool_override);
            overlay.on_backup.extend((pool_override.backup_pool == service.pool).then_some(id));
        }
        overlay.scheduled.extend(service.has(option::SCHEDULED).then_some(id));
        if !overlay.on_backup.contains(&id) {
            present.service_pools.insert(service.id, service.pool);
        }
    }
    for (&id, backend) in present.registry.backends.iter().filter(|(_, backend)| backend.state != 0) {
        overlay.states.insert(BackendId(id), BackendState::from_number(backend.state));
    }
    for (&id, backend) in present.registry.backends.iter().filter(|(_, backend)| backend.withheld_steps != 0) {
        overlay.withheld_steps.insert(BackendId(id), backend.withheld_steps as u8);
    }
    overlay.closed = read_closed(maps)?;
    overlay.outages = read_outages(maps)?;
    for (id, _) in present.registry.of(kind::POOL) {
        if ClusterTables::pool(maps, id as u16)?.is_panic_mode != 0 {
            overlay.panic_pools.insert(PoolId(id as u16));
        }
    }

    present.nat_sources = maps.nat_sources.iter().collect::<Result<_, _>>().map_err(read("NAT_SOURCES"))?;
    present.update_catalog();
    Ok(present)
}

/// Reads the services that are closed on each backend.
pub fn read_closed(maps: &Maps) -> Result<ClosedServices, MapsError> {
    let mut closed = ClosedServices::new();
    for key in maps.closed_services.keys() {
        let ClosedService { backend, service } = key.map_err(read("CLOSED_SERVICES"))?;
        closed.entry(BackendId(backend)).or_default().insert(ServiceId(service));
    }
    Ok(closed)
}

/// Reads the outages of services.
pub fn read_outages(maps: &Maps) -> Result<BTreeMap<ServiceId, Outage>, MapsError> {
    let outages = maps.outages.iter().map(|entry| entry.map(|(id, outage)| (ServiceId(id), outage)));
    outages.collect::<Result<_, _>>().map_err(read("OUTAGES"))
}

/// Writes the parts of the desired overlay that differ from the one `before`.
///
/// # Errors
/// The kernel refuses a write. The maps may hold parts of both overlays then, until [`write_all`] succeeds.
pub fn write_changes(maps: &mut Maps, desired: &DesiredTables, before: &Overlay) -> Result<(), MapsError> {
    let overlay = &desired.overlay;
    if overlay.outages != before.outages {
        // Outages begin first and end last, so that no client is rejected between two writes.
        write_outages(maps, before.outages.iter().chain(&overlay.outages))?;
    }
    if overlay.closed != before.closed {
        write_closed(maps, overlay)?;
    }
    let mut changed = differing(&overlay.states, &before.states);
    changed.extend(differing(&overlay.closed, &before.closed));
    changed.extend(differing(&overlay.withheld_steps, &before.withheld_steps));
    write_backends(maps, desired, changed)?;
    write_panic_modes(maps, desired, &overlay.panic_pools ^ &before.panic_pools)?;
    if overlay.pool_overrides != before.pool_overrides || overlay.on_backup != before.on_backup {
        vips_and_services(maps, desired)?;
    }
    if overlay.outages != before.outages {
        write_outages(maps, &overlay.outages)?;
    }
    Ok(())
}

/// Writes the whole desired overlay.
pub fn write_all(maps: &mut Maps, desired: &DesiredTables) -> Result<(), MapsError> {
    write_outages(maps, &desired.overlay.outages)?;
    write_closed(maps, &desired.overlay)?;
    write_backends(maps, desired, desired.catalog.backends.keys().copied().collect())?;
    write_panic_modes(maps, desired, desired.catalog.pools.keys().copied().collect())?;
    vips_and_services(maps, desired)
}

pub(super) fn write_outages<'a>(
    maps: &mut Maps,
    outages: impl IntoIterator<Item = (&'a ServiceId, &'a Outage)>,
) -> Result<(), MapsError> {
    let target = outages.into_iter().map(|(id, outage)| (id.0, *outage)).collect();
    update(&mut maps.outages, &target, "OUTAGES")
}

pub(super) fn write_closed(maps: &mut Maps, overlay: &Overlay) -> Result<(), MapsError> {
    let mut target = HashMap::new();
    for (&BackendId(backend), services) in &overlay.closed {
        target.extend(services.iter().map(|&ServiceId(service)| (ClosedService { backend, service }, 1)));
    }
    update(&mut maps.closed_services, &target, "CLOSED_SERVICES")
}

fn write_backends(maps: &mut Maps, desired: &DesiredTables, backends: BTreeSet<BackendId>) -> Result<(), MapsError> {
    for BackendId(id) in backends {
        if let Some(backend) = desired.effective_backend(id) {
            maps.backends.set(id, backend);
        }
    }
    Ok(())
}

pub(super) fn write_panic_modes(
    maps: &mut Maps,
    desired: &DesiredTables,
    pools: BTreeSet<PoolId>,
) -> Result<(), MapsError> {
    for id in pools {
        let is_panic_mode = desired.overlay.panic_pools.contains(&id).into();
        let pool = Pool { is_panic_mode, ..ClusterTables::pool(maps, id.0)? };
        maps.pools.set(id.0, pool);
    }
    Ok(())
}

/// Returns the backends whose values differ.
fn differing<V: PartialEq>(one: &BTreeMap<BackendId, V>, other: &BTreeMap<BackendId, V>) -> BTreeSet<BackendId> {
    one.keys().chain(other.keys()).copied().filter(|id| one.get(id) != other.get(id)).collect()
}
