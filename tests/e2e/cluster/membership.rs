//! A single node gets a peer. A third node joins, gets a greater weight and leaves again, all under traffic.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context as _, Result};
use lab::testbed::{Config, Topology};
use redirector_ebpf::tables::ForwardedBy;
use serde_json::Value;

use crate::harness::consensus::{have_applied_config, nodes, slot_tables_match_on, wait_until_member};
use crate::harness::traffic::finish_lossless;
use crate::harness::views::{holds_on_all, values_of};
use crate::harness::{Cluster, wait_for, wait_until};

/// The members that stay. `n3` joins and leaves.
const STAYING: [&str; 2] = ["n1", "n2"];
const SLOTS: u64 = 16384;

/// Returns members 1, 2, … with these weights.
fn members_with(weights: &[u32]) -> BTreeMap<u8, u32> {
    (1..).zip(weights.iter().copied()).collect()
}

/// Writes members with these weights to the files of all nodes.
fn write_weights(cluster: &mut Cluster, weights: &[u32]) -> Result<()> {
    cluster.config.members = members_with(weights);
    cluster.lab.configure(&cluster.config)
}

/// Applies these weights on one node.
fn apply_weights(cluster: &mut Cluster, at: &str, weights: &[u32]) -> Result<()> {
    write_weights(cluster, weights)?;
    let file = cluster.file(at);
    cluster.ensure_prints(at, &["apply", &file], "committed: ")
}

/// Describes what is missing until the cluster has exactly these nodes and weights: all up and voters, each with its
/// share of the slots, with the same tables, and redundant. `None` if nothing is missing.
fn missing(cluster: &Cluster, names: &[String], weights: &[u32]) -> Result<Option<String>> {
    let all: u32 = weights.iter().sum();
    for by in names {
        let seen = nodes(cluster, by)?;
        let owners: Vec<Value> = values_of(cluster, by, "nodes", "slots")?;
        if seen.len() != weights.len() || owners.iter().filter(|one| one["primary"] != 0).count() != weights.len() {
            return Ok(Some(format!("{by} lists other nodes: {seen:?}, {owners:?}")));
        }
        if let Some(not_alive) = seen.iter().find(|node| node["alive"] != true) {
            return Ok(Some(format!("{by} sees a node that is not alive: {not_alive}")));
        }
        for ((node, weight), name) in seen.iter().zip(weights).zip(names) {
            let share = SLOTS * u64::from(*weight) / u64::from(all);
            let is_share = |slots: &Value| slots.as_u64().is_some_and(|slots| slots.abs_diff(share) <= share / 20);
            let is_member = node["cluster_state"]["state"] == "up" && node["cluster_state"]["raft_role"] == "voter";
            let Some(owner) = owners.iter().find(|one| one["node"] == *name) else {
                return Ok(Some(format!("{by}: {name} owns no slots")));
            };
            let owned = &owner["primary"];
            if !is_member || !is_share(owned) || node["primary_slots"] != *owned {
                return Ok(Some(format!("{by}: {name} has {owned} of {share} slots: {node}")));
            }
        }
        let own = &seen.iter().find(|one| one["self"] == true).context("the node lists itself")?["consensus"];
        if own["redundant"] != true {
            return Ok(Some(format!("{by} is not redundant: {own}")));
        }
    }
    let is_one = slot_tables_match_on(cluster, names)? && have_applied_config(cluster, names)?;
    Ok((!is_one).then(|| "their slot tables or configurations differ".to_owned()))
}

fn wait_for_members(cluster: &Cluster, weights: &[u32]) -> Result<()> {
    let names: Vec<String> = cluster.lab.nodes().into_iter().take(weights.len()).collect();
    wait_for(
        &format!("the members have the weights {weights:?}"),
        || missing(cluster, &names, weights),
        Option::is_none,
    )
    .map(drop)
}

#[test]
fn nodes_join_change_weight_and_leave_without_loss() -> Result<()> {
    let topology = Topology::for_test("members").with_fast_planner();
    let config = Config { members: members_with(&[1]), ..Config::standard(&topology).with_echo() };
    let cluster = &mut Cluster::without_agents(&topology, config)?;
    cluster.steer_to(&["n1"])?;
    cluster.lab.start_agent("n1")?;
    let traffic = cluster.start_workload()?;
    wait_until("connections have assured flows", || Ok(traffic.is_warmed_up()))?;

    for step in [single_node_gets_a_peer, third_node_joins, weight_doubles, third_node_leaves] {
        step(cluster)?;
        wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
    }
    finish_lossless(traffic)?;

    third_node_joins(cluster).context("with its old log")
}

/// The operator adds the second node to the first one's file and reloads it.
fn single_node_gets_a_peer(cluster: &mut Cluster) -> Result<()> {
    write_weights(cluster, &[1, 1])?;
    cluster.run_ok("n1", &["reload"])?;
    cluster.lab.start_agent("n2")?;
    wait_until_member(cluster, "n2")?;
    wait_for_members(cluster, &[1, 1])?;
    cluster.steer_to(&STAYING)
}

fn third_node_joins(cluster: &mut Cluster) -> Result<()> {
    apply_weights(cluster, "n2", &[1, 1, 1])?;
    cluster.lab.start_agent("n3")?;
    wait_until_member(cluster, "n3")?;
    wait_for_members(cluster, &[1, 1, 1])?;
    cluster.steer_to(&["n1", "n2", "n3"])
}

fn weight_doubles(cluster: &mut Cluster) -> Result<()> {
    apply_weights(cluster, "n3", &[1, 1, 2])?;
    wait_for_members(cluster, &[1, 1, 2])
}

fn third_node_leaves(cluster: &mut Cluster) -> Result<()> {
    cluster.steer_to(&STAYING)?;
    cluster.ensure_prints("n1", &["remove", "member", "n3"], "n3 has left the cluster")?;

    // Keep the file of the node that left: a node's file must list the node itself.
    let file = cluster.lab.config_file("n3");
    let own = fs::read(&file)?;
    write_weights(cluster, &[1, 1])?;
    fs::write(&file, own)?;
    wait_for_members(cluster, &[1, 1])?;

    cluster.lab.process("n3-agent")?.stop()?;
    cluster.run_ok("n3", &["unload"])?;
    wait_for_members(cluster, &[1, 1])?;
    wait_until("no node accepts n3 as a sender", || {
        holds_on_all(&STAYING, |node| {
            let senders = cluster.maps(node)?.peer_macs.iter().collect::<Result<Vec<_>, _>>()?;
            Ok(matches!(senders[..], [(_, only)] if ForwardedBy(only).sender() != 3))
        })
    })
}
