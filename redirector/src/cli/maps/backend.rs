//! Joins each backend with its paths, from the BPF maps alone, for `maps services` and `maps dump BACKENDS`.

use std::collections::HashMap;
use std::net::SocketAddr;

use anyhow::Result;
use redirector_ebpf::tables::path::kind;
use redirector_ebpf::tables::{BackendState, Path as MapPath};
use redirector_status::backend_state;
use redirector_tables::address::ip;
use serde::Serialize;

use crate::api::view::names::{NO_NEXT_HOP, Names};
use crate::api::view::{Backend, LocalMaps, Path, PoolFilter, backends_in_maps, entries_of, paths_in_maps};

/// A backend as XDP sees it, with its paths.
#[derive(Serialize)]
pub(super) struct JoinedBackend {
    pub(super) id: u16,
    #[serde(flatten)]
    pub(super) backend: Backend,
    /// The end of its first path.
    pub(super) endpoint: Option<String>,
    /// Services that are down on it while others work.
    pub(super) closed_services: Vec<String>,
    /// Its paths, in order of rank. The name is singular, as in the configuration.
    pub(super) path: Vec<Path>,
}

/// Returns all backends, sorted by pool and name.
pub(super) fn read_all(local: &LocalMaps) -> Result<Vec<JoinedBackend>> {
    let LocalMaps { maps, names, .. } = local;
    let closed = entries_of(maps.closed_services.keys(), "CLOSED_SERVICES")?;
    let mut paths: HashMap<u16, Path> = paths_in_maps(local, &PoolFilter::ALL).into_iter().collect();
    let backends = backends_in_maps(local, &PoolFilter::ALL)?.into_iter().filter_map(|(id, mut backend)| {
        let row = names.registry.backends.get(&id)?;
        let path: Vec<Path> = row.paths.iter().filter_map(|path| paths.remove(path)).collect();
        backend.state = backend_state::in_maps(BackendState::from_number(row.state), has_usable_path(&path));
        let endpoint = names.registry.paths.get(&row.paths[0]).map(|path| far_end(names, path));
        let closed = closed.iter().filter(|closed| closed.backend == id).map(|closed| names.service(closed.service));
        Some(JoinedBackend { id, backend, endpoint, closed_services: closed.collect(), path })
    });
    Ok(backends.collect())
}

/// XDP drops the packets if the path in use has no MAC address for its next hop.
fn has_usable_path(paths: &[Path]) -> bool {
    paths.iter().find(|path| path.alive).is_some_and(|in_use| !is_unresolved(in_use))
}

pub(super) fn is_unresolved(path: &Path) -> bool {
    path.mac.is_none() && path.next_hop != NO_NEXT_HOP
}

/// Returns where a path ends: at the end of its tunnel, at the translated address, or else at its next hop.
pub(super) fn far_end(names: &Names, path: &MapPath) -> String {
    let remote = ip(&path.remote, path.outer_v6 != 0);
    if path.is_translated() && path.remote_port != 0 {
        SocketAddr::new(remote, u16::from_be(path.remote_port)).to_string()
    } else if path.is_translated() || path.is_tunnel() {
        remote.to_string()
    } else if path.kind == kind::LOCAL {
        "this node".to_owned()
    } else {
        names.neighbour(path.neighbour)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_is_usable_only_if_its_path_in_use_is_resolved() {
        let unresolved = Path { alive: true, ..Path::default() };
        let resolved = Path { mac: Some("02:00:00:00:00:01".into()), ..unresolved.clone() };
        assert!(!has_usable_path(&[unresolved.clone(), resolved.clone()]) && !has_usable_path(&[Path::default()]));
        assert!(has_usable_path(&[Path::default(), resolved]));
        assert!(has_usable_path(&[Path { next_hop: NO_NEXT_HOP.into(), ..unresolved }]));
    }
}
