//! A cluster returns after most or all of its nodes have lost their data.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Topology};
use redirector::api::view::ProblemKind;
use serde_json::Value;

use super::run_steps;
use crate::harness::consensus::{apply_change, consensus_status, have_applied_config, nodes, slot_tables_match};
use crate::harness::requests::ensure_served;
use crate::harness::views::wait_for_problem;
use crate::harness::{Cluster, wait_until};

#[test]
fn cluster_returns_after_a_loss_of_data() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("lostdata").with_fast_planner() };
    let cluster = &mut Cluster::up(&topology, Config::standard(&topology).with_echo().with_holders())?;
    cluster.lab.route_vips_on_link()?;
    new_cluster_starts_from_a_backup(cluster).context("all data is lost")?;
    run_steps(
        cluster,
        &[
            cluster_begins_again_after_all_raft_logs_are_lost,
            cluster_recovers_after_two_of_three_nodes_have_lost_their_data,
        ],
    )
}

fn backup(cluster: &Cluster, node: &str) -> Result<(String, Value)> {
    let file = cluster.lab.directory().join(format!("{node}.backup"));
    let name = file.display().to_string();
    cluster.ensure_prints(node, &["backup", &name], "cluster 7, version")?;
    let saved = serde_json::from_str(&fs::read_to_string(&file)?)?;
    Ok((name, saved))
}

fn new_cluster_starts_from_a_backup(cluster: &mut Cluster) -> Result<()> {
    apply_change(cluster, "n1", 81)?;
    let (file, saved) = backup(cluster, "n2")?;
    let version = saved["backup"]["version"].as_u64().context("a version")?;
    let text = saved["backup"]["text"].as_str().context("a text")?;
    ensure!(version >= 2 && text.contains("udp = \"81s\""), "{saved}");
    apply_change(cluster, "n1", 82)?;
    cluster.ensure_fails("n1", &["init", "--from", &file], "initialized only once")?;

    // Delete all data. The current configuration files differ from the backup.
    let names = cluster.lab.nodes();
    for node in &names {
        cluster.lose_data(node)?;
    }
    for node in &names {
        cluster.lab.start_agent(node)?;
    }
    let damaged = format!("{file}.damaged");
    fs::write(&damaged, fs::read_to_string(&file)?.replace("81s", "83s"))?;
    cluster.ensure_fails("n2", &["init", "--from", &damaged], "damaged or was edited")?;
    cluster.ensure_prints("n2", &["init", "--from", &file], &format!("version {version} of the backup"))?;
    // The backup must be applied, not the files.
    cluster.config.flow_timeouts.insert("udp".into(), "81s".into());
    cluster.lab.configure(&cluster.config)?;
    cluster.lab.wait_for_voters()?;
    wait_until("all nodes have applied the backup", || {
        Ok(have_applied_config(cluster, &names)? && slot_tables_match(cluster)?)
    })?;
    let versions: Vec<u64> =
        names.iter().filter_map(|node| consensus_status(cluster, node).ok()?["version"].as_u64()).collect();
    ensure!(versions.iter().all(|now| *now > version), "versions {versions:?} are not greater than {version}");
    ensure_served(cluster)
}

fn cluster_begins_again_after_all_raft_logs_are_lost(cluster: &Cluster) -> Result<()> {
    cluster.lab.kill_agent("n3")?;
    cluster.run("n1", &["set", "backend", "stateless4/b1", "weight=7"])?;
    ["n1", "n2"].iter().try_for_each(|node| cluster.lab.kill_agent(node).map(drop))?;
    for node in cluster.lab.nodes() {
        fs::remove_file(cluster.data_dir(&node).join("raft.redb"))?;
        cluster.lab.start_agent(&node)?;
    }
    cluster.wait_for_output("n1", &["get", "nodes"], "there is no cluster yet")?;
    wait_for_problem(cluster, "n1", ProblemKind::NoCluster, "no change is possible")?;
    cluster.ensure_fails("n3", &["init"], "and this node only version")?;
    cluster.run_ok("n1", &["init"])?;
    cluster.lab.wait_until_healthy()?;
    cluster.wait_for_output("n3", &["get", "config"], "weight = 7")
}

fn cluster_recovers_after_two_of_three_nodes_have_lost_their_data(cluster: &Cluster) -> Result<()> {
    cluster.run_ok("n1", &["remove", "backend", "stateless4/b2"])?;
    for node in ["n2", "n3"] {
        cluster.lose_data(node)?;
    }
    cluster.lab.start_agent("n2")?;
    cluster.lab.start_agent("n3")?;
    // Their files still have the removed backend.
    wait_until("n2 and n3 serve nothing", || {
        Ok(nodes(cluster, "n1")?.iter().all(|node| node["alive"] == (node["name"] == "n1")))
    })?;
    cluster.wait_for_output("n2", &["get", "nodes"], "as soon as a quorum of the cluster's voters is reachable")?;
    // The recovery keeps only those members that have asked to join.
    wait_until("n2 and n3 ask n1 to join", || {
        Ok(consensus_status(cluster, "n1")?["candidates"].as_array().is_some_and(|all| all.len() == 2))
    })?;
    cluster.ensure_fails("n1", &["remove", "member", "n3"], "redirector unsafe-recover")?;
    cluster.run_ok("n1", &["unsafe-recover", "--remove", "n2", "--remove", "n3"])?;
    cluster.lab.wait_until_healthy()
}
