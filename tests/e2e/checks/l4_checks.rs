//! L4 checks: a pool with nothing but names and addresses is watched.

use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Backend, BackendPath, Config, Topology};
use lab::traffic::HTTP_PORT;
use redirector::api::view;

use crate::harness::agents::restart_all_agents;
use crate::harness::backends::backends;
use crate::harness::traffic::Idle;
use crate::harness::views::paths;
use crate::harness::{Cluster, all_service_kinds, ensure_for, wait_until};

/// Waits until b1 is down in exactly these pools, for this reason, and all other backends are alive.
fn wait_for_b1(cluster: &Cluster, what: &str, is_down: impl Fn(&str) -> bool, why: &str) -> Result<()> {
    let began = Instant::now();
    wait_until(what, || {
        let is_expected = |backend: &view::Backend| {
            let Some(health) = &backend.health else { return false };
            if backend.name == "b1" && is_down(&backend.pool) {
                let reason = health.reason.as_deref().unwrap_or_default();
                let state = if why == "no response" { "down" } else { "not-ready" };
                health.state.to_string() == state && backend.entries == 0 && reason.contains(why)
            } else {
                health.state.to_string() == "alive" && backend.entries > 0
            }
        };
        Ok(backends(cluster, "n1")?.iter().all(is_expected))
    })?;
    println!("{what}: after {:?}", began.elapsed());
    Ok(())
}

/// Sends requests to all TCP services. `by_b1`: whether b1 must serve the pool.
fn ensure_served(cluster: &Cluster, by_b1: impl Fn(&str) -> bool) -> Result<()> {
    for service in cluster.config.service.iter().filter(|service| service.protocol == "tcp") {
        let expected = if by_b1(&service.pool) { &["b1", "b2"][..] } else { &["b2"] };
        let mut connections = Idle::open(cluster, &[SocketAddr::new(service.vip.parse()?, HTTP_PORT)], 30)?;
        connections.ensure_on(expected).with_context(|| service.pool.clone())?;
    }
    Ok(())
}

/// One pool of each IP version has a UDP service, the others a TCP service. A host sends only one ICMP error per second to
/// each address, so more closed UDP ports would not all be seen.
fn configuration(topology: &Topology) -> Config {
    let mut config = all_service_kinds(topology, &["l2", "ipip", "gue"]);
    config.service.retain(|service| (service.protocol == "udp") == service.pool.starts_with("l2-stateful"));
    config
}

#[test]
fn pool_without_settings_is_watched() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("watched") };
    let mut cluster = Cluster::up(&topology, configuration(&topology))?;
    wait_for_b1(&cluster, "all backends are alive", |_| false, "")?;
    ensure_served(&cluster, |_| true)?;

    // A backend that forwards packets must not get another one's response.
    let b1 = cluster.lab.host("b1")?;
    let vip = &cluster.config.service[0].vip;
    let pool = cluster.config.service[0].pool.clone();
    ensure!(b1.command("sysctl").args(["-qw", "net.ipv4.ip_forward=1"]).status()?.success(), "sysctl fails");
    b1.ip(&[format!("address del {vip}/32 dev lo"), format!("route replace {vip}/32 via 10.77.1.1")])?;
    wait_for_b1(&cluster, "b1 lacks the VIP", |down| down == pool, &format!("tcp {vip}:80: no response"))?;
    ensure_served(&cluster, |served| served != pool)?;
    b1.ip(&[format!("route del {vip}/32 via 10.77.1.1"), format!("address add {vip}/32 dev lo")])?;
    wait_for_b1(&cluster, "b1 has the VIP again", |_| false, "")?;

    cluster.lab.stop_server("b1");
    wait_for_b1(&cluster, "the server of b1 is dead", |_| true, "")?;
    let reasons: Vec<String> =
        backends(&cluster, "n1")?.into_iter().filter_map(|backend| backend.health?.reason).collect();
    let count = |why: &str| reasons.iter().filter(|reason| reason.ends_with(why)).count();
    ensure!((count("connection refused"), count("port unreachable")) == (10, 2), "{reasons:#?}");
    ensure_served(&cluster, |_| false)?;
    cluster.lab.serve()?;
    wait_for_b1(&cluster, "the server of b1 is back", |_| false, "")?;

    cluster.lab.unplug("b1")?;
    wait_for_b1(&cluster, "b1 is dead", |_| true, "no response")?;
    ensure_served(&cluster, |_| false)?;
    cluster.lab.heal()?;
    wait_for_b1(&cluster, "b1 is back", |_| false, "")?;
    checks_come_from_the_present_address_of_the_node(&cluster)
}

