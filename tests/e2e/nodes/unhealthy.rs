//! A node whose disk hangs or is full drains before it fails, and serves again afterwards, without loss. It also
//! starts with a disk that takes no write.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Lab, Topology};
use lab::traffic::{HTTP_PORT, Load};
use redirector::api::view::ProblemKind;
use redirector_dataplane::network::vip_routes::TABLE;
use redirector_tables::liveness::LivenessTables as _;
use serde::Deserialize as _;
use serde_json::Value;
use xtask::step;

use crate::harness::bird::routes;
use crate::harness::clients::Requests;
use crate::harness::consensus::consensus_status;
use crate::harness::examples::wait_for_hosts;
use crate::harness::traffic::finish_lossless;
use crate::harness::views::{breakers, problems};
use crate::harness::{
    Cluster, RECOVERY_TIMEOUT, all_service_kinds, ensure_all_ok, one_service, wait_at_most, wait_until,
};

/// Returns a node's entry in `get nodes` of n1.
fn node_entry(cluster: &Cluster, name: &str) -> Result<Value> {
    let nodes: Vec<Value> = cluster.lab.ask("n1", &["get", "nodes"])?;
    nodes.into_iter().find(|node| node["name"] == name).with_context(|| format!("{name} is a node"))
}

/// Frees the space that the log of n3 has allocated and not used.
fn remove_reserve_of_log(cluster: &Cluster) -> Result<()> {
    let log = cluster.data_dir("n3").join("raft.redb");
    let script = r#"cp --sparse=always "$0" "$1" && cp --sparse=always "$1" "$0""#;
    step::run(Command::new("sh").args(["-c", script]).arg(log).arg(cluster.lab.directory().join("n3-log")))
}

fn announces_route(cluster: &Cluster) -> Result<bool> {
    Ok(!routes(&cluster.lab.host("n3")?, &["show", "table", &TABLE.to_string()])?.is_empty())
}

fn has_drained(cluster: &Cluster) -> Result<bool> {
    let n3 = node_entry(cluster, "n3")?;
    Ok(n3["state"] == "draining"
        && n3["health"].as_u64().is_some_and(|health| health < 80)
        && n3["primary_slots"] == 0
        && !announces_route(cluster)?)
}

fn has_its_share(cluster: &Cluster) -> Result<bool> {
    let n2 = node_entry(cluster, "n2")?;
    let n3 = node_entry(cluster, "n3")?;
    let slots = |node: &Value| u64::deserialize(&node["primary_slots"]);
    Ok(n3["state"] == "alive" && slots(&n3)? > 0 && slots(&n3)?.abs_diff(slots(&n2)?) < 10 && announces_route(cluster)?)
}

#[test]
fn node_with_failed_disk_drains_and_returns() -> Result<()> {
    let topology = Topology::for_test("unhealthy").with_fast_planner();
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.vip.iter_mut().for_each(|vip| vip.advertise = "route".into());
    let cluster = Cluster::without_agents(&topology, config)?;
    cluster.lab.give_disk("n3")?;
    cluster.lab.start_agents()?;
    let traffic = cluster.start_workload()?;
    let load = Load::new(cluster.config.targets(HTTP_PORT), 50, Duration::from_secs(600));
    let requests = Requests::of(&cluster.lab, load)?;
    fail_and_repair_disk(&cluster)?;
    ensure_all_ok(&requests.finish()?)?;
    finish_lossless(traffic)?;
    cluster.ensure_no_drops()?;
    node_without_a_log_joins_when_its_disk_has_space(&cluster)?;
    node_reboots_with_a_disk_that_takes_no_write(&cluster)
}

/// Reboots a node, and breaks its disk while it is off. Returns its new incarnation.
fn reboot(cluster: &Cluster, node: &str, break_disk: impl FnOnce(&Lab, &str) -> Result<()>) -> Result<u32> {
    cluster.lab.kill(node)?;
    break_disk(&cluster.lab, node)?;
    cluster.lab.boot(node)?;
    Ok(cluster.maps(node)?.liveness.heartbeat_config()?.incarnation)
}

fn node_reboots_with_a_disk_that_takes_no_write(cluster: &Cluster) -> Result<()> {
    let full = reboot(cluster, "n3", Lab::fill)?;
    let read_only = reboot(cluster, "n3", Lab::write_protect)?;
    ensure!(full < read_only, "incarnation {read_only} follows {full}");

    cluster.lab.allow_writes("n3")?;
    cluster.lab.empty("n3")?;
    let stored = || fs::read_to_string(cluster.data_dir("n3").join("incarnation"));
    wait_until("n3 has stored its incarnation", || Ok(stored()?.starts_with(&read_only.to_string())))?;
    wait_at_most(RECOVERY_TIMEOUT, "n3 is up again", || Ok(node_entry(cluster, "n3")?["state"] == "alive"))
}

