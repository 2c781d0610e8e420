//! Backends, their share of new flows, their paths and their flows.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use redirector_agent::BackendStatus;
use redirector_agent::request::{BackendsStatus, ConfiguredBackend};
use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::alive;
use redirector_ebpf::tables::{Backend as MapBackend, BackendState, Traffic};
use redirector_health::backend::status::backend_ids;
use redirector_policy::backend::record::BackendPhase;
use redirector_status::backend_state;
use redirector_tables::error::MapsError;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::shares::{Share, new_flow_percents};
use super::{LocalMaps, Source, while_asking};
use crate::api::Problem;

/// A backend of a pool.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Backend {
    pub pool: String,
    pub name: String,
    /// Its state: from the agent, or else from the maps.
    pub state: BackendPhase,
    /// Its configured address. `None`: the agent does not respond, or the backend was removed.
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    /// Its configured weight. `None` as for the address.
    pub weight: Option<u32>,
    /// Share of the pool's new flows, in per cent.
    pub share: f64,
    /// Maglev entries of the pool that send new flows to it.
    pub entries: usize,
    /// Migrating entries that move away from it. Their old flows are still on it.
    pub entries_migrating: usize,
    pub paths_alive: usize,
    pub paths: usize,
    /// Flows that this node tracks.
    pub flows: usize,
    /// Its open connections in this node's flow table, with the replicas. `None`: its services are stateless.
    pub open_connections: Option<u64>,
    pub max_connections: Option<u32>,
    pub packets: u64,
    pub bytes: u64,
    /// New connections that this node has sent to it. Stateless UDP and ICMP are not counted.
    pub connections: u64,
    /// Its replies that this node has translated, in mode `nat`.
    pub reply_packets: u64,
    pub reply_bytes: u64,
    /// What the agent knows about it. `None`: the agent does not respond.
    pub health: Option<BackendStatus>,
}

impl Backend {
    /// Returns `pool/name`.
    pub(crate) fn full_name(&self) -> String {
        format!("{}/{}", self.pool, self.name)
    }
}

/// Selects backends and their paths, before the work for each of them is done.
#[derive(Clone, Debug, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PoolFilter {
    /// Show only this pool.
    pub(crate) pool: Option<String>,
}

impl PoolFilter {
    pub(crate) const ALL: Self = Self { pool: None };

    /// Selects the pool of all these `POOL[/NAME]`, or everything if they do not have one in common.
    pub(crate) fn around<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut pools = names.into_iter().map(|name| name.split_once('/').map_or(name, |(pool, _)| pool));
        Self { pool: pools.next().filter(|first| pools.all(|pool| pool == *first)).map(str::to_owned) }
    }

    /// Returns a route with this filter as its query.
    pub(crate) fn route(&self, path: &str) -> String {
        format!("{path}?{}", serde_urlencoded::to_string(self).unwrap_or_default())
    }

    /// Returns the selected backends in the maps, by id.
    pub(super) fn rows<'a>(&self, local: &'a LocalMaps) -> Vec<(u16, &'a MapBackend)> {
        let registry = &local.names.registry;
        let ids = backend_ids(registry, self.pool.as_deref()).into_iter();
        ids.filter_map(|id| Some((id, registry.backends.get(&id)?))).collect()
    }
}

/// Returns the backends, with their state if the agent runs.
pub(crate) fn backends(source: &dyn Source, filter: &PoolFilter) -> Result<Vec<Backend>, Problem> {
    let local = source.local_maps()?;
    let ((mut statuses, configured), backends) =
        while_asking(|| backend_statuses(source, filter), || backends_in_maps(&local, filter));

    let mut joined = Vec::new();
    for (id, backend) in backends? {
        let (address, weight) = configured.get(&id).map(|values| (values.address, values.weight)).unzip();
        let health = statuses.remove(&id);
        let state = health.as_ref().map_or(backend_state::without_checks(backend.state), |health| health.state);
        joined.push(Backend { state, address, weight, health, ..backend });
    }
    Ok(joined)
}

/// Asks the agent for the states of backends, and for their addresses and weights, by id. Both are empty if it does not
/// respond.
pub(in crate::api) fn backend_statuses(
    source: &dyn Source,
    filter: &PoolFilter,
) -> (HashMap<u16, BackendStatus>, HashMap<u16, ConfiguredBackend>) {
    let BackendsStatus { backends, configured } = source.status_soon_of(filter).unwrap_or_default();
    (backends.into_iter().map(|status| (status.backend, status)).collect(), configured.into_iter().collect())
}

/// Returns the backends with their ids, from the maps alone. `address` and `health` are `None`.
pub(crate) fn backends_in_maps(local: &LocalMaps, filter: &PoolFilter) -> Result<Vec<(u16, Backend)>, MapsError> {
    let rows = filter.rows(local);
    // A removed backend may outlive its pool.
    let pools = rows
        .iter()
        .map(|(_, row)| row.pool)
        .filter(|pool| local.names.registry.name(kind::POOL, (*pool).into()).is_some());
    let shares = local.shares.read(&local.maps, pools.collect())?;
    let percents = new_flow_percents(&local.maps, &local.names, &rows, &shares)?;
    let flows = local.flow_counts();
    let services = local.maps.services()?;
    let tracked_pools: HashSet<u16> =
        services.iter().filter(|service| service.is_stateful()).map(|service| service.pool).collect();
    let mut names: Vec<_> = rows.iter().map(|(id, row)| (local.names.backend(*id), id, row)).collect();
    names.sort_by(|(one, ..), (other, ..)| one.cmp(other));

    let mut backends = Vec::with_capacity(names.len());
    for ((pool, name), id, row) in names {
        let Share { current, leaving } = shares.get(id).copied().unwrap_or_default();
        let current = if row.rejects_new_flows() { 0 } else { current };
        let paths: Vec<u16> = row.paths.into_iter().filter(|path| *path != 0).collect();
        let [by_path @ .., replies] = local.maps.counters.backend(*id);
        let traffic = Traffic::sum(by_path);
        let open = local.maps.flows.open_connections(*id);
        let paths_alive = paths.iter().filter(|path| local.maps.path_alive.get(**path) == alive::ON).count();
        let backend = Backend {
            pool,
            name,
            state: backend_state::in_maps(BackendState::from_number(row.state), paths_alive > 0),
            address: None,
            weight: Some(row.weight),
            share: percents.get(id).copied().unwrap_or_default(),
            entries: current,
            entries_migrating: leaving,
            paths_alive,
            paths: paths.len(),
            flows: flows.on(*id),
            open_connections: (open > 0 || tracked_pools.contains(&row.pool)).then_some(open),
            max_connections: (row.max_connections != 0).then_some(row.max_connections),
            packets: traffic.packets,
            bytes: traffic.bytes,
            connections: traffic.connections,
            reply_packets: replies.packets,
            reply_bytes: replies.bytes,
            health: None,
        };
        backends.push((*id, backend));
    }
    Ok(backends)
}
