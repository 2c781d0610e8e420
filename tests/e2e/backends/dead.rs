//! What clients notice when a backend fails, with the default settings for its flows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Json, Topology};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Load, LongConnections, Stream, ask};
use lab::workload::Workload;

use crate::harness::agents::restart_all_agents;
use crate::harness::servers::{HealthEndpoint, connect_from, forget, refuse};
use crate::harness::{
    Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, add_backups, all_service_kinds, ensure_all_ok, targets, wait_until,
};

/// A flow counts as working if its last reply is younger than this.
const RECENT: Duration = Duration::from_millis(500);

/// What may pass until clients reach other backends. Two seconds on an idle machine, see `backends.md`.
const LIMIT: Duration = Duration::from_secs(8);

/// Starts two nodes and three backends on one segment. Services of all kinds, with default settings for flows.
fn start_cluster(name: &str) -> Result<(Cluster, Vec<HealthEndpoint>)> {
    start_cluster_with(name, |_| {})
}

/// As [`start_cluster`], after a change of the configuration.
fn start_cluster_with(name: &str, change: impl Fn(&mut Config)) -> Result<(Cluster, Vec<HealthEndpoint>)> {
    let topology = Topology { nodes: 2, backends: 3, ..Topology::for_test(name) };
    let mut config = all_service_kinds(&topology, &["l2"]);
    let probe = "kind = \"http\"\nport = 8080\ninterval = \"200ms\"\ntimeout = \"200ms\"\nfall = 2";
    config.pool.iter_mut().try_for_each(|pool| probe.parse().map(|probe| pool.probe = probe))?;
    change(&mut config);
    let cluster = Cluster::without_agents(&topology, config)?;
    let endpoints = cluster.lab.backends();
    let endpoints = endpoints.iter().map(|backend| HealthEndpoint::start(&cluster, backend)).collect::<Result<_>>()?;
    cluster.lab.start_agents()?;
    Ok((cluster, endpoints))
}

/// Starts UDP flows without a pause and TCP connections to all VIPs.
fn start_clients(cluster: &Cluster) -> Result<Workload> {
    let mut clients = Workload::new(&cluster.lab);
    clients.start_stream(&Stream::new(800, &targets(&cluster.config, ECHO_PORT), 48))?;
    clients.open_long(&targets(&cluster.config, HTTP_PORT), 48, Duration::from_millis(100), WAIT_TIMEOUT)?;
    wait_until("all UDP flows get replies", || Ok(has_recent_replies(&clients)))?;
    Ok(clients)
}

fn has_recent_replies(clients: &Workload) -> bool {
    // `reply_age` counts from the start of the stream, so wait first.
    clients.streaming_for() > 2 * RECENT && clients.reply_age() < RECENT
}

/// Sends queries from new ports to all VIPs until none has failed for a while. Returns the time of the last failure
/// since the fault, and the backends that responded after it.
fn query(cluster: &Cluster, fault: Instant) -> Result<(Duration, BTreeSet<String>)> {
    let vips = targets(&cluster.config, ECHO_PORT);
    let mut last_failure = fault;
    let mut answered = BTreeSet::new();
    cluster.lab.client().run(|| {
        while last_failure.elapsed() < Duration::from_secs(3) && fault.elapsed() < WAIT_TIMEOUT {
            for vip in &vips {
                match ask(*vip, None, b"query", Duration::from_secs(1)) {
                    Ok(backend) => drop(answered.insert(backend)),
                    Err(_) => (last_failure, answered) = (Instant::now(), BTreeSet::new()),
                }
            }
            thread::sleep(Duration::from_millis(10));
        }
    })?;
    Ok((last_failure - fault, answered))
}

/// Sends some queries from new ports to each VIP. Returns the backends that responded.
fn answering(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let vips = targets(&cluster.config, ECHO_PORT).repeat(20);
    cluster.lab.client().run(|| vips.iter().map(|vip| ask(*vip, None, b"query", REPLY_TIMEOUT)).collect())?
}

