//! Recovery after the permanent loss of the quorum, and from a backup.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Json, Topology};

use crate::harness::consensus::{
    apply_change, committed_state, consensus_status, have_applied_config, nodes, slot_tables_match,
};
use crate::harness::traffic::finish_lossless;
use crate::harness::{Cluster, all_service_kinds, wait_until};

const DRY_RUN: &str = "--dry-run";

fn start_cluster(name: &str) -> Result<Cluster> {
    let topology = Topology::for_test(name);
    let config = all_service_kinds(&topology, &["l2", "ipip"]).with_holders();
    let cluster = Cluster::without_agents(&topology, Config { down_after: Some("2s".into()), ..config })?;
    cluster.lab.route_vips_on_link()?;
    cluster.lab.start_agents()?;
    Ok(cluster)
}

fn backup(cluster: &Cluster, node: &str) -> Result<(String, Json)> {
    let file = cluster.lab.directory().join(format!("{node}.backup"));
    let name = file.display().to_string();
    let output = cluster.run_ok(node, &["backup", &name])?;
    ensure!(output.contains("cluster 7, version"), "{output}");
    let saved = serde_json::from_str(&fs::read_to_string(&file)?)?;
    Ok((name, saved))
}

#[test]
fn last_node_recovers_without_quorum_and_others_rejoin() -> Result<()> {
    let mut cluster = start_cluster("recover")?;
    apply_change(&mut cluster, "n2", 71)?;
    for flags in [&["--remove", "n2"][..], &["--remove", "n2", DRY_RUN]] {
        let rejected = cluster.run_err("n1", &[&["unsafe-recover"], flags].concat())?;
        ensure!(rejected.contains("n2 answers heartbeats") && rejected.contains("nothing was changed"), "{rejected}");
    }
    cluster.lab.kill("n2")?;
    cluster.lab.kill("n3")?;
    wait_until("n1 sees that it has no quorum", || Ok(consensus_status(&cluster, "n1")?["quorum"] == false))?;

    let traffic = cluster.start_workload()?;
    wait_until("every flow gets replies", || Ok(traffic.all_flows_get_replies()))?;
    let file = cluster.lab.config_file("n1").display().to_string();
    cluster.config.flow_timeouts.insert("udp".into(), "72s".into());
    cluster.lab.configure(&cluster.config)?;
    let rejected = cluster.run_err("n1", &["apply", &file])?;
    ensure!(rejected.contains("no quorum"), "{rejected}");
    let warned = cluster.run_ok("n1", &["unsafe-recover", "--remove", "n2", "--remove", "n3", DRY_RUN])?;
    for part in ["nothing was changed", "ONLY VOTER", "LOST", "TWO CLUSTERS", DRY_RUN] {
        ensure!(warned.contains(part), "`{part}` is not in: {warned}");
    }
    let rejected = cluster.run_err("n1", &["unsafe-recover", "--remove", "n2"])?;
    ensure!(rejected.contains("n3 is a member, does not respond"), "{rejected}");
    let before = cluster.maps("n1")?.slots()?.len();
    let output = cluster.run_ok("n1", &["unsafe-recover", "--remove", "n2", "--remove", "n3"])?;
    ensure!(output.contains("only voter"), "{output}");
    let alone = cluster.run_ok("n1", &["get", "config"])?;
    let shown = alone.clone() + &cluster.run_ok("n1", &["get", "nodes"])?;
    ensure!(!shown.contains("n2") && !shown.contains("n3"), "{shown}");
    let alone = cluster.lab.write_file("alone.toml", &alone.replace("71s", "72s"))?;
    let output = cluster.run_ok("n1", &["apply", &alone.display().to_string()])?;
    ensure!(output.contains("durable on 1 of 1"), "{output}");
    wait_until("n1 owns all slots", || {
        let slots = cluster.maps("n1")?.slots()?;
        Ok(slots.len() == before && slots.iter().all(|slot| slot.ranks == [1, 0, 0, 0]))
    })?;
    let events = cluster.run_ok("n1", &["get", "events"])?;
    ensure!(events.contains("recovered by an operator"), "{events}");

    // The removed nodes return with their old logs, in which they have a quorum.
    cluster.lab.heal()?;
    for node in ["n2", "n3"] {
        wait_until(&format!("{node} knows that it is removed"), || {
            let output = cluster.run_err(node, &["unsafe-recover", "--remove", "n1", DRY_RUN])?;
            Ok(output.contains("not a member of the cluster any more"))
        })?;
    }
    // This file lists them again.
    cluster.run_ok("n1", &["apply", &file])?;
    for node in ["n2", "n3"] {
        wait_until(&format!("{node} sets its old log aside"), || {
            Ok(consensus_status(&cluster, node)?["log"]["removed"] == 1)
        })?;
    }
    cluster.lab.wait_for_voters()?;
    let all = cluster.lab.nodes();
    wait_until("all nodes have the same slot table and the change after the recovery", || {
        Ok(have_applied_config(&cluster, &all)? && slot_tables_match(&cluster)?)
    })?;
    let output = apply_change(&mut cluster, "n3", 73)?;
    ensure!(output.contains("of 3"), "{output}");
    let events = cluster.run_ok("n2", &["get", "events"])?;
    // It hears that from n1, or from n3 if that has joined first.
    ensure!(events.contains("an operator has removed this node from the cluster of"), "{events}");
    finish_lossless(traffic)
}

