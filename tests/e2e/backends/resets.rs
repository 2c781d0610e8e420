//! The sessions of a former primary, or of a dead host, are reset at both ends, also through stateful firewalls.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lab::testbed::{Config, Lab, Pool, Topology};
use lab::traffic::{HTTP_PORT, KeptConnection};
use xtask::step;

use crate::harness::backends::{route_replies_through_n1, wait_for_entries, wait_until_checked};
use crate::harness::consensus::wait_until_redundant;
use crate::harness::traffic::Idle;
use crate::harness::{Cluster, REPLY_TIMEOUT, all_service_kinds, wait_until};

/// Returns the open connections of a host, one in each line.
fn sessions(lab: &Lab, host: &str) -> Result<String> {
    step::read(lab.host(host)?.command("ss").args(["-Htn", "state", "established"]))
}

fn wait_until_reset(lab: &Lab, host: &str) -> Result<()> {
    let waited = wait_until(&format!("{host} has no session left"), || Ok(sessions(lab, host)?.is_empty()));
    waited.context(sessions(lab, host)?)
}

/// Starts a site with these modes. Its stateful services have default settings, and the others `on_down = "reset"`.
fn start_site(name: &str, modes: &[&str]) -> Result<Cluster> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test(name) };
    let mut config = all_service_kinds(&topology, modes);
    config.service.retain(|service| service.protocol == "tcp");
    config.service.iter_mut().for_each(|service| service.stateful |= service.pool.starts_with("snat"));
    for pool in config.pool.iter_mut().filter(|pool| pool.name.contains("stateless")) {
        pool.health.on_down = Some("reset".into());
    }
    // In mode `nat`, one port of a backend can belong to only one service.
    config.pool.retain(|pool| !["nat-stateless-v6", "nat-stateful-v4"].contains(&&*pool.name));
    config.service.retain(|service| config.pool.iter().any(|pool| pool.name == service.pool));
    config.vip.retain(|vip| config.service.iter().any(|service| service.vip == vip.address));

    let cluster = Cluster::up(&topology, config)?;
    route_replies_through_n1(&cluster)?;
    wait_until_redundant(&cluster)?;
    Ok(cluster)
}

#[test]
fn idle_connections_of_dead_hosts_are_reset_with_dsr_and_nat() -> Result<()> {
    ensure_dead_hosts_are_reset(&start_site("resets", &["l2", "ipip", "gue", "nat"])?)
}

fn ensure_dead_hosts_are_reset(cluster: &Cluster) -> Result<()> {
    let lab = &cluster.lab;
    wait_until_checked(cluster)?;
    let targets = cluster.config.targets(HTTP_PORT);
    let _idle = Idle::open(cluster, &targets, 100)?;

    lab.unplug("b1")?;
    wait_until("only the sessions of b2 are left", || {
        Ok(sessions(lab, "c1")?.lines().count() == sessions(lab, "b2")?.lines().count())
    })?;
    // The pools fail open after this, and the nodes reach no host at all.
    lab.unplug("b2")?;
    wait_until_reset(lab, "c1")?;

    lab.heal()?;
    wait_until_reset(lab, "b1")?;
    wait_until_reset(lab, "b2")
}

mod long {
    use super::*;

    /// Longer than the first resets take, and than a client's firewall remembers a closed connection.
    const OUTAGE: Duration = Duration::from_secs(12);
    /// Longer than a scan of the flow tables takes.
    const SCAN_TIME: Duration = Duration::from_secs(6);
    /// Modes and names of the pools: that of the stateless services, and that of the stateful ones.
    const MODES: [&str; 2] = ["l2", "ipip"];

    fn open_sessions(cluster: &Cluster, backend: &str) -> Result<Vec<KeptConnection>> {
        let targets = cluster.config.targets(HTTP_PORT);
        let open = |number| {
            let mut session = KeptConnection::open(&targets, number, REPLY_TIMEOUT)?;
            session.send().and_then(|()| session.receive(REPLY_TIMEOUT))?;
            anyhow::Ok(session)
        };
        // The nodes apply a switch at different times, and each of them owns some of the sessions.
        wait_for_entries(cluster, &[backend])?;
        let client = cluster.lab.client();
        wait_until(&format!("{backend} is active"), || client.run(|| open(0).is_ok_and(|one| one.backend == backend)))?;
        client.run(|| (0..8).map(open).collect())?
    }

    #[test]
    fn both_ends_are_reset_behind_firewalls_also_after_an_outage() -> Result<()> {
        let topology = Topology::for_test("sessions");
        let mut config = Config::standard(&topology);
        config.pool = MODES.map(|mode| Pool { one_active: true, ..Pool::of_all(&topology, mode, mode, false) }).into();
        config.service.iter_mut().for_each(|service| service.pool = MODES[usize::from(service.stateful)].into());
        let cluster = Cluster::up(&topology, config)?;
        let lab = &cluster.lab;
        wait_until_redundant(&cluster)?;
        lab.refuse("c1", "meta l4proto tcp ct state invalid,new drop")?;
        lab.backends().iter().try_for_each(|backend| lab.refuse(backend, "meta l4proto tcp ct state invalid drop"))?;

        let _idle = open_sessions(&cluster, "b1")?;
        for pool in MODES {
            cluster.run_ok("n1", &["drain", &format!("{pool}/b1"), "--wait", "0s"])?;
        }
        wait_until_reset(lab, "c1")?;
        wait_until_reset(lab, "b1")?;

        let sessions = open_sessions(&cluster, "b2")?;
        lab.unplug("b2")?;
        // A send fails if its connection has been reset already.
        sessions.iter().take(4).for_each(|session| drop(session.send()));
        wait_until_reset(lab, "c1")?;
        thread::sleep(OUTAGE);
        lab.plug("b2")?;
        wait_until_reset(lab, "b2")
    }

    #[test]
    fn idle_connections_of_dead_hosts_are_reset_with_source_nat() -> Result<()> {
        let mut cluster = start_site("snatrst", &["snat"])?;
        backend_that_was_out_keeps_its_new_connections(&mut cluster)?;
        ensure_dead_hosts_are_reset(&cluster)
    }

    /// A scan of the flow tables that has begun while the backend was out must not end them.
    fn backend_that_was_out_keeps_its_new_connections(cluster: &mut Cluster) -> Result<()> {
        cluster.set_state("b1", "out");
        cluster.apply_by_force()?;
        thread::sleep(SCAN_TIME);
        cluster.set_state("b1", "active");
        cluster.apply()?;
        wait_for_entries(cluster, &["b1", "b2"])?;
        let mut idle = Idle::open(cluster, &cluster.config.targets(HTTP_PORT), 100)?;
        thread::sleep(SCAN_TIME);
        idle.ensure_on(&["b1", "b2"])
    }
}
