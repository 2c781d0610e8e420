//! The product with the kernel's own VLAN and tunnel interfaces. The kernels of many build machines lack them.

use std::fs;
use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Lab, Pool, Role, Service, Topology, VIPS4, VIPS6, Vip, vip4};
use lab::traffic::HTTP_PORT;
use serde_json::Value;
use xtask::step;

use crate::product::{HEARTBEATS, ensure_counted, fetch_all, wait_until};

const VLAN: &str = "eth0.12";

/// An emulated host responds late.
const PROBE: &str = "kind = \"neighbour\"\ninterval = \"2s\"\ntimeout = \"2s\"";

/// What a backend needs instead of `redirector run --decap`.
const TUNNELS: [&str; 3] = ["link set tunl0 up", "link set ip6tnl0 up", "fou add port 6080 gue"];

/// VIPs, members and backends are all in one VLAN, and the configuration names only its interface. On n1, the
/// VLAN is on a bond.
#[test]
fn site_in_a_vlan_serves_backends_with_the_kernels_tunnels() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 1, ..Topology::for_test("vlan") };
    let mut lab = Lab::up(&topology)?;
    lab.host("b1")?.ip(&TUNNELS).context("inconclusive: this kernel has no ipip, ip6_tunnel or fou")?;
    lab.create_bond("n1", "active-backup").context("inconclusive: this kernel has no bonds")?;
    for role in topology.hosts() {
        move_to_vlan(&lab, role).context("inconclusive: this kernel has no VLANs")?;
    }
    lab.client().ip(&[VIPS4, VIPS6].map(|vips| format!("route replace {vips} dev {VLAN}")))?;
    lab.host("b1")?.ip(&[format!("route replace fd77::3:0/112 dev {VLAN}")])?;
    lab.serve()?;
    let config = config(&topology)?;
    lab.configure(&config)?;
    for file in lab.nodes().iter().map(|node| lab.config_file(node)) {
        fs::write(&file, fs::read_to_string(&file)?.replace("eth0", VLAN))?;
    }
    lab.start_agents()?;

    let targets = config.targets(HTTP_PORT);
    fetch_all(&lab, &targets)?;
    ensure_counted(&lab, &["arp-reply-sent", "nd-reply-sent", "served", "heartbeat-accepted"])?;
    let nic = step::read(lab.host("n1")?.command("ip").args(["link", "show", "dev", "eth0"]))?;
    ensure!(nic.contains(" xdp "), "the NIC has no native program: {nic}");
    wait_until("all next hops answer probes in the VLAN", || {
        let paths: Vec<Value> = lab.paths("n1")?;
        let is_probed =
            |path: &Value| path["vlan"].as_u64() == Some(12) && path["health"]["probe"]["succeeded"].as_u64() > Some(0);
        Ok(paths.len() == config.pool.len() && paths.iter().all(is_probed))
    })?;

    // The client knows the dead node's MAC address for some VIPs, until the other one announces them.
    lab.kill("n2")?;
    fetch_all(&lab, &targets)?;
    lab.down()
}

/// Returns VIPs with holders for `l2` and `ipip` in both families, and for `gue` over IPv4.
fn config(topology: &Topology) -> Result<Config> {
    let mut config = Config { heartbeat: Some(HEARTBEATS.into()), ..Config::standard(topology) };
    let vip = IpAddr::from(vip4(3));
    let name = "gue4".to_owned();
    config.vip.push(Vip::new(vip));
    config.pool.push(Pool::of_all(topology, &name, "gue", false));
    config.service.push(Service { name: name.clone(), vip: vip.to_string(), pool: name, ..config.service[0].clone() });
    for pool in &mut config.pool {
        pool.probe = PROBE.parse()?;
    }
    Ok(config.with_holders())
}

/// Moves the addresses of a host into the VLAN. It has none outside.
fn move_to_vlan(lab: &Lab, role: Role) -> Result<()> {
    let v4 = role.v4();
    let v6 = role.v6();
    lab.host(&role.name(lab.topology().fabric))?.ip(&[
        format!("link add link eth0 name {VLAN} up type vlan id 12"),
        "address flush dev eth0 scope global".to_owned(),
        format!("address add {v4}/16 dev {VLAN}"),
        format!("address add {v6}/64 dev {VLAN} nodad"),
    ])
}
