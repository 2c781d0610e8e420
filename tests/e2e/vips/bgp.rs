//! BIRD announces the VIPs' routes: a router with ECMP must send flows only to nodes that are ready.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use redirector::vip::advertise::route::TABLE;
use serde_json::Value;
use xtask::lab::{Config, Fabric, Host, Role, Topology, VIPS4, VIPS6, vip4, vip6};
use xtask::traffic::{HTTP_PORT, Load};

use super::holders::configure;
use crate::harness::{Cluster, WAIT_TIMEOUT, ensure_all_ok, output_text, targets, wait_until};

pub(crate) const ROUTER: Role = Role::Fabric;

#[test]
fn router_sends_only_to_nodes_that_announce_routes() -> Result<()> {
    let topology = Topology { fabric: Fabric::Routed, ..Topology::for_test("announced") };
    let mut config = Config::standard(&topology);
    config.vip.retain(|vip| [vip4(1).to_string(), vip6(1).to_string()].contains(&vip.address));
    config.service.retain(|service| config.vip.iter().any(|vip| vip.address == service.vip));
    config.more = "[health]\ndwell = \"500ms\"\n[shedding]\ncount_softirq = false\n".into();
    let cluster = Cluster::without_agents(&topology, config)?;
    cluster.lab.give_disk("n2")?;
    configure(&cluster, "route", &[])?;
    // From here on, the router learns VIPs' routes only by BGP.
    cluster.lab.host("r1")?.ip(&[VIPS4, VIPS6].map(|vips| format!("route del {vips}")))?;
    cluster.lab.start_agents()?;
    start_birds(&cluster)?;
    wait_for_next_hops(&cluster, &[1, 2, 3])?;

    let client = cluster.lab.client();
    let load = Load::new(targets(&cluster.config, HTTP_PORT), 200, Duration::from_secs(4));
    let load = thread::scope(|scope| -> Result<_> {
        let running = scope.spawn(|| client.run(|| load.run()));
        cluster.run_ok("n1", &["drain", "n2"])?;
        wait_for_next_hops(&cluster, &[1, 3])?;
        running.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))
    })?;
    ensure_all_ok(&load)?;
    ensure!(
        announced(&cluster, "n2")?.is_empty() && announced(&cluster, "n1")?.len() == 2,
        "{:?}",
        announced(&cluster, "n2")?
    );

    cluster.lab.process("n3-agent")?.stop()?;
    wait_for_next_hops(&cluster, &[1])?;
    // A killed agent leaves its routes, since the data plane keeps forwarding.
    cluster.lab.process("n1-agent")?.kill()?;
    ensure!(
        announced(&cluster, "n1")?.len() == 2,
        "the killed agent's routes are gone: {:?}",
        announced(&cluster, "n1")?
    );

    for node in ["n1", "n3"] {
        cluster.lab.start_agent(node)?;
    }
    cluster.run_ok("n3", &["undrain", "n2"])?;
    wait_for_next_hops(&cluster, &[1, 2, 3])?;
    unhealthy_node_withdraws_its_routes(&cluster)
}

/// The disk of node 2 is full. It withdraws its routes while it can still serve, and announces them again afterwards.
fn unhealthy_node_withdraws_its_routes(cluster: &Cluster) -> Result<()> {
    let client = cluster.lab.client();
    let (load, stop) = (Load::new(targets(&cluster.config, HTTP_PORT), 100, 2 * WAIT_TIMEOUT), AtomicBool::new(false));
    let load = thread::scope(|scope| -> Result<_> {
        let running = scope.spawn(|| client.run(|| load.run_until(&stop, |_, _| ())));
        let withdrawn = wait_until("node 2 has withdrawn its routes", || {
            // Fill the space that became free again.
            cluster.lab.fill("n2")?;
            Ok(announced(cluster, "n2")?.is_empty())
        });
        let result = withdrawn.and_then(|()| wait_for_next_hops(cluster, &[1, 3]));
        stop.store(true, Ordering::Relaxed);
        let load = running.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload));
        result.and(load)
    })?;
    ensure_all_ok(&load)?;
    let health = cluster.run_ok("n2", &["get", "health"])?;
    ensure!(health.contains("storage fails"), "{health}");
    cluster.lab.empty("n2")?;
    wait_for_next_hops(cluster, &[1, 2, 3])
}

/// A node without data plane must not announce routes.
#[test]
fn node_without_data_plane_withdraws_its_routes() -> Result<()> {
    let topology = Topology { fabric: Fabric::Routed, nodes: 1, backends: 1, ..Topology::for_test("withdrawn") };
    let cluster = Cluster::without_agents(&topology, Config::standard(&topology))?;
    configure(&cluster, "route", &[])?;
    cluster.lab.start_agent("n1")?;
    wait_until("the routes are announced", || Ok(announced(&cluster, "n1")?.len() == 4))?;
    fs::remove_file(redirector::dataplane::program::load::directory(&cluster.pins("n1")?).join("link-eth0"))?;
    wait_until("the routes are withdrawn", || Ok(announced(&cluster, "n1")?.is_empty()))
}

