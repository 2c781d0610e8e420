//! Kills a node that holds a VIP and owns slots while clients use both, and brings it back.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::check::Check;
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
/// The clients run for this time before the death.
const WARM_UP: Duration = Duration::from_secs(1);
const FIRST_PORT: u16 = 20_000;

/// Part of the output of `redirector maps slots -o json`.
#[derive(Deserialize)]
struct SlotTable {
    nodes: Vec<SlotOwner>,
}

#[derive(Deserialize)]
struct SlotOwner {
    name: String,
    owns: u64,
}

/// Who serves the VIP, the slots and the stream at one time.
#[derive(Debug, Serialize)]
struct Duties {
    holders: Vec<String>,
    /// Number of slots of each node that owns any.
    slots: BTreeMap<String, u64>,
    /// Owner of the stream's slot. It opens the slot's UDP flows.
    owner: Option<String>,
}

impl Duties {
    fn read(lab: &Lab, observer: &str, (source, target): Flow) -> Result<Self> {
        let table: SlotTable = lab.ask(observer, &["maps", "slots"])?;
        let owners = table.nodes.into_iter().filter(|node| node.owns > 0);
        Ok(Self {
            holders: lab.holders(target.ip())?,
            slots: owners.map(|node| (node.name, node.owns)).collect(),
            owner: lab.owner(observer, source, target)?,
        })
    }

    /// Prints a row of the table of duties.
    fn print(&self, when: &str, nodes: &[String]) {
        let slots: String = nodes.iter().map(|node| format!("{:>13}", self.slots.get(node).unwrap_or(&0))).collect();
        println!("   {when:<18}{:<12}{slots}", self.holders.join(", "));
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
        println!("── Traffic");
        println!("   {REQUESTS_PER_SECOND} HTTP requests a second, each on a new connection");
        println!("   {CONNECTIONS} open connections, and a stream of {DATAGRAMS_PER_SECOND} datagrams a second");
        thread::scope(|scope| {
            let requests = scope.spawn(|| client.run(|| load.run_until(&stop, |_, _| {})));
            let report = Self::kill_and_revive(lab, &web);
            stop.store(true, Ordering::Relaxed);
            let requests = requests.join().unwrap_or_else(|payload| std::panic::resume_unwind(payload))?;
            Ok(Self { requests, ..report? })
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

        let stream = Stream { per_second: DATAGRAMS_PER_SECOND, flows: vec![flow] };
        let mut workload = Workload::for_failover(lab, &stream, web, CONNECTIONS)?;
        thread::sleep(WARM_UP);

        lab.kill(&victim)?;
        println!("── Death");
        println!("   {victim}, which holds {vip}, is killed: processes and maps are gone, its link stays up");
        let during = workload.measure_outage()?;
        workload.start_stream(&stream)?;
        let after = Duties::read(lab, observer, flow)?;
        println!("   ► {}", describe(&during));

        let started = Instant::now();
        lab.heal()?;
        lab.wait_until_healthy()?;
        let seconds = started.elapsed().as_secs_f64();
        println!("   {victim} restarts with empty maps, and is back after {seconds:.1} s");
        let in_the_end = Duties::read(lab, observer, flow)?;
        let (returned, long) = workload.measure_recovery()?;
        let served = lab.packet_counters(&victim)?.get("served").copied().unwrap_or(0);
        println!("   ► {}", describe(&returned));

        let requests = LoadReport::default();
        Ok(Self { victim, before, after, in_the_end, during, returned, seconds, served, long, requests })
    }

    /// Prints who held the VIP, and who owned the slots, which are the hash ranges of flows.
    pub(super) fn print_duties(&self, nodes: &[String]) {
        let owners: String = nodes.iter().map(|node| format!("{:>13}", format!("slots of {node}"))).collect();
        println!("\n   {:<18}{:<12}{owners}", "", "VIP holder");
        self.before.print("before the death", nodes);
        self.after.print("after the death", nodes);
        self.in_the_end.print("after the return", nodes);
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
        let LoadReport { ok, sent, backends, .. } = requests;
        let slowest_ms = requests.max_us / 1000;
        vec![
            Check::new(
                format!("{ok} of {sent} requests got a reply; the slowest took {slowest_ms} ms"),
                is_answered,
                requests,
            ),
            Check::new(format!("{} backends shared them", backends.len()), backends.len() >= 2, backends),
            Check::new(format!("{} of {CONNECTIONS} connections broke", long.broken), is_unbroken, long),
            Check::new(format!("another node took over {}", vip4(STATEFUL_VIP)), is_taken_over, after),
            Check::new(format!("{victim}'s slots and the stream's flow moved to other owners"), has_moved, after),
            Check::new(
                format!("{victim} holds the VIP, owns its slots and serves again"),
                is_back,
                (in_the_end, served),
            ),
        ]
    }
}

fn describe(stream: &StreamReport) -> String {
    let gap_ms = stream.gap_max_us / 1000;
    format!("longest time without a reply: {gap_ms} ms; {} of {} datagrams lost", stream.lost, stream.sent)
}
