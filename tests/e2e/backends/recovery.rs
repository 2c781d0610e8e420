//! Backends fail and recover, and new flows follow.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Config, Topology};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Load, LoadReport, LongConnections, Stream, Streaming};
use redirector::api::view::Backend;
use redirector_ebpf::reason::Reason;

use crate::harness::backends::wait_for_state;
use crate::harness::flows::send_new_flows_to;
use crate::harness::servers::HealthEndpoint;
use crate::harness::{
    AGENT_DOWN_TIMEOUT, Cluster, WAIT_TIMEOUT, add_backups, all_service_kinds, ensure_all_ok, output_text, pool_of,
    targets, wait_at_most, wait_until,
};

fn backends(cluster: &Cluster, node: &str) -> Result<Vec<Backend>> {
    cluster.lab.ask(node, &["get", "backends"])
}

/// Waits until these backends have Maglev entries in all of their pools on every node, and the others have none.
fn wait_for_entries(cluster: &Cluster, with: &[&str]) -> Result<()> {
    for node in cluster.lab.nodes() {
        wait_until(&format!("on {node} only {with:?} have entries"), || {
            Ok(backends(cluster, &node)?
                .iter()
                .all(|backend| (backend.entries > 0) == with.contains(&backend.name.as_str())))
        })?;
    }
    Ok(())
}

fn wait_for_paths(cluster: &Cluster, of: &str, alive: usize) -> Result<()> {
    for node in cluster.lab.nodes() {
        wait_until(&format!("{node} sees {alive} paths of {of} alive"), || {
            let mut those = backends(cluster, &node)?.into_iter().filter(|backend| backend.name == of);
            Ok(those.all(|backend| backend.paths_alive == alive))
        })?;
    }
    Ok(())
}

/// Sends requests to every VIP, each on a new connection.
fn requests(cluster: &Cluster) -> Result<LoadReport> {
    let load = Load::new(targets(&cluster.config, HTTP_PORT), 200, Duration::from_secs(2));
    cluster.lab.client().run(|| load.run())
}

/// Sends requests to stateful services, each on a new connection. Clients retransmit a lost SYN after one second.
fn stateful_requests(cluster: &Cluster) -> Result<LoadReport> {
    let is_stateful = |to: &SocketAddr| pool_of(&cluster.config, to.ip()).contains("-stateful-");
    let stateful = targets(&cluster.config, HTTP_PORT).into_iter().filter(is_stateful).collect();
    let load = Load::new(stateful, 200, Duration::from_secs(2));
    cluster.lab.client().run(|| load.run())
}

fn backend_names(load: &LoadReport) -> BTreeSet<&str> {
    load.backends.keys().map(String::as_str).collect()
}

/// Starts a cluster that soon detects failed backends. Heartbeats are slow enough for a shared machine.
fn start_cluster(name: &str, nodes: u8) -> Result<Cluster> {
    let topology = Topology { nodes, backends: 3, between: true, ..Topology::for_test(name) };
    let mut config = Config {
        heartbeat: Some("50ms x 3".into()),
        ..all_service_kinds(&topology, &["ipip"]).with_fabrics(&topology)
    };
    if nodes == 1 {
        config.pool.iter_mut().for_each(|pool| pool.health.slow_start = Some("4s".into()));
    }
    let cluster = Cluster::up(&topology, config)?;
    ["b1", "b2", "b3"].iter().try_for_each(|backend| wait_for_paths(&cluster, backend, 3))?;
    Ok(cluster)
}

fn new_flows_avoid_b1_until_it_recovers(cluster: &Cluster) -> Result<()> {
    ensure_all_ok(&requests(cluster)?).context("before")?;
    cluster.lab.unplug("b1")?;
    // The first requests start before b1 is suspect. Redispatch must work before b1 is down.
    let load = stateful_requests(cluster)?;
    ensure_all_ok(&load).context("while it is suspect")?;
    ensure!(backend_names(&load) == BTreeSet::from(["b2", "b3"]), "{load:#?}");
    let mut redispatched = 0;
    for node in cluster.lab.nodes() {
        redispatched += cluster.count(&node, Reason::FlowRedispatched)?;
    }
    ensure!(redispatched > 0, "no flow was redispatched: {load:#?}");
    wait_for_paths(cluster, "b1", 0)?;
    wait_for_entries(cluster, &["b2", "b3"])?;
    let event_log = cluster.run_ok("n1", &["get", "events"])?;
    ensure!(event_log.contains("/b1 is down: it gets no new flows"), "{event_log}");
    let load = requests(cluster)?;
    ensure_all_ok(&load).context("without it")?;
    ensure!(backend_names(&load) == BTreeSet::from(["b2", "b3"]), "{load:#?}");
    cluster.lab.heal()?;
    wait_for_entries(cluster, &["b1", "b2", "b3"])?;
    wait_for_paths(cluster, "b1", 3)?;
    let load = requests(cluster)?;
    ensure_all_ok(&load).context("with it again")?;
    ensure!(backend_names(&load).len() == 3, "{load:#?}");
    Ok(())
}

