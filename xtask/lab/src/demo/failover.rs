//! Kills a node that holds a VIP and owns slots while clients use both, and brings it back.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;

use super::flow_routes::Check;
use super::maps::slots;
use crate::testbed::{Config, Flow, Lab, client_addresses, vip4};
use crate::traffic::{ECHO_PORT, HTTP_PORT, Load, LoadReport, LongReport, Stream, StreamReport};
use crate::workload::Workload;

/// Number of the VIP of a stateful service.
const STATEFUL_VIP: u8 = 2;
const REQUESTS_PER_SECOND: u32 = 200;
const DATAGRAMS_PER_SECOND: u32 = 2000;
const CONNECTIONS: usize = 48;
/// Time limit for the requests. Usually they stop when the node is back.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(300);
const FIRST_PORT: u16 = 20_000;

/// Who serves the VIP, the slots and the stream at one time.
#[derive(Debug, Serialize)]
struct Duties {
    holders: Vec<String>,
    /// Slots by the node that serves them.
    slots: BTreeMap<String, u64>,
    /// Owner of the stream's flow.
    owner: Option<String>,
}

impl Duties {
    fn read(lab: &Lab, observer: &str, (source, target): Flow) -> Result<Self> {
        Ok(Self {
            holders: lab.holders(target.ip())?,
            slots: slots(lab, observer)?,
            owner: lab.owner(observer, source, target)?,
        })
    }

    /// Lists the nodes that serve more slots than before.
    fn gains_since(&self, before: &Self) -> String {
        let gains = self.slots.iter().filter_map(|(node, slots)| {
            let more = slots.saturating_sub(*before.slots.get(node).unwrap_or(&0));
            (more > 0).then(|| format!("{more} to {node}"))
        });
        gains.collect::<Vec<_>>().join(", ")
    }
}

#[derive(Debug, Serialize)]
pub(super) struct FailoverReport {
    victim: String,
    before: Duties,
    after: Duties,
    in_the_end: Duties,
    /// The stream at the death, and at the return.
    during: StreamReport,
    returned: StreamReport,
    /// Time from the start of the new agent until all nodes were alive and the VIP was back.
    seconds: f64,
    /// Packets that the node has served since its return.
    served: u64,
    long: LongReport,
    requests: LoadReport,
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
        let flow = (lab.source_of(&victim, sources, target)?, target);
        let before = Duties::read(lab, observer, flow)?;
        let all = before.slots.values().sum::<u64>();
        let own = before.slots.get(&victim).unwrap_or(&0);
        println!(
            "   {victim} holds {vip} and serves {own} of {all} slots, under {REQUESTS_PER_SECOND} requests a second,"
        );
        println!("   {CONNECTIONS} open connections, and a stream of {DATAGRAMS_PER_SECOND} datagrams a second");

        let stream = Stream { per_second: DATAGRAMS_PER_SECOND, flows: vec![flow] };
        let mut workload = Workload::for_failover(lab, &stream, web, CONNECTIONS)?;
        lab.kill(&victim)?;
        println!("   {victim} is killed: processes, data plane and maps are gone, its carrier stays up");
        let during = workload.measure_outage()?;
        workload.start_stream(&stream)?;
        let after = Duties::read(lab, observer, flow)?;
        println!("   ► no reply for {:.1} ms; {} of {} datagrams lost", gap_ms(&during), during.lost, during.sent);
        println!("   ► {vip} moved to {}", after.holders.join(", "));
        println!("   ► its slots moved to their next owners: {}", after.gains_since(&before));

        let started = Instant::now();
        lab.heal()?;
        println!("   {victim} restarts with empty maps");
        lab.wait_until_healthy()?;
        let seconds = started.elapsed().as_secs_f64();
        let in_the_end = Duties::read(lab, observer, flow)?;
        let (returned, long) = workload.measure_recovery()?;
        let served = lab.packet_counters(&victim)?.get("served").copied().unwrap_or(0);
        println!("   ► {victim} holds the VIP and serves again after {seconds:.1} s, {served} packets so far;");
        println!("     {} datagrams lost on its return, no reply for {:.1} ms", returned.lost, gap_ms(&returned));

        let requests = LoadReport::default();
        Ok(Self { victim, before, after, in_the_end, during, returned, seconds, served, long, requests })
    }

    fn with_requests(self, requests: LoadReport) -> Self {
        println!("   {} of {} requests answered, slowest {} ms;", requests.ok, requests.sent, requests.max_us / 1000);
        println!("   {} of {} connections broken", self.long.broken, self.long.opened);
        Self { requests, ..self }
    }

    pub(super) fn checks(&self) -> Vec<Check> {
        let Self { victim, before, after, in_the_end, served, long, requests, .. } = self;
        let is_answered = requests.ok == requests.sent && requests.sent > 0;
        let is_unbroken = long.broken == 0 && long.opened == CONNECTIONS as u64;
        let is_taken_over = matches!(&after.holders[..], [holder] if holder != victim);
        let has_moved = !after.slots.contains_key(victim)
            && after.slots.values().sum::<u64>() == before.slots.values().sum::<u64>()
            && before.owner.as_ref() == Some(victim)
            && after.owner.as_ref().is_some_and(|owner| owner != victim);
        let is_back = in_the_end.holders == [victim.as_str()] && in_the_end.slots == before.slots && *served > 0;
        vec![
            Check::new(
                format!("every request got a reply while {victim} was killed and came back"),
                is_answered,
                requests,
            ),
            Check::new(format!("none of {CONNECTIONS} connections broke"), is_unbroken, long),
            Check::new(format!("another node took over {}", vip4(STATEFUL_VIP)), is_taken_over, after),
            Check::new(format!("{victim}'s slots and the stream's flow moved to other owners"), has_moved, after),
            Check::new(
                format!("in the end all nodes are alive, and {victim} holds the VIP, owns slots and serves as before"),
                is_back,
                (in_the_end, served),
            ),
        ]
    }
}

fn gap_ms(stream: &StreamReport) -> f64 {
    stream.gap_max_us as f64 / 1000.0
}
