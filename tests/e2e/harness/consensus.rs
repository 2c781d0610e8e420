//! The committed state, as the nodes show it.

use std::process::Command;

use anyhow::{Context as _, Result};
use lab::testbed::binary;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::tables::Slot;
use redirector_tables::liveness::LivenessTables as _;
use redirector_types::node::NodeId;
use serde_json::Value;
use xtask::step;

use crate::harness::views::holds_on_all;
use crate::harness::{Cluster, WAIT_TIMEOUT, output_text, wait_at_most, wait_for, wait_until};

/// Returns `get nodes` of a node as JSON.
pub(crate) fn nodes(cluster: &Cluster, by: &str) -> Result<Vec<Value>> {
    cluster.lab.ask(by, &["get", "nodes"])
}

/// Returns the text of `get nodes`.
pub(crate) fn nodes_text(cluster: &Cluster, node: &str) -> Result<String> {
    cluster.run_ok(node, &["get", "nodes"])
}

pub(crate) fn committed_state(cluster: &Cluster, by: &str, of: &str) -> Result<String> {
    let nodes = nodes(cluster, by)?;
    let node = nodes.iter().find(|node| node["name"] == of).with_context(|| format!("{by} does not list {of}"))?;
    Ok(node["cluster_state"]["state"].as_str().unwrap_or("not committed").to_owned())
}

/// Returns whether all nodes have the same slot table, and the same digests of it in their own status and in received
/// heartbeats.
pub(crate) fn slot_tables_match(cluster: &Cluster) -> Result<bool> {
    slot_tables_match_on(cluster, &cluster.lab.nodes())
}

/// As [`slot_tables_match`], for the first nodes only.
pub(crate) fn slot_tables_match_on(cluster: &Cluster, names: &[String]) -> Result<bool> {
    let maps = names.iter().map(|node| cluster.maps(node)).collect::<Result<Vec<_>>>()?;
    let tables: Vec<Vec<Slot>> = maps.iter().map(|maps| Ok(maps.slots()?)).collect::<Result<_>>()?;
    let own_digests: Vec<u64> = maps.iter().map(|maps| maps.liveness.local_status().slots.load()).collect();
    let received_digests = maps.iter().flat_map(|maps| {
        let ids = 1..=names.len() as u8;
        ids.flat_map(move |id| {
            (0..INTERFACES_MAX as u8).map(move |interface| maps.liveness.link_rx(NodeId(id), interface).slots.load())
        })
    });
    let is_same = |digest: u64| digest == own_digests[0];
    Ok(tables.iter().all(|table| *table == tables[0])
        && own_digests.iter().all(|digest| is_same(*digest))
        && received_digests.filter(|digest| *digest != 0).all(is_same))
}

/// Applies a changed timeout on a node, and returns the command's output.
pub(crate) fn apply_change(cluster: &mut Cluster, at: &str, seconds: u32) -> Result<String> {
    cluster.config.flow_timeouts.insert("udp".into(), format!("{seconds}s"));
    cluster.lab.configure(&cluster.config)?;
    let apply = ["apply", &cluster.file(at)];
    Ok(output_text(&wait_for("the change is accepted", || cluster.run(at, &apply), |it| it.status.success())?))
}

/// Returns whether these nodes have applied the current configuration.
pub(crate) fn have_applied_config(cluster: &Cluster, nodes: &[String]) -> Result<bool> {
    holds_on_all(nodes, |node| {
        Ok(cluster.run_ok(node, &["apply", "--dry-run", &cluster.file(node)])?.starts_with("0 changes"))
    })
}

pub(crate) fn consensus_status(cluster: &Cluster, node: &str) -> Result<Value> {
    let nodes: Vec<Value> = cluster.lab.ask(node, &["get", "nodes"])?;
    let own = nodes.into_iter().find(|one| one["self"] == true).context("the node lists itself")?;
    Ok(own["consensus"].clone())
}

/// Waits until a node is a voter or learner, and reaches a quorum.
pub(crate) fn wait_until_member(cluster: &Cluster, node: &str) -> Result<()> {
    wait_at_most(2 * WAIT_TIMEOUT, &format!("{node} is a member"), || {
        let status = consensus_status(cluster, node)?;
        let mut members = status["members"].as_array().into_iter().flatten();
        let is_accepted = status["refused_by"].as_array().is_some_and(Vec::is_empty);
        let has_role = members.any(|member| member["name"] == node && !member["raft_role"].is_null());
        Ok(has_role && is_accepted && status["quorum"] == true)
    })
}

pub(crate) fn wait_until_redundant(cluster: &Cluster) -> Result<()> {
    wait_until("all nodes say redundant", || {
        holds_on_all(&cluster.lab.nodes(), |node| Ok(consensus_status(cluster, node)?["redundant"] == true))
    })
}

/// Runs `redirector pki` in the lab's directory.
pub(crate) fn run_pki(cluster: &Cluster, args: &str) -> Result<()> {
    step::read(Command::new(binary()?).arg("pki").args(args.split(' ')).current_dir(cluster.lab.directory())).map(drop)
}
