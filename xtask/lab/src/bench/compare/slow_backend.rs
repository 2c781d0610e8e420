//! Long connections to four backends, one of which is slow: the case for `least-connections`.
//!
//! Each client reconnects after a number of requests, as a database pool does. A backend serves one request at a time, so
//! its latency grows with its connections. The balancers run side by side, each with its own servers, since all mostly wait.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use serde_json::json;
use xtask::step::in_parallel;

use crate::bench::percentiles::{Percentiles, median};
use crate::bench::rows::Rows;
use crate::testbed::{Config, Lab, Pool, Role, Topology, Vip, source_addresses, vip4};

const WORKLOAD: &str = "long connections, one slow backend";
/// The time that each backend takes for a request, in milliseconds.
const SERVICE_TIMES_MS: [u8; 4] = [SLOW_MS, 2, 2, 2];
const SLOW_MS: u8 = 8;
const CLIENTS: usize = 20;
/// The first client reconnects after this many requests, and each further one a little later.
const REQUESTS_PER_CONNECTION: usize = 100;
const ROUND: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_INTERVAL: Duration = Duration::from_millis(2);

struct Balancer {
    name: &'static str,
    /// Redirector's scheduler. `None`: HAProxy.
    scheduler: Option<&'static str>,
    /// Its port, and that of its servers.
    port: u16,
}

/// The first one is the peer of the others.
const BALANCERS: [Balancer; 3] = [
    Balancer { name: "HAProxy, leastconn", scheduler: None, port: 5001 },
    Balancer { name: "Redirector, least-connections", scheduler: Some("least-connections"), port: 5002 },
    Balancer { name: "Redirector, hash", scheduler: Some("hash"), port: 5003 },
];

struct Response {
    latency: Duration,
    is_from_slow_backend: bool,
}

/// The result of one round.
struct Sample {
    rate: f64,
    p99_ms: f64,
    /// The mean number of connections to the slow backend.
    slow_connections: f64,
}

/// Measures all balancers for this many rounds.
pub(super) fn run(rounds: usize, rows: &mut Rows) -> Result<()> {
    println!("  {WORKLOAD}: {rounds} rounds of {ROUND:?}");
    let lab = Lab::up(&Topology { nodes: 2, backends: SERVICE_TIMES_MS.len() as u8, ..Topology::for_test("slow") })?;
    lab.route_vips_on_link()?;
    let servers = listen(&lab)?;

    let stop = AtomicBool::new(false);
    let samples = thread::scope(|scope| {
        for (listener, service_time_ms) in &servers {
            scope.spawn(|| serve(listener, *service_time_ms, &stop));
        }
        let samples = start_redirector(&lab)
            .and_then(|()| start_haproxy(&lab))
            .and_then(|()| (0..rounds).map(|_| run_round(&lab)).collect::<Result<Vec<_>>>());
        stop.store(true, Ordering::Relaxed);
        samples
    })?;
    report(&samples, rows)?;
    lab.down()
}

fn backends() -> impl Iterator<Item = (String, Ipv4Addr)> {
    (1..=SERVICE_TIMES_MS.len() as u8).map(|number| (format!("b{number}"), Role::Backend(number).v4()))
}

/// Returns the listeners of all servers, with their service times.
fn listen(lab: &Lab) -> Result<Vec<(TcpListener, u8)>> {
    let mut servers = Vec::new();
    for ((name, address), service_time_ms) in backends().zip(SERVICE_TIMES_MS) {
        for balancer in &BALANCERS {
            let listener = lab.host(&name)?.run(|| TcpListener::bind((address, balancer.port)))??;
            listener.set_nonblocking(true)?;
            servers.push((listener, service_time_ms));
        }
    }
    Ok(servers)
}

/// Responds to each byte with the service time, in the order of arrival.
fn serve(listener: &TcpListener, service_time_ms: u8, stop: &AtomicBool) {
    let busy_until = Mutex::new(Instant::now());
    let respond = |mut stream: TcpStream| -> Result<()> {
        stream.set_read_timeout(Some(TIMEOUT))?;
        while stream.read(&mut [0])? == 1 {
            let mut busy_until = busy_until.lock();
            let done_at = Instant::now().max(*busy_until) + Duration::from_millis(service_time_ms.into());
            *busy_until = done_at;
            drop(busy_until);
            thread::sleep(done_at.saturating_duration_since(Instant::now()));
            stream.write_all(&[service_time_ms])?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        while !stop.load(Ordering::Relaxed) {
            match listener.accept() {
                // The client reports a failure.
                Ok((stream, _)) => drop(scope.spawn(|| respond(stream))),
                Err(_) => thread::sleep(ACCEPT_INTERVAL),
            }
        }
    });
}

