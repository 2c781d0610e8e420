//! What an operator sees of the source ports, and the source address that they add.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Instant;

use anyhow::{Result, ensure};
use lab::testbed::{Topology, source_addresses, vip4};
use lab::traffic::HTTP_PORT;

use super::{ensure_unbroken, example, open_through};
use crate::harness::examples::{start_nginx, wait_for_hosts, wait_until_all_is_well};
use crate::harness::vips::wait_for_holder;
use crate::harness::{Cluster, wait_until};
use crate::monitoring::sample;

const BOTH: [&str; 2] = ["b1", "b2"];
const BACKEND_PORT: u16 = 8080;
const UDP_PORT: u16 = 1812;
const GAUGE: &str = "redirector_backend_snat_port_usage_ratio";

/// New UDP flows of one round. Rounds go on until the gauge, which is an estimate, shows them.
const ROUND: u16 = 200;

#[test]
fn port_usage_is_shown_and_an_appended_address_keeps_connections() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 2, mtu: 1500, ..Topology::for_test("snatports") };
    let mut files = example("snat")?;
    files.cluster += &format!(
        "[[service]]\nname = 'radius'\nvip = '{}'\nprotocol = 'udp'\nports = {UDP_PORT}\npool = 'web'\n",
        vip4(1)
    );
    let cluster = files.lab(&topology, &[])?;
    let lab = &cluster.lab;
    lab.move_backends_behind_router()?;

    let mut udp_servers = Vec::new();
    for backend in BOTH {
        start_nginx(lab, backend, BACKEND_PORT)?;
        udp_servers.push(lab.host(backend)?.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, BACKEND_PORT)))??);
    }
    lab.start_agents()?;
    wait_until_all_is_well(lab)?;
    wait_for_hosts(lab, &[(vip4(1), HTTP_PORT).into()], &BOTH, Instant::now())?;
    append_address(&cluster)?;
    watch_usage(&cluster)
}

fn append_address(cluster: &Cluster) -> Result<()> {
    let holder = wait_for_holder(cluster, vip4(1).into())?;
    let first = source_addresses(holder.trim_start_matches('n').parse()?)[0];
    let second = IpAddr::from(vip4(111));
    let mut open = open_through(cluster, first, 10)?;

    cluster.run_ok("n1", &["set", "member", &holder, &format!("source=[\"{first}\", \"{second}\"]")])?;
    wait_until("it holds the new address", || Ok(cluster.lab.holder(second).is_ok_and(|node| node == holder)))?;
    for address in [second, first] {
        open.extend(open_through(cluster, address, 10)?);
    }
    ensure_unbroken(&mut open)
}

fn watch_usage(cluster: &Cluster) -> Result<()> {
    let alerts = concat!(env!("CARGO_MANIFEST_DIR"), "/redirector/packaging/monitoring/alerts.yml");
    ensure!(fs::read_to_string(alerts)?.contains(&format!("{GAUGE} > ")), "no alert uses {GAUGE}");

    wait_until("n1 has used UDP ports for both backends", || {
        cluster.lab.client().run(|| (0..ROUND).try_for_each(|_| send_from_new_port()))??;
        let metrics = cluster.lab.get_ok("n1", "/metrics")?;
        let series = BOTH.map(|backend| format!("{GAUGE}{{pool=\"web\",backend=\"{backend}\",protocol=\"udp\"}}"));
        Ok(series.iter().all(|series| sample(&metrics, series).is_some_and(|ratio| ratio > 0.0 && ratio <= 1.0)))
    })?;

    let table = cluster.run_ok("n1", &["get", "backends", "-o", "wide"])?;
    let has_two_shares = |line: &&str| line.matches('%').count() == 2;
    ensure!(table.contains("SNAT-PORTS") && table.lines().filter(has_two_shares).count() == BOTH.len(), "{table}");
    Ok(())
}

fn send_from_new_port() -> Result<()> {
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.send_to(b"request", SocketAddr::from((vip4(1), UDP_PORT)))?;
    Ok(())
}
