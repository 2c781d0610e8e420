//! Kills a node that holds a VIP and owns slots while clients use both, and brings it back.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;

use super::flow_routes::Check;
use super::maps::{counters, slots};
use crate::testbed::{Config, Fault, FaultKind, Lab, client_addresses, vip4};
use crate::traffic::{ECHO_PORT, HTTP_PORT, Load, LoadReport, Stream};
use crate::workload::Workload;

/// Number of the VIP of a stateful service.
const STATEFUL_VIP: u8 = 2;
const REQUESTS_PER_SECOND: u32 = 200;
const DATAGRAMS_PER_SECOND: u32 = 2000;
const CONNECTIONS: usize = 48;
/// Time limit for the requests. Usually they stop when the node is back.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(300);
const FIRST_PORT: u16 = 20_000;

#[derive(Debug, Default, Serialize)]
pub(super) struct FailoverReport {
    vip: String,
    holder_before: String,
    holders_after: Vec<String>,
    holders_in_the_end: Vec<String>,
    /// Slots by the node that serves them.
    slots_before: BTreeMap<String, u64>,
    slots_after: BTreeMap<String, u64>,
    slots_in_the_end: BTreeMap<String, u64>,
    /// Owner of the stream's flow.
    owner_before: Option<String>,
    owner_after: Option<String>,
    /// Longest time without a reply to the stream.
    gap_ms: f64,
    datagrams_sent: u64,
    datagrams_lost: u64,
    /// Time from the start of the new agent until all nodes were alive and the VIP was back.
    back_after_ms: f64,
    return_gap_ms: f64,
    return_datagrams_lost: u64,
    /// Packets that the node has served since its return.
    served_again: u64,
    connections: u64,
    broken_connections: u64,
    requests_sent: u64,
    requests_ok: u64,
    errors: Vec<String>,
}

