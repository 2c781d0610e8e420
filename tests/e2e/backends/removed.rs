//! Backends that were removed from the configuration, and still have flows.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::Topology;
use lab::traffic::{ECHO_PORT, HTTP_PORT, LongConnections, Stream};
use redirector::api::view::Backend;

use crate::harness::traffic::Idle;
use crate::harness::{Cluster, WAIT_TIMEOUT, all_service_kinds, targets, wait_until};

/// What may pass until flows have left a dead backend. Two seconds on an idle machine, see `backends.md`.
const LIMIT: Duration = Duration::from_secs(8);

/// So many that n1 tracks one on b1 in each of the four pools, whichever ports the client draws.
const CONNECTIONS: usize = 200;

/// Returns the entries of b1 in all pools.
fn entries_of_b1(cluster: &Cluster, node: &str) -> Result<Vec<Backend>> {
    let backends: Vec<Backend> = cluster.lab.ask(node, &["get", "backends"])?;
    Ok(backends.into_iter().filter(|backend| backend.name == "b1").collect())
}

/// A SIP trunk never pauses, and a connection may last for days. Both stay on a removed backend, and leave it when its
/// host dies.
#[test]
fn flows_leave_a_removed_backend_when_it_dies() -> Result<()> {
    let topology = Topology { nodes: 3, backends: 3, ..Topology::for_test("removed") };
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.flow_timeouts = ["udp_stream", "tcp_close"].map(|name| (name.to_owned(), "6s".to_owned())).into();
    config.pool.iter_mut().for_each(|pool| pool.min_migration_time = Some("10s".into()));
    let mut cluster = Cluster::up(&topology, config)?;
    let udp = targets(&cluster.config, ECHO_PORT);
    let tcp = targets(&cluster.config, HTTP_PORT);
    let (flows, connections) = cluster.lab.client().run(|| -> Result<_> {
        let flows = Stream::new(200, &udp, 24).start()?;
        Ok((flows, LongConnections::open(&tcp, CONNECTIONS, Duration::from_millis(500), WAIT_TIMEOUT)?))
    })??;

    cluster.config.pool.iter_mut().for_each(|pool| pool.backend.retain(|backend| backend.name != "b1"));
    cluster.apply()?;
    let mut pools = Vec::new();
    wait_until("b1 is shown as removed, with its flows", || {
        pools = entries_of_b1(&cluster, "n1")?;
        let is_removed = |backend: &Backend| {
            let health = backend.health.as_ref();
            let reason = health.and_then(|health| health.reason.as_deref()).unwrap_or_default();
            health.is_some_and(|health| health.state.to_string() == "removed")
                && backend.flows > 0
                && reason.contains("left")
        };
        Ok(pools.len() == cluster.config.pool.len() && pools.iter().all(is_removed))
    })
    .with_context(|| format!("{pools:#?}"))?;
    // The next agents' configuration never had b1.
    for node in cluster.lab.nodes() {
        cluster.lab.kill_agent(&node)?;
        cluster.lab.start_agent(&node)?;
    }
    // After ten seconds, unknown UDP flows count as new. The known ones must stay.
    thread::sleep(Duration::from_secs(12));
    ensure!(flows.reply_age() < Duration::from_secs(1), "a UDP flow has lost its removed backend");

    cluster.lab.unplug("b1")?;
    // On a busy machine b1 still replies while it is being unplugged. Only later replies show that a flow has moved.
    let fault = Instant::now();
    wait_until("UDP flows continue on other backends", || {
        Ok(fault.elapsed() > Duration::from_secs(1) && flows.reply_age() < Duration::from_millis(500))
    })?;
    println!("UDP flows continue after {:.1?}", fault.elapsed());
    let flows = flows.finish()?;
    let moved: BTreeMap<_, _> = flows.flows.iter().map(|flow| (&flow.backends, flow.gap_max_us / 1000)).collect();
    println!("backends of flows and their longest pause in ms: {moved:?}");
    ensure!(flows.moved > 0 && flows.wrong == 0, "{flows:#?}");
    ensure!(Duration::from_micros(flows.gap_max_us) < LIMIT, "a UDP flow paused for {} ms", flows.gap_max_us / 1000);

    let connections = connections.finish();
    println!("longest wait of a connection: {} ms", connections.wait_max_us / 1000);
    let on_b1 = connections.backends.get("b1").copied().unwrap_or_default();
    let resets = connections.errors.iter().filter(|error| error.contains("Connection reset by peer")).count() as u64;
    ensure!(on_b1 > 0 && (connections.broken, resets, connections.wrong) == (on_b1, on_b1, 0), "{connections:#?}");

    let ended = Instant::now();
    for node in cluster.lab.nodes() {
        wait_until("b1 is forgotten after its last flow", || Ok(entries_of_b1(&cluster, &node)?.is_empty()))?;
    }
    println!("b1 was forgotten {:.0?} after the last flow", ended.elapsed());
    Ok(())
}

