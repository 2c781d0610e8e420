//! Schedulers, limits and retries, with two nodes and four nginx servers.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Pool, Topology, Vip, retry, vip4};
use lab::traffic::KeptConnection;
use redirector::api::view::Backend;

use crate::harness::consensus::wait_until_redundant;
use crate::harness::examples::start_nginx;
use crate::harness::{Cluster, WAIT_TIMEOUT, output_text};

const BACKENDS: [&str; 4] = ["b1", "b2", "b3", "b4"];
const NGINX_PORT: u16 = 8080;
const SYSLOG_PORT: u16 = 514;
/// Each mode has a pool of its name, and a VIP.
const MODES: [(&str, u8); 2] = [("l2", 1), ("snat", 2)];

fn config(topology: &Topology) -> Config {
    let mut config = Config::default();
    for (mode, number) in MODES {
        let vip = vip4(number);
        config.vip.push(Vip::new(vip.into()));
        config.pool.push(Pool::of_all(topology, mode, mode, false));
        for (protocol, port, scheduler) in
            [("tcp", NGINX_PORT, "least-connections"), ("udp", SYSLOG_PORT, "per-datagram")]
        {
            config.more += &format!(
                "[[service]]\nname = '{mode}-{protocol}'\nvip = '{vip}'\nprotocol = '{protocol}'\nports = {port}\n\
                 scheduler = '{scheduler}'\npool = '{mode}'\n"
            );
        }
    }
    config.with_holders()
}

#[test]
fn connections_spread_evenly_and_within_their_limits() -> Result<()> {
    let topology = Topology { nodes: 2, backends: 4, ..Topology::for_test("sched") };
    let cluster = &Cluster::without_agents(&topology, config(&topology))?;
    let lab = &cluster.lab;
    let mut collectors = Vec::new();
    for backend in BACKENDS {
        start_nginx(lab, backend, NGINX_PORT)?;
        collectors.push(lab.host(backend)?.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, SYSLOG_PORT)))??);
    }
    lab.route_vips_on_link()?;
    lab.start_agents()?;
    wait_until_redundant(cluster)?;
    retry(|| cluster.run_ok("n1", &["status"]).map(drop))?;

    for (mode, vip) in MODES {
        one_sender_reaches_all_collectors(cluster, vip4(vip), &collectors).context(mode)?;
    }
    connections_that_a_backend_has_reset_stop_counting(cluster)?;
    orderly_stop_refuses_no_client(cluster)?;
    full_pool_queues_clients(cluster)
}

fn one_sender_reaches_all_collectors(cluster: &Cluster, vip: Ipv4Addr, collectors: &[UdpSocket]) -> Result<()> {
    const EACH: usize = 10;
    let sender = cluster.lab.client().run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    for collector in collectors {
        // The empty datagrams of L4 checks may have filled the buffer.
        collector.set_nonblocking(true)?;
        while collector.recv(&mut []).is_ok() {}
    }
    for _ in 0..EACH * collectors.len() {
        sender.send_to(b"<14>message", (vip, SYSLOG_PORT))?;
        thread::sleep(Duration::from_millis(5));
    }
    for collector in collectors {
        let mut received = 0;
        retry(|| {
            while let Ok(length) = collector.recv(&mut [0; 64]) {
                received += usize::from(length > 0);
            }
            ensure!(received.abs_diff(EACH) <= 1, "a collector has {received} datagrams");
            Ok(())
        })?;
    }
    Ok(())
}

/// Opens connections one by one.
fn open(cluster: &Cluster, target: SocketAddr, count: usize) -> Result<Vec<KeptConnection>> {
    let connect = |number| {
        let mut connection = KeptConnection::open(&[target], number, WAIT_TIMEOUT)?;
        request(&mut connection)?;
        Ok(connection)
    };
    cluster.lab.client().run(|| (0..count).map(connect).collect())?
}

fn request(connection: &mut KeptConnection) -> Result<()> {
    connection.send()?;
    connection.receive(WAIT_TIMEOUT)
}

