//! Backends by DNS name, from a real DNS server.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Role, Topology, vip4};
use lab::traffic::HTTP_PORT;
use redirector::api::view::{Backend, ProblemKind};

use crate::harness::backends::wait_for_backends;
use crate::harness::examples::wait_for_hosts;
use crate::harness::servers::{serve_zone, start_dnsmasq};
use crate::harness::traffic::Idle;
use crate::harness::views::problems;
use crate::harness::{Cluster, output_text, wait_until};

/// The pools of the standard services. Only SRV records name the backends of the stateful ones.
const POOLS: &str = r#"
[[pool]]
name = "stateless4"
dns = "web.example.org"
[[pool]]
name = "stateless6"
dns = "web.example.org"
[[pool]]
name = "stateful4"
mode = "ipip"
dns = "_http._tcp.example.org"
[[pool]]
name = "stateful6"
mode = "gue"
dns = "_http._tcp.example.org"
"#;

/// Returns records for which both names lead to these backends: b1 by IPv4 with weight 1, b2 by IPv6 with weight 2.
fn records(backends: &[u8]) -> String {
    let mut text = format!("web A {}\nweb A 127.0.0.1\nweb A 10.99.0.1\n", vip4(1));
    text += "_http._tcp SRV 20 1 80 standby\nstandby A 10.77.2.99\n";
    for &number in backends {
        let address = Role::Backend(number).addresses()[usize::from(number == 2)];
        let kind = if address.is_ipv4() { "A" } else { "AAAA" };
        text += &format!("web {kind} {address}\nb{number} {kind} {address}\n_http._tcp SRV 10 {number} 80 b{number}\n");
    }
    text
}

/// Waits until each node has these backends in a pool, each as name and weight.
fn wait_for_pool(cluster: &Cluster, pool: &str, expected: &[&str]) -> Result<()> {
    for node in cluster.lab.nodes() {
        let mut found = BTreeSet::new();
        let waited = wait_until(&format!("{node} has {expected:?} in {pool}"), || {
            let backends: Vec<Backend> = cluster.lab.ask(&node, &["get", "backends"])?;
            let of_pool = backends.iter().filter(|backend| backend.pool == pool);
            found = of_pool.filter_map(|backend| Some(format!("{} {}", backend.name, backend.weight?))).collect();
            Ok(found.iter().eq(expected))
        });
        waited.with_context(|| format!("it has {found:?}"))?;
    }
    Ok(())
}

/// Waits until `status` says for this many pools that DNS has failed, with these words.
fn wait_for_failures(cluster: &Cluster, count: usize, words: &str) -> Result<()> {
    wait_until(&format!("DNS has failed for {count} pools: {words}"), || {
        Ok(problems(cluster, "n2", ProblemKind::DnsFailed)?.iter().filter(|it| it.cause.contains(words)).count()
            == count)
    })
}

#[test]
fn backends_follow_dns_and_outlive_its_failure() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("byname") };
    let config = Config { pool: Vec::new(), more: POOLS.to_owned(), ..Config::standard(&topology).with_echo() };
    let cluster = &Cluster::without_agents(&topology, config)?;
    cluster.lab.start_decaps()?;
    let resolv_conf = format!("nameserver {}\noptions timeout:1 attempts:1\n", Role::Client.v4());
    cluster.lab.write_etc_file("resolv.conf", &resolv_conf)?;
    serve_zone(cluster, &records(&[1]))?;
    cluster.lab.start_agents()?;
    wait_for_pool(cluster, "stateless4", &["10.77.2.1 1"])?;
    wait_for_backends(cluster, &["b1"])?;
    let mut idle = Idle::open(cluster, &cluster.config.targets(HTTP_PORT), 16)?;

    serve_zone(cluster, &records(&[1, 2]))?;
    wait_for_pool(cluster, "stateful4", &["10.77.2.1 1", "fd77--2-2 2"])?;
    wait_for_backends(cluster, &["b1", "b2"])?;
    serve_zone(cluster, &records(&[2]))?;
    wait_for_backends(cluster, &["b2"])?;
    idle.ensure_on(&["b1"])?;
    let diff = cluster.run_ok("n1", &["apply", "--dry-run", &cluster.file("n1")])?;
    let history: Vec<serde_json::Value> = cluster.lab.ask("n1", &["get", "history"])?;
    ensure!(diff.starts_with("0 changes") && history.len() == 1, "{diff}\n{history:#?}");

    serve_zone(cluster, "")?;
    wait_for_failures(cluster, 4, "it has no address")?;
    wait_until("a metric counts the failures", || {
        Ok(cluster.lab.get_ok("n2", "/metrics")?.contains("redirector_problems{kind=\"dns-failed\"} 4"))
    })?;
    wait_for_backends(cluster, &["b2"])?;

    // One node starts without its maps, without DNS, and without a quorum.
    cluster.lab.process("c1-knot")?.kill()?;
    cluster.lab.kill_agent("n2")?;
    cluster.lab.kill_agent("n1")?;
    cluster.run_ok("n1", &["unload"])?;
    cluster.lab.start_agent("n1")?;
    let mut backends: Vec<Backend> = cluster.lab.ask("n1", &["get", "backends"])?;
    // The idle connections are still on b1, so the node may list it as removed, without a weight.
    backends.retain(|backend| backend.name != "10.77.2.1" || backend.weight.is_some());
    ensure!(backends.len() == 4 && backends.iter().all(|backend| backend.name == "fd77--2-2"), "{backends:#?}");
    cluster.lab.start_agent("n2")?;
    wait_for_failures(cluster, 4, "")?;
    wait_for_backends(cluster, &["b2"])?;

    serve_zone(cluster, &records(&[1]))?;
    wait_for_backends(cluster, &["b1"])?;
    wait_for_failures(cluster, 0, "")?;
    drain_outlasts_the_file(cluster)
}

