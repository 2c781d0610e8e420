//! Backends, their share of new flows, their paths and their flows.

use std::collections::HashMap;

use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::alive;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{LocalMaps, Source, sum, while_asking};
use crate::agent::BackendStatus;
use crate::api::{Answer, Problem, Status};
use crate::dataplane::maps::{MapsError, read};

/// A backend of a pool.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[expect(missing_docs, reason = "the names say it")]
pub struct Backend {
    pub pool: String,
    pub name: String,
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
    pub packets: u64,
    pub bytes: u64,
    /// State of the backend. `None`: the agent does not answer.
    pub health: Option<BackendStatus>,
}

/// Numbers of Maglev entries: those of the backend, those that move away from it, and all of its pool.
type Rows = (usize, usize, usize);

/// Returns the backends, with their state if the agent runs.
pub(crate) fn backends(source: &dyn Source) -> Result<Vec<Backend>, Problem> {
    let local = LocalMaps::open(source)?;
    let (backends, mut statuses) = while_asking(|| backend_statuses(source), || list(&local));
    let with_status = |(id, backend)| Backend { health: statuses.remove(&id), ..backend };
    Ok(backends?.into_iter().map(with_status).collect())
}

/// Asks the agent for the state of backends, by backend id. Returns an empty map if it does not answer.
pub(in crate::api) fn backend_statuses(source: &dyn Source) -> HashMap<u16, BackendStatus> {
    let Some(Answer::Backends { backends }) = source.status_soon(Status::Backends) else { return HashMap::new() };
    backends.into_iter().map(|status| (status.backend, status)).collect()
}

/// Returns the backends with their ids, without the agent's part.
fn list(local: &LocalMaps) -> Result<Vec<(u16, Backend)>, MapsError> {
    let rows = rows(local)?;
    let mut flows: HashMap<u16, usize> = HashMap::new();
    for flow in local.maps.flows.iter(&local.node.hash_key) {
        *flows.entry(flow.entry.backend()).or_default() += 1;
    }
    let path_words = local.maps.alive_paths()?;
    let is_alive = |path: &&u16| path_words.get(usize::from(**path)) == Some(&alive::ON);
    let traffic = local.backend_traffic()?;
    let mut names: Vec<_> =
        local.names.registry.backends.iter().map(|(id, row)| (local.names.backend(*id), id, row)).collect();
    names.sort_by(|(one, ..), (other, ..)| one.cmp(other));
    let mut backends = Vec::with_capacity(names.len());
    for ((pool, name), id, row) in names {
        let (current, leaving, whole) = rows[usize::from(*id)];
        let paths: Vec<u16> = row.paths.into_iter().filter(|path| *path != 0).collect();
        let traffic = sum(traffic.get(usize::from(*id)).copied().unwrap_or_default());
        let backend = Backend {
            pool,
            name,
            share: (current as f64 * 1000.0 / whole.max(1) as f64).round() / 10.0,
            entries: current,
            entries_migrating: leaving,
            paths_alive: paths.iter().filter(is_alive).count(),
            paths: paths.len(),
            flows: flows.get(id).copied().unwrap_or(0),
            packets: traffic.packets,
            bytes: traffic.bytes,
            health: None,
        };
        backends.push((*id, backend));
    }
    Ok(backends)
}

/// Returns the numbers of all backends, by id.
fn rows(local: &LocalMaps) -> Result<Vec<Rows>, MapsError> {
    let mut counts = vec![Rows::default(); usize::from(u16::MAX) + 1];
    for (id, _) in local.names.registry.of(kind::POOL) {
        let pool = local.maps.pools.get(&id, 0).map_err(read("POOLS"))?;
        let rows = local.maps.maglev_entries(&pool)?;
        for row in &rows {
            let count = &mut counts[usize::from(row.backend())];
            count.0 += 1;
            count.2 = rows.len();
            if row.is_migrating() && row.previous_backend() != row.backend() {
                counts[usize::from(row.previous_backend())].1 += 1;
            }
        }
    }
    Ok(counts)
}
