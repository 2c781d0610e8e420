//! Restarts of agents, and what must outlive them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use aya::maps::MapInfo;
use lab::testbed::Process;
use redirector_dataplane::program::load;
use redirector_ebpf::tables::names::NameKey;

use crate::harness::Cluster;
use crate::harness::programs::pinned_programs;
use crate::harness::servers::Worker;

/// Ids that must stay the same when an agent restarts: those of maps and programs, and those in the registry.
#[derive(Debug, PartialEq)]
pub(crate) struct DataPlaneIds {
    pub(crate) maps: Vec<(String, u32)>,
    programs: BTreeMap<String, u32>,
    registered_ids: Vec<(NameKey, String)>,
}

pub(crate) fn data_plane_ids(cluster: &Cluster, node: &str) -> Result<DataPlaneIds> {
    let programs = pinned_programs(cluster, node)?;
    let mut maps = Vec::new();
    for entry in load::directory(&cluster.pins(node)?).read_dir()? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !name.starts_with("link-") && !programs.contains_key(&name) {
            maps.push((name, MapInfo::from_pin(&path)?.id()));
        }
    }
    maps.sort();
    let registry = cluster.maps(node)?.registry()?;
    let mut registered_ids: Vec<_> = registry.names().map(|(key, name)| (key, name.to_owned())).collect();
    registered_ids.sort();
    Ok(DataPlaneIds { maps, programs, registered_ids })
}

/// Client, VIP and backend of flows.
pub(crate) type Flows = Vec<(SocketAddr, SocketAddr, u16)>;

pub(crate) fn assured_flows(cluster: &Cluster, node: &str) -> Result<Flows> {
    let maps = cluster.maps(node)?;
    let key = maps.node.get().hash_key;
    let flows = maps.flows.iter(&key).filter(|flow| flow.entry.is_assured());
    Ok(flows.map(|flow| (flow.source(), flow.destination(), flow.entry.backend())).collect())
}

/// Kills all agents at once, and starts them again.
pub(crate) fn restart_all_agents(cluster: &Cluster) -> Result<()> {
    for node in cluster.lab.nodes() {
        cluster.lab.process(&format!("{node}-agent"))?.kill()?;
    }
    thread::sleep(Duration::from_millis(500));
    cluster.lab.start_agents()
}

/// Stops and continues an agent in turn, as its own overloaded CPUs do. Busy loops would slow down all hosts of the lab.
pub(crate) fn throttle(agent: Process, stopped: Duration, running: Duration) -> Worker {
    Worker::start(move || {
        agent.signal(libc::SIGSTOP);
        thread::sleep(stopped);
        agent.signal(libc::SIGCONT);
        thread::sleep(running);
    })
}
