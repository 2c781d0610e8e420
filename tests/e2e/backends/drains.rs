//! Draining backends: their remaining flows are counted, and reset or moved at the timeout. Connections to other
//! backends are not affected.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Topology, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, LongReport};
use redirector::api::view::Drain;
use redirector_ebpf::reason::Reason;

use crate::harness::agents::restart_all_agents;
use crate::harness::backends::wait_for_entries;
use crate::harness::clients::{ensure_calls_move, ensure_reset_on, open_busy, start_calls, wait_for_lines};
use crate::harness::traffic::Idle;
use crate::harness::views::{values_of, wait_for_event};
use crate::harness::{Cluster, all_service_kinds, wait_until};

/// `on_drain_timeout` of each pool: stateless and stateful, for IPv4 and IPv6.
const ON_TIMEOUT: [&str; 4] = ["reset", "rehash", "rehash", "reset"];

fn drains(cluster: &Cluster, node: &str) -> Result<Vec<Drain>> {
    values_of(cluster, node, "backends", "drain")
}

/// Returns the VIPs of pools with this `on_drain_timeout`.
fn targets_of(cluster: &Cluster, port: u16, action: &str) -> Vec<SocketAddr> {
    let actions = ON_TIMEOUT.iter().cycle();
    cluster.config.targets(port).into_iter().zip(actions).filter(|(_, is)| **is == action).map(|(to, _)| to).collect()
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

/// Sets the drain timeout, which also starts for backends that already drain.
fn set_timeout(cluster: &mut Cluster, timeout: &str) {
    for (pool, action) in cluster.config.pool.iter_mut().zip(ON_TIMEOUT) {
        pool.health.drain_timeout = Some(timeout.into());
        pool.health.on_drain_timeout = Some(action.into());
    }
}

fn on_b1(long: &LongReport) -> u64 {
    long.backends.get("b1").copied().unwrap_or_default()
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
    drain_command_waits_and_says_what_it_cannot_know(&cluster)?;
    wait_for_entries(&cluster, &["b1", "b2", "b3"])?;
    flows_are_counted_and_end_at_the_timeout(&mut cluster)?;
    flows_end_when_their_backend_is_out_or_on_down_changes(&mut cluster)
}

fn flows_are_counted_and_end_at_the_timeout(cluster: &mut Cluster) -> Result<()> {
    let web = targets_of(cluster, HTTP_PORT, "reset");
    let ending = open_busy(cluster, &web, 36)?;
    let staying = open_busy(cluster, &web, 36)?;
    let echo = targets_of(cluster, ECHO_PORT, "rehash");
    let moving = start_calls(cluster, &echo)?;

    cluster.set_state("b1", "draining");
    cluster.apply()?;
    let mut total = 0;
    wait_until("flows are counted", || {
        let before = total;
        let drains = reset_drains(cluster, "n1")?;
        if drains.iter().all(|drain| drain.status.unreported_nodes.is_empty()) {
            total = total.max(flows_left(&drains));
        }
        std::thread::sleep(Duration::from_millis(1500));
        Ok(total > 0 && before == total)
    })?;
    let ended = ending.finish();
    ensure!(ended.broken == 0 && on_b1(&ended) > 0, "{ended:#?}");
    // Each node notices the ends in a scan of its own, so the number falls in steps.
    wait_until("the number falls as flows end", || {
        let drains = reset_drains(cluster, "n1")?;
        Ok(flows_left(&drains) + on_b1(&ended) <= total && drains.iter().any(|drain| drain.status.flows > 0))
    })?;
    let output = cluster.run_ok("n1", &["get", "backends", "-o", "wide"])?;
    ensure!(output.contains("draining") && output.contains("flows left"), "{output}");
    ensure!(drains(cluster, "n1")?.iter().all(|drain| drain.status.timeout_in_ms.is_none()));
    let left = flows_left(&reset_drains(cluster, "n1")?);
    println!("of {total} flows, {} ended and {left} are left", on_b1(&ended));
    wait_for_flows(cluster, left)?;

    set_timeout(cluster, "3s");
    cluster.apply()?;
    wait_for_drain_timeout(cluster)?;
    let staying = staying.finish();
    ensure_reset_on(&staying, "b1")?;
    ensure!(on_b1(&staying) == left, "{left} flows were counted: {staying:#?}");
    let flow_resets = cluster.count_on_all(Reason::FlowReset)?;
    ensure!(flow_resets >= left, "nodes sent {flow_resets} resets for {left} connections");
    ensure_calls_move(moving)?;
    wait_for_flows(cluster, 0)?;
    wait_for_event(cluster, "n1", "/b1: drain timeout reached, the remaining flows are reset")
}

fn flows_end_when_their_backend_is_out_or_on_down_changes(cluster: &mut Cluster) -> Result<()> {
    let web = targets_of(cluster, HTTP_PORT, "reset");

    cluster.set_state("b1", "active");
    cluster.config.pool.iter_mut().for_each(|pool| pool.health = Default::default());
    cluster.apply()?;
    wait_for_entries(cluster, &["b1", "b2", "b3"])?;
    let long = open_busy(cluster, &web, 36)?;
    let resets = cluster.count_on_all(Reason::FlowReset)?;
    cluster.set_state("b1", "out");
    cluster.apply_by_force()?;
    wait_until("connections to b1 are reset", || Ok(cluster.count_on_all(Reason::FlowReset)? > resets))?;
    // A connection is reset when it sends its next line.
    wait_for_lines(&long)?;
    ensure_reset_on(&long.finish(), "b1")?;
    cluster.wait_for_output("n1", &["get", "backends", "-o", "wide"], "its flows are reset")?;

    cluster.set_state("b1", "active");
    cluster.config.pool.iter_mut().for_each(|pool| pool.health.on_down = Some("keep".into()));
    cluster.apply()?;
    wait_for_entries(cluster, &["b1", "b2", "b3"])?;
    let long = open_busy(cluster, &web, 36)?;
    cluster.lab.unplug("b1")?;
    wait_for_entries(cluster, &["b2", "b3"])?;
    // Its flows are still kept. The changed `on_down` must apply to them at once.
    cluster.config.pool.iter_mut().for_each(|pool| pool.health.on_down = Some("reset".into()));
    cluster.apply()?;
    ensure_reset_on(&long.finish(), "b1")
}

fn drain_command_waits_and_says_what_it_cannot_know(cluster: &Cluster) -> Result<()> {
    let long = open_busy(cluster, &[(vip4(2), HTTP_PORT).into()], 36)?;
    let error = cluster.run_err("n2", &["drain", "ipip-stateful-v4/b1", "--wait", "5s"])?;
    ensure!(error.contains("ipip-stateful-v4/b1 is not drained after 5s"), "{error}");
    let shown = cluster.run_ok("n1", &["get", "backends", "ipip-stateful-v4/b1"])?;
    ensure!(shown.contains("TIMEOUT-IN") && shown.contains("NEXT-HOP") && !shown.contains("b2"), "{shown}");
    let long = long.finish();
    ensure!(long.broken == 0 && on_b1(&long) > 0, "{long:#?}");
    cluster.ensure_prints("n1", &["drain", "ipip-stateful-v4/b1", "--wait", "1m"], "ipip-stateful-v4/b1 is drained")?;

    let stateless = format!("{}/b1", cluster.config.pool[0].name);
    cluster.ensure_fails("n1", &["drain", &stateless, "--wait", "1m"], "idle connections that no node tracks")?;
    cluster.run_ok("n1", &["drain", &stateless, "--timeout", "100ms"])?;
    cluster.run_ok("n1", &["drain", &stateless, "--force"])?;

    cluster.run_ok("n2", &["undrain", "b1"])?;
    wait_until("no backend drains", || Ok(drains(cluster, "n1")?.is_empty()))?;
    cluster.ensure_fails("n1", &["drain", "b9"], "no node and no backend")?;
    cluster.ensure_fails("n1", &["drain", "ipip-stateful-v4/b9"], "there is no backend")
}

mod long {
    use super::*;

    #[test]
    fn drain_knows_of_a_table_that_overflowed_without_an_agent() -> Result<()> {
        let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("overflow") };
        let cluster = Cluster::up(&topology, Config { flows4: Some(1_024), ..Config::standard(&topology) })?;
        let drain = ["drain", "stateful4/b1", "--wait", "1m"];
        restart_all_agents(&cluster)?;
        cluster.ensure_prints("n1", &drain, "is drained")?;
        cluster.run_ok("n1", &["undrain", "stateful4/b1"])?;

        cluster.lab.process("n1-agent")?.kill()?;
        drop(Idle::open(&cluster, &[(vip4(2), HTTP_PORT).into()], 2_000)?);
        cluster.lab.start_agents()?;
        cluster.ensure_fails("n1", &drain, "idle connections that no node tracks")
    }
}
