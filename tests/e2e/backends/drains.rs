//! Draining backends: their remaining flows are counted, and reset or moved at the timeout. Connections to other
//! backends are not affected.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Json, Topology, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, LongConnections, LongReport, Stream};
use redirector::api::view::Drain;
use redirector_ebpf::reason::Reason;

use crate::harness::views::values_of;
use crate::harness::{Cluster, WAIT_TIMEOUT, all_service_kinds, targets, wait_until};

/// `on_drain_timeout` of each pool: stateless and stateful, for IPv4 and IPv6.
const ON_TIMEOUT: [&str; 4] = ["reset", "rehash", "rehash", "reset"];

fn drains(cluster: &Cluster, node: &str) -> Result<Vec<Drain>> {
    values_of(cluster, node, "backends", "drain")
}

/// Returns the VIPs of pools with this `on_drain_timeout`.
fn targets_of(cluster: &Cluster, port: u16, action: &str) -> Vec<SocketAddr> {
    let actions = ON_TIMEOUT.iter().cycle();
    targets(&cluster.config, port).into_iter().zip(actions).filter(|(_, is)| **is == action).map(|(to, _)| to).collect()
}

/// Returns the drains of pools with `on_drain_timeout = "reset"`, as a node shows them.
fn reset_drains(cluster: &Cluster, node: &str) -> Result<Vec<Drain>> {
    let actions: Vec<(&String, &str)> = cluster.config.pool.iter().map(|pool| &pool.name).zip(ON_TIMEOUT).collect();
    let is_reset = |drain: &Drain| actions.iter().any(|(pool, action)| **pool == drain.pool && *action == "reset");
    Ok(drains(cluster, node)?.into_iter().filter(is_reset).collect())
}

fn flows_left(drains: &[Drain]) -> u64 {
    drains.iter().map(|drain| drain.status.flows).sum()
}

/// Waits until every node shows this number of remaining flows in [`reset_drains`].
fn wait_for_flows(cluster: &Cluster, left: u64) -> Result<()> {
    let mut here = 0;
    let nodes = cluster.lab.nodes();
    for node in &nodes {
        let mut last = Vec::new();
        let result = wait_until(&format!("{node} shows {left} flows"), || {
            last = reset_drains(cluster, node)?;
            Ok(last.iter().all(|drain| drain.name == "b1" && drain.status.unreported_nodes.is_empty())
                && flows_left(&last) == left)
        });
        result.with_context(|| format!("{last:#?}"))?;
        here += last.iter().map(|drain| drain.status.flows_here).sum::<u64>();
    }
    ensure!(here == left, "{} nodes count {here} own flows in total, not {left}", nodes.len());
    Ok(())
}

fn set_state(cluster: &mut Cluster, state: &str) {
    let backends = cluster.config.pool.iter_mut().flat_map(|pool| &mut pool.backend);
    backends.filter(|backend| backend.name == "b1").for_each(|backend| backend.state = state.into());
}

/// Sets the drain timeout, which also starts for backends that already drain.
fn set_timeout(cluster: &mut Cluster, timeout: &str) {
    for (pool, action) in cluster.config.pool.iter_mut().zip(ON_TIMEOUT) {
        pool.health.drain_timeout = Some(timeout.into());
        pool.health.on_drain_timeout = Some(action.into());
    }
}

fn open(cluster: &Cluster, targets: &[SocketAddr], count: usize) -> Result<LongConnections> {
    cluster.lab.client().run(|| LongConnections::open(targets, count, Duration::from_millis(150), WAIT_TIMEOUT))?
}

fn on_b1(long: &LongReport) -> u64 {
    long.backends.get("b1").copied().unwrap_or_default()
}

