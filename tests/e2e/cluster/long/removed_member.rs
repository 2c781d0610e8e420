//! Removed nodes can return, and never form a second cluster.

use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Cut, Topology};
use serde_json::json;
use xtask::step;

use super::run_steps;
use crate::harness::consensus::{nodes, wait_until_member};
use crate::harness::views::{self, committed_state, wait_until_node_sees};
use crate::harness::{Cluster, output_text, wait_at_most, wait_until};

/// Removes several members in one change, which only the API can.
fn remove_at_once(cluster: &Cluster, names: &[&str]) -> Result<String> {
    let edits: Vec<_> =
        names.iter().map(|name| json!({ "kind": "member", "name": name, "action": "remove" })).collect();
    let body = json!({ "edits": edits }).to_string();
    let mut curl = Command::new("curl");
    curl.args(["-sS", "-X", "PATCH", "-d", &body, "http://localhost/v1/config", "--unix-socket"]);
    step::read(curl.arg(cluster.lab.directory().join("n1/run/n1.sock")))
}

fn ensure_refused(cluster: &Cluster, action: &[&str], why: &str) -> Result<()> {
    let output = output_text(&cluster.run("n3", action)?);
    ensure!(output.contains(why), "{action:?}: {output}");
    Ok(())
}

/// Checks that n3 reports its removal, and accepts no change.
fn ensure_knows_its_removal(cluster: &Cluster) -> Result<()> {
    cluster.wait_for_output("n3", &["get", "nodes"], "not a member: to return this node")?;
    let mut status = String::new();
    wait_until("its status blames no peer", || {
        status = output_text(&cluster.run("n3", &["status"])?);
        Ok(status.contains("node-removed: n3") && !status.contains("n1"))
    })
    .context(status)?;

    let file = cluster.file("n3");
    let not_a_member = "not a member of the cluster any more";
    ensure_refused(cluster, &["apply", &file], not_a_member)?;
    ensure_refused(cluster, &["init"], "a cluster")?;
    ensure_refused(cluster, &["unsafe-recover", "--remove", "n1", "--remove", "n2"], not_a_member)
}

#[test]
fn member_is_removed_and_returns() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("leaving").with_fast_planner() };
    let cluster = &Cluster::up(&topology, Config::standard(&topology))?;
    run_steps(
        cluster,
        &[
            member_joins_only_after_the_confirmation,
            removed_node_forms_no_second_cluster_and_can_return,
            removal_that_would_end_the_quorum_is_refused,
        ],
    )
}

fn member_joins_only_after_the_confirmation(cluster: &Cluster) -> Result<()> {
    let all = cluster.run_ok("n1", &["get", "config"])?;
    let all = all.split_once('\n').context("the line with the version")?.1;
    let all = cluster.lab.write_file("all.toml", all)?.display().to_string();
    let is_member = || -> Result<bool> {
        Ok(views::nodes(cluster, "n1")?.get("n3").is_some_and(|node| node.cluster_state.is_some()))
    };
    let lists_n3 = |node: &str| -> Result<bool> {
        Ok(cluster.run_ok(node, &["get", "config"])?.contains("[[member]]\nname = \"n3\"\n"))
    };

    cluster.run_ok("n1", &["set", "backend", "stateless4/b1", "weight=2"])?;
    cluster.run_ok("n1", &["remove", "member", "n3"])?;
    cluster.ensure_fails("n1", &["rollback"], "a rollback cannot bring a member back")?;

    // Nobody confirms, and no node can reach another.
    cluster.run_ok("n1", &["apply", &all, "--revert-after", "5s"])?;
    cluster.lab.partition(&["n1"], &["n2", "n3"], Cut::BothWays)?;
    cluster.lab.partition(&["n2"], &["n3"], Cut::BothWays)?;
    wait_until("the members have returned to the old version", || Ok(!lists_n3("n1")? && !lists_n3("n2")?))?;
    cluster.lab.heal()?;
    cluster.wait_for_output("n1", &["get", "history"], "missing confirmation")?;

    cluster.run_ok("n1", &["apply", &all, "--revert-after", "10m"])?;
    cluster.wait_for_output("n3", &["get", "nodes"], "joins the cluster")?;
    thread::sleep(Duration::from_secs(2));
    ensure!(!is_member()?, "n3 has joined before the confirmation");
    cluster.run_ok("n2", &["apply", "--confirm"])?;
    cluster.lab.wait_until_healthy()
}

