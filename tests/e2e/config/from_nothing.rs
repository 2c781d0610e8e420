//! A site is built by `add` alone, and its pool may be empty.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Role, Topology, vip4};
use lab::traffic::{HTTP_PORT, fetch};
use redirector::api::view::ProblemKind;
use redirector_config::text;

use crate::harness::backends::ensure_new_connections_reach;
use crate::harness::traffic::Idle;
use crate::harness::views::problems;
use crate::harness::{Cluster, REPLY_TIMEOUT, wait_until};

#[test]
fn site_is_built_by_add_and_can_lose_its_last_backend() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("nothing") };
    let cluster = Cluster::without_agents(&topology, Config { flows4: Some(1 << 20), ..Config::standard(&topology) })?;
    let file = cluster.lab.config_file("n1");
    // The lab's nodes share CPUs, so soft interrupts say nothing about their load.
    fs::write(&file, text::with_shared(&fs::read_to_string(&file)?, "[shedding]\ncount_softirq = false\n")?)?;
    cluster.lab.start_agents()?;
    let run = |command: &str| cluster.run_ok("n1", &command.split(' ').collect::<Vec<_>>());
    let web = SocketAddr::from((vip4(1), HTTP_PORT));
    let is_served = || Ok(cluster.lab.client().run(|| fetch(web, "/", None, REPLY_TIMEOUT))?.is_ok());
    let is_down = || {
        let problems = problems(&cluster, "n1", ProblemKind::ServiceDown)?;
        Ok(problems.iter().any(|problem| problem.next.contains("add backend web/")))
    };
    let add_backend = format!("add backend web/b1 address={}", Role::Backend(1).v4());

    run("add pool web")?;
    run(&format!("add vip {}", vip4(1)))?;
    run(&format!("add service web vip={} protocol=tcp ports={HTTP_PORT} pool=web", vip4(1)))?;
    wait_until("status says that the pool is empty", is_down)?;
    run(&add_backend)?;
    wait_until("the service is served", is_served)?;
    wait_until("the service is up", || Ok(!is_down()?))?;

    let mut idle = Idle::open(&cluster, &[web], 5)?;
    let refusal = cluster.run_err("n1", &["remove", "backend", "web/b1"])?;
    ensure!(refusal.contains("no backend") && refusal.contains("--force"), "{refusal}");
    run("remove backend web/b1 --force")?;
    wait_until("status says that the pool is empty", is_down)?;
    wait_until("new connections fail", || Ok(!is_served()?))?;
    idle.ensure_on(&["b1"])?;

    run(&add_backend)?;
    wait_until("the service is served again", is_served)?;
    idle.ensure_on(&["b1"])?;
    tables_are_ready_for_further_services(&cluster)
}

fn tables_are_ready_for_further_services(cluster: &Cluster) -> Result<()> {
    let flows = cluster.maps("n1")?.flows;
    ensure!(flows.capacity() == (1 << 20, 65_536), "the flow tables have the sizes {:?}", flows.capacity());
    ensure!(flows.port_table_size() == (0, 0), "there is a table of ports without source NAT");

    cluster.apply_by_force()?;
    ensure_new_connections_reach(cluster, &["b1"])
}
