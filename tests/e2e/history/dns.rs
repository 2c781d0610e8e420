//! The shipped hook for DNS failover, against a real DNS server.

use std::fs;
use std::net::IpAddr;

use anyhow::{Context, Result};
use lab::testbed::{Pool, Role, Service, Topology, Vip, vip4};
use lab::traffic::{HTTP_PORT, fetch};

use super::one_service;
use crate::harness::backends::TRY;
use crate::harness::{Cluster, wait_until};

const NAME: &str = "www.example.org";
const SECRET: &str = "c2VjcmV0IG9mIHRoZSB0ZXN0IG9mIEROUyBmYWlsb3Zlcg==";

#[test]
fn client_follows_the_name_to_the_standby_and_back() -> Result<()> {
    let topology = Topology { nodes: 1, backends: 2, ..Topology::for_test("dns") };
    let mut config = one_service(&topology);
    let name = "standby".to_owned();
    let vip = Vip::new(vip4(2).into());
    config.service.push(Service {
        name: name.clone(),
        pool: name.clone(),
        vip: vip.address.clone(),
        ..config.service[0].clone()
    });
    config.vip.push(vip);
    let backend = config.pool[0].backend.split_off(1);
    config.pool.push(Pool { name, backend, ..config.pool[0].clone() });
    let mut cluster = Cluster::without_agents(&topology, config)?;
    cluster.config.more = hook_of_the_guide(&cluster)?;
    cluster.lab.configure(&cluster.config)?;
    start_dns_server(&cluster)?;
    cluster.lab.start_agents()?;
    // The zone does not have the name yet: the present state creates it.
    wait_for_backend(&cluster, "b1")?;
    cluster.lab.stop_server("b1");
    wait_for_backend(&cluster, "b2")?;
    // The return happens while no agent runs.
    cluster.lab.kill_agent("n1")?;
    cluster.lab.serve()?;
    cluster.lab.start_agent("n1")?;
    wait_for_backend(&cluster, "b1")
}

/// Returns the hook as the guide has it, with the lab's files and addresses.
fn hook_of_the_guide(cluster: &Cluster) -> Result<String> {
    let guide = include_str!("../../../redirector/docs/monitoring.md");
    let mut blocks = guide.split("```toml\n").skip(1).filter_map(|block| block.split("```").next());
    let hook = blocks.find(|block| block.contains("dns-failover")).context("the guide has no such hook")?;
    let key = format!("key \"redirector\" {{ algorithm hmac-sha256; secret \"{SECRET}\"; }};\n");
    Ok(hook
        .replace("/usr/local/bin/", concat!(env!("CARGO_MANIFEST_DIR"), "/redirector/packaging/hooks/"))
        .replace("/etc/redirector/dns.key", &cluster.lab.write_file("dns.key", &key)?.to_string_lossy())
        .replace("192.0.2.53", &Role::Client.v4().to_string())
        .replace("192.0.2.10", &vip4(1).to_string())
        .replace("198.51.100.10", &vip4(2).to_string()))
}

fn start_dns_server(cluster: &Cluster) -> Result<()> {
    let directory = cluster.lab.directory().join("knot");
    fs::create_dir(&directory)?;
    let zone = "$TTL 60\n@ SOA ns admin 1 3600 600 86400 1\n@ NS ns\nns A 192.0.2.53\n";
    fs::write(directory.join("example.org.zone"), zone)?;
    let directory = directory.display();
    let address = Role::Client.v4();
    let settings = format!(
        "server:\n  rundir: {directory}\n  listen: {address}@53\ndatabase:\n  storage: {directory}\n\
         key:\n  - id: redirector\n    algorithm: hmac-sha256\n    secret: {SECRET}\n\
         acl:\n  - id: update\n    key: redirector\n    action: update\n\
         zone:\n  - domain: example.org\n    storage: {directory}\n    acl: update\n"
    );
    let mut command = cluster.lab.client().command("knotd");
    command.arg("--config").arg(cluster.lab.write_file("knot.conf", &settings)?);
    cluster.lab.start_server("c1", "knot", command, 53)
}

/// Waits until a client that resolves the name is served by this backend.
fn wait_for_backend(cluster: &Cluster, backend: &str) -> Result<()> {
    let client = cluster.lab.client();
    let server = format!("@{}", Role::Client.v4());
    wait_until(&format!("{NAME} leads to {backend}"), || {
        let answer = client.command("dig").args(["+short", &server, NAME]).output()?;
        let Ok(address) = String::from_utf8(answer.stdout)?.trim().parse::<IpAddr>() else { return Ok(false) };
        client.run(|| {
            fetch((address, HTTP_PORT).into(), "/", None, TRY).is_ok_and(|response| response.backend == backend)
        })
    })
}
