//! `bench host-death`: the VIP holder dies under open connections, with Redirector and with keepalived.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Serialize;
use xtask::step;

use super::keepalived::{Keepalived, TcpBalancer, Vrrp};
use super::site::Site;
use super::{DATAGRAMS_PER_SECOND, MAX_FAULTS_PER_SYSTEM, Profile, cluster};
use crate::bench::name_of;
use crate::bench::percentiles::Percentiles;
use crate::bench::rows::Rows;
use crate::testbed::{Config, Fault, FaultKind, Lab, Role, Topology, retry, vip4};
use crate::traffic::{ECHO_PORT, HTTP_PORT, LongConnections, Stream};
use crate::workload::Workload;

const CONNECTIONS: usize = 100;

/// Random delay of a death, in milliseconds. It covers the longest interval of heartbeats, that of VRRP.
const DEATH_DELAY_MS: std::ops::Range<u64> = 0..1_000;

/// The backend that a pool change adds.
const NEW_BACKEND: u8 = 3;

#[derive(Clone, Copy)]
enum System {
    Redirector(Profile),
    Keepalived(Vrrp, TcpBalancer),
}

/// Systems with comparable settings.
struct Group {
    /// Redirector, its peer, and any others.
    systems: &'static [System],
    /// Greatest ratio of Redirector's gap to that of its peer.
    target: f64,
}

/// The timeouts are 0.3 s and over 3 s.
const DEFAULT: Group = Group {
    systems: &[
        System::Redirector(Profile::Standard),
        System::Keepalived(Vrrp::Default, TcpBalancer::Nftables),
        System::Keepalived(Vrrp::Default, TcpBalancer::Haproxy),
    ],
    target: 0.2,
};

/// Both timeouts are 30 ms. Redirector then probes for the VIP before it announces it.
const FAST: Group = Group {
    systems: &[System::Redirector(Profile::Fast), System::Keepalived(Vrrp::Fastest, TcpBalancer::Nftables)],
    target: 1.5,
};

#[derive(Serialize)]
struct Row {
    system: &'static str,
    settings: &'static str,
    kills: usize,
    gap_ms: Percentiles,
    /// Ratio of the median gap to that of keepalived.
    gap_to_peer: Option<f64>,
    /// Longest wait of a connection for a reply or a reset.
    wait_max_ms: f64,
    connections: Connections,
    /// Of one more death, after a backend was added under open connections.
    after_pool_change: Option<Connections>,
    /// By figure.
    targets: BTreeMap<&'static str, f64>,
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

/// Kills the holder of each system five times, or `rounds` times.
pub(in crate::bench) fn run(rounds: Option<usize>, rows: &mut Rows) -> Result<()> {
    let kills = rounds.unwrap_or(MAX_FAULTS_PER_SYSTEM as usize);

    println!("  default settings: {kills} deaths of each system, and one after a pool change");
    // These mostly wait, and their gaps are far longer than a delay by a busy CPU.
    let measured: Result<Vec<Row>> = step::in_parallel(DEFAULT.systems, |one| one.measure(kills));
    DEFAULT.record(measured?, rows)?;

    println!("  fast settings: {kills} deaths of each system");
    let measured: Result<Vec<Row>> = FAST.systems.iter().map(|one| one.measure(kills)).collect();
    FAST.record(measured?, rows)
}

impl Group {
    /// Gives Redirector's row its targets, and adds all rows.
    fn record(&self, mut measured: Vec<Row>, rows: &mut Rows) -> Result<()> {
        if let [own, peer, ..] = measured.as_mut_slice() {
            own.gap_to_peer = Some(own.gap_ms.p50 / peer.gap_ms.p50);
            own.targets =
                [("gap_to_peer", self.target), ("connections.broken", 0.0), ("after_pool_change.broken", 0.0)].into();
        }
        measured.iter().try_for_each(|row| rows.push(row))
    }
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
            Self::Redirector(Profile::Standard) | Self::Keepalived(Vrrp::Default, _) => "default",
            Self::Redirector(Profile::Fast) | Self::Keepalived(Vrrp::Fastest, _) => "10 ms",
            Self::Redirector(Profile::Extreme) => "3 ms",
        }
    }

    /// Returns whether a pool change is measured. Timing does not affect its result, and HAProxy's connections break
    /// anyway.
    fn has_pool_change(self) -> bool {
        matches!(self, Self::Redirector(Profile::Standard) | Self::Keepalived(Vrrp::Default, TcpBalancer::Nftables))
    }

    fn measure(self, kills: usize) -> Result<Row> {
        let row = match self {
            Self::Redirector(profile) => Redirector::up(profile).and_then(|site| self.kill(&site, kills)),
            Self::Keepalived(vrrp, tcp) => Keepalived::up(vrrp, tcp).and_then(|site| self.kill(&site, kills)),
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
            gap_to_peer: None,
            wait_max_ms: each.iter().map(|death| death.wait_max_ms).fold(0.0, f64::max),
            connections: Connections {
                open: each.iter().map(|death| death.connections.open).sum(),
                broken: each.iter().map(|death| death.connections.broken).sum(),
            },
            after_pool_change: changed.map(|death| death.connections),
            targets: BTreeMap::new(),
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
    fn up(profile: Profile) -> Result<Self> {
        let topology = Topology::for_test("death");
        let mut config = Config { heartbeat: Some(name_of(profile)), ..Config::standard(&topology) };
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

    fn revive(&self, node: &str) -> Result<()> {
        cluster::repair(&self.lab, &Fault::new(FaultKind::Kill, node))
    }

    fn add_backend(&self) -> Result<()> {
        let name = format!("{}/b{NEW_BACKEND}", self.pool);
        let address = format!("address={}", Role::Backend(NEW_BACKEND).v4());
        step::read(&mut self.lab.redirector("n1", &["add", "backend", &name, &address])?).map(drop)
    }
}
