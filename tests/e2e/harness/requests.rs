//! Requests to every kind of service.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::testbed::ObservedRoute;
use lab::traffic::{ECHO_PORT, HTTP_PORT, Load, ask, fetch, upload};
use socket2::{Domain, Protocol, Socket, Type};

use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, ensure_all_ok, pool_of, wait_until};

const RETRY: Duration = Duration::from_millis(500);

/// Sends requests to all services. Each must be served by the node where it arrives.
pub(crate) fn check_requests(cluster: &Cluster) -> Result<()> {
    // A node passes new connections on for a moment after its agent has restarted or stalled.
    wait_until("no connection takes a hop", || Ok(count_hops_of_requests(cluster)? == 0))
}

/// Sends requests to all services, and compares the sniffer's records with the nodes' flow tables. Returns the number of
/// hops between nodes.
fn count_hops_of_requests(cluster: &Cluster) -> Result<usize> {
    let sniffer = cluster.lab.watch()?;
    let load = Load::new(cluster.config.targets(HTTP_PORT), 200, Duration::from_secs(3));
    let load = cluster.lab.client().run(|| load.run())?;
    let routes = sniffer.finish()?;
    ensure_all_ok(&load)?;
    ensure!(load.backends.len() == usize::from(cluster.lab.topology().backends), "not all backends served: {load:#?}");
    ensure!(routes.len() as u64 >= load.sent, "{} of {} connections were recorded", routes.len(), load.sent);

    let mut recorded: BTreeMap<(SocketAddr, SocketAddr), BTreeSet<String>> = BTreeMap::new();
    for node in cluster.lab.nodes() {
        let maps = cluster.maps(&node)?;
        let key = maps.node.get().hash_key;
        for flow in maps.flows.iter(&key) {
            recorded.entry((flow.source(), flow.destination())).or_default().insert(node.clone());
        }
    }
    let mut hops_between_nodes = 0;
    for (flow, ObservedRoute { hops, tunnelled }) in &routes {
        let pool = pool_of(&cluster.config, flow.1.ip());
        let (backend, nodes) = hops.split_last().context("a route without hops")?;
        ensure!(backend.starts_with('b') && *tunnelled != pool.starts_with("l2"), "{pool}: {hops:?}, {tunnelled}");
        let recorded = recorded.get(flow).cloned().unwrap_or_default();
        let opener = nodes.last().context("a route without nodes")?;
        let is_right = if pool.contains("stateless") { recorded.is_empty() } else { recorded.contains(opener) };
        ensure!(is_right, "{pool}: {hops:?}, recorded at {recorded:?}");
        hops_between_nodes += nodes.len() - 1;
    }
    Ok(hops_between_nodes)
}

pub(crate) fn check_datagrams(cluster: &Cluster, payload: &[u8], each: usize) -> Result<()> {
    cluster.lab.client().run(|| {
        for target in cluster.config.targets(ECHO_PORT) {
            let replies = (0..each).map(|_| ask(target, None, payload, REPLY_TIMEOUT));
            let backends: BTreeSet<String> = replies
                .collect::<Result<_>>()
                .with_context(|| format!("{} bytes to {}", payload.len(), pool_of(&cluster.config, target.ip())))?;
            // Fragments have no ports, so those of a client all go to one backend.
            let fragmented = payload.len() > 1400;
            ensure!(fragmented || backends.len() > 1, "{each} flows to {target} all went to {backends:?}");
        }
        Ok(())
    })?
}

pub(crate) fn check_icmp_echo(cluster: &Cluster) -> Result<()> {
    cluster.lab.client().run(|| {
        fs::write("/proc/sys/net/ipv4/ping_group_range", "0 0")?;
        // The longer request and its reply have three fragments.
        cluster.config.targets(0).into_iter().try_for_each(|vip| ping(vip, 56).and_then(|()| ping(vip, 4000)))
    })?
}

/// Sends an ICMP echo request and checks the reply. The kernel sets identifier and checksum, and delivers only replies
/// to this socket.
fn ping(vip: SocketAddr, len: usize) -> Result<()> {
    let (protocol, request) = if vip.is_ipv4() { (Protocol::ICMPV4, 8) } else { (Protocol::ICMPV6, 128) };
    let socket = UdpSocket::from(Socket::new(Domain::for_address(vip), Type::DGRAM, Some(protocol))?);
    socket.connect(vip)?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let payload: Vec<u8> = (0..len).map(|at| at as u8).collect();
    let message = [&[request, 0, 0, 0, 0, 0, 0, 1], &payload[..]].concat();
    socket.send(&message)?;
    let mut reply = vec![0; message.len()];
    let length = socket.recv(&mut reply).with_context(|| format!("{vip} does not reply to an echo of {len} bytes"))?;
    ensure!(reply[..length].ends_with(&payload), "{vip} sent another reply");
    Ok(())
}

pub(crate) fn ports_without_service_are_rejected(cluster: &Cluster) -> Result<()> {
    cluster.lab.client().run(|| {
        for target in cluster.config.targets(4) {
            let rejected = TcpStream::connect_timeout(&target, REPLY_TIMEOUT).err().map(|error| error.kind());
            ensure!(rejected == Some(ErrorKind::ConnectionRefused), "TCP to {target}: {rejected:?}");
            let socket = UdpSocket::bind((if target.is_ipv4() { "0.0.0.0" } else { "::" }, 0))?;
            socket.connect(target)?;
            socket.set_read_timeout(Some(RETRY))?;
            // ICMP replies are rate limited, so one may be missing.
            wait_until(&format!("UDP to {target} is rejected"), || {
                let result = socket.send(b"anybody?").and_then(|_| socket.recv(&mut [0; 16]));
                Ok(result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
            })?;
        }
        Ok(())
    })?
}

/// Sends a few requests to each web service, one after the other.
pub(crate) fn ensure_served(cluster: &Cluster) -> Result<()> {
    for target in cluster.config.targets(HTTP_PORT).repeat(8) {
        cluster.lab.client().run(|| fetch(target, "/", None, REPLY_TIMEOUT))??;
    }
    Ok(())
}

/// Sends 1 MiB without repetitions to each web service.
pub(crate) fn ensure_uploads_succeed(cluster: &Cluster) -> Result<()> {
    let body: String = (0..1 << 17).map(|number| format!("{number:08x}")).collect();
    for target in cluster.config.targets(HTTP_PORT) {
        cluster.lab.client().run(|| upload(target, &body, WAIT_TIMEOUT))??;
    }
    Ok(())
}