/// Checks that all connections to b1 were reset, and no others.
fn ensure_reset_on_b1(long: &LongReport) -> Result<()> {
    let resets = long.errors.iter().filter(|error| error.contains("Connection reset by peer")).count() as u64;
    let on_b1 = on_b1(long);
    ensure!(on_b1 > 0 && long.broken == on_b1 && resets == on_b1 && long.wrong == 0, "{long:#?}");
    ensure!(long.backends.len() > 1, "no connection was on another backend: {long:#?}");
    Ok(())
}

fn wait_for_drain_timeout(cluster: &Cluster) -> Result<()> {
    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} shows that the drain has timed out"), || {
            let drains = drains(cluster, &node)?;
            Ok(!drains.is_empty() && drains.iter().all(|drain| drain.status.is_over))
        })?;
    }
    Ok(())
}

#[test]
fn flows_of_draining_backend_are_counted_and_end_at_timeout() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 3, ..Topology::for_test("drains") };
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["ipip"]))?;
    let web = targets_of(&cluster, HTTP_PORT, "reset");
    let ending = open(&cluster, &web, 36)?;
    let staying = open(&cluster, &web, 36)?;
    let echo = targets_of(&cluster, ECHO_PORT, "rehash");
    let moving = cluster.lab.client().run(|| Stream::new(200, &echo, 24).start())??;

    set_state(&mut cluster, "draining");
    cluster.apply()?;
    let mut total = 0;
    wait_until("flows are counted", || {
        let before = total;
        total = total.max(flows_left(&reset_drains(&cluster, "n1")?));
        std::thread::sleep(Duration::from_millis(1500));
        Ok(total > 0 && before == total)
    })?;
    let ended = ending.finish();
    ensure!(ended.broken == 0 && on_b1(&ended) > 0, "{ended:#?}");
    wait_until("the number falls as flows end, and an estimate is shown", || {
        let drains = reset_drains(&cluster, "n1")?;
        Ok(flows_left(&drains) < total
            && drains.iter().any(|drain| drain.status.empty_in_ms > Some(0) && drain.status.flows > 0))
    })?;
    let output = cluster.run_ok("n1", &["get", "backends", "-o", "wide"])?;
    ensure!(output.contains("draining") && output.contains("left, the last ends in about"), "{output}");
    ensure!(
        drains(&cluster, "n1")?
            .iter()
            .all(|drain| drain.status.timeout_in_ms.is_none() && drain.status.flows_left_at_timeout.is_none())
    );
    let left = flows_left(&reset_drains(&cluster, "n1")?);
    println!("of {total} flows, {} ended and {left} are left", on_b1(&ended));
    wait_for_flows(&cluster, left)?;

    set_timeout(&mut cluster, "3s");
    cluster.apply()?;
    wait_for_drain_timeout(&cluster)?;
    let staying = staying.finish();
    ensure_reset_on_b1(&staying)?;
    ensure!(on_b1(&staying) == left, "{left} flows were counted: {staying:#?}");
    let flow_resets =
        cluster.lab.nodes().iter().map(|node| cluster.count(node, Reason::FlowReset)).sum::<Result<u64>>()?;
    ensure!(flow_resets >= left, "nodes sent {flow_resets} resets for {left} connections");
    let recently = Duration::from_millis(500);
    wait_until("flows move to other backends", || Ok(moving.reply_age() < recently))?;
    let moving = moving.finish()?;
    ensure!(moving.moved > 0 && moving.wrong == 0, "{moving:#?}");
    wait_for_flows(&cluster, 0)?;
    let event_log = cluster.run_ok("n1", &["get", "events"])?;
    ensure!(event_log.contains("/b1: drain timeout reached, the remaining flows are reset"), "{event_log}");
    Ok(())
}