/// Checks what the clients see, and waits until each node shows the same.
fn ensure_spread(cluster: &Cluster, pool: &str, open: &[KeptConnection], expected: [u64; 4]) -> Result<()> {
    let spread = BACKENDS.map(|name| open.iter().filter(|connection| connection.backend == name).count() as u64);
    ensure!(spread == expected, "the backends have {spread:?} connections");
    cluster.lab.nodes().iter().try_for_each(|node| {
        retry(|| {
            let backends: Vec<Backend> = cluster.lab.ask(node, &["get", "backends"])?;
            let of_pool = backends.into_iter().filter(|backend| backend.pool == pool);
            let shown: BTreeMap<_, _> =
                of_pool.filter_map(|backend| Some((backend.name, backend.open_connections?))).collect();
            ensure!(shown.values().eq(&expected), "{node} shows {shown:?}, not {expected:?}");
            Ok(())
        })
    })
}

fn orderly_stop_refuses_no_client(cluster: &Cluster) -> Result<()> {
    cluster.lab.process("b4-nginx")?.stop()?;
    for _ in 0..100 {
        open(cluster, (vip4(2), NGINX_PORT).into(), 1)?;
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// With DSR, no node sees the resets of a backend.
fn connections_that_a_backend_has_reset_stop_counting(cluster: &Cluster) -> Result<()> {
    // Nodes ask clients promptly only while a backend is nearly full. Of two dead connections, they might miss the second.
    cluster.run_ok("n1", &["set", "backend", "l2/b1", "max_connections=1"])?;
    cluster.run_ok("n1", &["set", "backend", "l2/b2", "max_connections=2"])?;
    let mut connections = open(cluster, (vip4(1), NGINX_PORT).into(), 7)?;
    ensure_spread(cluster, "l2", &connections, [1, 2, 2, 2])?;

    // A server that dies with unread data resets its connections.
    let nginx = cluster.lab.process("b1-nginx")?;
    nginx.signal(libc::SIGSTOP);
    let mut reset: Vec<_> = connections.extract_if(.., |connection| connection.backend == "b1").collect();
    thread::sleep(Duration::from_millis(100));
    reset.iter().try_for_each(KeptConnection::send)?;
    nginx.kill()?;
    start_nginx(&cluster.lab, "b1", NGINX_PORT)?;
    ensure!(reset.iter_mut().all(|connection| connection.receive(WAIT_TIMEOUT).is_err()));
    drop(reset);

    ensure_spread(cluster, "l2", &connections, [0, 2, 2, 2])?;
    connections.iter_mut().try_for_each(request)?;
    retry(|| cluster.run_ok("n1", &["status"]).map(drop))
}

fn full_pool_queues_clients(cluster: &Cluster) -> Result<()> {
    let target = (vip4(2), NGINX_PORT).into();
    for (backend, limit) in BACKENDS.into_iter().zip(1..) {
        cluster.run_ok("n1", &["set", "backend", &format!("snat/{backend}"), &format!("max_connections={limit}")])?;
    }
    let mut connections = open(cluster, target, 6)?;
    ensure_spread(cluster, "snat", &connections, [1, 2, 3, 0])?;
    retry(|| {
        let metrics = cluster.lab.get_ok("n1", "/metrics")?;
        for name in ["redirector_backend_open_connections", "redirector_backend_max_connections"] {
            let line =
                metrics.lines().find(|line| line.starts_with(name) && line.contains("snat") && line.contains("b3"));
            ensure!(line.is_some_and(|line| line.ends_with(" 3.0")), "{name}: {line:?}");
        }
        Ok(())
    })?;
    retry(|| {
        let attempt = cluster.lab.client().run(|| TcpStream::connect_timeout(&target, Duration::from_millis(200)))?;
        ensure!(attempt.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut), "{attempt:?}");
        let status = output_text(&cluster.run("n1", &["status", "-o", "json"])?);
        ensure!(status.contains("backends-full"), "{status}");
        Ok(())
    })?;
    let closing = connections.pop();
    thread::spawn(move || {
        thread::sleep(Duration::from_millis(500));
        drop(closing);
    });
    connections.extend(open(cluster, target, 1)?);

    // The backend's connections stay with the old port, and do not fill the new one.
    cluster.run_ok("n1", &["set", "backend", "snat/b3", "port=80"])?;
    retry(|| open(cluster, target, 1))?;
    connections.iter_mut().try_for_each(request)
}
