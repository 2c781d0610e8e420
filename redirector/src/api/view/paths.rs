//! The view of paths. A path is one way to reach a backend: mode, interface and next hop. Rank 1 is preferred.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;

use redirector_agent::PathStatus;
use redirector_ebpf::tables::path::alive;
use redirector_tables::address::ip;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::names::mode;
use super::{LocalMaps, PoolFilter, Source, while_asking};
use crate::api::Problem;

/// A path to a backend.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Path {
    pub pool: String,
    pub backend: String,
    pub rank: usize,
    pub mode: String,
    pub interface: String,
    pub vlan: Option<u16>,
    pub next_hop: String,
    /// The next hop's MAC address, if it is resolved.
    pub mac: Option<String>,
    /// Remote address of the tunnel. With NAT, the backend's address.
    #[schema(value_type = Option<String>)]
    pub remote: Option<IpAddr>,
    pub mtu: u16,
    pub alive: bool,
    pub has_carrier: bool,
    /// The agent's checks of the path. `None`: the agent does not respond.
    pub health: Option<PathStatus>,
    pub packets: u64,
    pub bytes: u64,
}

/// Returns the paths, with the agent's checks if it runs.
pub(crate) fn paths(source: &dyn Source, filter: &PoolFilter) -> Result<Vec<Path>, Problem> {
    let local = source.local_maps()?;
    let (mut statuses, paths) = while_asking(|| path_statuses(source, filter), || paths_in_maps(&local, filter));
    Ok(paths.into_iter().map(|(id, path)| Path { health: statuses.remove(&id), ..path }).collect())
}

/// Asks the agent for its checks of paths, by path id. Returns an empty map if it does not respond.
pub(in crate::api) fn path_statuses(source: &dyn Source, filter: &PoolFilter) -> HashMap<u16, PathStatus> {
    let paths = source.status_soon_of::<Vec<PathStatus>>(filter).unwrap_or_default();
    paths.into_iter().map(|status| (status.path, status)).collect()
}

/// Returns the paths with their ids, from the maps alone. `health` is `None`.
pub(crate) fn paths_in_maps(local: &LocalMaps, filter: &PoolFilter) -> Vec<(u16, Path)> {
    let registry = &local.names.registry;
    let mut next_hops = HashMap::new();
    let mut paths = Vec::new();
    for (id, row) in filter.rows(local) {
        let (pool, backend) = local.names.backend(id);
        let traffic = local.maps.counters.backend(id);
        for (rank, path_id) in row.paths.into_iter().enumerate() {
            let Some(path) = registry.paths.get(&path_id).filter(|_| path_id != 0) else { continue };
            let (next_hop, mac) = match next_hops.entry(path.neighbour) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert((local.names.neighbour(path.neighbour), local.mac(path.neighbour))),
            };
            let path = Path {
                pool: pool.clone(),
                backend: backend.clone(),
                rank: rank + 1,
                mode: mode(path.kind).to_owned(),
                interface: local.names.interface(path.interface),
                vlan: (path.vlan != 0).then_some(path.vlan),
                next_hop: next_hop.clone(),
                mac: mac.clone(),
                remote: (path.is_tunnel() || path.is_translated()).then(|| ip(&path.remote, path.outer_v6 != 0)),
                mtu: path.mtu,
                alive: local.maps.path_alive.get(path_id) == alive::ON,
                has_carrier: local.maps.path_alive.get(path_id) != alive::UNPLUGGED,
                health: None,
                packets: traffic[rank].packets,
                bytes: traffic[rank].bytes,
            };
            paths.push((path_id, path));
        }
    }
    paths.sort_by(|(_, a), (_, b)| (&a.pool, &a.backend, a.rank).cmp(&(&b.pool, &b.backend, b.rank)));
    paths
}
