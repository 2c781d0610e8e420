//! Passive checks: heartbeats get replies on a path, but connections fail there.

use std::net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Topology, client_addresses, retry};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Load, ask, fetch_large};
use redirector::api::view::Path;
use socket2::SockRef;

use crate::harness::backends::{route_replies_through_n1, wait_for_entries, wait_for_state_on_all};
use crate::harness::clients::{Requests, open_busy};
use crate::harness::consensus::wait_until_redundant;
use crate::harness::views::paths;
use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, all_service_kinds, wait_at_most, wait_until};

/// New connections per second.
const PER_SECOND: u32 = 60;

/// Starts requests whose rate holds while many of them wait.
fn start_requests(cluster: &Cluster, targets: Vec<SocketAddr>, timeout: Duration) -> Result<Requests> {
    Requests::of(
        &cluster.lab,
        Load { threads: 256, timeout, ..Load::new(targets, PER_SECOND, Duration::from_secs(120)) },
    )
}

/// Drops the SYNs that a backend gets on these interfaces, so that only established connections work there.
fn drop_syns(cluster: &Cluster, backend: &str, interfaces: &str) -> Result<()> {
    cluster.lab.refuse(backend, &format!("iifname {interfaces:?} tcp dport {HTTP_PORT} tcp flags == syn drop"))
}

fn complaint(path: &Path) -> Option<&str> {
    path.health.as_ref()?.passive_check.as_ref()?.fault.as_deref()
}

/// Returns whether a path is ejected because its passive check fails.
fn is_ejected(path: &Path) -> bool {
    let why = path.health.as_ref().and_then(|health| health.reason.as_deref()).unwrap_or_default();
    !path.alive && why == "its passive check fails: clients retransmit their SYNs"
}

#[test]
fn path_with_failing_flows_is_reported_ejected_and_retried() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, between: true, ..Topology::for_test("passive") };
    let mut config = Config { heartbeat: Some("50ms x 3".into()), ..all_service_kinds(&topology, &["l2", "ipip"]) };
    config = config.with_fabrics(&topology);
    for pool in &mut config.pool {
        pool.health.panic_threshold = Some(100);
        // They would notice the firewall first.
        pool.health.l4_check = Some("off".into());
        pool.health.passive_check = pool.name.starts_with("l2").then(|| "warn".into());
    }
    let cluster = Cluster::up(&topology, config)?;
    cluster.lab.wait_for_paths()?;
    let web = cluster.config.targets(HTTP_PORT);
    let (warned, ejected): (Vec<_>, Vec<_>) =
        web.iter().copied().partition(|target| crate::harness::pool_of(&cluster.config, target.ip()).starts_with("l2"));
    let long = open_busy(&cluster, &web, 32)?;
    // With few flows, the check takes some seconds. Use a long timeout, so that retransmitted SYNs take the other path.
    let requests = start_requests(&cluster, ejected.clone(), WAIT_TIMEOUT)?;
    let warned_requests = start_requests(&cluster, warned, REPLY_TIMEOUT)?;
    wait_until("passive checks see flows without failures", || {
        let paths = paths(&cluster, "n1")?;
        let is_checked = |path: &&Path| path.rank == 1;
        Ok(paths.iter().filter(is_checked).all(|path| {
            let flows = path.health.as_ref().and_then(|health| health.passive_check.as_ref());
            flows.is_some_and(|flows| flows.flows > 20 && flows.fault.is_none())
        }))
    })?;

    for backend in cluster.lab.backends() {
        drop_syns(&cluster, &backend, "eth1")?;
    }
    // n1 comes last, so that `why` finds its paths still out. Their first trial begins after 10 s.
    for node in cluster.lab.nodes().into_iter().rev() {
        wait_until(&format!("{node} ejects paths of the ipip pools, and reports those of the l2 pools"), || {
            Ok(paths(&cluster, &node)?.iter().all(|path| match (path.rank, path.pool.starts_with("ipip")) {
                (1, true) => is_ejected(path),
                (1, false) => path.alive && complaint(path).is_some(),
                _ => path.alive,
            }))
        })?;
    }
    let source = SocketAddr::new(lab::testbed::client_addresses(ejected[0].ip())[0], 5000).to_string();
    let output = cluster.run_ok("n1", &["why", "tcp", &source, &ejected[0].to_string()])?;
    ensure!(
        output.contains("is out: its passive check fails") && output.contains("rank 2 is the first that is alive"),
        "{output}"
    );
    let report = requests.finish()?;
    ensure!(report.failed == 0, "retransmitted SYNs did not take the other path: {report:#?}");
    drop(warned_requests.finish()?);

    // An ejected path has no flows to check, so it is used again after a while.
    cluster.lab.heal()?;
    wait_until("the paths are used again", || Ok(paths(&cluster, "n1")?.iter().all(|path| path.alive)))?;

    // The last path of a backend is never ejected.
    drop_syns(&cluster, "b1", "eth*")?;
    let requests = start_requests(&cluster, ejected, REPLY_TIMEOUT)?;
    wait_until("all paths to b1 are reported, and one stays in use", || {
        let of_b1 =
            paths(&cluster, "n1")?.into_iter().filter(|path| path.backend == "b1" && path.pool.starts_with("ipip"));
        let of_b1: Vec<_> = of_b1.collect();
        for pool in of_b1.chunk_by(|a, b| a.pool == b.pool) {
            ensure!(pool.iter().any(|path| path.alive), "no path to b1 is left: {pool:#?}");
        }
        Ok(of_b1.iter().any(is_ejected) && of_b1.iter().any(|path| path.alive && complaint(path).is_some()))
    })?;
    drop(requests.finish()?);
    let long = long.finish();
    ensure!(long.broken == 0 && long.wrong == 0, "established connections broke: {long:#?}");
    Ok(())
}

