//! Faults in a redirector cluster.

use std::net::{IpAddr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use fastrand::Rng;

use super::fault_run::FaultRun;
use super::figures::Kill;
use super::scenario::{Scenario, Testbed};
use super::{Args, TestSystem};
use crate::bench::name_of;
use crate::testbed::{Config, Fault, Lab, Topology, VIPS4, VIPS6, client_addresses, vip4, vip6};
use crate::traffic::{ECHO_PORT, HTTP_PORT, Stream};

const LAB: &str = "failover";
/// Number of the stateful services' VIPs.
const STATEFUL_VIP: u8 = 2;
/// Source ports for the search of a flow with a certain owner.
const PORTS: std::ops::Range<u16> = 20_000..60_000;
const SOURCES_PER_TRY: usize = 20;
/// Time limit for that search. Flows of moved slots may belong to the previous owner for a while.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Cluster {
    lab: Lab,
    web: Vec<SocketAddr>,
    rate: u32,
    flows: u32,
}

impl Cluster {
    /// Brings up a cluster, and waits until all paths are alive.
    pub(super) fn up(args: &Args, testbed: Testbed) -> Result<Self> {
        let between = testbed == Testbed::Fabrics;
        let topology = Topology { nodes: args.nodes, between, ..Topology::new(format!("{LAB}{}", std::process::id())) };
        let heartbeat = Some(name_of(args.profile));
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
        Ok(Self { lab, web: config.targets(HTTP_PORT), rate: args.rate, flows: args.stream_flows })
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

impl TestSystem for Cluster {
    fn inject(&mut self, scenario: Scenario, number: u32, random: &mut Rng) -> Result<Kill> {
        // Alternate between IPv4 and IPv6.
        let vip = if number.is_multiple_of(2) { IpAddr::from(vip6(STATEFUL_VIP)) } else { vip4(STATEFUL_VIP).into() };
        let victim = match scenario {
            Scenario::VipHolder => self.lab.holder(vip)?,
            Scenario::Leader => self.enter_elsewhere(self.lab.leader()?, random)?,
            _ => self.enter_elsewhere(random.choice(self.lab.nodes()).context("the cluster has no nodes")?, random)?,
        };
        let target = SocketAddr::new(vip, ECHO_PORT);
        let addresses = client_addresses(vip);
        let flow = |_| -> Result<_> {
            let deadline = Instant::now() + SEARCH_TIMEOUT;
            loop {
                let source = || SocketAddr::new(addresses[random.usize(..addresses.len())], random.u16(PORTS));
                let sources = std::iter::repeat_with(source).take(SOURCES_PER_TRY);
                match self.lab.source_of(&victim, sources, target) {
                    Ok(source) => return Ok((source, target)),
                    Err(error) if Instant::now() > deadline => return Err(error),
                    // Slots may have moved: see `SEARCH_TIMEOUT`.
                    Err(_) => thread::sleep(Duration::from_secs(1)),
                }
            }
        };
        let flows = (0..self.flows).map(flow).collect::<Result<_>>()?;
        let stream = Stream { per_second: self.rate, flows };
        let connections = scenario.connections();
        let run = FaultRun { lab: &self.lab, node: &victim, stream: &stream, web: &self.web, connections };
        let fault = scenario.fault(&victim);
        run.measure(random, &fault, || repair(&self.lab, &fault))
    }
}
