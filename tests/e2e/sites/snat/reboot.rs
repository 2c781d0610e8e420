//! Three nodes with default settings and one backend, before, during and after a reboot of the VIP's holder.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Cut, Topology, client_addresses};
use lab::traffic::{ECHO_PORT, HTTP_PORT, ask, fetch_large};
use redirector_ebpf::reason::Reason;
use socket2::{Domain, Socket, Type};

use super::site::vip;
use crate::harness::backends::TRY;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::flows::wait_until_in_sync;
use crate::harness::views::slots_by_owner;
use crate::harness::vips::wait_for_holder;
use crate::harness::{Cluster, REPLY_TIMEOUT, one_service, wait_until};

/// So many requests reuse dozens of their random identifications.
const LARGE_REQUESTS: usize = 3_000;
/// A third of these are more than the 4,096 ports that a node has after its reboot.
const UDP_FLOWS: usize = 15_000;
const CONNECTIONS: usize = 300;
/// A client retransmits its SYN after a second.
const FIRST_SYN: Duration = Duration::from_millis(950);
/// Ports below the kernel's range, from which the client connects twice.
const REUSED_PORTS: std::ops::Range<u16> = 20_000..20_010;

#[test]
fn reboot_costs_only_the_connections_without_copies_and_resets_them() -> Result<()> {
    let topology = Topology { backends: 1, mtu: 1500, ..Topology::for_test("snatboot") };
    let cluster = &Cluster::with_holders(&topology, one_service(&topology).with_echo().with_source_nat())?;
    let client = cluster.lab.client();
    wait_until_redundant(cluster)?;
    let holder = wait_for_holder(cluster, vip(HTTP_PORT).ip())?;

    client.run(|| send_datagrams(&clients()[..1], LARGE_REQUESTS, 4_000))??;
    // These leave the holder's ports in TIME_WAIT on the backend.
    client.run(|| send_requests(REPLY_TIMEOUT))??;
    connections_without_copies_are_reset(cluster, &holder)?;

    cluster.lab.heal()?;
    cluster.lab.wait_until_healthy()?;
    wait_until_redundant(cluster)?;
    client.run(|| send_requests(FIRST_SYN))?.context("a connection needs a second SYN after the reboot")?;

    wait_until("it owns its slots", || Ok(slots_by_owner(cluster, &holder)?.get(&holder) > Some(&5_000)))?;
    client.run(|| send_datagrams(&clients(), UDP_FLOWS, 1))?.context("after the reboot")?;
    ensure!(cluster.count(&holder, Reason::ForwardedFinal)? > 100, "{holder} was not short of ports");
    Ok(())
}

fn clients() -> Vec<IpAddr> {
    client_addresses(vip(HTTP_PORT).ip())
}

/// Sends each datagram from a new port, and waits for its echo.
fn send_datagrams(clients: &[IpAddr], count: usize, bytes: usize) -> Result<()> {
    for (number, client) in clients.iter().cycle().take(count).enumerate() {
        let echo = ask(vip(ECHO_PORT), Some(*client), &vec![7; bytes], REPLY_TIMEOUT);
        echo.with_context(|| format!("datagram {number} of {bytes} bytes"))?;
    }
    Ok(())
}

fn send_requests(timeout: Duration) -> Result<()> {
    for (number, client) in clients().into_iter().cycle().take(CONNECTIONS).enumerate() {
        connect((client, 0).into(), timeout).and_then(finish).with_context(|| format!("connection {number}"))?;
    }
    Ok(())
}

/// Connects from this port of one client; 0: from any.
fn connect_from(port: u16) -> io::Result<TcpStream> {
    connect((clients()[0], port).into(), REPLY_TIMEOUT)
}

fn connect(source: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&source.into())?;
    socket.connect_timeout(&vip(HTTP_PORT).into(), timeout)?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(socket.into())
}

/// Sends a request that the server refuses, and reads its response. The server closes first, and so has the TIME_WAIT.
fn finish(mut connection: TcpStream) -> io::Result<usize> {
    connection.write_all(b"DELETE / HTTP/1.1\r\n\r\n")?;
    connection.read_to_end(&mut Vec::new())
}

/// The peers know nothing of half of the connections. Of the others, they know the predecessors from the same ports.
fn connections_without_copies_are_reset(cluster: &Cluster, holder: &str) -> Result<()> {
    let client = cluster.lab.client();
    client.run(|| REUSED_PORTS.map(connect_from).try_for_each(|connection| finish(connection?).map(drop)))??;
    wait_until_in_sync(cluster)?;

    let nodes = cluster.lab.nodes();
    let peers: Vec<&str> = nodes.iter().map(String::as_str).filter(|node| *node != holder).collect();
    cluster.lab.partition(&[holder], &peers, Cut::Agents)?;
    let ports = REUSED_PORTS.flat_map(|port| [port, 0]);
    let open = client.run(|| ports.map(connect_from).collect::<io::Result<Vec<_>>>())??;
    cluster.lab.kill(holder)?;
    wait_until("a peer serves the VIP", || client.run(|| fetch_large(vip(HTTP_PORT), None, TRY).is_ok()))?;

    for connection in open {
        let source = connection.local_addr()?;
        let started = Instant::now();
        let result = finish(connection).map_err(|error| error.kind());
        let waited = started.elapsed();
        let is_reset_in_time = result == Err(ErrorKind::ConnectionReset) && waited < Duration::from_secs(1);
        ensure!(is_reset_in_time, "the connection from {source} got {result:?} after {waited:?}");
    }
    Ok(())
}
