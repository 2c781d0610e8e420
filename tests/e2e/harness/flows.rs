//! Tracked flows and their copies.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::Result;
use lab::testbed::Config;
use redirector_ebpf::flow_hash::FlowHash;
use redirector_ebpf::tables::names::kind;
use serde_json::Value;

use crate::harness::views::{holds_on_all, replication};
use crate::harness::{Cluster, wait_until};

/// Drains all backends except one, which gets all new flows.
pub(crate) fn send_new_flows_to(config: &mut Config, backend: &str) {
    for member in config.pool.iter_mut().flat_map(|pool| &mut pool.backend) {
        member.state = if member.name == backend { "active" } else { "draining" }.into();
    }
}

/// Returns a node's flows that are on another backend than their Maglev entry.
pub(crate) fn flows_off_maglev_choice(cluster: &Cluster, node: &str) -> Result<BTreeSet<(SocketAddr, SocketAddr)>> {
    let maps = cluster.maps(node)?;
    let key = maps.node.get().hash_key;
    let registry = maps.registry()?;
    let mut moved = BTreeSet::new();
    for (id, _) in registry.of(kind::POOL) {
        let maglev_entries = maps.maglev_table(&maps.pools.get(id))?;
        let of_pool = |backend: u16| registry.backends.get(&backend).is_some_and(|entry| u32::from(entry.pool) == id);
        for flow in maps.flows.iter(&key).filter(|flow| of_pool(flow.entry.backend())) {
            let index =
                FlowHash::of(&key, &flow.record.tuple, flow.v6).maglev_index(maglev_entries.len() as u32) as usize;
            if maglev_entries[index].backend() != flow.entry.backend() {
                moved.insert((flow.source(), flow.destination()));
            }
        }
    }
    Ok(moved)
}

/// Returns whether these other nodes have acknowledged all flows of a node.
pub(crate) fn is_in_sync(cluster: &Cluster, node: &str, to: &[impl AsRef<str>]) -> Result<bool> {
    let Some(counters) = replication(cluster, node)? else { return Ok(false) };
    let has_all = |peer: &Value| peer["state"] == "in-sync" && peer["backlog"] == 0;
    let others = to.iter().map(AsRef::as_ref).filter(|other| *other != node);
    Ok(others.filter_map(|other| other.strip_prefix('n')).all(|id| has_all(&counters["peers"][id])))
}

/// Waits until the flows of each node have all their replicas.
pub(crate) fn wait_until_in_sync(cluster: &Cluster) -> Result<()> {
    let nodes = cluster.lab.nodes();
    wait_until("all nodes are in sync", || holds_on_all(&nodes, |node| is_in_sync(cluster, node, &nodes)))
}

/// Returns the number of migrating entries in pools whose name contains `of`.
pub(crate) fn migrating(cluster: &Cluster, node: &str, of: &str) -> Result<usize> {
    let pools = cluster.maglev_entries(node)?.into_iter().filter(|(pool, _)| pool.contains(of));
    Ok(pools.flat_map(|(_, maglev_entries)| maglev_entries).filter(|maglev_entry| maglev_entry.is_migrating()).count())
}

/// Shortens the times for which a migration waits.
pub(crate) fn with_short_migrations(mut config: Config) -> Config {
    config.pool.iter_mut().for_each(|pool| pool.min_migration_time = Some("2s".into()));
    for state in ["tcp_syn", "tcp_close", "udp", "udp_stream"] {
        config.flow_timeouts.insert(state.into(), "2s".into());
    }
    config
}
