//! What clients see when a backend fails: the table in `backends.md`, with nothing but names and addresses of backends
//! in the configuration. `cargo test -p suite --test e2e failover_table -- --nocapture` prints it.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::testbed::{Config, Json, Topology, client_addresses};
use lab::traffic::{ECHO_PORT, HTTP_PORT, LongConnections, Stream, ask, fetch};
use parking_lot::Mutex;

use crate::harness::examples::with_logs;
use crate::harness::loss::{CLIENTS, QUIET, last_loss};
use crate::harness::servers::{connect_from, forget, refuse};
use crate::harness::{Cluster, WAIT_TIMEOUT, targets, wait_until};

/// What a shared machine may need. The table has the times of an idle one.
const LIMIT: Duration = Duration::from_secs(10);

struct Testbed {
    cluster: Cluster,
    echo: Vec<SocketAddr>,
    web: Vec<SocketAddr>,
}

impl Testbed {
    fn up() -> Result<Self> {
        let topology = Topology { nodes: 3, backends: 3, ..Topology::for_test("table") };
        let mut config = Config::standard(&topology).with_echo();
        // A stateless service for each IP version: `stateful` is not the default.
        config.service.retain(|service| !service.stateful);
        config.vip.retain(|vip| config.service.iter().any(|service| service.vip == vip.address));
        config.pool.retain(|pool| config.service.iter().any(|service| service.pool == pool.name));
        let cluster = Cluster::up(&topology, config)?;
        let echo = targets(&cluster.config, ECHO_PORT);
        let web = targets(&cluster.config, HTTP_PORT);
        let testbed = Self { cluster, echo, web };
        testbed.wait_until_healthy()?;
        Ok(testbed)
    }

    /// Ends all faults, and waits until new flows reach all backends.
    fn heal(&self) -> Result<()> {
        self.cluster.lab.heal()?;
        self.wait_until_healthy()
    }

    fn wait_until_healthy(&self) -> Result<()> {
        wait_until("all backends get new flows on all nodes", || {
            let nodes = self.cluster.lab.nodes();
            let states = nodes.iter().map(|node| self.cluster.lab.ask(node, &["get", "backends"]));
            let states: Vec<Vec<Json>> = states.collect::<Result<_>>()?;
            let mut backends = states.iter().flatten();
            Ok(backends.all(|one| one["health"]["state"] == "alive" && one["entries"].as_u64() > Some(0)))
        })
    }

    /// As [`Self::heal`], before a row with UDP. For ten seconds after a change of the pool, unknown UDP flows count as
    /// old, and stay where the pool was before.
    fn heal_for_udp(&self) -> Result<()> {
        self.heal()?;
        thread::sleep(Duration::from_secs(11));
        Ok(())
    }

    /// Queries from new ports, as from a resolver.
    fn queries(&self, fault: Instant) -> Result<Duration> {
        last_loss(&self.cluster, fault, &self.echo, |vip| ask(vip, None, b"query", Duration::from_millis(500)).is_err())
    }

