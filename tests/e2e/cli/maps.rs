//! `maps` against real traffic, in several forwarding modes and both address families, also without the agent.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Role, Topology, source_addresses};
use lab::traffic::HTTP_PORT;
use serde::Deserialize as _;
use serde_json::Value;

use crate::harness::traffic::Idle;
use crate::harness::{Cluster, wait_until};

/// The modes of the standard pools: stateless for IPv4 and IPv6, then stateful for both.
const MODES: [&str; 4] = ["l2", "nat", "snat", "gue"];

/// Connections to the stateful services: more than `maps flows` shows.
const CONNECTIONS: usize = 90;

#[test]
fn maps_are_readable_with_and_without_agent() -> Result<()> {
    let topology = Topology::for_test("maps");
    let mut config = Config::standard(&topology);
    config.pool.iter_mut().zip(MODES).for_each(|(pool, mode)| pool.mode = mode.into());
    let cluster = Cluster::without_agents(&topology, config)?;
    cluster.lab.enable_forwarding()?;
    cluster.lab.start_agents()?;
    // So n1 opens the connections, from its own source address.
    cluster.steer_to(&["n1"])?;
    let mut open = Idle::open(&cluster, &cluster.config.targets(HTTP_PORT)[2..], CONNECTIONS)?;
    ensure!(open.speak().is_empty(), "a connection broke");

    every_map_fits_the_screen(&cluster)?;
    flows_are_cut_and_found(&cluster)?;
    closed_pipe_ends_a_watch(&cluster)?;
    failed_backend_is_shown(&cluster)?;

    cluster.lab.kill_agent("n1")?;
    services_have_backends_and_counters(&cluster)?;
    keys_are_what_the_user_knows(&cluster)?;
    watch_shows_ownership_move(&cluster)
}

/// Runs `redirector maps` on n1.
fn maps(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.run_ok("n1", &arguments(line))
}

fn arguments(line: &str) -> Vec<&str> {
    ["maps"].into_iter().chain(line.split(' ')).collect()
}

/// Checks that a line of the text has all these words.
fn ensure_line(text: &str, words: &str) -> Result<()> {
    let has_all = |line: &str| words.split(' ').all(|word| line.split_whitespace().any(|found| found == word));
    ensure!(text.lines().any(has_all), "no line has `{words}`:\n{text}");
    Ok(())
}

fn every_map_fits_the_screen(cluster: &Cluster) -> Result<()> {
    let listed: Vec<Value> = cluster.lab.ask("n1", &["maps", "list"])?;
    let mut commands = ["list", "services", "slots", "flows"].map(String::from).to_vec();
    for map in &listed {
        ensure!(map["memory_bytes"].as_u64().is_some(), "{map}");
        commands.push(format!("dump {}", String::deserialize(&map["name"])?));
    }
    for command in commands {
        let text = maps(cluster, &command)?;
        println!("$ maps {command}\n{text}");
        ensure!(!text.is_empty() && text.lines().all(|line| line.chars().count() <= 100), "{command}:\n{text}");
    }

    // Three nodes have six orders. A slot's version may split each of them.
    ensure!(maps(cluster, "dump SLOTS")?.lines().count() < 30);
    ensure!(maps(cluster, "dump SLOTS --raw")?.lines().count() == 16_384);
    ensure!(maps(cluster, "dump MAGLEV_TABLES")?.lines().count() < 50);
    Ok(())
}

fn flows_are_cut_and_found(cluster: &Cluster) -> Result<()> {
    let view: Value = cluster.lab.ask("n1", &arguments("flows --service stateful4 --owner n1 --limit 1"))?;
    let [flow] = <[Value; 1]>::deserialize(&view["flows"])?;
    let client = String::deserialize(&flow["source"])?;
    let vip = String::deserialize(&flow["destination"])?;
    let source = String::deserialize(&flow["translated_source"])?;
    ensure!(source.starts_with(&format!("{}:", source_addresses(1)[0])), "{flow}");
    let backend = format!("stateful4/{}", String::deserialize(&flow["backend"])?);
    ensure_line(&maps(cluster, &format!("lookup FLOWS4 tcp {client} {vip}"))?, &format!("backend {backend}"))?;
    ensure_line(&maps(cluster, &format!("lookup SNAT_PORTS {client}"))?, &source)?;
    ensure_line(&maps(cluster, "flows --limit 5")?, "newest 5 shown.")?;

    let cut = cluster.run("n1", &arguments("dump FLOWS6 --limit 2"))?;
    ensure!(String::from_utf8(cut.stdout)?.lines().count() == 3);
    ensure_line(&String::from_utf8(cut.stderr)?, "2 of entries --limit")
}

