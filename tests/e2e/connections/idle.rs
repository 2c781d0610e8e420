//! Thousands of idle connections, while the flow table grows.

use anyhow::Result;
use lab::testbed::{Config, Topology, vip4};
use lab::traffic::HTTP_PORT;

use crate::harness::agents::restart_all_agents;
use crate::harness::clients::open_busy;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::traffic::{Idle, ensure_unbroken};
use crate::harness::{Cluster, wait_until};

fn kill_n3(cluster: &Cluster) -> Result<()> {
    wait_until_redundant(cluster)?;
    cluster.steer_to(&["n1", "n2"])?;
    cluster.lab.kill("n3").map(drop)
}

/// With source NAT, a connection that loses its entry or its replica breaks.
#[test]
fn flow_table_grows_under_open_connections() -> Result<()> {
    const FLOWS: u32 = 1 << 18;
    let topology = Topology { backends: 2, ..Topology::for_test("growth") };
    let config = Config { flows4: Some(1_024), ..Config::standard(&topology).with_source_nat() };
    let mut cluster = Cluster::up(&topology, config)?;
    wait_until_redundant(&cluster)?;
    let web = [(vip4(2), HTTP_PORT).into()];
    let mut before = Idle::open(&cluster, &web, 400)?;
    let busy = open_busy(&cluster, &web, 50)?;

    cluster.config.flows4 = Some(FLOWS);
    cluster.lab.configure(&cluster.config)?;
    restart_all_agents(&cluster)?;
    for node in cluster.lab.nodes() {
        let flows = cluster.maps(&node)?.flows;
        wait_until("the crowded table has grown", || Ok(flows.capacity().0 == FLOWS as usize))?;
    }
    let mut after = Idle::open(&cluster, &web, 2_000)?;
    before.ensure_on(&["b1", "b2"])?;
    after.ensure_on(&["b1", "b2"])?;
    kill_n3(&cluster)?;
    before.ensure_on(&["b1", "b2"])?;
    after.ensure_on(&["b1", "b2"])?;
    ensure_unbroken(&busy.finish())
}
