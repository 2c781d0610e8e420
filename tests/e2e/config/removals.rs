//! Services are not removed by accident.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Topology};
use lab::traffic::{HTTP_PORT, fetch};
use redirector_config::text;

use crate::harness::{Cluster, REPLY_TIMEOUT, all_service_kinds, wait_until};

fn request(cluster: &Cluster, target: SocketAddr) -> Result<()> {
    cluster.lab.client().run(|| fetch(target, "/", None, REPLY_TIMEOUT))?.map(drop)
}

#[test]
fn missing_empty_or_truncated_file_removes_no_service() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("emptyfile") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    let node_file = cluster.lab.config_file("n1");
    let cluster_file = node_file.with_file_name("cluster.toml");
    let both = fs::read_to_string(&node_file)?;
    let shared = text::shared(&both)?;
    fs::write(&node_file, text::with_shared(&both, "")?)?;
    fs::write(&cluster_file, &shared)?;
    cluster.lab.start_agents()?;
    let web = cluster.config.targets(HTTP_PORT)[0];
    let before = cluster.run_ok("n1", &["get", "config"])?;
    let is_unchanged = || -> Result<()> {
        ensure!(cluster.run_ok("n1", &["get", "config"])? == before, "the configuration has changed");
        request(&cluster, web)
    };
    let agent = cluster.lab.process("n1-agent")?;
    let reload_fails = |error: &str| -> Result<()> {
        agent.signal(libc::SIGHUP);
        let is_logged = || agent.log_tail().lines().any(|line| line.contains("ERROR") && line.contains(error));
        wait_until(&format!("the agent logs `{error}`"), || Ok(is_logged()))?;
        is_unchanged()
    };

    let file = cluster_file.display().to_string();
    fs::write(&cluster_file, "")?;
    reload_fails("cluster.toml is empty")?;
    ensure!(cluster.run_err("n1", &["apply", &file, "--force"])?.contains("is empty"), "`apply` takes an empty file");
    fs::remove_file(&cluster_file)?;
    reload_fails("cluster.toml is missing")?;
    cluster.lab.kill_agent("n1")?;
    let agent = cluster.lab.start_agent("n1")?;
    is_unchanged()?;

    fs::write(&cluster_file, shared.split_once("[[service]]").context("the file has no service")?.0)?;
    agent.signal(libc::SIGHUP);
    wait_until("the agent refuses the truncated file", || Ok(agent.log_tail().contains("removes all services")))?;
    is_unchanged()?;
    let rejected = cluster.run_err("n1", &["apply", &file])?;
    ensure!(rejected.contains("removes all services") && rejected.contains("--force"), "{rejected}");
    wait_until("the forced change is taken", || Ok(cluster.run("n1", &["apply", &file, "--force"])?.status.success()))?;
    ensure!(!cluster.run_ok("n1", &["get", "config"])?.contains("[[service]]"), "a service is left");
    Ok(())
}

#[test]
fn service_with_traffic_on_any_node_is_only_removed_by_force() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 1, ..Topology::for_test("busysvc") };
    let cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let busy = cluster.config.service.iter().find(|one| one.name == "l2-stateless-v4-tcp").context("no service")?;
    cluster.lab.steer(&busy.vip, &["n2"])?;
    request(&cluster, SocketAddr::new(busy.vip.parse()?, HTTP_PORT))?;

    cluster.run_ok("n1", &["remove", "service", "l2-stateless-v4-udp"])?;
    for node in ["n1", "n2"] {
        request(&cluster, SocketAddr::new(busy.vip.parse()?, HTTP_PORT))?;
        let rejected = cluster.run_err(node, &["remove", "service", &busy.name])?;
        ensure!(rejected.contains(&format!("have traffic ({})", busy.name)), "{rejected}");
    }
    let output = cluster.run_ok("n1", &["remove", "service", &busy.name, "--force"])?;
    ensure!(output.contains(&format!("- service {}", busy.name)), "{output}");
    Ok(())
}
