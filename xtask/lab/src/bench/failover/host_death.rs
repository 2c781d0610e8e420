//! `bench host-death`: the VIP holder dies under open connections, with Redirector and with keepalived and HAProxy.

use anyhow::{Context as _, Result};
use fastrand::Rng;
use serde::Serialize;

use super::cluster::Cluster;
use super::figures::Kill;
use super::keepalived::{Keepalived, TcpBalancer, Vrrp};
use super::scenario::{Scenario, Testbed};
use super::{Args, MAX_FAULTS_PER_SYSTEM, Profile, TestSystem};
use crate::bench::percentiles::Percentiles;
use crate::bench::rows::Rows;

const CONNECTIONS: usize = 200;

#[derive(Clone, Copy)]
enum System {
    Redirector(Profile),
    KeepalivedWithHaproxy(Vrrp),
}

const SYSTEMS: [(&str, System); 5] = [
    ("Redirector, default", System::Redirector(Profile::Standard)),
    ("keepalived + HAProxy, default", System::KeepalivedWithHaproxy(Vrrp::Default)),
    ("Redirector, fast", System::Redirector(Profile::Fast)),
    ("Redirector, extreme", System::Redirector(Profile::Extreme)),
    ("keepalived + HAProxy, fastest", System::KeepalivedWithHaproxy(Vrrp::Fastest)),
];

#[derive(Serialize)]
struct Row {
    system: &'static str,
    kills: u32,
    gap_ms: Percentiles,
    connections: u64,
    broken_connections: u64,
    each: Vec<Kill>,
}

/// Kills the holder of each system five times, or once in the short version.
pub(in crate::bench) fn run(args: &Args, short: bool, rows: &mut Rows) -> Result<()> {
    let kills = if short { 1 } else { MAX_FAULTS_PER_SYSTEM };
    let mut random = args.seed.map_or_else(Rng::new, Rng::with_seed);
    for (name, system) in SYSTEMS {
        println!("{name}");
        let mut system: Box<dyn TestSystem> = match system {
            System::Redirector(profile) => Box::new(Cluster::up(args, Testbed::Holders, profile)?),
            System::KeepalivedWithHaproxy(vrrp) => Box::new(Keepalived::up(args, vrrp, TcpBalancer::Haproxy)?),
        };
        let mut each = Vec::new();
        for number in 1..=kills {
            let kill = system.inject(Scenario::VipHolder, number, CONNECTIONS, &mut random).context(name)?;
            println!("  {number:>3} of {kills}: {kill}");
            each.push(kill);
        }
        rows.push(&Row {
            system: name,
            kills,
            gap_ms: Percentiles::of_ms(each.iter().map(|kill| kill.gap_ms))?,
            connections: each.iter().map(|kill| kill.connections).sum(),
            broken_connections: each.iter().map(|kill| kill.broken_connections).sum(),
            each,
        })?;
    }
    Ok(())
}