/// The death changes no Maglev table. The node without an agent must use headless forwarding all the same.
#[test]
fn flows_leave_a_dead_removed_backend_while_an_agent_is_away() -> Result<()> {
    let topology = Topology::for_test("removedaway");
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let udp = targets(&cluster.config, ECHO_PORT);
    let flows = cluster.lab.client().run(|| Stream::new(320, &udp, 64).start())??;
    let work_since =
        |time: Instant| time.elapsed() > Duration::from_secs(1) && flows.reply_age() < Duration::from_secs(1);
    let started = Instant::now();
    wait_until("all flows get replies", || Ok(work_since(started)))?;
    cluster.config.pool.iter_mut().for_each(|pool| pool.backend.retain(|backend| backend.name != "b1"));
    cluster.apply()?;

    cluster.lab.pause("n3")?;
    cluster.lab.unplug("b1")?;
    // On a busy machine b1 still replies while it is being unplugged. Only later replies show that a flow has moved.
    let fault = Instant::now();
    wait_until("all flows continue on other backends", || Ok(work_since(fault)))?;

    let flows = flows.finish()?;
    println!("longest pause of a flow: {} ms", flows.gap_max_us / 1000);
    ensure!(flows.moved > 0 && flows.wrong == 0, "{flows:#?}");
    ensure!(Duration::from_micros(flows.gap_max_us) < LIMIT, "a flow paused for {} ms", flows.gap_max_us / 1000);
    Ok(())
}

/// After the reboots, no node has ever had b3 in its configuration.
#[test]
fn connections_stay_on_a_removed_backend_while_all_nodes_reboot_in_turn() -> Result<()> {
    let topology = Topology { nodes: 3, backends: 3, ..Topology::for_test("removedboot") };
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    let mut connections = Idle::open(&cluster, &targets(&cluster.config, HTTP_PORT), 100)?;
    connections.ensure_on(&["b1", "b2", "b3"])?;
    cluster.config.pool.iter_mut().for_each(|pool| pool.backend.truncate(2));
    cluster.apply()?;

    for node in cluster.lab.nodes() {
        cluster.lab.kill(&node)?;
        cluster.lab.heal()?;
        cluster.lab.wait_for_voters()?;
        connections.ensure_on(&["b1", "b2", "b3"])?;
    }
    Ok(())
}

/// No check would notice that the backend has stopped serving these flows.
#[test]
fn udp_flows_leave_a_removed_backend_without_l4_checks_and_connections_stay() -> Result<()> {
    let topology = Topology { nodes: 1, ..Topology::for_test("unchecked") };
    let mut config = all_service_kinds(&topology, &["l2"]);
    config.pool.iter_mut().for_each(|pool| pool.health.l4_check = Some("off".into()));
    let mut cluster = Cluster::up(&topology, config)?;
    let udp = targets(&cluster.config, ECHO_PORT);
    let flows = cluster.lab.client().run(|| Stream::new(320, &udp, 64).start())??;
    let mut connections = Idle::open(&cluster, &targets(&cluster.config, HTTP_PORT), 100)?;
    wait_until("all flows have begun", || Ok(flows.sent() > 3 * 64))?;

    cluster.config.pool.iter_mut().for_each(|pool| pool.backend.truncate(2));
    cluster.apply()?;
    cluster.lab.refuse("b3", &format!("udp dport {ECHO_PORT} drop"))?;
    let fault = Instant::now();
    wait_until("all flows continue on other backends", || Ok(flows.reply_age() < fault.elapsed() / 2))?;
    ensure!(flows.finish()?.moved > 0, "no flow was on b3");
    connections.ensure_on(&["b1", "b2", "b3"])
}