    /// Trunks from this port with 50 packets per second each. `fail` lets their backend fail. Returns the longest pause.
    fn trunks(&mut self, port: u16, fail: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<Duration> {
        let of_vip = |vip: &SocketAddr| {
            let vip = *vip;
            client_addresses(vip.ip()).into_iter().take(8).map(move |source| (SocketAddr::new(source, port), vip))
        };
        let flows: Vec<_> = self.echo.iter().flat_map(of_vip).collect();
        let stream = Stream { per_second: 50 * flows.len() as u32, flows };
        let stream = self.cluster.lab.client().run(|| stream.start())??;
        thread::sleep(Duration::from_secs(2));
        fail(&mut self.cluster)?;
        thread::sleep(Duration::from_secs(1));
        wait_until("all trunks work", || Ok(stream.reply_age() < Duration::from_millis(500)))?;
        thread::sleep(QUIET);
        let report = stream.finish()?;
        ensure!(report.moved > 0, "no trunk was on the backend: {report:#?}");
        Ok(Duration::from_micros(report.gap_max_us))
    }

    /// New requests, and connections that stay open. Returns the longest request, and the longest wait until an open
    /// connection continues or is reset.
    fn web(&self) -> Result<[Duration; 2]> {
        let client = self.cluster.lab.client();
        let open = client.run(|| LongConnections::open(&self.web, 24, Duration::from_millis(200), WAIT_TIMEOUT))??;
        let fault = self.cluster.lab.unplug("b1")?;
        let longest = Mutex::new(Duration::ZERO);
        client.run(|| {
            thread::scope(|scope| {
                for client in 0..2 * CLIENTS {
                    let longest = &longest;
                    scope.spawn(move || {
                        for vip in self.web.iter().cycle().skip(client) {
                            let sent = Instant::now();
                            let response = fetch(*vip, "/", None, WAIT_TIMEOUT);
                            let took = if response.is_ok() { sent.elapsed() } else { WAIT_TIMEOUT };
                            let mut longest = longest.lock();
                            *longest = took.max(*longest);
                            if fault.elapsed() > 2 * QUIET {
                                break;
                            }
                            drop(longest);
                            thread::sleep(Duration::from_millis(20));
                        }
                    });
                }
            });
        })?;
        let report = open.finish();
        let on_b1 = report.backends.get("b1").copied().unwrap_or_default();
        ensure!(on_b1 > 0 && report.broken == on_b1 && report.wrong == 0, "{report:#?}");
        Ok([longest.into_inner(), Duration::from_micros(report.wait_max_us)])
    }

    /// Connects again from ports whose connections a NAT gateway has forgotten. Returns the longest wait.
    fn used_ports(&self) -> Result<Duration> {
        const PORTS: std::ops::Range<u16> = 2_000..2_020;
        let client = self.cluster.lab.client();
        let ends = || self.web.iter().flat_map(|vip| PORTS.map(move |port| (port, *vip)));
        let connect = |(port, vip)| connect_from(port, vip, LIMIT);
        let open = client.run(|| ends().map(connect).collect::<Result<Vec<_>>>())??;
        self.cluster.lab.unplug("b1")?;
        open.iter().try_for_each(forget)?;
        drop(open);
        client.run(|| {
            let clients: Vec<_> = ends()
                .map(|end| {
                    thread::spawn(move || {
                        let started = Instant::now();
                        connect(end).map(|_| started.elapsed())
                    })
                })
                .collect();
            let mut waits = clients.into_iter().map(|client| client.join().ok().context("a client has panicked")?);
            waits.try_fold(Duration::ZERO, |longest, wait| Ok(longest.max(wait?)))
        })?
    }
}

#[test]
fn failover_table() -> Result<()> {
    let mut testbed = Testbed::up()?;
    let mut rows = Vec::new();

    let fault = testbed.cluster.lab.unplug("b1")?;
    rows.push(("DNS, each query from a new port; a host dies", testbed.queries(fault)?));
    testbed.heal_for_udp()?;

    let fault = Instant::now();
    testbed.cluster.lab.stop_server("b1");
    rows.push(("DNS, each query from a new port; a server process dies", testbed.queries(fault)?));
    testbed.cluster.lab.serve()?;
    testbed.heal_for_udp()?;

    let pause = testbed.trunks(5060, |cluster| cluster.lab.unplug("b1").map(drop))?;
    rows.push(("SIP trunk, 50 packets per second without a pause; its host dies", pause));
    testbed.heal()?;

    let [request, open] = testbed.web()?;
    rows.push(("Web, new requests; a host dies", request));
    rows.push(("Web, open connections; their host dies: until the reset", open));
    testbed.heal()?;

    let wait = with_logs(&testbed.cluster.lab, testbed.used_ports())?;
    rows.push(("Connections from ports that were used before; their host dies", wait));
    testbed.heal()?;

    let fault = Instant::now();
    ["b1", "b2"].iter().try_for_each(|backend| refuse(&testbed.cluster, backend))?;
    let refused = last_loss(&testbed.cluster, fault, &testbed.web, |vip| fetch(vip, "/", None, LIMIT).is_err())?;
    rows.push(("Web; two of three backends refuse connections", refused));
    for backend in ["b1", "b2"] {
        let output = testbed.cluster.lab.host(backend)?.command("nft").arg("delete table inet wall").output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    testbed.heal_for_udp()?;

    // The nodes still know where the flows from port 5060 went.
    let pause = testbed.trunks(5061, |cluster| {
        cluster.config.pool.iter_mut().for_each(|pool| pool.backend.retain(|backend| backend.name != "b1"));
        cluster.apply()?;
        cluster.lab.unplug("b1").map(drop)
    })?;
    rows.push(("SIP trunk; its backend is removed from the configuration, then its host dies", pause));

    println!("| what fails | longest loss |\n|---|---|");
    rows.iter().for_each(|(what, loss)| println!("| {what} | {:.1} s |", loss.as_secs_f64()));
    let late: Vec<_> = rows.iter().filter(|(_, loss)| *loss > LIMIT).collect();
    ensure!(late.is_empty(), "lost for too long: {late:?}");
    Ok(())
}
