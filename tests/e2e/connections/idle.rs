//! Thousands of idle connections, while the flow table gets other sizes.

use anyhow::{Result, ensure};
use lab::testbed::{Config, Topology, vip4};
use lab::traffic::HTTP_PORT;

use crate::harness::Cluster;
use crate::harness::agents::restart_all_agents;
use crate::harness::clients::open_busy;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::traffic::{Idle, ensure_unbroken};

fn kill_n3(cluster: &Cluster) -> Result<()> {
    wait_until_redundant(cluster)?;
    cluster.steer_to(&["n1", "n2"])?;
    cluster.lab.kill("n3").map(drop)
}

/// Restarts all agents with this `flows4`, and checks the size of their tables then.
fn restart_with(cluster: &mut Cluster, flows4: u32, expected: u32) -> Result<()> {
    wait_until_redundant(cluster)?;
    cluster.config.flows4 = Some(flows4);
    cluster.lab.configure(&cluster.config)?;
    restart_all_agents(cluster)?;
    for node in cluster.lab.nodes() {
        let (capacity, _) = cluster.maps(&node)?.flows.capacity();
        ensure!(capacity == expected as usize, "with flows4 = {flows4}, {node} has room for {capacity} flows");
    }
    Ok(())
}

/// With source NAT, a connection that loses its entry or its replica breaks.
#[test]
fn flow_table_is_resized_under_open_connections() -> Result<()> {
    const SMALL: u32 = 1 << 10;
    const MEDIUM: u32 = 1 << 13;
    const LARGE: u32 = 1 << 18;
    let topology = Topology { backends: 2, ..Topology::for_test("resize") };
    let config = Config { flows4: Some(SMALL), ..Config::standard(&topology).with_source_nat() };
    let mut cluster = Cluster::up(&topology, config)?;
    wait_until_redundant(&cluster)?;
    let web = [(vip4(2), HTTP_PORT).into()];
    let before = Idle::open(&cluster, &web, 400)?;
    let busy = open_busy(&cluster, &web, 50)?;

    restart_with(&mut cluster, LARGE, LARGE)?;
    wait_until_redundant(&cluster)?;
    let mut idle = [before, Idle::open(&cluster, &web, 2_000)?];
    let mut ensure_all_work = || idle.iter_mut().try_for_each(|connections| connections.ensure_on(&["b1", "b2"]));
    ensure_all_work()?;

    // These connections would not fit.
    restart_with(&mut cluster, SMALL, LARGE)?;
    restart_with(&mut cluster, MEDIUM, MEDIUM)?;
    ensure_all_work()?;
    kill_n3(&cluster)?;
    ensure_all_work()?;
    ensure_unbroken(&busy.finish())
}
