//! Faults in a redirector cluster.

use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use fastrand::Rng;

use super::figures::Kill;
use super::scenario::{Scenario, Testbed};
use super::{DATAGRAMS_PER_SECOND, Profile};
use crate::bench::name_of;
use crate::testbed::{Config, Fault, Lab, Topology, VIPS4, VIPS6, client_addresses, retry, vip4, vip6};
use crate::traffic::{ECHO_PORT, HTTP_PORT, Stream};
use crate::workload::Workload;

/// Number of the stateful services' VIPs.
const STATEFUL_VIP: u8 = 2;
/// Source ports for the search of a flow with a certain owner.
const PORTS: std::ops::Range<u16> = 20_000..60_000;
const SOURCES_PER_TRY: usize = 20;
/// Random delay of the fault after the stream is stable, in milliseconds.
const FAULT_DELAY_MS: std::ops::Range<u64> = 200..700;
/// Gaps up to this size are delays of the machine.
const MACHINE_GAP_US: u64 = 5_000;

pub(super) struct Cluster {
    lab: Lab,
    pub(super) testbed: Testbed,
    web: Vec<SocketAddr>,
}

impl Cluster {
    /// Brings up a cluster, and waits until all paths are alive.
    pub(super) fn up(profile: Profile, testbed: Testbed) -> Result<Self> {
        let between = testbed == Testbed::Fabrics;
        let topology = Topology { between, ..Topology::for_test("failover") };
        let heartbeat = Some(name_of(profile));
        let mut config = Config { heartbeat, ..Config::standard(&topology).with_echo() };
        // Packets of moved slots go to the previous owner first, for as long as new flows may be idle. Shorten this
        // time, since the next fault waits for it.
        for timeout in ["tcp_syn", "udp"] {
            config.flow_timeouts.insert(timeout.into(), "10s".into());
        }
        let mut lab = Lab::up(&topology)?;
        lab.serve_realtime()?;
        if testbed == Testbed::Holders {
            config = config.with_holders();
            lab.route_vips_on_link()?;
        }
        if between {
            config = config.with_fabrics(&topology);
        }
        lab.configure(&config)?;
        lab.start_decaps()?;
        lab.start_agents()?;
        lab.wait_for_paths()?;
        Ok(Self { lab, testbed, web: config.targets(HTTP_PORT) })
    }

    /// Chooses a victim and a flow that it owns, and measures the fault. Even runs use IPv6.
    pub(super) fn run(&self, scenario: Scenario, number: u32, random: &mut Rng) -> Result<Kill> {
        let vip = if number.is_multiple_of(2) { IpAddr::from(vip6(STATEFUL_VIP)) } else { vip4(STATEFUL_VIP).into() };
        let victim = match scenario {
            Scenario::VipHolder => self.lab.holder(vip)?,
            Scenario::Leader => self.enter_elsewhere(self.lab.leader()?, random)?,
            _ => self.enter_elsewhere(random.choice(self.lab.nodes()).context("the cluster has no nodes")?, random)?,
        };

        let target = SocketAddr::new(vip, ECHO_PORT);
        // Flows of moved slots may belong to the previous owner for a while.
        let source = retry(|| self.lab.source_of(&victim, random_sources(vip, random), target))?;
        let stream = Stream { per_second: DATAGRAMS_PER_SECOND, flows: vec![(source, target)] };
        self.measure(scenario, &victim, &stream, random)
    }

    /// Injects a fault, ends it, and returns what the traffic measured.
    fn measure(&self, scenario: Scenario, victim: &str, stream: &Stream, random: &mut Rng) -> Result<Kill> {
        let fault = scenario.fault(victim);
        let mut workload = Workload::for_failover(&self.lab, stream, &self.web, scenario.connections())?;
        thread::sleep(Duration::from_millis(random.u64(FAULT_DELAY_MS)));
        let fault_time = fault.inject(&self.lab)?;
        let fault_at = workload.streaming_for().saturating_sub(fault_time.elapsed());
        let during = workload.measure_outage()?;
        workload.start_stream(stream)?;
        let first = during.flows.iter().find(|flow| flow.gap_max_us > MACHINE_GAP_US);
        let first = first.map(|flow| (flow.gap_at_us + flow.gap_max_us).saturating_sub(fault_at.as_micros() as u64));
        repair(&self.lab, &fault)?;
        let (returned, long) = workload.measure_recovery()?;
        Ok(Kill { node: victim.to_owned(), first_ms: first.map(|us| us as f64 / 1e3), during, returned, long })
    }

    /// Routes the VIPs to a random node other than the victim.
    fn enter_elsewhere(&self, victim: String, random: &mut Rng) -> Result<String> {
        let others: Vec<String> = self.lab.nodes().into_iter().filter(|node| *node != victim).collect();
        let ingress = random.choice(others).context("the cluster has no other node")?;
        self.lab.steer(VIPS4, &[&ingress])?;
        self.lab.steer(VIPS6, &[&ingress])?;
        Ok(victim)
    }
}

/// Ends a fault, and waits until the cluster is ready for the next one.
pub(super) fn repair(lab: &Lab, fault: &Fault) -> Result<()> {
    fault.heal(lab)?;
    lab.wait_until_healthy()?;
    // The next victim must own slots.
    lab.wait_for_voters()?;
    lab.wait_for_paths()
}

fn random_sources(vip: IpAddr, random: &mut Rng) -> [SocketAddr; SOURCES_PER_TRY] {
    let addresses = client_addresses(vip);
    std::array::from_fn(|_| SocketAddr::new(addresses[random.usize(..addresses.len())], random.u16(PORTS)))
}
