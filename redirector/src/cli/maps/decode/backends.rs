//! Decoders for `maps dump`, one for each BPF map of pools, Maglev tables and backends.

use std::net::IpAddr;

use anyhow::Result;
use redirector_base::clock::now;
use redirector_config::CanaryShare;
use redirector_dataplane::bpf::batch::read_array;
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::outage::cause;
use redirector_ebpf::tables::{BackendState, MaglevEntry, PoolOverride};
use redirector_tables::address::ip;

use super::{Contents, Decoder, Fill, entries_of, in_use};
use crate::api::view::names::protocol;
use crate::api::view::{LocalMaps, Ports, join_ports};
use crate::cli::endpoint::Endpoint;
use crate::cli::maps::backend::{self, JoinedBackend};
use crate::cli::maps::entry::entry;

pub(in crate::cli::maps) fn pools(decoder: &Decoder) -> Result<Contents<'_>> {
    let pools = &decoder.maps.pools;
    let contents = Contents::sorted(in_use(pools.iter()).into_iter().map(|(id, pool)| {
        entry!(pool: decoder.names.pool(id as u16) =>
            maglev_entries: pool.maglev_entries, panic_mode: pool.is_panic_mode != 0,
            migrating_for_s: seconds_until(pool.migrating_until))
        .at(id)
    }));
    Ok(contents.with_capacity(pools.size() as usize))
}

/// Decodes all Maglev tables. One that no pool uses is named by its number.
pub(in crate::cli::maps) fn maglev_tables(decoder: &Decoder) -> Result<Contents<'_>> {
    let Decoder { maps, names, .. } = decoder;
    let pools = in_use(maps.pools.iter());
    let mut tables = Vec::new();
    let mut inner_bytes = 0;
    for number in 0..maps.pool_tables.len() {
        let Ok(table) = maps.pool_tables.get(&number, 0) else { continue };
        let entries: Vec<MaglevEntry> = read_array(&table, table.info()?.max_entries(), "MAGLEV_TABLES")?;
        inner_bytes += size_of_val(entries.as_slice());

        let user = pools.iter().find(|(_, pool)| u32::from(pool.table) == number && pool.maglev_entries != 0);
        let pool = user.map_or_else(|| format!("#{number}"), |(id, _)| names.pool(*id as u16));
        // Only the word with the two backends is compared, so entries that differ in their head start form one run.
        let words = (0..).zip(entries.iter().map(|entry| entry.backends)).collect();
        let contents = decoder.runs(words, move |index, word| {
            let entry = MaglevEntry { backends: word, head_start_ms: 0 };
            entry!(pool: &pool, entry: index =>
                backend: names.backend_if(entry.backend()),
                migrating_from: names.backend_if(entry.previous_backend()).filter(|_| entry.is_migrating()))
        });
        tables.push(contents);
    }
    let fill = Fill { used: Some(tables.len()), capacity: None, inner_bytes };
    let count = tables.iter().map(|table| table.count).sum();
    Ok(Contents { fill, ..Contents::new(count, tables.into_iter().flat_map(|table| table.entries)) })
}

pub(in crate::cli::maps) fn pool_overrides(decoder: &Decoder) -> Result<Contents<'_>> {
    let names = &decoder.names;
    // An entry stays after its service has lost the flag `HAS_OVERRIDE`, but no packet reads it then.
    let services = decoder.maps.services()?;
    let mut overrides = decoder.array::<PoolOverride>("POOL_OVERRIDES")?;
    overrides.retain(|(id, _)| services.iter().any(|service| u32::from(service.id) == *id && service.has_override()));
    Ok(Contents::sorted(overrides.into_iter().map(|(id, row)| {
        let substitutes: Vec<_> = row.substitutes.into_iter().filter_map(|id| names.backend_if(id)).collect();
        entry!(service: names.service(id as u16) =>
            previous_pool: names.pool_if(row.previous_pool), backup_pool: names.pool_if(row.backup_pool),
            canary_pool: names.pool_if(row.canary_pool),
            canary_percent: (row.canary_pool != 0).then(|| CanaryShare(row.canary_share).percent()),
            migrating_for_s: seconds_until(row.migrating_until), substitutes: substitutes)
        .at(id)
    })))
}