/// The slots do not change, so the command writes nothing that would fail.
fn closed_pipe_ends_a_watch(cluster: &Cluster) -> Result<()> {
    for line in ["slots --watch", "services --watch 100ms", "dump SLOTS --raw"] {
        let mut child = cluster.lab.redirector("n1", &arguments(line))?.stdout(Stdio::piped()).spawn()?;
        BufReader::new(child.stdout.take().context("no pipe")?).read_line(&mut String::new())?;
        wait_until(&format!("`maps {line}` has ended"), || Ok(child.try_wait()?.is_some()))?;
        ensure!(child.wait()?.success(), "`maps {line}` failed");
    }
    Ok(())
}

fn failed_backend_is_shown(cluster: &Cluster) -> Result<()> {
    cluster.lab.refuse("b3", "tcp dport 80 drop")?;
    wait_until("b3 is down, and has no share", || {
        Ok(ensure_line(&maps(cluster, "services stateless4")?, "stateless4/b3 down 0.0%").is_ok())
    })
}

fn services_have_backends_and_counters(cluster: &Cluster) -> Result<()> {
    let text = maps(cluster, "services")?;
    for (pool, target) in cluster.config.pool.iter().zip(cluster.config.targets(HTTP_PORT)) {
        ensure_line(&text, &format!("{} tcp {target} {} hash", pool.name, pool.mode))?;
        ensure_line(&text, &format!("{}/b1 {} {} eth0 alive 1", pool.name, pool.backend[0].address, pool.mode))?;
    }

    let view: Value = cluster.lab.ask("n1", &arguments("services stateful6"))?;
    let [service] = <[Value; 1]>::deserialize(&view["services"])?;
    let backends = Vec::<Value>::deserialize(&view["backends"])?;
    let connections: u64 = backends.iter().filter_map(|backend| backend["connections"].as_u64()).sum();
    ensure!(connections > 0 && service["connections"].as_u64() == Some(connections), "{view}");
    Ok(())
}

fn keys_are_what_the_user_knows(cluster: &Cluster) -> Result<()> {
    let backend = Role::Backend(1).v4();
    let targets = cluster.config.targets(HTTP_PORT);
    for (key, words) in [
        ("BACKENDS stateless4/b1".to_owned(), format!("address {backend}")),
        (format!("BACKENDS {backend}"), "stateful4/b1 snat alive".to_owned()),
        (format!("SERVICES {}", targets[3]), "service stateful6".to_owned()),
        (format!("VIPS4 {}", targets[0].ip()), "default-action".to_owned()),
        ("SLOTS 16383".to_owned(), "slot 16383".to_owned()),
    ] {
        ensure_line(&maps(cluster, &format!("lookup {key}"))?, &words)?;
    }
    for (line, advice) in [
        ("lookup BACKENDS stateles4/b1".to_owned(), "`stateless4/b1`"),
        (format!("lookup VIPS4 {}", targets[1].ip()), "VIPS6"),
        ("dump BACKEND".to_owned(), "BACKENDS"),
    ] {
        cluster.ensure_fails("n1", &arguments(&line), advice)?;
    }
    Ok(())
}

/// n1 has no agent, so only its timer moves the slots.
fn watch_shows_ownership_move(cluster: &Cluster) -> Result<()> {
    cluster.lab.spawn("n1", "watch", cluster.lab.redirector("n1", &arguments("slots --watch 100ms"))?)?;
    let log = || cluster.log("n1-watch");
    wait_until("n1 leaves its slots to its peers", || Ok(ensure_line(&log()?, "n1 yes 0 0.0%").is_ok()))?;
    ensure_line(&log()?, "agent, leaves new flows")?;
    ensure_line(&log()?, "n2 yes would go")?;
    cluster.lab.kill("n2")?;
    wait_until("n3 owns the slots of n2", || Ok(ensure_line(&log()?, "n2 no 0 taken over n3").is_ok()))?;
    println!("{}", log()?);
    Ok(())
}