fn drain_outlasts_the_file(cluster: &Cluster) -> Result<()> {
    serve_zone(cluster, &records(&[1, 2]))?;
    wait_for_pool(cluster, "stateful4", &["10.77.2.1 1", "fd77--2-2 2"])?;
    let backend = "stateful4/fd77--2-2";
    cluster.wait_for_success("n1", &["drain", backend, "--wait", "0s"])?;
    cluster.ensure_prints("n2", &["apply", &cluster.file("n2")], "committed: 0 changes")?;
    cluster.wait_for_output("n2", &["get", "backends", backend], "TIMEOUT-IN")?;
    cluster.run_ok("n2", &["undrain", backend])?;
    wait_for_pool(cluster, "stateful4", &["10.77.2.1 1", "fd77--2-2 2"])
}

#[test]
fn names_resolve_as_for_other_programs() -> Result<()> {
    const NAMES: [&str; 4] = ["listed", "short", "refused.example.net", "dropped.example.net"];
    let topology = Topology { nodes: 1, backends: 1, ..Topology::for_test("resolve") };
    let more = NAMES.map(|name| format!("[[pool]]\nname = '{name}'\ndns = '{name}'\n")).concat();
    let mut cluster = Cluster::without_agents(&topology, Config { more, ..Config::standard(&topology) })?;
    let lab = &cluster.lab;
    let address = Role::Backend(1).v4();
    lab.write_etc_file("hosts", &format!("{address} b1 Listed\n127.0.1.1 short\n"))?;
    lab.write_etc_file("resolv.conf", &format!("nameserver {}\nsearch example.com example.org\n", Role::Client.v4()))?;

    // It refuses each query that it has no record for, but forwards those for one name to a port that never responds.
    let records = format!("--host-record=short.example.org,refused.example.net,dropped.example.net,{address}");
    start_dnsmasq(lab, "c1", &["--local=/example.org/", "--server=/dropped.example.net/127.0.0.1#9", &records])?;
    lab.start_agents()?;
    for name in NAMES {
        wait_for_pool(&cluster, name, &["10.77.2.1 1"])?;
    }

    // The last dot turns the search domains off.
    cluster.config.more +=
        "[[pool]]\nname = 'new'\nbackend = [{ name = 'a', address = 'short.' }, { name = 'b', address = 'listed' }]\n";
    cluster.lab.configure(&cluster.config)?;
    let text = output_text(&cluster.run("n1", &["apply", &cluster.file("n1")])?);
    ensure!(text.contains("short. of pool new does not resolve") && !text.contains("listed of pool"), "{text}");
    Ok(())
}

mod long {
    use super::*;

    /// One backend by name. The nodes' own name servers do not know it.
    fn pool_with_named_backend() -> String {
        let resolver = Role::Client.v4();
        format!(
            "[[pool]]\nname = 'stateless4'\nresolver = '{resolver}'\nbackend = [{{ name = 'app', address = 'web.example.org', weight = 7 }}]\n"
        )
    }

    #[test]
    fn named_backend_keeps_its_identity_at_a_new_address() -> Result<()> {
        let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test("onename") };
        let mut config = Config { pool: Vec::new(), more: pool_with_named_backend(), ..Config::standard(&topology) };
        config.vip.truncate(1);
        config.service.truncate(1);
        let cluster = Cluster::without_agents(&topology, config)?;
        let targets = cluster.config.targets(HTTP_PORT);
        let move_to = |number| {
            serve_zone(&cluster, &format!("web A {}\n", Role::Backend(number).v4()))?;
            wait_for_hosts(&cluster.lab, &targets, &[&format!("b{number}")], Instant::now())?;
            wait_for_pool(&cluster, "stateless4", &["app 7"])
        };

        cluster.lab.start_agents()?;
        move_to(1)?;
        let mut idle = Idle::open(&cluster, &targets, 16)?;
        move_to(2)?;
        idle.ensure_on(&["b1"])
    }
}