fn removed_node_forms_no_second_cluster_and_can_return(cluster: &Cluster) -> Result<()> {
    cluster.ensure_fails("n1", &["remove", "witness", "n3"], "n3 is a node, and no witness")?;
    let output = cluster.run_ok("n1", &["remove", "member", "n3"])?;
    ensure!(output.contains("- member n3") && output.contains("n3 has left the cluster"), "{output}");

    ensure_knows_its_removal(cluster)?;

    // A removed node discards its log if a peer's notice arrives before the connection closes.
    cluster.lab.kill_agent("n3")?;
    fs::remove_file(cluster.data_dir("n3").join("raft.redb"))?;
    cluster.lab.start_agent("n3")?;
    ensure_knows_its_removal(cluster)?;

    // The operator starts it again, with its old file.
    cluster.lose_data("n3")?;
    cluster.lab.start_agent("n3")?;
    ensure_refused(cluster, &["init"], "add this node there by `redirector add member`")?;

    let member = ["address=10.77.1.3", "interface=eth0", "next_hop=10.77.1.3", "forward=l2"];
    cluster.run_ok("n2", &[&["add", "member", "n3"], &member[..]].concat())?;
    wait_until_member(cluster, "n3")?;
    cluster.lab.wait_until_healthy()
}

/// Without n3, a dead voter would be half of the voters.
fn removal_that_would_end_the_quorum_is_refused(cluster: &Cluster) -> Result<()> {
    cluster.lab.kill("n2")?;
    cluster.ensure_fails("n1", &["remove", "member", "n3"], "no quorum without it, since n2 does not respond")?;
    wait_until("n2 is down", || Ok(nodes(cluster, "n1")?.iter().any(|node| node["cluster_state"]["state"] == "down")))?;
    cluster.ensure_fails("n1", &["remove", "member", "n3"], "no quorum without it, since n2 does not respond")
}

/// While both still vote, they must not pass the leadership to each other.
#[test]
fn two_drained_nodes_can_be_removed_while_one_of_them_leads() -> Result<()> {
    let topology = Topology { nodes: 4, backends: 1, ..Topology::for_test("pair") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    // They would leave their slots to the others before these have their flows.
    let output = remove_at_once(&cluster, &["n3", "n4"])?;
    ensure!(output.contains("removes n3 and n4, which serve"), "{output}");
    ["n3", "n4"].iter().try_for_each(|node| cluster.run_ok("n1", &["drain", node]).map(drop))?;
    // A leader that stops passes the lead to the voter with the longest log, and among equals to the highest id. An
    // election follows only if that message is lost.
    wait_at_most(Duration::from_secs(180), "n3 or n4 leads", || {
        let Ok(name) = cluster.lab.leader() else { return Ok(false) };
        if ["n3", "n4"].contains(&name.as_str()) {
            return Ok(true);
        }
        cluster.lab.process(&format!("{name}-agent"))?.stop()?;
        cluster.lab.start_agent(&name)?;
        Ok(false)
    })?;
    // The removal is refused until the restarted agent has its connections and the committed state again.
    wait_until_node_sees(&cluster, "n1", "n2 responds, and n3 and n4 are drained", |nodes| {
        let is_connected = nodes["n2"].cluster_state.as_ref().is_some_and(|member| member.is_connected);
        is_connected && nodes["n2"].alive && ["n3", "n4"].iter().all(|node| committed_state(nodes, node) == "drained")
    })?;
    let output = remove_at_once(&cluster, &["n3", "n4"])?;
    ensure!(output.contains("- member n3") && output.contains("- member n4"), "{output}");

    // It is safe to stop them now.
    ["n3", "n4"].iter().try_for_each(|node| cluster.lab.kill(node).map(drop))?;
    cluster.run_ok("n2", &["set", "backend", "stateless4/b1", "weight=2"])?;
    let members = nodes(&cluster, "n1")?.into_iter().filter(|node| !node["cluster_state"].is_null()).count();
    ensure!(members == 2, "{members} members are left");
    Ok(())
}