mod long {
    use super::*;

    /// Starts stateful services with DSR and NAT, with UDP where replies pass the nodes.
    fn start_site() -> Result<Cluster> {
        let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("mute") };
        let mut config = all_service_kinds(&topology, &["l2", "nat"]);
        config
            .service
            .retain(|service| service.stateful && (service.protocol == "tcp" || service.pool.contains("nat")));
        config.pool.retain(|pool| config.service.iter().any(|service| service.pool == pool.name));
        config.vip.retain(|vip| config.service.iter().any(|service| service.vip == vip.address));

        let cluster = Cluster::up(&topology, config)?;
        route_replies_through_n1(&cluster)?;
        wait_until_redundant(&cluster)?;
        Ok(cluster)
    }

    /// Opens the ports of a server that never reads. Its kernel accepts connections and datagrams.
    fn frozen_server() -> Result<(TcpListener, UdpSocket)> {
        let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, HTTP_PORT))?;
        // With a full backlog, the L4 checks would notice it.
        SockRef::from(&listener).listen(4096)?;
        Ok((listener, UdpSocket::bind((Ipv6Addr::UNSPECIFIED, ECHO_PORT))?))
    }

    /// Waits until so many requests in a row succeed that one of two backends cannot be frozen and in use.
    fn wait_until_served(target: SocketAddr) -> Result<()> {
        let mut clients = client_addresses(target.ip()).into_iter().cycle();
        let patience = Duration::from_secs(1);
        wait_at_most(3 * WAIT_TIMEOUT, &format!("{target} serves all requests"), || {
            Ok((0..12).all(|_| match target.port() {
                HTTP_PORT => fetch_large(target, clients.next(), patience).is_ok(),
                _ => ask(target, clients.next(), b"query", patience).is_ok(),
            }))
        })
    }

    #[test]
    fn new_flows_avoid_a_frozen_server() -> Result<()> {
        let mut cluster = start_site()?;
        cluster.lab.stop_server("b1");
        let _frozen = retry(|| cluster.lab.host("b1")?.run(frozen_server)?)?;
        // The L4 checks may have found the ports closed in between. Clients that start while b1 is out would all be served.
        thread::sleep(Duration::from_secs(2));
        wait_for_state_on_all(&cluster, "b1", "alive")?;
        wait_for_entries(&cluster, &["b1", "b2"])?;

        let mut clients = Vec::new();
        for service in &cluster.config.service {
            let port = if service.protocol == "tcp" { HTTP_PORT } else { ECHO_PORT };
            let target = SocketAddr::new(service.vip.parse()?, port);
            for _ in 0..12 {
                clients.push(cluster.lab.client().run(|| thread::spawn(move || wait_until_served(target)))?);
            }
        }
        cluster.wait_for_output("n1", &["status"], "but clients get no response")?;
        clients.into_iter().try_for_each(|client| client.join().ok().context("a client panicked")?)
    }
}
