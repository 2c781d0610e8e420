//! Nodes tell closed, half-closed, idle and vanished clients apart, with Linux's TCP and a stateful firewall.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Pool, Topology, Vip, client_addresses, vip4, vip6};
use redirector::api::view::{Drain, Flow};
use socket2::{Domain, Socket, Type};

use crate::harness::agents::restart_all_agents;
use crate::harness::backends::route_replies_through_n1;
use crate::harness::consensus::wait_until_redundant;
use crate::harness::views::flows_of_node;
use crate::harness::views::values_of;
use crate::harness::{Cluster, REPLY_TIMEOUT, ensure_for, shell, wait_at_most, wait_until};

const PORT: u16 = 8080;
/// Longer than the longest pause between two tickles.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster with a pool and a service for each mode. The test itself is their server.
struct Site {
    cluster: Cluster,
    listeners: Vec<TcpListener>,
    targets: Vec<SocketAddr>,
}

/// Both ends of a connection.
struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Site {
    fn start(name: &str, modes: &[&str], scheduler: &str) -> Result<Self> {
        let topology = Topology { nodes: 2, backends: 2, ..Topology::for_test(name) };
        let mut config = Config::default();
        let mut targets = Vec::new();
        for (number, mode) in (1..).zip(modes) {
            let vip: IpAddr = if *mode == "gue" { vip6(number).into() } else { vip4(number).into() };
            targets.push((vip, PORT).into());
            config.vip.push(Vip::new(vip));
            config.pool.push(Pool::of_all(&topology, mode, mode, vip.is_ipv6()));
            config.more += &format!(
                "[[service]]\nname = '{mode}'\nvip = '{vip}'\nprotocol = 'tcp'\nports = {PORT}\n\
                 scheduler = '{scheduler}'\npool = '{mode}'\n"
            );
        }
        let cluster = Cluster::without_agents(&topology, config)?;
        let mut listeners = Vec::new();
        for backend in ["b1", "b2"] {
            let listener = cluster.lab.host(backend)?.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)))??;
            listener.set_nonblocking(true)?;
            listeners.push(listener);
        }
        cluster.lab.start_agents()?;
        route_replies_through_n1(&cluster)?;
        // By default, this firewall itself ends a half-closed connection after an idle minute.
        cluster.lab.refuse("c1", "meta l4proto tcp ct state invalid drop")?;
        shell(&cluster.lab, "c1", "echo 900 > /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait")?;
        wait_until_redundant(&cluster)?;
        Ok(Self { cluster, listeners, targets })
    }

    /// Opens a connection to b1 for each service, and sends a request.
    fn open(&self) -> Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for &target in &self.targets {
            wait_until("b1 gets a connection", || {
                let mut client = self.cluster.lab.client().run(|| connect(target))??;
                client.write_all(b"?")?;
                let (backend, mut server) = self.accept()?;
                server.read_exact(&mut [0])?;
                connections.extend((backend == 0).then_some(Connection { client, server }));
                Ok(backend == 0)
            })?;
        }
        Ok(connections)
    }

    /// Returns the next connection, and the index of its backend.
    fn accept(&self) -> Result<(usize, TcpStream)> {
        let mut accepted: Vec<(usize, TcpStream)> = Vec::new();
        wait_until("a backend accepts", || {
            let listeners = self.listeners.iter().enumerate();
            accepted.extend(listeners.filter_map(|(backend, listener)| Some((backend, listener.accept().ok()?.0))));
            Ok(!accepted.is_empty())
        })?;
        accepted[0].1.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(accepted.remove(0))
    }

    fn open_half_closed(&self) -> Result<Vec<Connection>> {
        let connections = self.open()?;
        connections.iter().try_for_each(|connection| connection.client.shutdown(Shutdown::Write))?;
        Ok(connections)
    }

    /// Leaves closed connections, with TIME_WAIT on either side.
    fn open_and_close(&self) -> Result<()> {
        respond_and_close(self.open()?)?;
        respond_and_close(self.open_half_closed()?)
    }

    /// Leaves closed connections with TIME_WAIT on both sides: each end closes before it gets the other's FIN.
    fn open_and_close_at_once(&self) -> Result<()> {
        let connections = self.open()?;
        let nft = |rules: &str| shell(&self.cluster.lab, "c1", &format!("nft '{rules}'"));
        nft("add table inet late; add chain inet late in { type filter hook prerouting priority raw; }")?;
        nft(&format!("add rule inet late in tcp sport {PORT} drop"))?;
        for Connection { client, server } in &connections {
            server.shutdown(Shutdown::Write)?;
            client.shutdown(Shutdown::Write)?;
        }
        nft("delete table inet late")?;
        for Connection { mut client, mut server } in connections {
            ensure!(client.read(&mut [0])? + server.read(&mut [0])? == 0, "an end has sent data");
        }
        Ok(())
    }

    fn drain(&self, wait: &str) -> Result<()> {
        for pool in &self.cluster.config.pool {
            let backend = format!("{}/{}", pool.name, pool.backend[0].name);
            self.cluster.run_ok("n1", &["drain", &backend, "--wait", wait])?;
        }
        Ok(())
    }

    /// Returns whether each drain counts this many flows. None may have ended.
    fn has_flows_left(&self, flows: u64) -> Result<bool> {
        let drains: Vec<Drain> = values_of(&self.cluster, "n1", "backends", "drain")?;
        ensure!(drains.iter().all(|drain| !drain.status.is_empty), "{drains:#?}");
        let exact =
            drains.iter().filter(|drain| drain.status.flows == flows && drain.status.unreported_nodes.is_empty());
        Ok(exact.count() == self.targets.len())
    }

    /// Returns the flows of both nodes.
    fn flows(&self) -> Result<Vec<Flow>> {
        let mut flows = flows_of_node(&self.cluster, "n1")?;
        flows.append(&mut flows_of_node(&self.cluster, "n2")?);
        Ok(flows)
    }
}

