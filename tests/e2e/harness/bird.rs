//! BIRD on the nodes and on the router.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use lab::testbed::{Fabric, Host, Role};
use serde_json::Value;

use crate::harness::{Cluster, output_text, wait_until};

pub(crate) const ROUTER: Role = Role::Fabric;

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
fn next_hops(host: &Host, address: IpAddr) -> Result<BTreeSet<IpAddr>> {
    let routes = routes(host, &["show", &address.to_string()])?;
    let nested = routes.iter().filter_map(|route| route["nexthops"].as_array()).flatten();
    let gateways = routes.iter().chain(nested).filter_map(|hop| hop["gateway"].as_str());
    gateways.map(|hop| hop.parse().with_context(|| format!("{hop} is not an address"))).collect()
}

/// Returns routes of both families. A missing table has none.
pub(crate) fn routes(host: &Host, args: &[&str]) -> Result<Vec<Value>> {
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

/// Returns how many BFD sessions of the router are up.
pub(crate) fn bfd_sessions_up(cluster: &Cluster) -> Result<usize> {
    let socket = cluster.lab.directory().join("r1.bird.ctl");
    let mut birdc = cluster.lab.host("r1")?.command("birdc");
    let output = birdc.arg("-s").arg(socket).args(["show", "bfd", "sessions"]).output()?;
    Ok(output_text(&output).split_whitespace().filter(|word| *word == "Up").count())
}

/// Starts BIRD with these protocols.
pub(crate) fn start_bird(cluster: &Cluster, role: Role, protocols: &str) -> Result<()> {
    start_bird_with_file(cluster, role, &format!("router id {};\nprotocol device {{}}\n{protocols}", role.v4()))
}

/// Starts BIRD with the text of a whole file.
pub(crate) fn start_bird_with_file(cluster: &Cluster, role: Role, text: &str) -> Result<()> {
    let name = role.name(Fabric::Routed);
    let file = cluster.lab.directory().join(format!("{name}.bird.conf"));
    fs::write(&file, text)?;
    let mut command = cluster.lab.host(&name)?.command("bird");
    command.arg("-f").arg("-c").arg(&file).arg("-s").arg(file.with_extension("ctl"));
    let bird = cluster.lab.spawn(&name, "bird", command).context("`cargo xtask setup` installs bird2")?;
    ensure!(bird.alive(), "{}", bird.log_tail());
    Ok(())
}

/// Returns the router's protocols: BGP with BFD to each node, and multipath.
pub(crate) fn router_bird_config(nodes: &[Role]) -> String {
    let mut text = "protocol bfd {\n  multihop { interval 300 ms; multiplier 3; };\n}\n".to_owned();
    for (family, version) in ["4", "6"].into_iter().enumerate() {
        let own = ROUTER.addresses()[family];
        let bits = if family == 0 { 32 } else { 128 };
        text += &format!(
            "protocol kernel main{version} {{\n  merge paths on;\n  \
             ipv{version} {{ import none; export where source = RTS_BGP; }};\n}}\nprotocol static links{version} {{\n  ipv{version};\n"
        );
        for node in nodes {
            let address = node.addresses()[family];
            let link = node.name(Fabric::Routed);
            text += &format!("  route {address}/{bits} via \"{link}\";\n");
        }
        text += "}\n";
        for node in nodes {
            let address = node.addresses()[family];
            let name = node.name(Fabric::Routed);
            text += &format!(
                "protocol bgp {name}v{version} {{\n  local {own} as 65000; neighbor {address} as 65100; multihop 2; bfd on;\n  \
                 connect delay time 1; connect retry time 1; error wait time 1, 2;\n  \
                 ipv{version} {{ import all; export none; }};\n}}\n"
            );
        }
    }
    text
}