#[test]
fn cluster_sends_no_new_flows_to_failed_backend() -> Result<()> {
    new_flows_avoid_b1_until_it_recovers(&start_cluster("clustered", 3)?)
}

#[test]
fn single_node_sends_no_new_flows_to_failed_backend() -> Result<()> {
    let cluster = start_cluster("alone", 1)?;
    new_flows_avoid_b1_until_it_recovers(&cluster)?;
    wait_until("b1 has its full share again", || {
        Ok(share_and_states(&cluster, "n1", "b1")?.1 == BTreeSet::from(["alive".into()]))
    })?;
    cluster.lab.unplug("b1")?;
    wait_for_entries(&cluster, &["b2", "b3"])?;
    cluster.lab.heal()?;
    let mut seen = Vec::new();
    wait_until("b1 has its full share again, in steps", || {
        let (share, states) = share_and_states(&cluster, "n1", "b1")?;
        seen.extend(states.contains("slow-start").then_some(share));
        Ok(share > 30.0 && states == BTreeSet::from(["alive".into()]))
    })?;
    println!("shares of b1 during slow start: {seen:?}");
    ensure!(seen.is_sorted() && seen.first().is_some_and(|first| *first < 15.0), "{seen:?}");
    let levels: BTreeSet<u64> = seen.iter().map(|share| *share as u64).collect();
    ensure!(levels.len() >= 4, "too few steps: {seen:?}");
    cluster.ensure_no_drops()
}

/// Returns a backend's average share in its pools, and its states there.
fn share_and_states(cluster: &Cluster, node: &str, name: &str) -> Result<(f64, BTreeSet<String>)> {
    let those: Vec<Backend> = backends(cluster, node)?.into_iter().filter(|backend| backend.name == name).collect();
    let states = those.iter().filter_map(|backend| Some(backend.health.as_ref()?.state.to_string())).collect();
    Ok((those.iter().map(|backend| backend.share).sum::<f64>() / those.len() as f64, states))
}

/// On a single node, and in a cluster with consensus.
#[test]
fn all_backends_are_used_in_panic_mode() -> Result<()> {
    for (name, nodes) in [("panic", 1), ("panics", 3)] {
        let topology = Topology { nodes, ..Topology::for_test(name) };
        let mut config = all_service_kinds(&topology, &["l2"]);
        let probe = "kind = \"http\"\nport = 8080\ninterval = \"500ms\"\ntimeout = \"500ms\"";
        config.pool.iter_mut().try_for_each(|pool| probe.parse().map(|probe| pool.probe = probe))?;
        check_panic_mode(&Cluster::without_agents(&topology, config)?)?;
    }
    Ok(())
}

fn check_panic_mode(cluster: &Cluster) -> Result<()> {
    let start = |backend| HealthEndpoint::start(cluster, backend);
    let endpoints = [start("b1")?, start("b2")?, start("b3")?];
    cluster.lab.start_agents()?;
    endpoints[0].is_unhealthy.store(true, Ordering::Relaxed);
    wait_for_entries(cluster, &["b2", "b3"])?;
    endpoints[1].is_unhealthy.store(true, Ordering::Relaxed);
    wait_for_state(cluster, "b2", "panic")?;
    wait_for_entries(cluster, &["b1", "b2", "b3"])?;
    // The tables change shortly before the log and commands show it.
    wait_until("the log shows it", || Ok(cluster.lab.process("n1-agent")?.log_tail().contains("panic mode on")))?;
    wait_until("the event log shows it", || {
        Ok(cluster.run_ok("n1", &["get", "events"])?.contains("panic mode: 33 % of pool"))
    })?;
    wait_until("`get services` shows it", || Ok(cluster.run_ok("n1", &["get", "services"])?.contains("(PANIC)")))?;
    for backend in backends(cluster, "n1")? {
        let health = backend.health.as_ref().context("the agent reports health")?;
        let expected = if backend.name == "b3" { "alive" } else { "panic" };
        ensure!(
            health.state.to_string() == expected && health.reason.is_some() == (expected == "panic"),
            "{backend:?}"
        );
    }
    endpoints.iter().for_each(|endpoint| endpoint.is_unhealthy.store(false, Ordering::Relaxed));
    wait_until("panic mode ends", || Ok(!cluster.run_ok("n1", &["get", "services"])?.contains("(PANIC)")))?;
    ensure_all_ok(&requests(cluster)?)
}

