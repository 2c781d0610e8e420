//! `bench host-death`: the VIP holder dies under open connections, with Redirector and with keepalived.
//!
//! Each system has three nodes and one VIP. The gap is that of a UDP stream, which nftables forwards beside HAProxy.

mod keepalived;
mod site;

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use keepalived::{Keepalived, TcpBalancer};
use serde::Serialize;
use site::Site;
use xtask::step;

use super::percentiles::Percentiles;
use super::rows::{ROUNDS_MIN, Rows};
use crate::testbed::{Config, Lab, Role, Topology, retry, vip4};
use crate::traffic::{ECHO_PORT, HTTP_PORT, LongConnections, Stream};
use crate::workload::Workload;

const CONNECTIONS: usize = 100;

/// Rate of the stream that measures a gap. It has one flow, so the precision is 0.5 ms.
const DATAGRAMS_PER_SECOND: u32 = 2_000;

/// Random delay of a death, in milliseconds. It covers the longest interval of heartbeats, that of VRRP.
const DEATH_DELAY_MS: std::ops::Range<u64> = 0..1_000;

/// The backend that a pool change adds.
const NEW_BACKEND: u8 = 3;

#[derive(Clone, Copy)]
enum System {
    Redirector(Timing),
    Keepalived(Timing, TcpBalancer),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Timing {
    /// Redirector's timeout is 0.3 s, and that of VRRP over 3 s.
    Default,
    /// Heartbeats every 10 ms: Redirector's profile `fast`, and the shortest interval of VRRP version 3.
    Fast,
}

#[derive(Serialize)]
struct Row {
    system: &'static str,
    settings: &'static str,
    kills: usize,
    gap_ms: Percentiles,
    /// Longest wait of a connection for a reply or a reset.
    wait_max_ms: f64,
    connections: Connections,
    /// Of one more death, after a backend was added under open connections.
    after_pool_change: Option<Connections>,
    each: Vec<Death>,
}

#[derive(Clone, Copy, Serialize)]
struct Connections {
    open: u64,
    broken: u64,
}

#[derive(Serialize)]
struct Death {
    node: String,
    gap_ms: f64,
    wait_max_ms: f64,
    connections: Connections,
}

/// Kills the holder of each system three times, or `rounds` times. After five deaths, flap damping delays each return.
pub(super) fn run(rounds: Option<usize>, rows: &mut Rows) -> Result<()> {
    let kills = rounds.unwrap_or(ROUNDS_MIN);

    // These mostly wait, and their gaps are far longer than a delay by a busy CPU. So they run side by side.
    let slow = [
        System::Redirector(Timing::Default),
        System::Keepalived(Timing::Default, TcpBalancer::Nftables),
        System::Keepalived(Timing::Default, TcpBalancer::Haproxy),
    ];
    let measured: Result<Vec<Row>> = step::in_parallel(slow, |system| system.measure(kills));
    measured?.iter().try_for_each(|row| rows.push(row))?;

    rows.push(&System::Redirector(Timing::Fast).measure(kills)?)?;
    rows.push(&System::Keepalived(Timing::Fast, TcpBalancer::Nftables).measure(kills)?)
}

/// Measures only Redirector with fast heartbeats, where the speed of its build matters most.
pub(super) fn run_without_peers(rounds: Option<usize>, rows: &mut Rows) -> Result<()> {
    rows.push(&System::Redirector(Timing::Fast).measure(rounds.unwrap_or(ROUNDS_MIN))?)
}

impl System {
    fn name(self) -> &'static str {
        match self {
            Self::Redirector(_) => "Redirector",
            Self::Keepalived(_, TcpBalancer::Nftables) => "keepalived + stateless hash",
            Self::Keepalived(_, TcpBalancer::Haproxy) => "keepalived + HAProxy",
        }
    }