#[test]
fn new_cluster_starts_from_a_backup() -> Result<()> {
    let mut cluster = start_cluster("restore")?;
    apply_change(&mut cluster, "n1", 81)?;
    let (file, saved) = backup(&cluster, "n2")?;
    let version = saved["backup"]["version"].as_u64().context("a version")?;
    let text = saved["backup"]["text"].as_str().context("a text")?;
    ensure!(version >= 2 && text.contains("udp = \"81s\""), "{saved}");
    apply_change(&mut cluster, "n1", 82)?;
    let rejected = cluster.run_err("n1", &["init", "--from", &file])?;
    ensure!(rejected.contains("initialized only once"), "{rejected}");

    // Delete all data. The current configuration files differ from the backup.
    let names = cluster.lab.nodes();
    for node in &names {
        cluster.lab.process(&format!("{node}-agent"))?.stop()?;
        cluster.run_ok(node, &["unload"])?;
        let data = cluster.lab.config_file(node).with_file_name("data");
        fs::remove_dir_all(&data)?;
        fs::create_dir(&data)?;
    }
    for node in &names {
        cluster.lab.start_agent(node)?;
    }
    let damaged = format!("{file}.damaged");
    fs::write(&damaged, fs::read_to_string(&file)?.replace("81s", "83s"))?;
    let rejected = cluster.run_err("n2", &["init", "--from", &damaged])?;
    ensure!(rejected.contains("damaged or was edited"), "{rejected}");
    let output = cluster.run_ok("n2", &["init", "--from", &file])?;
    ensure!(output.contains(&format!("version {version} of the backup")), "{output}");
    for node in &names {
        wait_until(&format!("{node} has joined"), || {
            let all = nodes(&cluster, node)?;
            let votes =
                |one: &&Json| one["cluster_state"]["raft_role"] == "voter" && one["cluster_state"]["state"] == "up";
            Ok(all.iter().filter(votes).count() == 3)
        })?;
    }
    // The backup must be applied, not the files.
    cluster.config.flow_timeouts.insert("udp".into(), "81s".into());
    cluster.lab.configure(&cluster.config)?;
    wait_until("all nodes have applied the backup", || {
        Ok(have_applied_config(&cluster, &names)? && slot_tables_match(&cluster)?)
    })?;
    let versions: Vec<u64> =
        names.iter().filter_map(|node| consensus_status(&cluster, node).ok()?["version"].as_u64()).collect();
    ensure!(versions.iter().all(|now| *now > version), "versions {versions:?} are not greater than {version}");
    ensure!(committed_state(&cluster, "n1", "n3")? == "up" && Path::new(&file).exists());
    let traffic = cluster.start_workload()?;
    std::thread::sleep(Duration::from_secs(1));
    finish_lossless(traffic)
}
