//! `get paths`: paths to backends, in order of rank.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;

use redirector_ebpf::tables::path::{alive, kind};
use serde::Serialize;

use super::{View, while_asking};
use crate::agent::{PassiveCheckStatus, PathStatus};
use crate::api::{Answer, Status};
use crate::cli::output::{Output, Row, cell, mode, name, yes};
use crate::cli::target::Target;
use crate::dataplane::maps::MapsError;
use crate::dataplane::maps::address::ip;
use crate::dataplane::maps::paths::Counts;

#[derive(Serialize)]
pub(super) struct Path {
    pool: String,
    backend: String,
    rank: usize,
    mode: &'static str,
    interface: String,
    vlan: Option<u16>,
    next_hop: String,
    /// The next hop's MAC address, if it is resolved.
    mac: Option<String>,
    /// Remote address of the tunnel.
    remote: Option<IpAddr>,
    mtu: u16,
    alive: bool,
    /// The agent's checks of the path. `None`: the agent does not answer.
    health: Option<PathStatus>,
    packets: u64,
    bytes: u64,
}

impl Row for Path {
    const HEADER: &'static str =
        "POOL BACKEND RANK MODE INTERFACE VLAN NEXT-HOP MAC REMOTE ALIVE STATE RTT FLOWS REASON PACKETS BYTES";

    fn cells(&self) -> Vec<String> {
        let health = self.health.as_ref();
        let heartbeats = health.and_then(|health| health.heartbeats).filter(|heartbeats| heartbeats.answered > 0);
        vec![
            self.pool.clone(),
            self.backend.clone(),
            self.rank.to_string(),
            self.mode.to_owned(),
            self.interface.clone(),
            cell(self.vlan),
            self.next_hop.clone(),
            self.mac.clone().unwrap_or_else(|| "unresolved".to_owned()),
            cell(self.remote),
            yes(self.alive),
            cell(health.map(|health| name(health.state))),
            cell(heartbeats.map(|heartbeats| format!("{:.0} us", heartbeats.round_trip_us))),
            cell(health.and_then(|health| health.passive_check.as_ref()).map(flows)),
            cell(health.and_then(|health| why(health, self.alive))),
            self.packets.to_string(),
            self.bytes.to_string(),
        ]
    }
}

/// Shows the paths, with the agent's checks if it runs.
pub(super) fn show(view: &View, target: &Target, output: Output) -> anyhow::Result<()> {
    let (paths, mut statuses) = while_asking(|| ask(target), || list(view));
    let with_status = |(id, path)| Path { health: statuses.remove(&id), ..path };
    output.list(paths?.into_iter().map(with_status))
}

/// Asks the agent for its checks of paths, by path id. Returns an empty map if it does not answer.
pub(crate) fn ask(target: &Target) -> HashMap<u16, PathStatus> {
    let Some(Answer::Paths { paths }) = target.status_soon(Status::Paths) else { return HashMap::new() };
    paths.into_iter().map(|status| (status.path, status)).collect()
}

/// Formats the recent results of passive checks.
fn flows(
    PassiveCheckStatus { recent: Counts { syns: opened, retransmits: again, resets }, .. }: &PassiveCheckStatus,
) -> String {
    format!("{opened} new, {again} again, {resets} reset")
}

/// Returns why a path is not used, or what passive checks report about a path in use.
fn why(health: &PathStatus, alive: bool) -> Option<&str> {
    let complaint = || health.passive_check.as_ref().and_then(|flows| flows.fault.as_deref());
    if alive { complaint() } else { health.reason.as_deref() }
}

/// Returns the paths with their ids, without the agent's part.
fn list(view: &View) -> Result<Vec<(u16, Path)>, MapsError> {
    let registry = &view.names.registry;
    let (alive_words, traffic) = (view.maps.alive_paths()?, view.backend_traffic()?);
    let mut next_hops = HashMap::new();
    let mut paths = Vec::new();
    for (&id, row) in registry.backends.iter() {
        let (pool, backend) = view.names.backend(id);
        let traffic = traffic.get(usize::from(id)).copied().unwrap_or_default();
        for (rank, path_id) in row.paths.into_iter().enumerate() {
            let Some(path) = registry.paths.get(&path_id).filter(|_| path_id != 0) else { continue };
            let (next_hop, mac) = match next_hops.entry(path.neighbour) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert((view.names.neighbour(path.neighbour), view.mac(path.neighbour)?)),
            };
            let path = Path {
                pool: pool.clone(),
                backend: backend.clone(),
                rank: rank + 1,
                mode: mode(path.kind),
                interface: view.names.interface(path.interface),
                vlan: (path.vlan != 0).then_some(path.vlan),
                next_hop: next_hop.clone(),
                mac: mac.clone(),
                remote: (path.kind != kind::L2).then(|| ip(&path.remote, path.outer_v6 != 0)),
                mtu: path.mtu,
                alive: alive_words.get(usize::from(path_id)) == Some(&alive::ON),
                health: None,
                packets: traffic[rank].packets,
                bytes: traffic[rank].bytes,
            };
            paths.push((path_id, path));
        }
    }
    paths.sort_by(|(_, a), (_, b)| (&a.pool, &a.backend, a.rank).cmp(&(&b.pool, &b.backend, b.rank)));
    Ok(paths)
}