/// Backend b3 serves only while b1 and b2 are both down.
#[test]
fn backup_pool_serves_while_no_backend_is_healthy() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 3, between: true, ..Topology::for_test("backup") };
    let mut config = Config {
        heartbeat: Some("50ms x 3".into()),
        ..all_service_kinds(&topology, &["ipip"]).with_fabrics(&topology)
    };
    add_backups(&mut config, "b3");
    let cluster = Cluster::up(&topology, config)?;
    let served_by = |backends: &[&str]| {
        wait_until(&format!("requests reach {backends:?}"), || {
            let load = Load::new(targets(&cluster.config, HTTP_PORT), 100, Duration::from_millis(500));
            let load = cluster.lab.client().run(|| load.run())?;
            Ok(load.failed == 0 && backend_names(&load) == backends.iter().copied().collect())
        })
    };
    served_by(&["b1", "b2"])?;
    let web = targets(&cluster.config, HTTP_PORT);
    let open = || LongConnections::open(&web, 24, Duration::from_millis(150), WAIT_TIMEOUT);
    let connections = cluster.lab.client().run(open)??;
    cluster.lab.unplug("b1")?;
    served_by(&["b2"])?;
    cluster.lab.unplug("b2")?;
    served_by(&["b3"])?;
    // Each connection waits for a reply or a reset.
    let connections = connections.finish();
    let resets = connections.errors.iter().filter(|error| error.contains("Connection reset by peer")).count() as u64;
    ensure!((connections.broken, resets) == (connections.opened, connections.opened), "{connections:#?}");
    cluster.lab.heal()?;
    served_by(&["b1", "b2"])?;

    // The next agent finds an older log than the maps, as after a failure of the disk.
    let log = cluster.lab.config_file("n1").with_file_name("data").join("raft.redb");
    let older = log.with_extension("older");
    cluster.lab.process("n1-agent")?.kill()?;
    fs::copy(&log, &older)?;
    cluster.lab.start_agent("n1")?;
    for _ in 0..2 {
        ["b1", "b2"].iter().try_for_each(|backend| cluster.lab.unplug(backend).map(drop))?;
        served_by(&["b3"])?;
        cluster.lab.heal()?;
        served_by(&["b1", "b2"])?;
    }
    let backend = format!("{}/b1", cluster.config.pool[0].name);
    let set_weight = |weight: u16| cluster.run_ok("n1", &["set", "backend", &backend, &format!("weight={weight}")]);
    set_weight(9)?;
    cluster.lab.process("n1-agent")?.kill()?;
    fs::rename(&older, &log)?;
    cluster.lab.start_agent("n1")?;
    ["b1", "b2"].iter().try_for_each(|backend| cluster.lab.unplug(backend).map(drop))?;
    served_by(&["b3"])?;
    // The node without peers keeps the running configuration, and can change it.
    let output = set_weight(8)?;
    ensure!(output.contains("9 -> 8"), "{output}");
    Ok(())
}

/// `on_down` of each pool: two modes, each stateless and stateful, for IPv4 and IPv6.
const ON_DOWN: [&str; 8] = ["rehash", "keep", "reset", "reset", "reset", "reset", "keep", "rehash"];

/// Index of the stateless pool with `on_down = "keep"`.
const STATELESS_KEEP: usize = 1;

/// Returns the VIPs of pools whose `on_down` fulfils the condition.
fn targets_of(cluster: &Cluster, port: u16, condition: impl Fn(&str) -> bool) -> Vec<SocketAddr> {
    targets(&cluster.config, port)
        .into_iter()
        .zip(ON_DOWN)
        .filter(|(_, on_down)| condition(on_down))
        .map(|(to, _)| to)
        .collect()
}

