//! Damaged tables of a running node are found, repaired and logged, without effect on other nodes.

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Topology};
use redirector_dataplane::bpf::batch;
use redirector_ebpf::tables::{MaglevEntry, Slot};
use redirector_tables::liveness::LivenessTables as _;
use serde::Deserialize as _;
use serde_json::Value;

use crate::harness::{Cluster, wait_until};

type Tables = (Vec<Slot>, Vec<(String, Vec<MaglevEntry>)>);

fn tables(cluster: &Cluster, node: &str) -> Result<Tables> {
    Ok((cluster.maps(node)?.slots()?, cluster.maglev_entries(node)?))
}

/// Returns the events of a kind in a node's event log: the affected node and the message.
fn events(cluster: &Cluster, node: &str, kind: &str) -> Result<Vec<(Option<u64>, String)>> {
    let all: Vec<Value> = cluster.lab.ask(node, &["get", "events"])?;
    let those = all.iter().filter(|one| one["kind"] == kind);
    those.map(|one| Ok((one["node"].as_u64(), String::deserialize(&one["message"])?))).collect()
}

/// Returns the digests of slots and pools that each node reports in heartbeats.
fn digests(cluster: &Cluster) -> Result<Vec<(u64, u64)>> {
    let node_digests = |node: &String| {
        let maps = cluster.maps(node)?;
        let status = maps.liveness.local_status();
        Ok((status.slots.load(), status.pools.load()))
    };
    cluster.lab.nodes().iter().map(node_digests).collect()
}

fn digests_match(cluster: &Cluster) -> Result<bool> {
    let digests = digests(cluster)?;
    Ok(digests.iter().all(|digest| *digest == digests[0] && digest.0 != 0 && digest.1 != 0))
}

#[test]
fn damaged_tables_are_repaired_and_logged() -> Result<()> {
    let topology = Topology::for_test("audit");
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    wait_until("all nodes have the same digests", || digests_match(&cluster))?;
    let nodes = cluster.lab.nodes();
    let before: Vec<Tables> = nodes.iter().map(|node| tables(&cluster, node)).collect::<Result<_>>()?;

    let maps = cluster.maps("n2")?;
    let mut slots = maps.slots()?;
    slots.iter_mut().step_by(100).for_each(|slot| slot.ranks.swap(0, 1));
    let damaged = format!("{} slots differ from the committed state", slots.len().div_ceil(100));
    let pool = maps.pools.iter().find(|pool| pool.maglev_entries > 0).context("no pool has entries")?;
    let mut maglev_entries = maps.maglev_table(&pool)?;
    let other = maglev_entries
        .iter()
        .find(|maglev_entry| maglev_entry.backend() != maglev_entries[0].backend())
        .context("one backend has all entries")?
        .backend();
    maglev_entries[0] = MaglevEntry::new(other, other, false);
    // One write follows the other at once: a repair of the slots also rewrites the pools.
    batch::write_array(&maps.slots.get(&0, 0)?, &slots, "SLOTS")?;
    batch::write_array(&maps.pool_tables.get(&pool.table.into(), 0)?, &maglev_entries, "MAGLEV_TABLES")?;

    wait_until("n2 has repaired its tables", || Ok(tables(&cluster, "n2")? == before[1]))?;
    wait_until("the repair is logged", || Ok(!events(&cluster, "n2", "repair")?.is_empty()))?;
    let found = events(&cluster, "n2", "mismatch")?;
    ensure!(found.iter().any(|(_, what)| what.contains(&damaged)), "{found:?}");
    ensure!(found.iter().any(|(_, what)| what.contains("1 entries of pool")), "{found:?}");
    wait_until("all nodes have the same digests again", || digests_match(&cluster))?;
    for (node, before) in nodes.iter().zip(&before).filter(|(node, _)| *node != "n2") {
        ensure!(tables(&cluster, node)? == *before, "the tables of {node} changed too");
        ensure!(
            events(&cluster, node, "mismatch")?.iter().all(|(about, _)| *about == Some(2)),
            "{node} reports damage of its own tables"
        );
    }

    Ok(())
}