/// Checks that UDP clients reach other backends soon after b1's death. Returns the report of the connections.
fn leave_b1(cluster: &Cluster, clients: Workload, fault: Instant) -> Result<lab::traffic::LongReport> {
    let (queries, answered) = query(cluster, fault)?;
    println!("last lost query after {queries:.1?}");
    ensure!(queries < LIMIT, "queries were lost for {queries:.1?}");
    ensure!(!answered.contains("b1") && answered.len() == 2, "answered by {answered:?}");
    wait_until("UDP flows continue on other backends", || Ok(has_recent_replies(&clients)))?;
    let (flows, connections) = clients.finish()?;
    println!("longest pause of a UDP flow: {} ms", flows.gap_max_us / 1000);
    ensure!(flows.moved > 0, "no UDP flow has moved: {flows:#?}");
    ensure!(Duration::from_micros(flows.gap_max_us) < LIMIT, "a UDP flow paused for {} ms", flows.gap_max_us / 1000);
    Ok(connections)
}

#[test]
fn clients_leave_an_unreachable_backend_soon() -> Result<()> {
    let (cluster, _endpoints) = start_cluster("silent")?;
    let clients = start_clients(&cluster)?;
    let fault = cluster.lab.unplug("b1")?;
    let connections = leave_b1(&cluster, clients, fault)?;
    println!("longest wait of a connection: {} ms", connections.wait_max_us / 1000);
    ensure_resets(&connections)
}

/// Checks that the connections to b1 were reset, and no others.
fn ensure_resets(connections: &lab::traffic::LongReport) -> Result<()> {
    let on_b1 = connections.backends.get("b1").copied().context("no connection to b1")?;
    let resets = connections.errors.iter().filter(|error| error.contains("Connection reset by peer")).count() as u64;
    ensure!((connections.broken, resets, connections.wrong) == (on_b1, on_b1, 0), "{connections:#?}");
    Ok(())
}

/// The host of b1 is alive, but refuses everything, as after the end of its servers.
#[test]
fn clients_leave_a_refusing_backend_soon() -> Result<()> {
    let (cluster, _endpoints) = start_cluster("refusing")?;
    let clients = start_clients(&cluster)?;
    let fault = Instant::now();
    refuse(&cluster, "b1")?;
    let connections = leave_b1(&cluster, clients, fault)?;
    let on_b1 = connections.backends.get("b1").copied().context("no connection to b1")?;
    ensure!((connections.broken, connections.wrong) == (on_b1, 0), "{connections:#?}");
    Ok(())
}