#[test]
fn flows_of_a_down_backend_follow_on_down() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 3, between: true, ..Topology::for_test("fates") };
    let mut config = all_service_kinds(&topology, &["ipip", "gue"]).with_fabrics(&topology);
    config.heartbeat = Some("50ms x 3".into());
    config.pool.iter_mut().zip(ON_DOWN).for_each(|(pool, on_down)| pool.health.on_down = Some(on_down.into()));
    config.pool[STATELESS_KEEP].backend[0].state = "draining".into();
    config.pool[STATELESS_KEEP].udp_migration_time = Some("0s".into());
    let cluster = Cluster::up(&topology, config)?;
    for backend in ["b1", "b2", "b3"] {
        wait_for_paths(&cluster, backend, 3)?;
    }

    // Nodes track the flows of a stateless service only in migrating entries, and a failure leaves just milliseconds
    // for that. So b1 gets its entries by a change, whose migration outlasts the test.
    let b1 = format!("{}/b1", cluster.config.pool[STATELESS_KEEP].name);
    cluster.run_ok("n1", &["set", "backend", &b1, "state=active"])?;
    wait_for_entries(&cluster, &["b1", "b2", "b3"])?;

    let stream = |targets: &[SocketAddr]| cluster.lab.client().run(|| Stream::new(400, targets, 48).start());
    let moves = stream(&targets_of(&cluster, ECHO_PORT, |on_down| on_down != "keep"))??;
    let stays = stream(&targets_of(&cluster, ECHO_PORT, |on_down| on_down == "keep"))??;
    let web = targets_of(&cluster, HTTP_PORT, |on_down| on_down == "reset");
    let long =
        cluster.lab.client().run(|| LongConnections::open(&web, 48, Duration::from_millis(150), WAIT_TIMEOUT))??;
    let recently = Duration::from_millis(500);
    // `reply_age` counts from the start of the stream, so wait first.
    let gets_replies = |stream: &Streaming| stream.elapsed() > recently * 2 && stream.reply_age() < recently;
    wait_until("all flows get replies", || Ok(gets_replies(&moves) && gets_replies(&stays)))?;

    let fault = cluster.lab.unplug("b1")?;
    wait_for_entries(&cluster, &["b2", "b3"])?;
    // Before that, no flow can have gone without replies for long enough.
    wait_until("flows move to other backends", || Ok(fault.elapsed() > recently * 2 && gets_replies(&moves)))?;
    ensure!(!gets_replies(&stays), "flows with on_down = keep moved too");
    // Each connection now waits for a reply or a reset.
    let long = long.finish();
    println!("connections: {long:#?}");
    let on_b1 = long.backends.get("b1").copied().unwrap_or_default();
    let resets = long.errors.iter().filter(|error| error.contains("Connection reset by peer")).count() as u64;
    ensure!(on_b1 > 0 && long.broken == on_b1 && resets == on_b1 && long.wrong == 0, "{long:#?}");
    let mut flow_resets = 0;
    for node in cluster.lab.nodes() {
        flow_resets += cluster.count(&node, Reason::FlowReset)?;
    }
    ensure!(flow_resets >= on_b1, "nodes sent {flow_resets} resets for {on_b1} connections");
    let load = requests(&cluster)?;
    ensure_all_ok(&load).context("new connections")?;
    ensure!(backend_names(&load) == BTreeSet::from(["b2", "b3"]), "{load:#?}");

    cluster.lab.heal()?;
    wait_for_entries(&cluster, &["b1", "b2", "b3"])?;
    wait_until("all flows get replies again", || Ok(gets_replies(&stays) && gets_replies(&moves)))?;
    let moves = moves.finish()?;
    let stays = stays.finish()?;
    ensure!(stays.moved == 0 && stays.wrong == 0, "{stays:#?}");
    let mut stateless =
        stays.flows.iter().filter(|flow| pool_of(&cluster.config, flow.target.ip()).contains("stateless"));
    ensure!(stateless.any(|flow| flow.backends.contains_key("b1")), "no stateless flow was on b1: {stays:#?}");
    ensure!(moves.moved > 0 && moves.wrong == 0, "{moves:#?}");
    Ok(())
}

/// Maintenance must not wait for a node that nobody repairs.
#[test]
fn backend_drains_while_an_agent_is_away() -> Result<()> {
    let topology = Topology { nodes: 3, backends: 2, ..Topology::for_test("patience") };
    let mut cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    for vip in targets(&cluster.config, HTTP_PORT) {
        cluster.lab.steer(&vip.ip().to_string(), &["n1", "n2"])?;
    }
    cluster.lab.kill_agent("n3")?;
    send_new_flows_to(&mut cluster.config, "b2");
    cluster.lab.configure(&cluster.config)?;
    let output = cluster.run("n1", &["apply", &cluster.lab.config_file("n1").display().to_string()])?;
    ensure!(output_text(&output).contains("not applied everywhere:\n  n3: "), "{}", output_text(&output));
    // Until it loses its slots, the node sends their new flows to both backends.
    wait_at_most(AGENT_DOWN_TIMEOUT, "new connections reach b2 only", || {
        let load = requests(&cluster)?;
        ensure_all_ok(&load)?;
        Ok(backend_names(&load) == BTreeSet::from(["b2"]))
    })?;
    cluster.lab.start_agent("n3")?;
    cluster.lab.wait_until_healthy()?;
    wait_for_entries(&cluster, &["b2"])?;
    cluster.ensure_no_drops()
}

