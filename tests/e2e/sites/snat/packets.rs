//! All kinds of packets and clients through source NAT, for IPv4 and IPv6.
//!
//! The backend b1 and the client b2 share a subnet behind a router.

use std::io;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Role, Topology, source_addresses, vip4, vip6};
use lab::traffic::{ECHO_PORT, HTTP_PORT, KeptConnection, ask, upload};

use super::site::member;
use super::{ask_for_client, example};
use crate::harness::backends::TRY;
use crate::harness::examples::{apply_host_profiles, wait_until_all_is_well};
use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, wait_until};

const NODES: u8 = 2;

/// Ports of the VIPs that lead to the lab's own servers.
const TCP_PORT: u16 = 81;
const UDP_PORT: u16 = 82;

/// With this many UDP flows, each node almost certainly translates one.
const FLOWS: usize = 10;

fn vips() -> [IpAddr; 2] {
    [vip4(1).into(), vip6(1).into()]
}

fn cluster_file() -> String {
    let mut text: String = (1..=NODES).map(|node| member(node, &source_addresses(node))).collect();
    for (vip, backend) in vips().into_iter().zip(Role::Backend(1).addresses_behind_router()) {
        text += &format!("[[vip]]\naddress = '{vip}'\nadvertise = 'arp'\n");
        for (protocol, port, to) in [("tcp", TCP_PORT, HTTP_PORT), ("udp", UDP_PORT, ECHO_PORT)] {
            let name = format!("{protocol}{}", if vip.is_ipv4() { 4 } else { 6 });
            text += &format!(
                "[[service]]\nname = '{name}'\nvip = '{vip}'\nprotocol = '{protocol}'\nports = {port}\npool = '{name}'\n\
                 [[pool]]\nname = '{name}'\nmode = 'snat'\nbackend = [{{ name = 'b1', address = '{backend}', port = {to} }}]\n"
            );
        }
    }
    text
}

#[test]
fn datagrams_fragments_and_errors_are_translated_for_any_client() -> Result<()> {
    let mut files = example("snat")?;
    files.cluster = cluster_file();
    let cluster =
        &mut files.lab(&Topology { nodes: NODES, backends: 2, mtu: 1500, ..Topology::for_test("snatall") }, &[])?;
    cluster.lab.move_backends_behind_router()?;
    apply_host_profiles(&cluster.lab, &[])?;
    cluster.lab.serve()?;
    cluster.lab.start_agents()?;
    wait_until_all_is_well(&cluster.lab)?;
    for vip in vips() {
        for client in ["c1", "b2", "b1"] {
            cluster.lab.host(client)?.run(|| all_sizes_arrive(vip))?.with_context(|| format!("from {client}"))?;
        }
        why_names_the_source(cluster, vip)?;
        client_learns_the_path_mtu(cluster, vip)?;
        backend_learns_the_path_mtu(cluster, vip)?;
        client_learns_of_a_refusal(cluster, vip)?;
    }
    Ok(())
}

/// Sends uploads, and datagrams that have one and three fragments in both directions.
fn all_sizes_arrive(vip: IpAddr) -> Result<()> {
    for _ in 0..FLOWS {
        upload((vip, TCP_PORT).into(), &"0123456789".repeat(2_000), REPLY_TIMEOUT)?;
        for length in [1, 1_001, 4_000] {
            let echo = ask((vip, UDP_PORT).into(), None, &vec![7; length], REPLY_TIMEOUT);
            echo.with_context(|| format!("a datagram of {length} bytes"))?;
        }
    }
    Ok(())
}

fn why_names_the_source(cluster: &Cluster, vip: IpAddr) -> Result<()> {
    let target = SocketAddr::new(vip, TCP_PORT);
    let mut connection = cluster.lab.client().run(|| KeptConnection::open(&[target], 0, REPLY_TIMEOUT))??;
    let source = ask_for_client(&mut connection)?;
    let node = cluster.lab.holder(source.ip())?;
    let why = cluster.run_ok(&node, &["why", "tcp", &connection.source.to_string(), &target.to_string()])?;
    ensure!(why.contains(&source.to_string()), "the backend sees {source}, but {node} says:\n{why}");
    Ok(())
}

/// Lowers the MTU of the router's route to a host behind it, in the family of `vip`.
fn narrow_route(cluster: &Cluster, host: Role, vip: IpAddr, mtu: u16) -> Result<()> {
    let address = host.addresses_behind_router()[usize::from(vip.is_ipv6())];
    cluster.lab.host("bridge")?.ip(&[format!("route add {address} dev br1 mtu lock {mtu}")])
}

/// The router sends its error to a source address.
fn client_learns_the_path_mtu(cluster: &Cluster, vip: IpAddr) -> Result<()> {
    narrow_route(cluster, Role::Backend(1), vip, 1_400)?;
    let uploaded = cluster.lab.client().run(|| upload((vip, TCP_PORT).into(), &"x".repeat(20_000), WAIT_TIMEOUT))?;
    uploaded.map(drop).with_context(|| format!("the client has not learnt the MTU towards {vip}"))
}

/// The router sends its error to the VIP. The echo arrives only after the backend has begun to fragment it.
fn backend_learns_the_path_mtu(cluster: &Cluster, vip: IpAddr) -> Result<()> {
    narrow_route(cluster, Role::Backend(2), vip, 1_300)?;
    let client = cluster.lab.host("b2")?;
    let echoes = || client.run(|| ask((vip, UDP_PORT).into(), None, &[7; 1_320], TRY).is_ok());
    ensure!(!echoes()?, "the first reply from {vip} has passed a route that is too narrow for it");
    wait_until(&format!("the backend learns the MTU towards a client of {vip}"), echoes)
}

/// The backend itself sends an error to a source address.
fn client_learns_of_a_refusal(cluster: &Cluster, vip: IpAddr) -> Result<()> {
    // Health checks have another length, and still pass.
    cluster.lab.refuse("b1", "udp length 108 reject")?;
    let is_refusal = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    wait_until(&format!("a client of {vip} gets the backend's ICMP error"), || {
        let echo = cluster.lab.client().run(|| ask((vip, UDP_PORT).into(), None, &[7; 100], TRY))?;
        Ok(echo.is_err_and(|error| error.downcast_ref().is_some_and(is_refusal)))
    })
}