fn fail_and_repair_disk(cluster: &Cluster) -> Result<()> {
    wait_until("n3 has its share", || has_its_share(cluster))?;
    cluster.lab.freeze("n3")?;
    wait_until("n3 has drained because its disk hangs", || has_drained(cluster))?;
    let health: Value = cluster.lab.ask("n3", &["get", "health"])?;
    let metrics = health["metrics"].as_array().context("metrics")?;
    let fsync = metrics.iter().find(|metric| metric["name"] == "fsync-ms").context("a metric for the disk")?;
    ensure!(fsync["severity"] == "bad" && health["is_draining"] == true, "{health:#}");
    wait_until("n3 shows the breakers of hanging disk accesses", || {
        let breakers: Vec<Value> = breakers(cluster, "n3")?;
        let is_open = |name: &str| {
            let breaker = breakers.iter().find(|breaker| breaker["name"] == name);
            breaker.is_some_and(|breaker| {
                breaker["last_failure"].as_str().is_some_and(|why| why.contains("has not returned"))
            })
        };
        Ok(is_open("data directory") && is_open("storage probe"))
    })?;
    cluster.lab.thaw("n3")?;
    wait_at_most(RECOVERY_TIMEOUT, "n3 has its share of the slots again", || has_its_share(cluster))?;
    wait_until("n3 has drained because its disk is full", || {
        cluster.lab.fill("n3")?;
        has_drained(cluster)
    })?;
    let health = cluster.run_ok("n3", &["get", "health"])?;
    ensure!(health.contains("storage fails") && health.contains("No space left"), "{health}");
    wait_until("`status` names n3 as unhealthy", || {
        cluster.lab.fill("n3")?;
        Ok(problems(cluster, "n1", ProblemKind::NodeUnhealthy)?.iter().any(|problem| problem.subject == "n3"))
    })?;
    // An agent that starts with a full disk must serve, and join the consensus when there is space.
    cluster.lab.kill_agent("n3")?;
    remove_reserve_of_log(cluster)?;
    cluster.lab.fill("n3")?;
    cluster.lab.start_agent("n3")?;
    wait_until("n3 reports failed writes", || {
        cluster.lab.fill("n3")?;
        Ok(consensus_status(cluster, "n3")?["log"]["disk_failures"].as_u64() > Some(0))
    })?;
    println!("on a full disk: {}", consensus_status(cluster, "n3")?["role"]);
    cluster.lab.empty("n3")?;
    wait_until("n3 is a Raft follower again", || Ok(consensus_status(cluster, "n3")?["role"] == "follower"))?;
    ensure!(consensus_status(cluster, "n3")?["log"]["rejoins"] == 0, "n3 has lost its identity");
    wait_at_most(RECOVERY_TIMEOUT, "n3 has its share of the slots again", || has_its_share(cluster))
}

/// The node has lost its log too.
fn node_without_a_log_joins_when_its_disk_has_space(cluster: &Cluster) -> Result<()> {
    cluster.lab.kill_agent("n3")?;
    fs::remove_file(cluster.data_dir("n3").join("raft.redb"))?;
    cluster.lab.fill("n3")?;
    cluster.lab.start_agent("n3")?;
    let nodes = || cluster.run_ok("n3", &["get", "nodes"]);
    wait_until("n3 names its disk as the reason", || {
        cluster.lab.fill("n3")?;
        let nodes = nodes()?;
        Ok(nodes.contains("No space left") && nodes.contains("joins by itself, as soon as it can write to its disk"))
    })?;
    cluster.lab.empty("n3")?;
    wait_until("n3 has joined", || Ok(nodes()?.ends_with("redundant: any one node may fail\n")))
}

mod long {
    use super::*;

    fn wait_until_served_by(cluster: &Cluster, backends: &[&str]) -> Result<()> {
        wait_for_hosts(&cluster.lab, &cluster.config.targets(HTTP_PORT), backends, Instant::now())
    }

    /// A pool with `one_active` serves only with the committed state.
    #[test]
    fn single_node_serves_with_a_disk_that_takes_no_write() -> Result<()> {
        let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("unwritable") };
        let mut config = one_service(&topology);
        config.pool[0].one_active = true;
        let cluster = &Cluster::without_agents(&topology, config.with_holders())?;
        let lab = &cluster.lab;
        lab.route_vips_on_link()?;
        lab.give_disk("n1")?;

        lab.write_protect("n1")?;
        cluster.run_ok("n1", &["load"])?;
        lab.start_agent("n1")?;
        wait_until_served_by(cluster, &["b1"]).context("the first start")?;
        lab.allow_writes("n1")?;
        wait_until("the configuration is saved", || Ok(cluster.data_dir("n1").join("committed.json").exists()))?;

        let mut last = 0;
        for break_disk in [Lab::fill, Lab::fill, Lab::write_protect] {
            let incarnation = reboot(cluster, "n1", break_disk)?;
            ensure!(incarnation > last, "incarnation {incarnation} follows {last}");
            last = incarnation;
            wait_until_served_by(cluster, &["b1"])?;
        }

        lab.kill_agent("n1")?;
        cluster.run_ok("n1", &["unload"])?;
        cluster.run_ok("n1", &["load"])?;
        lab.start_agent("n1")?;
        wait_until_served_by(cluster, &["b1"])?;

        // With `ca_key`, as after `init`, it may get peers. So Raft keeps no write in memory.
        lab.allow_writes("n1")?;
        lab.empty("n1")?;
        lab.kill_agent("n1")?;
        let ca_key = lab.directory().join("pki/ca.key");
        cluster.edit_file("n1", "[cluster]", &format!("[cluster]\nca_key = {ca_key:?}"))?;
        lab.start_agent("n1")?;
        wait_until("n1 leads", || Ok(consensus_status(cluster, "n1")?["role"] == "leader"))?;
        reboot(cluster, "n1", Lab::write_protect)?;
        wait_until_served_by(cluster, &["b1"]).context("with `ca_key`")
    }

    #[test]
    fn member_with_a_read_only_disk_serves_when_it_is_the_last() -> Result<()> {
        let topology = Topology { backends: 2, ..Topology::for_test("readonly") };
        let cluster = &Cluster::without_agents(&topology, one_service(&topology).with_holders())?;
        cluster.lab.route_vips_on_link()?;
        cluster.lab.give_disk("n3")?;
        cluster.lab.start_agents()?;

        reboot(cluster, "n3", Lab::write_protect)?;
        wait_until_served_by(cluster, &["b1", "b2"])?;
        cluster.lab.kill("n1")?;
        cluster.lab.kill("n2")?;
        wait_until_served_by(cluster, &["b1", "b2"])
    }
}