fn start_redirector(lab: &Lab) -> Result<()> {
    let vip = vip4(1);
    let mut config = Config { vip: vec![Vip::new(vip.into())], members: [(1, 1)].into(), ..Config::default() };
    for Balancer { scheduler, port, .. } in BALANCERS {
        let Some(scheduler) = scheduler else { continue };
        config.pool.push(Pool::of_all(lab.topology(), scheduler, "snat", false));
        config.more += &format!(
            "[[service]]\nname = '{scheduler}'\nvip = '{vip}'\nprotocol = 'tcp'\nports = {port}\n\
             scheduler = '{scheduler}'\npool = '{scheduler}'\n"
        );
    }
    lab.configure(&config.with_holders())?;
    lab.start_agent("n1")?.wait_until("it holds its addresses", || {
        let held = lab.held_vips("n1")?;
        Ok(held.contains(&vip.into()) && held.contains(&source_addresses(1)[0]))
    })
}

fn start_haproxy(lab: &Lab) -> Result<()> {
    let port = BALANCERS[0].port;
    let servers: String = backends().map(|(name, address)| format!("server {name} {address}:{port}\n")).collect();
    let config = format!(
        "global
            maxconn 100
        listen pool
            bind :{port}
            mode tcp
            balance leastconn
            timeout connect 5s
            timeout client 1m
            timeout server 1m
            {servers}"
    );
    let mut haproxy = lab.host("n2")?.command("haproxy");
    haproxy.args(["-db", "-f"]).arg(lab.write_file("haproxy.cfg", &config)?);
    lab.start_server("n2", "haproxy", haproxy, port)
}

/// Returns a sample for each balancer.
fn run_round(lab: &Lab) -> Result<Vec<Sample>> {
    lab.client().run(|| in_parallel(&BALANCERS, measure))?
}

fn measure(balancer: &Balancer) -> Result<Sample> {
    let address = if balancer.scheduler.is_some() { vip4(1) } else { Role::Node(2).v4() };
    let target = SocketAddr::from((address, balancer.port));
    let clients: Result<Vec<_>> =
        in_parallel(0..CLIENTS, |number| run_client(target, REQUESTS_PER_CONNECTION + 3 * number));
    let clients = clients?;
    let responses = clients.iter().flatten();
    let slow = responses.clone().filter(|response| response.is_from_slow_backend);
    Ok(Sample {
        rate: responses.clone().count() as f64 / ROUND.as_secs_f64(),
        p99_ms: Percentiles::of(responses.map(|response| response.latency.as_secs_f64() * 1e3)).p99,
        slow_connections: slow.map(|response| response.latency).sum::<Duration>().div_duration_f64(ROUND),
    })
}

fn run_client(target: SocketAddr, requests_per_connection: usize) -> Result<Vec<Response>> {
    let started = Instant::now();
    let mut responses = Vec::new();
    while started.elapsed() < ROUND {
        let mut stream = TcpStream::connect_timeout(&target, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        for _ in (0..requests_per_connection).take_while(|_| started.elapsed() < ROUND) {
            let sent = Instant::now();
            let mut service_time_ms = [0];
            stream.write_all(&[0])?;
            stream.read_exact(&mut service_time_ms)?;
            responses.push(Response { latency: sent.elapsed(), is_from_slow_backend: service_time_ms == [SLOW_MS] });
        }
    }
    Ok(responses)
}

fn report(rounds: &[Vec<Sample>], rows: &mut Rows) -> Result<()> {
    for (index, Balancer { name, .. }) in BALANCERS.iter().enumerate() {
        let own = |value: fn(&Sample) -> f64| median(rounds.iter().map(|round| value(&round[index])));
        let p99_to_peer = own(|sample| sample.p99_ms) / median(rounds.iter().map(|round| round[0].p99_ms));
        rows.push(&json!({
            "workload": WORKLOAD,
            "balancer": name,
            "samples": rounds.len(),
            "rate": { "median": own(|sample| sample.rate) },
            "p99_ms": { "median": own(|sample| sample.p99_ms) },
            "p99_to_peer": p99_to_peer,
            "slow_connections": own(|sample| sample.slow_connections),
        }))?;
    }
    Ok(())
}
