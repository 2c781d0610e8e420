//! The commands of `redirector-shutdown.service`, on two servers. `packages::systemd` runs the unit under systemd.

use std::time::Instant;

use anyhow::{Result, ensure};
use lab::testbed::Topology;
use lab::traffic::HTTP_PORT;
use redirector::api::view::Incidents;
use serde_json::Value;

use crate::harness::examples::{
    SiteFiles, answering_host, kill_nginx, start_nginx, wait_for_hosts, wait_until_all_is_well,
};
use crate::harness::views::wait_for_event;
use crate::harness::{Cluster, WAIT_TIMEOUT, dual_stack};

#[test]
fn node_is_drained_from_shutdown_to_boot() -> Result<()> {
    let files = SiteFiles::example("two-servers")?.with_lab_addresses();
    let cluster = files.lab(&Topology { nodes: 2, backends: 0, ..Topology::for_test("shutdown") }, &[])?;

    ["n1", "n2"].iter().try_for_each(|node| start_nginx(&cluster.lab, node, HTTP_PORT))?;
    cluster.lab.start_agents()?;
    reboot_is_no_incident(&cluster)?;
    drain_of_the_operator_stays(&cluster)?;
    drained_node_serves_if_it_boots_alone(&cluster)
}

fn reboot_is_no_incident(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    let incidents = || anyhow::Ok(lab.ask::<Incidents>("n2", &["get", "incidents"])?.incidents);
    let ensure_n2_serves = || {
        for target in dual_stack(1, HTTP_PORT).into_iter().cycle().take(20) {
            ensure!(answering_host(lab, target, WAIT_TIMEOUT)? == "n2", "n1 has served {target}");
        }
        Ok(())
    };
    wait_until_all_is_well(lab)?;

    cluster.run_ok("n1", &["at-shutdown"])?;
    let before = incidents()?;
    kill_nginx(lab, "n1")?;
    ensure_n2_serves()?;
    cluster.wait_for_output("n2", &["get", "backends"], " not-ready ")?;
    lab.kill("n1")?;
    ensure_n2_serves()?;
    wait_for_event(cluster, "n2", "stopped after its drain")?;
    let after = incidents()?;
    ensure!(after.len() <= before.len(), "{after:#?}");

    lab.heal()?;
    start_nginx(lab, "n1", HTTP_PORT)?;
    cluster.run_ok("n1", &["at-boot"])?;
    wait_for_hosts(lab, &dual_stack(1, HTTP_PORT), &["n1", "n2"], Instant::now())
}

fn drain_of_the_operator_stays(cluster: &Cluster) -> Result<()> {
    cluster.lab.drain("n1")?;
    cluster.run_ok("n1", &["at-shutdown"])?;
    cluster.run_ok("n1", &["at-boot"])?;
    let nodes: Vec<Value> = cluster.lab.ask("n1", &["get", "nodes"])?;
    ensure!(nodes[0]["cluster_state"]["state"] == "drained", "{:#}", nodes[0]);
    Ok(())
}

/// The whole site is shut down, and the node that went last does not return.
fn drained_node_serves_if_it_boots_alone(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    cluster.ensure_prints("n2", &["at-shutdown"], "n2 is not drained")?;
    lab.kill_agent("n1")?;
    cluster.run_ok("n1", &["unload"])?;
    lab.kill("n2")?;
    lab.start_agent("n1")?;
    wait_for_hosts(lab, &dual_stack(1, HTTP_PORT), &["n1"], Instant::now())
}
