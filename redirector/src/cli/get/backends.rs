//! `get backends`: backends, their share of new flows, their paths and their flows.

use std::collections::HashMap;

use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::alive;
use serde::Serialize;

use super::{View, sum, while_asking};
use crate::agent::BackendStatus;
use crate::api::{Answer, Status};
use crate::cli::output::{Output, Row, cell};
use crate::cli::target::Target;
use crate::dataplane::maps::{MapsError, read};

#[derive(Serialize)]
pub(super) struct Backend {
    pool: String,
    name: String,
    /// Share of the pool's new flows, in per cent.
    share: f64,
    /// Maglev entries of the pool that send new flows to it.
    entries: usize,
    /// Migrating entries that move away from it. Their old flows are still on it.
    entries_migrating: usize,
    paths_alive: usize,
    paths: usize,
    /// Flows that this node tracks.
    flows: usize,
    packets: u64,
    bytes: u64,
    /// State of the backend. `None`: the agent does not answer.
    health: Option<BackendStatus>,
}

impl Row for Backend {
    const HEADER: &'static str =
        "POOL NAME SHARE ENTRIES ENTRIES-MIGRATING PATHS-ALIVE FLOWS PACKETS BYTES STATE REASON";

    fn cells(&self) -> Vec<String> {
        vec![
            self.pool.clone(),
            self.name.clone(),
            format!("{:.1}%", self.share),
            self.entries.to_string(),
            self.entries_migrating.to_string(),
            format!("{}/{}", self.paths_alive, self.paths),
            self.flows.to_string(),
            self.packets.to_string(),
            self.bytes.to_string(),
            cell(self.health.as_ref().map(|health| &health.state)),
            cell(self.health.as_ref().and_then(|health| health.reason.as_ref())),
        ]
    }
}

/// Numbers of Maglev entries: those of the backend, those that move away from it, and all of its pool.
type Rows = (usize, usize, usize);

/// Shows the backends, with their state if the agent runs.
pub(super) fn show(view: &View, target: &Target, output: Output) -> anyhow::Result<()> {
    let (backends, mut statuses) = while_asking(|| ask(target), || list(view));
    let with_status = |(id, backend)| Backend { health: statuses.remove(&id), ..backend };
    output.list(backends?.into_iter().map(with_status))
}

/// Asks the agent for the state of backends, by backend id. Returns an empty map if it does not answer.
pub(crate) fn ask(target: &Target) -> HashMap<u16, BackendStatus> {
    let Some(Answer::Backends { backends }) = target.status_soon(Status::Backends) else { return HashMap::new() };
    backends.into_iter().map(|status| (status.backend, status)).collect()
}

/// Returns the backends with their ids, without the agent's part.
fn list(view: &View) -> Result<Vec<(u16, Backend)>, MapsError> {
    let rows = rows(view)?;
    let mut flows: HashMap<u16, usize> = HashMap::new();
    for flow in view.maps.flows.iter(&view.node.hash_key) {
        *flows.entry(flow.entry.backend()).or_default() += 1;
    }
    let path_words = view.maps.alive_paths()?;
    let is_alive = |path: &&u16| path_words.get(usize::from(**path)) == Some(&alive::ON);
    let traffic = view.backend_traffic()?;
    let mut names: Vec<_> =
        view.names.registry.backends.iter().map(|(id, row)| (view.names.backend(*id), id, row)).collect();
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
fn rows(view: &View) -> Result<Vec<Rows>, MapsError> {
    let mut counts = vec![Rows::default(); usize::from(u16::MAX) + 1];
    for (id, _) in view.names.registry.of(kind::POOL) {
        let pool = view.maps.pools.get(&id, 0).map_err(read("POOLS"))?;
        let rows = view.maps.maglev_entries(&pool)?;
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
