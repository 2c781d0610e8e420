//! A stream overloads a node with a small capacity, and `doctor` measures the real one.

use std::array;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Pool, Ports, Service, Topology, Vip, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, Stream, Streaming, fetch};
use redirector::api::view::ProblemKind;
use serde_json::Value;

use crate::harness::clients::open_busy;
use crate::harness::consensus::nodes;
use crate::harness::traffic::ensure_unbroken;
use crate::harness::views::{holds_on_all, wait_for_problem};
use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, wait_for, wait_until};

const PRIORITIES: [&str; 4] = ["critical", "high", "normal", "low"];
/// Configured capacity in packets per second.
const CAPACITY: u32 = 4_000;

fn target(class: usize, port: u16) -> SocketAddr {
    (vip4(class as u8 + 1), port).into()
}

fn config(topology: &Topology) -> Config {
    let mut config = Config::default();
    for (number, class) in (1..).zip(PRIORITIES) {
        let vip = IpAddr::from(vip4(number));
        config.vip.push(Vip::new(vip));
        for (protocol, port) in [("tcp", HTTP_PORT), ("udp", ECHO_PORT)] {
            config.service.push(Service {
                name: format!("{class}-{protocol}"),
                vip: vip.to_string(),
                protocol: protocol.into(),
                ports: Ports::One(port),
                priority: class.into(),
                stateful: false,
                pool: "all".into(),
            });
        }
    }
    config.pool.push(Pool::of_all(topology, "all", "l2", false));
    // Ignore other load of the machine, and do not limit replies to denied clients.
    config.more = format!(
        "[limits]\nreplies_per_second = 1000000\n\
         [shedding]\ncapacity = {CAPACITY}\ncount_softirq = false\ndeny_action = 'reject'\n"
    );
    config
}

/// Waits until n1 has this shed level, and n2 has learnt that from heartbeats.
fn wait_for_level(cluster: &Cluster, level: u64) -> Result<()> {
    wait_until(&format!("n1 has shed level {level}"), || {
        holds_on_all(&["n1", "n2"], |by| Ok(nodes(cluster, by)?[0]["shed_level"].as_u64() == Some(level)))
    })
}

/// Sends datagrams to the critical service, which no shed level denies.
fn start_stream(cluster: &Cluster, per_second: u32) -> Result<Streaming> {
    cluster.lab.client().run(|| Stream::new(per_second, &[target(0, ECHO_PORT)], 8).start())?
}

/// Returns whether a new connection of each priority is served.
fn served(cluster: &Cluster) -> Result<[bool; 4]> {
    cluster
        .lab
        .client()
        .run(|| array::from_fn(|class| fetch(target(class, HTTP_PORT), "/", None, REPLY_TIMEOUT).is_ok()))
}

#[test]
fn overloaded_node_denies_by_priority_and_says_so() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("shedding") };
    let cluster = &Cluster::up(&topology, config(&topology))?;
    cluster.steer_to(&["n1"])?;
    let kept = open_busy(cluster, &[0, 1, 2].map(|class| target(class, HTTP_PORT)), 12)?;
    let low = target(3, HTTP_PORT);
    let shed = open_busy(cluster, &[low], 4)?;
    let why = ["why", "tcp", "10.77.3.1:40000", &low.to_string(), "--syn", "--dscp", "46"];

    let stream = start_stream(cluster, 2 * CAPACITY)?;
    wait_for_level(cluster, 3)?;
    wait_for("only critical clients are served", || served(cluster), |it| *it == [true, false, false, false])?;
    wait_until("open connections of the lowest priority are reset", || Ok(shed.broken() > 0))?;
    wait_for_problem(cluster, "n1", ProblemKind::NodeOverloaded, "denies new flows")?;
    cluster.wait_for_output("n1", &why, "tcp-reset-sent")?;
    stream.finish()?;

    wait_for_level(cluster, 0)?;
    ensure!(served(cluster)? == [true; 4], "clients are denied at level 0");
    cluster.ensure_prints("n1", &why, "with priority low: shed")?;
    ensure_denials_are_counted(cluster)?;
    ensure_unbroken(&kept.finish())
}

fn ensure_denials_are_counted(cluster: &Cluster) -> Result<()> {
    let stats: Value = cluster.lab.ask("n1", &["get", "stats"])?;
    let denied = stats["denied"].as_array().context("no denied flows are listed")?;
    let found: BTreeSet<_> =
        denied.iter().map(|row| ["service", "priority", "reason"].map(|key| row[key].as_str())).collect();
    let expected = [
        ["high-tcp", "high", "shed-new-flow"],
        ["low-tcp", "low", "shed-established"],
        ["low-tcp", "low", "shed-new-flow"],
        ["normal-tcp", "normal", "shed-new-flow"],
    ];
    ensure!(found == expected.map(|row| row.map(Some)).into(), "{found:?}");
    Ok(())
}

/// `doctor --capacity` derives the host's capacity from its current traffic, and the agent uses it.
#[test]
fn measured_capacity_is_used_by_the_agent() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("capacity") };
    let mut config = config(&topology);
    // With this table, the lab leaves `count_softirq` on.
    config.more = "[shedding]\n".into();
    let cluster = Cluster::up(&topology, config)?;
    let health = || -> Result<Value> { cluster.lab.ask("n1", &["get", "health"]) };
    ensure!(health()?["load"]["capacity"] == 0, "the capacity is known before the measurement");
    let streaming = start_stream(&cluster, 30_000)?;
    // Other load on the machine may make the measurement fail.
    let mut measured = None;
    let mut output = String::new();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while measured.is_none() && Instant::now() < deadline {
        let result = cluster.run("n1", &["doctor", "--capacity", "--duration", "2s", "-o", "json"])?;
        output = crate::harness::output_text(&result);
        measured = result.status.success().then(|| serde_json::from_slice::<Value>(&result.stdout)).transpose()?;
    }
    drop(streaming.finish()?);
    ensure!(measured.is_some() || !output.contains("the hypervisor gave"), "inconclusive: {output}");
    let measured = measured.with_context(|| format!("the measurement failed: {output}"))?;
    println!("{measured:#}");
    let number = |name: &str| measured[name].as_f64().with_context(|| format!("{name} of {measured}"));
    let capacity = number("packets_per_second")?;
    let seen = number("seen_per_second")?;
    let share = number("softirq_percent")?;
    ensure!(seen > 1_000.0 && (5.0..=100.0).contains(&share), "{measured:#}");
    ensure!(
        (capacity * share / 100.0 / seen - 1.0).abs() < 0.01 && measured["interfaces"] == serde_json::json!(["eth0"]),
        "{measured:#}"
    );
    ensure!(output.contains("the agent uses it from now on"), "{output}");
    let now = health()?;
    ensure!(now["load"]["capacity"].as_f64() == Some(capacity) && now["load"]["measured"] == measured, "{now:#}");
    ensure!(
        cluster.run_ok("n1", &["get", "health"])?.contains("packets/s, measured 20"),
        "get health does not say when the capacity was measured"
    );
    cluster.lab.kill_agent("n1")?;
    let maps = cluster.maps("n1")?;
    let mut node = maps.node.get();
    node.shed_level = 3;
    maps.node.set(node);
    wait_until("the shed level ends with its agent", || Ok(maps.node.get().shed_level == 0))?;
    cluster.lab.start_agent("n1")?;
    ensure!(health()?["load"]["capacity"].as_f64() == Some(capacity), "the capacity is lost after the agent's restart");
    Ok(())
}