pub(in crate::cli::maps) fn backends(decoder: &Decoder) -> Result<Contents<'_>> {
    let backends = backend::read_all(&LocalMaps::read(decoder.maps.clone())?)?.into_iter();
    let contents = Contents::of(backends.map(|JoinedBackend { id, backend, endpoint, closed_services, path }| {
        let state = decoder.names.registry.backends.get(&id).map(|row| BackendState::from_number(row.state));
        let state = state.filter(|state| *state != BackendState::Active);
        entry!(backend: backend.full_name() =>
            address: endpoint, mode: path.first().map(|path| &path.mode), health: backend.state,
            state: state.map(|state| format!("{state:?}").to_lowercase()), weight: backend.weight,
            share_percent: backend.share, paths_alive: format!("{}/{}", backend.paths_alive, backend.paths),
            flows: backend.flows, connections: backend.connections, packets: backend.packets, bytes: backend.bytes,
            closed_services: closed_services)
        .at(id.into())
    }));
    Ok(contents.with_capacity(decoder.maps.backends.size() as usize))
}

pub(in crate::cli::maps) fn loads(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let now_s = now() / 1_000_000_000;
    Ok(Contents::sorted(names.registry.backends.keys().filter_map(|&id| {
        let load = maps.flows.backend_load(id)?;
        Some(
            entry!(backend: names.backend_if(id) => open: load.open(), handshakes: load.handshakes(now_s))
                .at(id.into()),
        )
    })))
}

/// Decodes the virtual clocks of each pool's scheduler; connections advance them. `turn` is the start of the last
/// backend's turn. `debt` is the clock that times the penalty of a backend that resets its connections early.
pub(in crate::cli::maps) fn pool_clocks(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let mut entries = Vec::new();
    for (id, name) in names.registry.of(kind::POOL) {
        let [turn, debt] = maps.pool_clocks.get(&id, 0)?;
        entries.push(entry!(pool: name => turn: turn, debt: debt).at(id));
    }
    Ok(Contents::sorted(entries))
}

pub(in crate::cli::maps) fn closed_services(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    let closed = entries_of(maps.closed_services.keys(), "CLOSED_SERVICES")?.into_iter();
    Ok(Contents::sorted(
        closed.map(|key| entry!(backend: names.backend_if(key.backend), service: names.service(key.service) =>)),
    ))
}

pub(in crate::cli::maps) fn outages(Decoder { maps, names, .. }: &Decoder) -> Result<Contents<'_>> {
    Ok(Contents::sorted(entries_of(maps.outages.iter(), "OUTAGES")?.into_iter().map(|(id, outage)| {
        let cause = match outage.cause {
            cause::REFUSING => "refusing",
            cause::BUSY => "busy",
            _ => "not-ready",
        };
        entry!(service: names.service(id) => cause: cause, clients_wait_for_s: seconds_until(outage.queue_until))
    })))
}

/// The translation of a backend's replies, without their port.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Translation {
    backend: u16,
    protocol: u8,
    address: IpAddr,
    vip: IpAddr,
    /// The VIP's port minus the backend's.
    offset: u16,
}

pub(in crate::cli::maps) fn nat_sources(decoder: &Decoder) -> Result<Contents<'_>> {
    let mut sources: Vec<(Translation, Ports)> = Vec::new();
    for (key, source) in entries_of(decoder.maps.nat_sources.iter(), "NAT_SOURCES")? {
        let port = u16::from_be(key.port);
        let translation = Translation {
            backend: source.backend,
            protocol: key.protocol,
            address: ip(&key.address, key.v6 != 0),
            vip: ip(&source.vip, key.v6 != 0),
            offset: u16::from_be(source.port).wrapping_sub(port),
        };
        sources.push((translation, (port, port)));
    }
    sources.sort_unstable();
    if decoder.scope.collapses_runs {
        join_ports(&mut sources);
    }
    Ok(Contents::of(sources.into_iter().map(|(translation, (first, last))| {
        let Translation { address, vip, offset, .. } = translation;
        let from = Endpoint { prefix: address.into(), ports: Some((first, last)) };
        let vip = Endpoint { prefix: vip.into(), ports: Some((first.wrapping_add(offset), last.wrapping_add(offset))) };
        entry!(protocol: protocol(translation.protocol), reply_from: from.to_string() =>
            vip: vip.to_string(), backend: decoder.names.backend_if(translation.backend))
    })))
}

/// Returns the seconds until a monotonic time. `None` if it has passed.
fn seconds_until(time_ns: u64) -> Option<u64> {
    time_ns.checked_sub(now()).map(|left| left / 1_000_000_000)
}
