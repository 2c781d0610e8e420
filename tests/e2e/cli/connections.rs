//! The counts of new connections, held against those that a client has made.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{VIPS4, vip4};
use lab::traffic::{ECHO_PORT, HTTP_PORT, fetch};
use redirector::api::view::{Backend, Service};
use redirector_ebpf::reason::Reason;

use crate::harness::consensus::wait_until_redundant;
use crate::harness::{Cluster, REPLY_TIMEOUT};

const CONNECTIONS: u64 = 30;

/// Connections by service, and by backend as `pool/name`.
type Counts = BTreeMap<String, u64>;

/// Needs two nodes that have had no clients yet.
pub(super) fn connections_are_counted_once_in_the_cluster(cluster: &Cluster) -> Result<()> {
    wait_until_redundant(cluster)?;
    cluster.lab.steer(VIPS4, &["n1"])?;

    let made = cluster.lab.client().run(connect)??;
    let mut counted = counts(cluster)?;
    ensure!(cluster.count("n1", Reason::Forwarded)? > 0, "no UDP flow went to its owner");
    let repeated = repeated_syns(cluster)?;
    counted.retain(|_, count| *count > 0);
    let is_right = |(name, count): (&String, &u64)| (*count..=count + repeated).contains(&counted[name]);
    ensure!(counted.keys().eq(made.keys()) && made.iter().all(is_right), "made {made:?}, counted {counted:?}");

    let metrics = cluster.lab.get_ok("n1", "/metrics")?;
    let series = |service: &str| format!("redirector_service_connections_total{{service=\"{service}\"}} ");
    ensure!(metrics.contains(&format!("{}{}.0\n", series("stateless4"), counted["stateless4"])), "{metrics}");
    ensure!(!metrics.contains(&series("stateless4-echo")), "stateless UDP has a count: {metrics}");
    ensure!(metrics.contains("redirector_backend_connections_total{pool=\"stateless4\",backend=\"b1\"}"), "{metrics}");
    Ok(())
}

/// Uses a stateless and a stateful service by TCP and by UDP. Returns what the nodes must have counted.
fn connect() -> Result<Counts> {
    let mut made = Counts::new();
    let mut note = |service: &str, backend: String| {
        *made.entry(service.to_owned()).or_default() += 1;
        *made.entry(backend).or_default() += 1;
    };
    // The sockets stay open, so that no two flows have the same port.
    let mut sockets = Vec::new();
    for _ in 0..CONNECTIONS {
        for (service, vip) in [("stateless4", vip4(1)), ("stateful4", vip4(2))] {
            let backend = fetch((vip, HTTP_PORT).into(), "/", None, REPLY_TIMEOUT)?.backend;
            note(service, format!("{service}/{backend}"));
        }
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        echo(&socket, (vip4(1), ECHO_PORT).into())?;
        echo(&socket, (vip4(2), ECHO_PORT).into())?;
        let backend = echo(&socket, (vip4(2), ECHO_PORT).into())?;
        note("stateful4-echo", format!("stateful4/{backend}"));
        sockets.push(socket);
    }
    Ok(made)
}

/// Sends a datagram, and returns the name of the backend that replies.
fn echo(socket: &UdpSocket, server: SocketAddr) -> Result<String> {
    socket.send_to(b"count", server)?;
    let mut reply = [0; 128];
    let length = socket.recv(&mut reply)?;
    let reply = String::from_utf8_lossy(&reply[..length]);
    ["b1", "b2"].into_iter().find(|name| reply.contains(name)).map(str::to_owned).context("a reply without a name")
}

/// Adds up the counters of all nodes.
fn counts(cluster: &Cluster) -> Result<Counts> {
    let mut counts = Counts::new();
    for node in cluster.lab.nodes() {
        for service in cluster.lab.ask::<Vec<Service>>(&node, &["get", "services"])? {
            *counts.entry(service.name).or_default() += service.connections.unwrap_or(0);
        }
        for backend in cluster.lab.ask::<Vec<Backend>>(&node, &["get", "backends"])? {
            *counts.entry(format!("{}/{}", backend.pool, backend.name)).or_default() += backend.connections;
        }
    }
    Ok(counts)
}

/// Returns how many SYNs the client has repeated, as it may on a busy machine.
fn repeated_syns(cluster: &Cluster) -> Result<u64> {
    let text = cluster.lab.client().run(|| std::fs::read_to_string("/proc/thread-self/net/netstat"))??;
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:")).map(|line| line.split(' '));
    let (names, values) = lines.next().zip(lines.next()).context("no counters of TCP")?;
    let (_, value) = names.zip(values).find(|(name, _)| *name == "TCPSynRetrans").context("no such counter")?;
    Ok(value.parse()?)
}