fn connect(target: SocketAddr) -> Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(target), Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(client_addresses(target.ip())[0], 0).into())?;
    socket.connect_timeout(&target.into(), REPLY_TIMEOUT)?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    Ok(socket.into())
}

/// The response exceeds the initial congestion window, so it arrives only if the client's ACKs reach the backend.
fn respond_and_close(connections: Vec<Connection>) -> Result<()> {
    const RESPONSE: &[u8] = &[0; 30_000];
    for Connection { mut client, mut server } in connections {
        server.write_all(RESPONSE)?;
        drop(server);
        ensure!(client.read_to_end(&mut Vec::new())? == RESPONSE.len(), "the response is cut off");
    }
    Ok(())
}

#[test]
fn drain_ends_with_the_response_to_a_half_closed_request() -> Result<()> {
    let mut site = Site::start("halfclosed", &["l2", "gue", "nat", "snat"], "hash")?;
    site.cluster.config.more += "[flow_timeouts]\ntcp_close = '5s'\n";
    site.cluster.apply()?;
    site.open_and_close()?;
    let mut waiting = site.open_half_closed()?;
    let snat = site.targets[3];
    wait_until("the flows expire", || Ok(site.flows()?.iter().all(|flow| flow.destination == snat)))?;
    restart_all_agents(&site.cluster)?;

    site.open_and_close()?;
    waiting.append(&mut site.open_half_closed()?);
    site.drain("0s")?;
    for connection in &waiting {
        let client = connection.client.local_addr()?;
        wait_at_most(TIMEOUT, "only the half-closed connections count", || {
            let is_shown = site.flows()?.iter().any(|flow| flow.source == client && flow.state == "half-closed");
            Ok(site.has_flows_left(2)? && is_shown)
        })?;
    }
    respond_and_close(waiting)?;
    site.drain("3m")
}

#[test]
fn drain_does_not_wait_for_time_wait_at_both_ends() -> Result<()> {
    let site = Site::start("timewait", &["l2", "gue", "nat", "snat"], "hash")?;
    site.cluster.lab.refuse("b1", &format!("tcp dport {PORT} ct state invalid drop"))?;
    site.open_and_close_at_once()?;
    let waiting = site.open_half_closed()?;
    site.drain("0s")?;
    // Tickles restart TIME_WAIT, which then ends by itself only after a minute and a half.
    wait_at_most(Duration::from_secs(70), "only the half-closed connections count", || site.has_flows_left(1))?;
    respond_and_close(waiting)
}

#[test]
fn drain_outlasts_restarts_but_not_vanished_clients() -> Result<()> {
    let mut site = Site::start("vanished", &["l2", "ipip", "gue", "nat", "snat"], "hash")?;
    // The client's TIME_WAIT then ignores resets.
    shell(&site.cluster.lab, "c1", "echo 1 > /proc/sys/net/ipv4/tcp_rfc1337")?;
    site.open_and_close()?;
    let idle = site.open()?;
    let vanished = site.open()?;
    for connection in &vanished {
        site.cluster.lab.refuse("c1", &format!("tcp dport {} drop", connection.client.local_addr()?.port()))?;
    }
    let waiting = site.open_half_closed()?;
    site.cluster.set_state("b1", "draining");
    site.cluster.apply()?;
    restart_all_agents(&site.cluster)?;

    wait_at_most(2 * TIMEOUT, "only the open connections count", || site.has_flows_left(2))?;
    respond_and_close(idle)?;
    ensure_for(Duration::from_secs(15), || site.has_flows_left(1).map(drop))?;
    shell(&site.cluster.lab, "c1", "echo 0 > /proc/sys/net/ipv4/tcp_rfc1337")?;
    respond_and_close(waiting)?;
    site.drain("3m")
}

#[test]
fn drain_of_a_renamed_backend_waits_for_its_old_connections() -> Result<()> {
    let mut site = Site::start("renamed", &["l2", "snat"], "hash")?;
    let idle = site.open()?;
    site.cluster.config.pool.iter_mut().for_each(|pool| pool.backend[0].name += "-new");
    site.cluster.apply()?;
    site.drain("0s")?;
    ensure_for(Duration::from_secs(15), || site.has_flows_left(1).map(drop))?;
    respond_and_close(idle)?;
    site.drain("3m")
}

#[test]
fn closed_flows_leave_the_table() -> Result<()> {
    let site = Site::start("closedflows", &["l2"], "least-connections")?;
    let mut waiting = Vec::new();
    // So many that the hash would send some of each kind to b2.
    for _ in 0..20 {
        site.open_and_close()?;
        waiting.append(&mut site.open_half_closed()?);
    }
    let clients: Vec<_> = waiting.iter().map(|one| one.client.local_addr()).collect::<Result<_, _>>()?;
    wait_at_most(2 * TIMEOUT, "only half-closed flows are left", || {
        let flows = site.flows()?;
        Ok(!flows.is_empty() && flows.iter().all(|flow| flow.state == "half-closed" && clients.contains(&flow.source)))
    })
    .with_context(|| format!("{:?}", site.flows()))?;
    respond_and_close(waiting)
}