/// Waits until exactly these nodes are the router's next hops for all VIPs.
pub(crate) fn wait_for_next_hops(cluster: &Cluster, nodes: &[u8]) -> Result<()> {
    let router = cluster.lab.host("r1")?;
    for vip in cluster.config.vip.iter().map(|vip| vip.address.parse::<IpAddr>()) {
        let vip = vip?;
        let family = usize::from(vip.is_ipv6());
        let expected: BTreeSet<IpAddr> = nodes.iter().map(|node| Role::Node(*node).addresses()[family]).collect();
        wait_until(&format!("the router sends {vip} to {nodes:?}"), || Ok(next_hops(&router, vip)? == expected))?;
    }
    Ok(())
}

/// Returns the next hops of a host's route to an address.
pub(crate) fn next_hops(host: &Host, address: IpAddr) -> Result<BTreeSet<IpAddr>> {
    let routes = routes(host, &["show", &address.to_string()])?;
    let nested = routes.iter().filter_map(|route| route["nexthops"].as_array()).flatten();
    let gateways = routes.iter().chain(nested).filter_map(|hop| hop["gateway"].as_str());
    gateways.map(|hop| hop.parse().with_context(|| format!("{hop} is not an address"))).collect()
}

/// Returns the VIPs whose routes a node announces, from the agent's routing table.
fn announced(cluster: &Cluster, node: &str) -> Result<BTreeSet<String>> {
    let all = routes(&cluster.lab.host(node)?, &["show", "table", &TABLE.to_string()])?;
    Ok(all.iter().filter_map(|route| route["dst"].as_str().map(str::to_owned)).collect())
}

/// Returns routes of both families. A missing table has none.
fn routes(host: &Host, args: &[&str]) -> Result<Vec<Value>> {
    let mut routes = Vec::new();
    for family in ["-4", "-6"] {
        if args
            .get(1)
            .is_some_and(|address| address.contains('.') && family == "-6" || address.contains(':') && family == "-4")
        {
            continue;
        }
        let output = host.command("ip").args(["-j", family, "route"]).args(args).output()?;
        let missing = output_text(&output).contains("FIB table does not exist");
        ensure!(output.status.success() || missing, "{}", output_text(&output));
        if !missing && !output.stdout.is_empty() {
            routes.extend(serde_json::from_slice::<Vec<Value>>(&output.stdout)?);
        }
    }
    Ok(routes)
}

/// Starts BIRD on every node and on the router, with BGP between them.
fn start_birds(cluster: &Cluster) -> Result<()> {
    let nodes: Vec<Role> = (1..=cluster.lab.topology().nodes).map(Role::Node).collect();
    for node in &nodes {
        start_bird(cluster, *node, &node_bird_config(*node))?;
    }
    start_bird(cluster, ROUTER, &router_bird_config(&nodes))
}

pub(crate) fn start_bird(cluster: &Cluster, role: Role, text: &str) -> Result<()> {
    let name = role.name(Fabric::Routed);
    let file = cluster.lab.directory().join(format!("{name}.bird.conf"));
    fs::write(&file, format!("router id {};\nprotocol device {{}}\n{text}", role.v4()))?;
    let mut command = cluster.lab.host(&name)?.command("bird");
    command.arg("-f").arg("-c").arg(&file).arg("-s").arg(file.with_extension("ctl"));
    let bird = cluster.lab.spawn(&name, "bird", command).context("`cargo xtask setup test` installs bird2")?;
    ensure!(bird.alive(), "{}", bird.log_tail());
    Ok(())
}

/// Returns the BIRD configuration of a node, as in the README: it learns routes from the agent's table and announces
/// them.
pub(crate) fn node_bird_config(node: Role) -> String {
    let protocols =
        [("4", node.addresses()[0], ROUTER.addresses()[0]), ("6", node.addresses()[1], ROUTER.addresses()[1])];
    let text = |(version, own, router): &(&str, IpAddr, IpAddr)| {
        format!(
            "protocol kernel vips{version} {{\n  kernel table {TABLE}; learn;\n  \
             ipv{version} {{ import where krt_source = {TABLE}; export none; }};\n}}\n\
             protocol bgp router{version} {{\n  local {own} as 65100; neighbor {router} as 65000; multihop 2;\n  \
             connect delay time 1; connect retry time 1; error wait time 1, 2;\n  \
             ipv{version} {{ import none; export where source = RTS_INHERIT; next hop self; }};\n}}\n"
        )
    };
    protocols.iter().map(text).collect()
}

pub(crate) fn router_bird_config(nodes: &[Role]) -> String {
    let mut text = String::new();
    for (family, version) in ["4", "6"].into_iter().enumerate() {
        let own = ROUTER.addresses()[family];
        let bits = if family == 0 { 32 } else { 128 };
        text += &format!(
            "protocol kernel main{version} {{\n  merge paths on;\n  \
             ipv{version} {{ import none; export where source = RTS_BGP; }};\n}}\nprotocol static links{version} {{\n  ipv{version};\n"
        );
        for node in nodes {
            let (address, link) = (node.addresses()[family], node.name(Fabric::Routed));
            text += &format!("  route {address}/{bits} via \"{link}\";\n");
        }
        text += "}\n";
        for node in nodes {
            let (address, name) = (node.addresses()[family], node.name(Fabric::Routed));
            text += &format!(
                "protocol bgp {name}v{version} {{\n  local {own} as 65000; neighbor {address} as 65100; multihop 2;\n  \
                 connect delay time 1; connect retry time 1; error wait time 1, 2;\n  \
                 ipv{version} {{ import all; export none; }};\n}}\n"
            );
        }
    }
    text
}
