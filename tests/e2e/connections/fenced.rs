//! Connections that wait while their pool with `one_active` switches.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{Result, ensure};
use lab::testbed::{Ports, Topology};

use crate::harness::backends::wait_for_state_on_all;
use crate::harness::servers::HealthEndpoint;
use crate::harness::{Cluster, REPLY_TIMEOUT, WAIT_TIMEOUT, all_service_kinds};

const PORT: u16 = 5432;

/// Both ends of connections whose clients wait for the result of a query.
#[derive(Default)]
struct Queries {
    clients: Vec<TcpStream>,
    servers: Vec<TcpStream>,
}

impl Queries {
    /// Sends queries to each service. The listener must be that of the active backend.
    fn send(cluster: &Cluster, listener: &TcpListener) -> Result<Self> {
        let mut queries = Self::default();
        for target in cluster.config.targets(PORT).repeat(3) {
            let mut client = cluster.lab.client().run(|| TcpStream::connect_timeout(&target, REPLY_TIMEOUT))??;
            let (mut server, _) = listener.accept()?;
            client.write_all(b"?")?;
            server.read_exact(&mut [0])?;
            queries.clients.push(client);
            queries.servers.push(server);
        }
        Ok(queries)
    }
}

fn ensure_reset(what: &str, streams: &[TcpStream], fault_at: Instant) -> Result<()> {
    for mut stream in streams {
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let result = stream.read(&mut [0]).map_err(|error| error.kind());
        ensure!(result == Err(ErrorKind::ConnectionReset), "{what}: {stream:?} has got {result:?}");
    }
    println!("{what}: all {} are reset after {:.1?}", streams.len(), fault_at.elapsed());
    Ok(())
}

#[test]
fn switch_resets_both_ends_of_waiting_connections() -> Result<()> {
    let topology = Topology { backends: 2, ..Topology::for_test("fenced") };
    let mut config = all_service_kinds(&topology, &["l2", "ipip"]);
    config.service.retain(|service| service.protocol == "tcp");
    config.service.iter_mut().for_each(|service| service.ports = Ports::One(PORT));
    for pool in &mut config.pool {
        pool.one_active = true;
        pool.probe = "kind = 'http'\nport = 8080\ninterval = '1s'".parse()?;
    }
    let cluster = Cluster::without_agents(&topology, config)?;
    let listen = |host| cluster.lab.host(host)?.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT)));
    let listeners = [listen("b1")??, listen("b2")??];
    let endpoints = [HealthEndpoint::start(&cluster, "b1")?, HealthEndpoint::start(&cluster, "b2")?];
    cluster.lab.start_agents()?;

    wait_for_state_on_all(&cluster, "b1", "active")?;
    let queries = Queries::send(&cluster, &listeners[0])?;
    let fault_at = Instant::now();
    endpoints[0].is_unhealthy.store(true, Ordering::Relaxed);
    ensure_reset("clients of a primary that fails its probe", &queries.clients, fault_at)?;
    ensure_reset("sessions on that primary", &queries.servers, fault_at)?;

    wait_for_state_on_all(&cluster, "b2", "active")?;
    let queries = Queries::send(&cluster, &listeners[1])?;
    let fault_at = Instant::now();
    cluster.lab.unplug("b2")?;
    ensure_reset("clients of a dead primary", &queries.clients, fault_at)
}