    fn settings(self) -> &'static str {
        match self {
            Self::Redirector(Timing::Default) | Self::Keepalived(Timing::Default, _) => "default",
            Self::Redirector(Timing::Fast) | Self::Keepalived(Timing::Fast, _) => "10 ms",
        }
    }

    /// Returns whether a pool change is measured. Timing does not affect its result, and HAProxy's connections break
    /// anyway.
    fn has_pool_change(self) -> bool {
        matches!(self, Self::Redirector(Timing::Default) | Self::Keepalived(Timing::Default, TcpBalancer::Nftables))
    }

    fn measure(self, kills: usize) -> Result<Row> {
        let row = match self {
            Self::Redirector(timing) => Redirector::up(timing).and_then(|site| self.kill(&site, kills)),
            Self::Keepalived(timing, tcp) => Keepalived::up(timing, tcp).and_then(|site| self.kill(&site, kills)),
        };
        row.with_context(|| format!("{}, {}", self.name(), self.settings()))
    }

    fn kill(self, site: &impl Site, kills: usize) -> Result<Row> {
        let mut each = Vec::new();
        for number in 1..=kills {
            let death = kill_holder(site, || Ok(()))?;
            if number < kills || self.has_pool_change() {
                site.revive(&death.node)?;
            }
            each.push(death);
        }
        let changed = self.has_pool_change().then(|| kill_holder(site, || change_pool(site))).transpose()?;

        Ok(Row {
            system: self.name(),
            settings: self.settings(),
            kills,
            gap_ms: Percentiles::of(each.iter().map(|death| death.gap_ms)),
            wait_max_ms: each.iter().map(|death| death.wait_max_ms).fold(0.0, f64::max),
            connections: Connections {
                open: each.iter().map(|death| death.connections.open).sum(),
                broken: each.iter().map(|death| death.connections.broken).sum(),
            },
            after_pool_change: changed.map(|death| death.connections),
            each,
        })
    }
}

fn web() -> [SocketAddr; 1] {
    [(vip4(1), HTTP_PORT).into()]
}

/// Opens connections through the holder, runs `before`, and kills the holder.
fn kill_holder(site: &impl Site, before: impl FnOnce() -> Result<()>) -> Result<Death> {
    let node = site.holder()?;
    let stream = Stream::new(DATAGRAMS_PER_SECOND, &[(vip4(1), ECHO_PORT).into()], 1);
    let mut workload = Workload::for_failover(site.lab(), &stream, &web(), CONNECTIONS)?;
    before()?;
    thread::sleep(Duration::from_millis(fastrand::u64(DEATH_DELAY_MS)));

    site.lab().kill(&node)?;
    let gap_us = workload.measure_outage()?.gap_max_us;
    let long = workload.finish_long();
    Ok(Death {
        node,
        gap_ms: gap_us as f64 / 1e3,
        wait_max_ms: long.wait_max_us as f64 / 1e3,
        connections: Connections { open: long.opened, broken: long.broken },
    })
}

/// Adds the backend, and waits until it gets new connections. A change without effect would break nothing.
fn change_pool(site: &impl Site) -> Result<()> {
    site.add_backend()?;
    retry(|| {
        let open = || LongConnections::open(&web(), 20, Duration::from_millis(10), Duration::from_secs(1));
        let backends = site.lab().client().run(open)??.finish().backends;
        backends.get(&format!("b{NEW_BACKEND}")).map(drop).context("the new backend gets no connections")
    })
}

/// A cluster with the default kind of service: tracked TCP and stateless UDP, with DSR by MAC address.
struct Redirector {
    lab: Lab,
    pool: String,
}

impl Redirector {
    fn up(timing: Timing) -> Result<Self> {
        let topology = Topology::for_test("death");
        let heartbeat = (timing == Timing::Fast).then(|| "fast".to_owned());
        let mut config = Config { heartbeat, ..Config::standard(&topology) };
        config.vip.truncate(1);
        config.service.truncate(1);
        config.pool.truncate(1);
        config.pool[0].backend.truncate(usize::from(NEW_BACKEND) - 1);
        let pool = config.pool[0].name.clone();
        config = config.with_echo().with_holders();
        config.service[0].stateful = true;

        let mut lab = Lab::up(&topology)?;
        lab.serve_realtime()?;
        lab.route_vips_on_link()?;
        lab.configure(&config)?;
        lab.start_agents()?;
        lab.wait_for_paths()?;
        Ok(Self { lab, pool })
    }
}

impl Site for Redirector {
    fn lab(&self) -> &Lab {
        &self.lab
    }

    fn holder(&self) -> Result<String> {
        // A temporary holder may still answer for a node that has just come back.
        retry(|| self.lab.holder(vip4(1).into()))
    }

    fn revive(&self, _: &str) -> Result<()> {
        self.lab.heal()?;
        self.lab.wait_until_healthy()?;
        // The next victim must own slots.
        self.lab.wait_for_voters()?;
        self.lab.wait_for_paths()
    }

    fn add_backend(&self) -> Result<()> {
        let name = format!("{}/b{NEW_BACKEND}", self.pool);
        let address = format!("address={}", Role::Backend(NEW_BACKEND).v4());
        step::read(&mut self.lab.redirector("n1", &["add", "backend", &name, &address])?).map(drop)
    }
}
