//! BIRD announces the VIPs' routes: a router with ECMP must send flows only to nodes that are ready.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use redirector::vip::advertise::route::TABLE;
use xtask::lab::{Config, Fabric, Role, Topology, VIPS4, VIPS6, vip4, vip6};
use xtask::traffic::{HTTP_PORT, Load};

use crate::harness::bird::{ROUTER, node_bird_config, router_bird_config, routes, start_bird, wait_for_next_hops};
use crate::harness::vips::configure;
use crate::harness::{Cluster, WAIT_TIMEOUT, ensure_all_ok, targets, wait_until};

#[test]
fn router_sends_only_to_nodes_that_announce_routes() -> Result<()> {
    let topology = Topology { fabric: Fabric::Routed, ..Topology::for_test("announced") };
    let mut config = Config::standard(&topology);
    config.vip.retain(|vip| [vip4(1).to_string(), vip6(1).to_string()].contains(&vip.address));
    config.service.retain(|service| config.vip.iter().any(|vip| vip.address == service.vip));
    config.more = "[health]\ndwell = \"500ms\"\n[shedding]\ncount_softirq = false\n".into();
    let cluster = Cluster::without_agents(&topology, config)?;
    cluster.lab.give_disk("n2")?;
    configure(&cluster, "route", &[])?;
    // From here on, the router learns VIPs' routes only by BGP.
    cluster.lab.host("r1")?.ip(&[VIPS4, VIPS6].map(|vips| format!("route del {vips}")))?;
    cluster.lab.start_agents()?;
    start_birds(&cluster)?;
    wait_for_next_hops(&cluster, &[1, 2, 3])?;

    let client = cluster.lab.client();
    let load = Load::new(targets(&cluster.config, HTTP_PORT), 200, Duration::from_secs(4));
    let load = thread::scope(|scope| -> Result<_> {
        let running = scope.spawn(|| client.run(|| load.run()));
        cluster.run_ok("n1", &["drain", "n2"])?;
        wait_for_next_hops(&cluster, &[1, 3])?;
        running.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))
    })?;
    ensure_all_ok(&load)?;
    ensure!(
        announced(&cluster, "n2")?.is_empty() && announced(&cluster, "n1")?.len() == 2,
        "{:?}",
        announced(&cluster, "n2")?
    );

    cluster.lab.process("n3-agent")?.stop()?;
    wait_for_next_hops(&cluster, &[1])?;
    // A killed agent leaves its routes, since the data plane keeps forwarding.
    cluster.lab.process("n1-agent")?.kill()?;
    ensure!(
        announced(&cluster, "n1")?.len() == 2,
        "the killed agent's routes are gone: {:?}",
        announced(&cluster, "n1")?
    );

    for node in ["n1", "n3"] {
        cluster.lab.start_agent(node)?;
    }
    cluster.run_ok("n3", &["undrain", "n2"])?;
    wait_for_next_hops(&cluster, &[1, 2, 3])?;
    unhealthy_node_withdraws_its_routes(&cluster)
}

/// The disk of node 2 is full. It withdraws its routes while it can still serve, and announces them again afterwards.
fn unhealthy_node_withdraws_its_routes(cluster: &Cluster) -> Result<()> {
    let client = cluster.lab.client();
    let (load, stop) = (Load::new(targets(&cluster.config, HTTP_PORT), 100, 2 * WAIT_TIMEOUT), AtomicBool::new(false));
    let load = thread::scope(|scope| -> Result<_> {
        let running = scope.spawn(|| client.run(|| load.run_until(&stop, |_, _| ())));
        let withdrawn = wait_until("node 2 has withdrawn its routes", || {
            // Fill the space that became free again.
            cluster.lab.fill("n2")?;
            Ok(announced(cluster, "n2")?.is_empty())
        });
        let result = withdrawn.and_then(|()| wait_for_next_hops(cluster, &[1, 3]));
        stop.store(true, Ordering::Relaxed);
        let load = running.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload));
        result.and(load)
    })?;
    ensure_all_ok(&load)?;
    let health = cluster.run_ok("n2", &["get", "health"])?;
    ensure!(health.contains("storage fails"), "{health}");
    cluster.lab.empty("n2")?;
    wait_for_next_hops(cluster, &[1, 2, 3])
}

/// A node without data plane must not announce routes.
#[test]
fn node_without_data_plane_withdraws_its_routes() -> Result<()> {
    let topology = Topology { fabric: Fabric::Routed, nodes: 1, backends: 1, ..Topology::for_test("withdrawn") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    configure(&cluster, "route", &[])?;
    cluster.lab.start_agent("n1")?;
    wait_until("the routes are announced", || Ok(announced(&cluster, "n1")?.len() == 4))?;
    fs::remove_file(redirector::dataplane::program::load::directory(&cluster.pins("n1")?).join("link-eth0"))?;
    wait_until("the routes are withdrawn", || Ok(announced(&cluster, "n1")?.is_empty()))
}

/// Returns the VIPs whose routes a node announces, from the agent's routing table.
fn announced(cluster: &Cluster, node: &str) -> Result<BTreeSet<String>> {
    let all = routes(&cluster.lab.host(node)?, &["show", "table", &TABLE.to_string()])?;
    Ok(all.iter().filter_map(|route| route["dst"].as_str().map(str::to_owned)).collect())
}

/// Starts BIRD on every node and on the router, with BGP between them.
fn start_birds(cluster: &Cluster) -> Result<()> {
    let nodes: Vec<Role> = (1..=cluster.lab.topology().nodes).map(Role::Node).collect();
    for node in &nodes {
        start_bird(cluster, *node, &node_bird_config(*node))?;
    }
    start_bird(cluster, ROUTER, &router_bird_config(&nodes))
}
