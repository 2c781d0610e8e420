//! What is known to be dead gets no new flows, and what is healthy is not taken out. Checks have their defaults.

use std::net::Ipv4Addr;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::testbed::{Config, Lab, Pool, Service, Topology, Vip};
use lab::traffic::HTTP_PORT;
use serde_json::Value;

use crate::harness::backends::{answering, wait_for_backends};
use crate::harness::consensus::wait_until_redundant;
use crate::harness::{Cluster, all_service_kinds, wait_until};

#[test]
fn nodes_without_a_quorum_follow_their_own_checks() -> Result<()> {
    let topology = Topology { nodes: 2, ..Topology::for_test("nocommit") }.with_fast_planner();
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.pool.iter_mut().for_each(|pool| pool.udp_migration_time = Some("1s".into()));
    let cluster = Cluster::without_agents(&topology, config)?;
    cluster.lab.give_disk("n2")?;
    cluster.lab.start_agents()?;

    // Both nodes hear each other, but they can commit nothing.
    for break_disk in [Lab::freeze, Lab::fill] {
        wait_until_redundant(&cluster)?;
        break_disk(&cluster.lab, "n2")?;
        cluster.lab.unplug("b1")?;
        wait_for_backends(&cluster, &["b2", "b3"])?;
        cluster.lab.heal()?;
        wait_for_backends(&cluster, &["b1", "b2", "b3"])?;
    }
    Ok(())
}

#[test]
fn hundreds_of_pools_of_the_same_hosts_cause_no_suspicion() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 14, ..Topology::for_test("manypools") };
    let mut config = Config::default();
    let web = Config::standard(&topology).service.remove(0);
    for number in 1..=700 {
        let name = format!("s{number}");
        let vip = Ipv4Addr::from(0xc612_0000 + number);
        config.vip.push(Vip::new(vip.into()));
        config.pool.push(Pool::of_all(&topology, &name, "l2", false));
        config.service.push(Service { name: name.clone(), vip: vip.to_string(), pool: name, ..web.clone() });
    }
    let mut lab = Lab::up(&topology)?;
    lab.serve()?;
    lab.configure(&config)?;
    let cluster = Cluster { lab, config };
    cluster.edit_file("n1", "[map_sizes]", "[map_sizes]\nbackends = 16384")?;
    cluster.lab.start_agents()?;
    cluster.lab.steer("198.18.0.0/16", &["n1"])?;
    // Several checks of each service.
    thread::sleep(Duration::from_secs(12));
    let mut paths: Vec<Value> = Vec::new();
    // The command shows no states if the agent responds late.
    wait_until("all paths have a result", || {
        paths = cluster.lab.paths("n1")?;
        Ok(paths.iter().all(|path| !path["health"].is_null() && path["health"]["state"] != "unchecked"))
    })?;
    let is_well = |path: &&Value| path["health"]["state"] == "alive" && path["health"]["failures"] == 0;
    let well = paths.iter().filter(is_well).count();
    ensure!(well == 700 * 14, "only {well} paths are alive and have never failed");
    let died = cluster.lab.unplug("b1")?;
    let targets: Vec<_> = cluster.config.targets(HTTP_PORT).into_iter().step_by(7).collect();
    wait_until("all pools have left b1", || Ok(answering(&cluster, &targets).is_ok()))?;
    println!("700 pools have left a dead host after {:.1?}", died.elapsed());
    Ok(())
}