impl FailoverReport {
    /// Kills the VIP's holder under traffic, brings it back, and returns the results.
    pub(super) fn run(lab: &Lab, config: &Config) -> Result<Self> {
        lab.route_vips_on_link()?;
        let web = config.targets(HTTP_PORT);
        let load = Load::new(web.clone(), REQUESTS_PER_SECOND, REQUESTS_TIMEOUT);
        let client = lab.client();
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let requests = scope.spawn(|| client.run(|| load.run_until(&stop, |_, _| {})));
            let report = Self::kill_and_revive(lab, &web);
            stop.store(true, Ordering::Relaxed);
            let requests = requests.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))?;
            Ok(report?.with_requests(requests))
        })
    }

    fn kill_and_revive(lab: &Lab, web: &[SocketAddr]) -> Result<Self> {
        let vip = IpAddr::from(vip4(STATEFUL_VIP));
        let victim = lab.holder(vip)?;
        let others: Vec<String> = lab.nodes().into_iter().filter(|node| *node != victim).collect();
        let observer = &others[0];
        let target = SocketAddr::new(vip, ECHO_PORT);
        let addresses = client_addresses(vip);
        let sources = (FIRST_PORT..).zip(addresses.iter().cycle()).map(|(port, ip)| SocketAddr::new(*ip, port));
        let source = lab.source_of(&victim, sources, target)?;
        let mut report = Self { vip: vip.to_string(), slots_before: slots(lab, observer)?, ..Self::default() };
        report.owner_before = lab.owner(observer, source, target)?;
        let all = report.slots_before.values().sum::<u64>();
        let own = report.slots_before.get(&victim).unwrap_or(&0);
        println!(
            "   {victim} holds {vip} and serves {own} of {all} slots, under {REQUESTS_PER_SECOND} requests a second,"
        );
        println!("   {CONNECTIONS} open connections, and a stream of {DATAGRAMS_PER_SECOND} datagrams a second");

        let stream = Stream { per_second: DATAGRAMS_PER_SECOND, flows: vec![(source, target)] };
        let mut workload = Workload::for_failover(lab, &stream, web, CONNECTIONS)?;
        let fault = Fault::new(FaultKind::Kill, &victim);
        fault.inject(lab)?;
        println!("   {victim} is killed: processes, data plane and maps are gone, its carrier stays up");
        let during = workload.measure_outage()?;
        workload.start_stream(&stream)?;
        report.gap_ms = during.gap_max_us as f64 / 1000.0;
        report.datagrams_sent = during.sent;
        report.datagrams_lost = during.lost;
        println!("   ► no reply for {:.1} ms; {} of {} datagrams lost", report.gap_ms, during.lost, during.sent);
        report.holders_after = lab.holders(vip)?;
        println!("   ► {vip} moved to {}", report.holders_after.join(", "));
        report.slots_after = slots(lab, observer)?;
        report.owner_after = lab.owner(observer, source, target)?;
        println!("   ► its slots moved to their next owners: {}", report.slot_gains());

        let started = Instant::now();
        fault.heal(lab)?;
        println!("   {victim} restarts with empty maps");
        if let Err(error) = lab.wait_until_healthy() {
            report.errors.push(format!("{error:#}"));
        }
        report.back_after_ms = started.elapsed().as_secs_f64() * 1000.0;
        report.holders_in_the_end = lab.holders(vip)?;
        report.slots_in_the_end = slots(lab, observer)?;
        let (returned, long) = workload.measure_recovery()?;
        report.served_again = counters(lab, &victim)?.get("served").copied().unwrap_or(0);
        report.return_gap_ms = returned.gap_max_us as f64 / 1000.0;
        report.return_datagrams_lost = returned.lost;
        let seconds = report.back_after_ms / 1000.0;
        let served = report.served_again;
        println!("   ► {victim} holds the VIP and serves again after {seconds:.1} s, {served} packets so far;");
        println!("     {} datagrams lost on its return, no reply for {:.1} ms", returned.lost, report.return_gap_ms);
        report.connections = long.opened;
        report.broken_connections = long.broken;
        report.errors.extend(long.errors);
        report.holder_before = victim;
        Ok(report)
    }

    fn with_requests(mut self, requests: LoadReport) -> Self {
        println!("   {} of {} requests answered, slowest {} ms;", requests.ok, requests.sent, requests.max_us / 1000);
        println!("   {} of {} connections broken", self.broken_connections, self.connections);
        self.requests_sent = requests.sent;
        self.requests_ok = requests.ok;
        self.errors.extend(requests.errors);
        self
    }

    /// Lists the nodes that serve more slots than before.
    fn slot_gains(&self) -> String {
        let more = |(node, after): (&String, &u64)| {
            let more = after.saturating_sub(*self.slots_before.get(node).unwrap_or(&0));
            (more > 0).then(|| format!("{more} to {node}"))
        };
        self.slots_after.iter().filter_map(more).collect::<Vec<_>>().join(", ")
    }

    pub(super) fn checks(&self) -> Vec<Check> {
        let victim = &self.holder_before;
        let holds = |what: String, holds: bool, error: String| {
            let wrong =
                if holds { Vec::new() } else { [error].into_iter().chain(self.errors.iter().cloned()).collect() };
            Check { what, wrong }
        };
        let others = |nodes: &[String]| nodes.len() == 1 && nodes[0] != *victim;
        let sum = |slots: &BTreeMap<String, u64>| slots.values().sum::<u64>();
        vec![
            holds(
                format!("every request got a reply while {victim} was killed and came back"),
                self.requests_ok == self.requests_sent && self.requests_sent > 0,
                format!("{} of {} were answered", self.requests_ok, self.requests_sent),
            ),
            holds(
                format!("none of {CONNECTIONS} connections broke"),
                self.broken_connections == 0 && self.connections == CONNECTIONS as u64,
                format!("{} of {} broke", self.broken_connections, self.connections),
            ),
            holds(
                format!("another node took over {}", self.vip),
                others(&self.holders_after),
                format!("it was held by {:?}", self.holders_after),
            ),
            holds(
                format!("{victim}'s slots and the stream's flow moved to other owners"),
                !self.slots_after.contains_key(victim)
                    && sum(&self.slots_after) == sum(&self.slots_before)
                    && self.owner_before.as_ref() == Some(victim)
                    && self.owner_after.as_ref().is_some_and(|owner| owner != victim),
                format!("slots: {:?}; the flow's owner: {:?}", self.slots_after, self.owner_after),
            ),
            holds(
                format!("in the end all nodes are alive, and {victim} holds the VIP, owns slots and serves as before"),
                self.holders_in_the_end == [victim.clone()]
                    && self.slots_in_the_end == self.slots_before
                    && self.served_again > 0,
                format!(
                    "holder: {:?}, slots: {:?}, served: {}",
                    self.holders_in_the_end, self.slots_in_the_end, self.served_again
                ),
            ),
        ]
    }
}