#[test]
fn single_node_applies_drain_timeout_and_changed_on_down() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 3, between: true, ..Topology::for_test("drainone") };
    let mut config = all_service_kinds(&topology, &["ipip"]).with_fabrics(&topology);
    config.heartbeat = Some("50ms x 3".into());
    let mut cluster = Cluster::up(&topology, config)?;
    let web = targets_of(&cluster, HTTP_PORT, "reset");
    let long = open(&cluster, &web, 24)?;
    set_state(&mut cluster, "draining");
    set_timeout(&mut cluster, "2s");
    cluster.apply()?;
    wait_for_drain_timeout(&cluster)?;
    ensure_reset_on_b1(&long.finish())?;

    set_state(&mut cluster, "active");
    cluster.config.pool.iter_mut().for_each(|pool| pool.health = Default::default());
    cluster.apply()?;
    let long = open(&cluster, &web, 24)?;
    let resets = cluster.count("n1", Reason::FlowReset)?;
    set_state(&mut cluster, "out");
    cluster.apply()?;
    wait_until("connections to b1 are reset", || Ok(cluster.count("n1", Reason::FlowReset)? > resets))?;
    // A connection is reset when it sends its next line.
    let lines = long.lines();
    wait_until("each other connection has sent several lines", || Ok(long.lines() > lines + 5 * 24))?;
    ensure_reset_on_b1(&long.finish())?;
    wait_until("the reason is shown", || {
        Ok(cluster.run_ok("n1", &["get", "backends", "-o", "wide"])?.contains("its flows are reset"))
    })?;

    set_state(&mut cluster, "active");
    cluster.config.pool.iter_mut().for_each(|pool| pool.health.on_down = Some("keep".into()));
    cluster.apply()?;
    let long = open(&cluster, &web, 24)?;
    cluster.lab.unplug("b1")?;
    let entries_of_b1 = |cluster: &Cluster| -> Result<u64> {
        let backends: Vec<Json> = cluster.lab.ask("n1", &["get", "backends"])?;
        Ok(backends.iter().filter(|one| one["name"] == "b1").filter_map(|one| one["entries"].as_u64()).sum())
    };
    wait_until("b1 is down and has no entries", || Ok(entries_of_b1(&cluster)? == 0))?;
    ensure!(cluster.count("n1", Reason::FlowReset)? > 0, "no resets at the drain timeout");
    // Its flows are still kept. The changed `on_down` must apply to them at once.
    cluster.config.pool.iter_mut().for_each(|pool| pool.health.on_down = Some("reset".into()));
    cluster.apply()?;
    ensure_reset_on_b1(&long.finish())
}

#[test]
fn drain_command_waits_for_a_backend_and_says_what_it_cannot_know() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("draincmd") };
    let cluster = Cluster::up(&topology, Config::standard(&topology))?;
    let long = open(&cluster, &[(vip4(2), HTTP_PORT).into()], 24)?;
    let error = cluster.run_err("n2", &["drain", "stateful4/b1", "--wait", "5s"])?;
    ensure!(error.contains("stateful4/b1 is not drained after 5s"), "{error}");
    let shown = cluster.run_ok("n1", &["get", "backends", "stateful4/b1"])?;
    ensure!(shown.contains("EMPTY-IN") && shown.contains("NEXT-HOP") && !shown.contains("b2"), "{shown}");
    let long = long.finish();
    ensure!(long.broken == 0 && on_b1(&long) > 0, "{long:#?}");
    let output = cluster.run_ok("n1", &["drain", "stateful4/b1", "--wait", "1m"])?;
    ensure!(output.contains("stateful4/b1 is drained"), "{output}");

    let stateless = format!("{}/b1", cluster.config.pool[0].name);
    let output = cluster.run_err("n1", &["drain", &stateless, "--wait", "1m"])?;
    ensure!(output.contains("idle connections that no node tracks"), "{output}");

    cluster.run_ok("n1", &["undrain", "stateful4/b1"])?;
    cluster.run_ok("n2", &["undrain", &stateless])?;
    wait_until("no backend drains", || Ok(drains(&cluster, "n1")?.is_empty()))?;
    ensure!(cluster.run_err("n1", &["drain", "b1"])?.contains("POOL/NAME"));
    ensure!(cluster.run_err("n1", &["drain", "stateful4/b9"])?.contains("there is no backend"));
    Ok(())
}
