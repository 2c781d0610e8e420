//! Changes of the members' addresses and next hops reach the nodes that they cut off.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Topology};

use super::run_steps;
use crate::harness::consensus::nodes;
use crate::harness::{Cluster, output_text, wait_until};

/// A router that nobody has.
const NOBODY: &str = "10.77.250.250";

#[test]
fn nodes_return_after_a_change_has_cut_them_off() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("renumbered") };
    let config = Config { down_after: Some("1s".to_owned()), ..Config::standard(&topology) };
    let cluster = &Cluster::up(&topology, config)?;
    run_steps(
        cluster,
        &[
            rollback_reaches_nodes_that_a_wrong_next_hop_has_isolated,
            node_returns_after_all_members_have_changed_their_addresses,
        ],
    )
}

/// Returns the running text, with another next hop for each member.
fn with_next_hop(text: &str, next_hop: &str) -> String {
    let mut is_member = false;
    let lines = text.lines().map(|line| {
        is_member = if line.starts_with('[') { line == "[[member]]" } else { is_member };
        if is_member && line.starts_with("next_hop") {
            format!("next_hop = \"{next_hop}\"\n")
        } else {
            format!("{line}\n")
        }
    });
    lines.collect()
}

fn rollback_reaches_nodes_that_a_wrong_next_hop_has_isolated(cluster: &Cluster) -> Result<()> {
    let config = |node: &str| cluster.run_ok(node, &["get", "config"]);
    let before = config("n1")?;
    let version = before.split([' ', '.']).nth(2).context("the version in the first line")?;
    let path = cluster.lab.config_file("n1").with_file_name("wrong.toml");
    fs::write(&path, with_next_hop(&before, NOBODY))?;
    let output = output_text(&cluster.run("n1", &["apply", &path.display().to_string()])?);
    ensure!(output.contains("10.77.250.250, the next hop of n2, does not answer ARP"), "{output}");
    wait_until("the leader has marked the other nodes down", || {
        let members = nodes(cluster, "n2")?;
        Ok(members.iter().filter(|node| node["cluster_state"]["state"] == "down").count() == 2)
    })?;
    cluster.run("n2", &["rollback", version])?;
    wait_until("all nodes use the old version again", || {
        cluster.lab.nodes().iter().try_fold(true, |all, node| Ok(all && !config(node)?.contains(NOBODY)))
    })?;
    cluster.lab.wait_until_healthy()
}

/// Returns the running text, with addresses in 10.77.9.0/24 for all members.
fn with_new_addresses(text: &str) -> String {
    (1..=3).fold(text.to_owned(), |text, id| text.replace(&format!("\"10.77.1.{id}\""), &format!("\"10.77.9.{id}\"")))
}

fn node_returns_after_all_members_have_changed_their_addresses(cluster: &Cluster) -> Result<()> {
    let ip = |id: u8, line: &str| cluster.lab.host(&format!("n{id}"))?.ip(&[line.replace('N', &id.to_string())]);
    cluster.lab.kill_agent("n3")?;
    (1..=3).try_for_each(|id| ip(id, "addr add 10.77.9.N/32 dev eth0"))?;
    let path = cluster.lab.config_file("n1").with_file_name("renumbered.toml");
    fs::write(&path, with_new_addresses(&cluster.run_ok("n1", &["get", "config"])?))?;
    let output = output_text(&cluster.run("n1", &["apply", &path.display().to_string()])?);
    let mut remarks = output.lines().filter(|line| !line.starts_with("~ member"));
    ensure!(output.contains("n3: its agent does not run") && !remarks.any(|line| line.contains("n2")), "{output}");

    // The network of the old addresses ends, except on the node that was away.
    for id in 1..=2 {
        ip(id, "addr del 10.77.1.N/16 dev eth0")?;
        ip(id, "addr add 10.77.9.N/16 dev eth0")?;
    }
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()
}