/// A service is new, and its VIP still missing on b1. Other services of the pool have connections there.
#[test]
fn missing_vip_on_a_backend_breaks_no_connection_of_others() -> Result<()> {
    const VIP: &str = "10.77.100.99";
    let (cluster, _endpoints) = start_cluster("missing")?;
    for backend in ["b2", "b3"] {
        let output = cluster.lab.host(backend)?.command("ip").args(["address", "add", VIP, "dev", "lo"]).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let clients = start_clients(&cluster)?;
    cluster.run_ok("n1", &["add", "vip", VIP])?;
    let vip = format!("vip={VIP}");
    let ports = format!("ports={HTTP_PORT}");
    cluster.run_ok("n1", &["add", "service", "new", &vip, &ports, "protocol=tcp", "pool=l2-stateless-v4"])?;
    wait_until("b1 gets no new flows of that service", || {
        let backends: Vec<Json> = cluster.lab.ask("n1", &["get", "backends"])?;
        let is_b1 = |backend: &&Json| backend["pool"] == "l2-stateless-v4" && backend["name"] == "b1";
        Ok(backends.iter().find(is_b1).is_some_and(|backend| backend["health"]["state"] == "partial"))
    })?;
    // The clients send several times more.
    thread::sleep(2 * RECENT);
    let (_, connections) = clients.finish()?;
    ensure!((connections.broken, connections.wrong) == (0, 0), "{connections:#?}");
    ensure!(connections.backends.contains_key("b1"), "{connections:#?}");
    Ok(())
}

/// Less than half of the pool is healthy, but panic mode would only use backends that refuse.
#[test]
fn refusing_backends_are_not_used_while_another_accepts() -> Result<()> {
    let (cluster, _endpoints) = start_cluster("lastone")?;
    ["b1", "b2"].iter().try_for_each(|backend| refuse(&cluster, backend))?;
    wait_until("only b3 gets new flows", || Ok(answering(&cluster).is_ok_and(|names| names.len() == 1)))?;
    let load = Load::new(targets(&cluster.config, HTTP_PORT), 100, Duration::from_secs(3));
    ensure_all_ok(&cluster.lab.client().run(|| load.run())?)
}

#[test]
fn unhealthy_backend_keeps_its_flows() -> Result<()> {
    let (cluster, endpoints) = start_cluster("unwell")?;
    let clients = start_clients(&cluster)?;
    endpoints[0].is_unhealthy.store(true, Ordering::Relaxed);
    wait_until("b1 gets no new flows", || Ok(!answering(&cluster)?.contains("b1")))?;
    ensure!(has_recent_replies(&clients), "a UDP flow of a stateful service has lost its backend");
    let (flows, connections) = clients.finish()?;
    ensure!((connections.broken, connections.wrong) == (0, 0), "{connections:#?}");
    ensure!(connections.backends.contains_key("b1") && flows.lost == 0, "{flows:#?}");
    Ok(())
}

#[test]
fn connections_stay_on_their_backends_when_a_backup_pool_serves() -> Result<()> {
    let (cluster, endpoints) = start_cluster_with("sorry", |config| add_backups(config, "b3"))?;
    let web = targets(&cluster.config, HTTP_PORT);
    let open =
        || cluster.lab.client().run(|| LongConnections::open(&web, 24, Duration::from_millis(100), WAIT_TIMEOUT));
    let only = |names: &[&str]| {
        wait_until(&format!("only {names:?} get new flows"), || {
            Ok(answering(&cluster)? == names.iter().map(|name| (*name).to_owned()).collect())
        })
    };
    let set_unhealthy =
        |is_unhealthy| endpoints[..2].iter().for_each(|at| at.is_unhealthy.store(is_unhealthy, Ordering::Relaxed));
    only(&["b1", "b2"])?;
    let first = open()??;
    set_unhealthy(true);
    only(&["b3"])?;
    let on_backup = open()??;
    set_unhealthy(false);
    only(&["b1", "b2"])?;
    for connections in [&first, &on_backup] {
        let lines = connections.lines();
        wait_until("the connections go on", || Ok(connections.lines() > lines + 24 * 20))?;
    }
    for (connections, backends) in [(first, &["b1", "b2"][..]), (on_backup, &["b3"])] {
        let report = connections.finish();
        ensure!((report.broken, report.wrong) == (0, 0), "{report:#?}");
        ensure!(report.backends.keys().eq(backends), "{report:#?}");
    }
    Ok(())
}

#[test]
fn backup_pools_serve_while_agents_restart() -> Result<()> {
    let (cluster, endpoints) = start_cluster_with("restart", |config| add_backups(config, "b3"))?;
    endpoints[..2].iter().for_each(|at| at.is_unhealthy.store(true, Ordering::Relaxed));
    wait_until("only b3 gets new flows", || Ok(answering(&cluster)?.iter().eq(["b3"])))?;
    let load = Load::new(targets(&cluster.config, HTTP_PORT), 400, 10 * WAIT_TIMEOUT);
    let stop = AtomicBool::new(false);
    let requests = thread::scope(|scope| -> Result<_> {
        let requests = scope.spawn(|| cluster.lab.client().run(|| load.run_until(&stop, |_, _| ())));
        let restarted = (0..3).try_for_each(|_| restart_all_agents(&cluster));
        stop.store(true, Ordering::Relaxed);
        let requests = requests.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload));
        restarted.and(requests)
    })?;
    ensure_all_ok(&requests)?;
    ensure!(requests.backends.keys().eq(["b3"]), "{requests:#?}");
    // The services still follow the pools' health.
    endpoints[..2].iter().for_each(|at| at.is_unhealthy.store(false, Ordering::Relaxed));
    wait_until("b1 and b2 get the new flows", || Ok(answering(&cluster)?.iter().eq(["b1", "b2"])))
}