#[test]
fn new_weight_does_not_wait_for_a_dead_node() -> Result<()> {
    let topology = Topology { nodes: 3, backends: 2, ..Topology::for_test("moveson") };
    let cluster = Cluster::up(&topology, all_service_kinds(&topology, &["l2"]))?;
    cluster.lab.kill("n3")?;
    wait_until("n1 suspects n3", || {
        let nodes = cluster.run_ok("n1", &["get", "nodes"])?;
        Ok(nodes.contains("suspect") || nodes.contains("down"))
    })?;
    let backend = format!("{}/b1", cluster.config.pool[0].name);
    let output = cluster.run_ok("n1", &["set", "backend", &backend, "weight=9"])?;
    ensure!(output.contains("applied on all live nodes") && output.contains("n3 is down, and gets it"), "{output}");
    // The command returns when the weight is in use.
    let share = backends(&cluster, "n1")?.into_iter().map(|backend| backend.share).fold(0.0, f64::max);
    ensure!(share > 80.0, "b1 still has {share} % of new flows");
    Ok(())
}

/// Opens connections to all VIPs and returns b1's share of them.
fn share_of_b1(cluster: &Cluster) -> Result<f64> {
    let load = requests(cluster)?;
    ensure_all_ok(&load)?;
    let responses = |name: &str| load.backends.get(name).copied().unwrap_or_default() as f64;
    Ok(responses("b1") / (responses("b1") + responses("b2")))
}

#[test]
fn slow_start_raises_share_in_steps() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, between: true, ..Topology::for_test("warm") };
    let mut config = all_service_kinds(&topology, &["ipip"]).with_fabrics(&topology);
    config.heartbeat = Some("50ms x 3".into());
    config.pool.iter_mut().for_each(|pool| pool.health.slow_start = Some("16s".into()));
    let cluster = Cluster::up(&topology, config)?;
    ["b1", "b2"].iter().try_for_each(|backend| wait_for_paths(&cluster, backend, 3))?;
    cluster.lab.unplug("b1")?;
    wait_for_entries(&cluster, &["b2"])?;
    cluster.lab.heal()?;
    wait_for_entries(&cluster, &["b1", "b2"])?;
    // Share in the tables before and after some requests, and share of those requests.
    let mut seen: Vec<(f64, f64, f64)> = Vec::new();
    let shown = |node: &str| share_and_states(&cluster, node, "b1");
    wait_until("b1 has its full share again", || {
        let (before, states) = shown("n1")?;
        let found = share_of_b1(&cluster)?;
        let (after, _) = shown("n1")?;
        ensure!(before > 45.0 || states.contains("slow-start"), "{before} % and {states:?}");
        seen.push((before, after, found * 100.0));
        Ok(before > 45.0 && states == BTreeSet::from(["alive".to_owned()]))
    })?;
    println!("share in the tables before and after, and of new connections: {seen:?}");
    ensure!(seen.iter().map(|(before, ..)| *before).is_sorted(), "the share fell: {seen:?}");
    let levels = seen.iter().map(|(before, ..)| *before as u64).collect::<BTreeSet<_>>();
    ensure!(levels.len() >= 5, "too few steps: {seen:?}");
    let first = seen.iter().filter(|(_, after, _)| *after < 25.0).map(|(.., found)| *found).collect::<Vec<_>>();
    ensure!(!first.is_empty() && first.iter().all(|found| *found < 38.0), "too many connections at first: {seen:?}");
    // Of 200 connections, b1 should get half. Fewer than 70 are as likely as 1 in 100,000.
    let full_share = share_of_b1(&cluster)?;
    ensure!((0.35..0.65).contains(&full_share), "{full_share}");
    for node in cluster.lab.nodes() {
        wait_until("every node shows a share of 50 %", || Ok((shown(&node)?.0 - 50.0).abs() < 1.0))?;
    }
    Ok(())
}
