//! A connection stays on its healthy backend, however idle it is and whatever changes.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Cut, Topology, VIPS4, VIPS6, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT};
use redirector_ebpf::reason::Reason;

use crate::harness::agents::restart_all_agents;
use crate::harness::clients::{open_busy, start_calls};
use crate::harness::consensus::wait_until_redundant;
use crate::harness::traffic::{Idle, ensure_unbroken};
use crate::harness::{Cluster, add_backups, all_service_kinds, wait_until};

/// Starts three nodes with services of all kinds. Also returns the web services.
fn start(name: &str, change: impl Fn(&mut Config)) -> Result<(Cluster, Vec<SocketAddr>)> {
    let topology = Topology::for_test(name);
    let mut config = all_service_kinds(&topology, &["l2"]);
    change(&mut config);
    let web = config.targets(HTTP_PORT);
    let cluster = Cluster::up(&topology, config)?;
    wait_until_redundant(&cluster)?;
    Ok((cluster, web))
}

fn kill_n3(cluster: &Cluster) -> Result<()> {
    wait_until_redundant(cluster)?;
    [VIPS4, VIPS6].iter().try_for_each(|vips| cluster.lab.steer(vips, &["n1", "n2"]))?;
    cluster.lab.kill("n3").map(drop)
}

/// Each slot has four owners, so the fifth node needs extra replicas.
#[test]
fn isolated_node_of_five_knows_the_connections_of_changed_services() -> Result<()> {
    let topology = Topology { nodes: 5, ..Topology::for_test("spare") };
    let mut config = all_service_kinds(&topology, &["l2"]);
    let whole = config.clone();
    config.pool.iter_mut().for_each(|pool| pool.backend.truncate(2));
    let web = config.targets(HTTP_PORT);
    let mut cluster = Cluster::up(&topology, config)?;
    wait_until_redundant(&cluster)?;
    let mut before = Idle::open(&cluster, &web, 200)?;
    cluster.config = whole;
    cluster.apply()?;
    let mut after = Idle::open(&cluster, &web, 400)?;
    wait_until_redundant(&cluster)?;
    cluster.lab.partition(&["n5"], &["n1", "n2", "n3", "n4"], Cut::BothWays)?;
    [VIPS4, VIPS6].iter().try_for_each(|vips| cluster.lab.steer(vips, &["n5"]))?;
    before.ensure_on(&["b1", "b2"])?;
    after.ensure_on(&["b1", "b2", "b3"])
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

/// Puts b3 into pools of its own.
fn with_other_pools(config: &mut Config) {
    add_backups(config, "b3");
    config.pool.iter_mut().for_each(|pool| pool.backup = None);
}

fn move_services(cluster: &Cluster, suffix: &str) -> Result<()> {
    let mut config = cluster.config.clone();
    for service in &mut config.service {
        service.pool += suffix;
        cluster.run_ok("n1", &["set", "service", &service.name, &format!("pool={}", service.pool)])?;
    }
    // The lab compares these files with the cluster when it starts agents.
    cluster.lab.configure(&config)
}

#[test]
fn connections_stay_when_their_service_gets_another_pool() -> Result<()> {
    let (cluster, web) = start("newpool", with_other_pools)?;
    let calls = start_calls(&cluster, &cluster.config.targets(ECHO_PORT))?;
    let mut first = Idle::open(&cluster, &web, 100)?;
    let mut unseen = Idle::open(&cluster, &web, 100)?;
    move_services(&cluster, "-backup")?;
    let mut second = Idle::open(&cluster, &web, 100)?;
    first.ensure_on(&["b1", "b2"])?;
    restart_all_agents(&cluster)?;
    // A node without maps learns from the cluster where the connections are.
    kill_n3(&cluster)?;
    cluster.lab.heal()?;
    cluster.lab.wait_until_healthy()?;
    [VIPS4, VIPS6].iter().try_for_each(|vips| cluster.lab.steer(vips, &["n3"]))?;
    unseen.ensure_on(&["b1", "b2"])?;
    move_services(&cluster, "")?;
    second.ensure_on(&["b3"])?;
    let calls = calls.finish()?;
    ensure!(calls.moved == 0, "{calls:#?}");
    Ok(())
}

#[test]
fn thousands_of_connections_to_a_dead_host_are_reset_at_once() -> Result<()> {
    let (cluster, web) = start("thousands", |config| {
        config.pool.iter_mut().for_each(|pool| pool.backend[0].weight = 100);
    })?;
    let mut idle = Idle::open(&cluster, &web, 3_100)?;
    idle.ensure_on(&["b1", "b2", "b3"])?;
    idle.0.retain(|one| one.backend == "b1");
    cluster.lab.partition(&["b1"], &["c1", "n1", "n2", "n3"], Cut::BothWays)?;
    let mut first = Idle(idle.0.split_off(idle.0.len() - 20));
    ensure!(first.speak()?.len() == 20, "a dead host answers");
    let started = Instant::now();
    let resets = idle.speak()?.iter().filter(|error| error.contains("Connection reset by peer")).count();
    println!("{resets} resets in {:.1?}", started.elapsed());
    ensure!(resets == idle.0.len(), "{resets} of {} connections were reset", idle.0.len());
    for node in cluster.lab.nodes() {
        let sent = cluster.count(&node, Reason::TcpResetSent)? + cluster.count(&node, Reason::ReplyViaKernel)?;
        ensure!(cluster.count(&node, Reason::FlowReset)? == sent, "{node} counts resets that it has not sent");
    }
    Ok(())
}