fn checks_come_from_the_present_address_of_the_node(cluster: &Cluster) -> Result<()> {
    cluster.lab.host("n1")?.ip(&["addr del 10.77.1.1/16 dev eth0", "addr add 10.77.9.1/16 dev eth0"])?;
    // Longer than it takes to notice a dead backend.
    thread::sleep(Duration::from_secs(5));
    // Tunnels need the node's address at their other end.
    wait_until("all backends without a tunnel are alive", || {
        let mut direct = backends(cluster, "n1")?.into_iter().filter(|backend| backend.pool.starts_with("l2"));
        Ok(direct.all(|backend| backend.health.is_some_and(|health| health.state.to_string() == "alive")))
    })
}

#[test]
fn firewalled_udp_servers_are_watched_by_arp_and_nd() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("walled") };
    let mut config = all_service_kinds(&topology, &["l2", "ipip"]);
    config.service.retain(|service| service.protocol == "udp");
    let is_unwatched = |pool: &str| pool.starts_with("l2-stateless");
    for pool in config.pool.iter_mut().filter(|pool| is_unwatched(&pool.name)) {
        pool.health.l4_check = Some("off".into());
    }
    let cluster = Cluster::without_agents(&topology, config)?;
    cluster.lab.backends().iter().try_for_each(|backend| cluster.lab.refuse(backend, "meta l4proto tcp drop"))?;
    cluster.lab.start_agents()?;
    let wait_for = |what: &str, b1: &str| {
        wait_until(what, || {
            Ok(backends(&cluster, "n1")?.iter().all(|backend| {
                let expected = match backend.name.as_str() {
                    _ if is_unwatched(&backend.pool) => "unwatched",
                    "b1" => b1,
                    _ => "alive",
                };
                backend.health.as_ref().is_some_and(|health| health.state.to_string() == expected)
            }))
        })
    };
    wait_for("next hops answer", "alive")?;
    cluster.lab.unplug("b1")?;
    wait_for("the next hop b1 is unreachable", "down")?;
    let reasons: Vec<String> =
        backends(&cluster, "n1")?.into_iter().filter_map(|backend| backend.health?.reason).collect();
    ensure!(reasons.iter().any(|why| why.ends_with("its host does not answer ARP or ND")), "{reasons:#?}");

    restart_all_agents(&cluster)?;
    // Time for the first checks, and for the leader to take a backend back.
    thread::sleep(Duration::from_secs(5));
    wait_for("b1 is still down after a restart", "down")?;
    cluster.lab.plug("b1")?;
    wait_for("it answers again", "alive")
}

mod long {
    use super::*;

    /// Its kernel takes two SYNs from the same port for one connection.
    #[test]
    fn many_paths_to_one_host_are_alive() -> Result<()> {
        const PATHS: u8 = 60;
        let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("samehost") };
        let mut config = Config::standard(&topology);
        let addresses =
            |number: u8| [IpAddr::from([10, 77, 9, number]), [0xfd77, 0, 0, 0, 0, 0, 9, number.into()].into()];
        for pool in &mut config.pool {
            let Some(b1) = pool.backend.pop() else { continue };
            let family = usize::from(b1.address.is_ipv6());
            pool.backend.extend((1..=PATHS).map(|number| {
                let address = addresses(number)[family];
                let path = b1.path.iter().map(|path| BackendPath { next_hop: address, ..path.clone() }).collect();
                Backend { name: format!("b{number}"), address, path, ..b1.clone() }
            }));
        }
        let cluster = Cluster::without_agents(&topology, config)?;
        let lines = (1..=PATHS).flat_map(addresses).map(|address| match address {
            IpAddr::V4(_) => format!("address add {address}/32 dev eth0"),
            IpAddr::V6(_) => format!("address add {address}/128 dev eth0 nodad"),
        });
        cluster.lab.host("b1")?.ip(&lines.collect::<Vec<_>>())?;
        cluster.lab.start_agents()?;
        wait_for_b1(&cluster, "all backends are alive", |_| false, "")?;
        ensure_for(Duration::from_secs(2), || {
            let paths = paths(&cluster, "n1")?;
            ensure!(paths.iter().all(|path| path.alive), "{paths:#?}");
            Ok(())
        })
    }
}