/// `load` takes the first step of a starting agent, and ends there.
#[test]
fn backend_stays_down_while_an_agent_starts() -> Result<()> {
    let (cluster, endpoints) = start_cluster("staysdown")?;
    let states = || -> Result<BTreeMap<u16, u32>> {
        Ok(cluster.maps("n1")?.registry()?.backends.iter().map(|(id, backend)| (*id, backend.state)).collect())
    };
    endpoints[0].is_unhealthy.store(true, Ordering::Relaxed);
    wait_until("b1 is down in all pools", || {
        Ok(states()?.values().filter(|state| **state != 0).count() >= cluster.config.pool.len())
    })?;
    cluster.lab.process("n1-agent")?.kill()?;
    let before = states()?;
    cluster.run_ok("n1", &["load"])?;
    let after = states()?;
    ensure!(after == before, "the states of backends were {before:?}, and are {after:?}");
    Ok(())
}

/// Its pools use no tunnels, so their packets do not need the decapsulator. But it responds to the heartbeats.
#[test]
fn backend_without_decapsulator_keeps_its_connections() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 3, between: true, ..Topology::for_test("nodecap") };
    let config = Config { heartbeat: Some("fast".into()), ..all_service_kinds(&topology, &["l2"]) };
    let cluster = Cluster::up(&topology, config.with_fabrics(&topology))?;
    let clients = start_clients(&cluster)?;
    cluster.lab.process("b1-decap")?.stop()?;
    wait_until("b1 gets no new flows", || Ok(!answering(&cluster)?.contains("b1")))?;
    let lines = clients.lines();
    wait_until("the connections go on", || Ok(clients.lines() > lines + 48 * 20))?;
    let (_, connections) = clients.finish()?;
    ensure!((connections.broken, connections.wrong) == (0, 0), "{connections:#?}");
    ensure!(connections.backends.contains_key("b1"), "{connections:#?}");
    Ok(())
}

/// The probes go to the backends' own addresses, so they bypass the tunnel.
#[test]
fn clients_leave_a_backend_behind_a_broken_tunnel() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 3, between: true, ..Topology::for_test("tunnel") };
    let mut config = Config { heartbeat: Some("fast".into()), ..all_service_kinds(&topology, &["ipip"]) };
    for pool in &mut config.pool {
        pool.health.l4_check = Some("off".into());
        pool.probe = format!("kind = \"tcp\"\nport = {HTTP_PORT}").parse()?;
    }
    let cluster = Cluster::up(&topology, config.with_fabrics(&topology))?;
    let clients = start_clients(&cluster)?;
    let fault = Instant::now();
    cluster.lab.process("b1-decap")?.stop()?;
    ensure_resets(&leave_b1(&cluster, clients, fault)?)
}

/// A NAT gateway or a proxy uses its ports again. Their flows before were on b1.
#[test]
fn used_ports_reach_other_backends() -> Result<()> {
    const PORTS: std::ops::Range<u16> = 2_000..2_030;
    let (cluster, _endpoints) = start_cluster("ports")?;
    let vips = targets(&cluster.config, HTTP_PORT);
    let connect = |vip: SocketAddr| PORTS.map(move |port| connect_from(port, vip, REPLY_TIMEOUT));
    let open = || vips.iter().copied().flat_map(connect).collect::<Result<Vec<_>>>();
    let connections = cluster.lab.client().run(open)??;
    cluster.lab.unplug("b1")?;
    query(&cluster, Instant::now())?;
    connections.iter().try_for_each(forget)?;
    drop(connections);
    let started = Instant::now();
    cluster.lab.client().run(open)??;
    println!("all ports connected again in {:.1?}", started.elapsed());
    Ok(())
}
