//! The sweep's site with Kubernetes. Its verdict: if a Service has a ready pod that a healthy Node can reach, its clients
//! are served. Otherwise an Event says why.

mod application;
mod fault;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use promises::{AGE_FOR_ONE_FAULT, EventKind, Exemption, History, Outage, Packets, RECOVERY_TIME, outage};

use self::application::{Application, Kind};
use self::fault::Fault;
use super::{CONNECTIONS_PER_VIP, FAULT_TIME, Sweep, sample_servers, start_clients};
use crate::chaos::episode::{Episode, Exemptions, LASTING, REPORT_TIME};
use crate::chaos::verdict::Verdict;
use crate::testbed::kubernetes::Kubernetes;
use crate::testbed::{Lab, Role, Topology, retry};
use crate::traffic::{Clients, Flow, HTTP_PORT, Observation, Pattern};

pub(super) const SITE: &str = "kubernetes";

/// The workers that break: one with an agent, and a spare.
const VICTIMS: [u8; 2] = [1, 4];

const APPLICATIONS: [(&str, Kind, &[&str]); 6] = [
    ("local", Kind::Local, &["n1", "n2", "n4"]),
    ("cluster", Kind::Cluster, &["n1", "n2", "n4"]),
    ("same-node", Kind::SameNode, &["n1", "n2", "n4"]),
    ("udp", Kind::OnlyUdp, &["n1", "n2", "n4"]),
    ("on-n1", Kind::Cluster, &["n1"]),
    ("on-n4", Kind::Cluster, &["n4"]),
];

const WORKERS: u8 = 4;

/// Time within which service must have returned, or an Event must exist.
const DETECTION_TIME: Duration = Duration::from_secs(30);
/// Each look at the Events starts `kubectl`. In this time, every pod also gets a request.
const POLL: Duration = Duration::from_secs(2);

pub(super) fn sweep_site(sweep: &mut Sweep) -> Result<()> {
    let mut running = RunningSite::start()?;
    let faults = VICTIMS.iter().map(|victim| Fault::all(&running.site.lab, *victim)).collect::<Result<Vec<_>>>()?;
    for fault in faults.into_iter().flatten() {
        if !sweep.select(format!("{SITE} {fault}"), "clients must recover, or an Event must say why none can") {
            continue;
        }
        if let Err(error) = running.replace_clients() {
            println!("replacing the site: {error:#}");
            drop(running);
            running = RunningSite::start()?;
        }
        let outcome = running.run(&fault);
        running.site.collect_logs()?;
        sweep.record(&running.site.lab, SITE, &fault, outcome)?;
    }
    Ok(())
}

fn targets(applications: &[Application], port: u16) -> Vec<SocketAddr> {
    applications.iter().flat_map(|application| application.targets(port)).collect()
}

/// Gives the client further addresses. The failures of a single IPv4 address or IPv6 /64 move no traffic.
fn add_client_addresses(lab: &Lab) -> Result<Vec<IpAddr>> {
    let [_, next_hop] = Role::Client.addresses_behind_router();
    lab.role(Role::Fabric).ip(&[format!("route add fd81::/16 via {next_hop}")])?;
    let v4 = (1..=8).map(|number| Role::Backend(number).addresses_behind_router()[0]);
    let v6 = (1..=8_u16).map(|number| IpAddr::from([0xfd81, number, 0, 0, 0, 0, 0, 1]));
    let addresses: Vec<IpAddr> = v4.chain(v6).collect();
    let lines: Vec<String> = addresses.iter().map(|address| format!("address add {address} dev eth0 nodad")).collect();
    lab.client().ip(&lines)?;
    Ok(addresses)
}

struct RunningSite {
    clients: Clients,
    sources: Vec<IpAddr>,
    applications: Vec<Application>,
    site: Kubernetes,
}

impl RunningSite {
    fn start() -> Result<Self> {
        let site = Kubernetes::up(Topology { nodes: WORKERS, ..Topology::for_test("sweep") })?;
        site.lab.move_client_behind_router()?;
        site.boot(&["n1", "n2", "n3", "n4"])?;
        site.helm("install", &["--set=agents=3"])?;
        site.wait_for_chart()?;
        let applications =
            APPLICATIONS.iter().map(|(name, kind, workers)| Application::deploy(&site, name, *kind, workers));
        let applications = applications.collect::<Result<Vec<_>>>()?;

        let sources = add_client_addresses(&site.lab)?;
        let mut running = Self { clients: Clients::new(&site.lab), sources, applications, site };
        running.replace_clients().context("the site fails without any fault")?;
        Ok(running)
    }

    /// Ends the connections of the last case, some of which may hang. Waits until the site is whole.
    fn replace_clients(&mut self) -> Result<()> {
        self.clients = start_clients(&self.site.lab, self.sources.clone(), |port| targets(&self.applications, port))?;
        retry(|| {
            let servers = sample_servers(&self.clients, POLL)?;
            for pod in self.applications.iter().flat_map(|application| &application.pods) {
                ensure!(servers.contains(&pod.name), "{} gets no requests", pod.name);
            }
            self.site.redirector("n2", "status").map(drop)
        })
    }

    fn run(&mut self, fault: &Fault) -> Result<Verdict> {
        let Self { site, clients, applications, .. } = self;
        let web = targets(applications, HTTP_PORT);
        clients.start_flows(Pattern::Idle, &web, CONNECTIONS_PER_VIP * web.len())?;
        // The Event of an earlier case must not excuse this one.
        site.kubectl("delete --raw /api/v1/namespaces/default/events")?;
        let rules = Rules { applications, fault };
        let mut episode = Episode::begin(History::new(WORKERS, Packets::Real), &rules, clients, 2 * AGE_FOR_ONE_FAULT);
        let inject = || fault.inject(site).context("cannot inject it");
        episode.record(EventKind::Fault, vec![fault.number], outage::PARTIAL_FAILURE, inject)?;

        let injected = Instant::now();
        episode.watch(clients, FAULT_TIME, LASTING);
        let mut explanation = rules.ensure_explained(site, &episode);
        while explanation.is_err() && injected.elapsed() < DETECTION_TIME + LASTING {
            episode.watch(clients, POLL, LASTING);
            explanation = rules.ensure_explained(site, &episode);
        }
        clients.wake_idle(1);
        episode.watch(clients, REPORT_TIME, LASTING);

        let mut verdict = Verdict::default();
        verdict.failures.extend(explanation.err().map(|error| format!("{error:#}")));
        let confirmation = fault.confirm(&site.lab, &mut verdict.tally);
        let repair = || fault.repair(site).context("cannot repair it");
        episode.record(EventKind::Repair, vec![fault.number], RECOVERY_TIME, repair)?;
        confirmation?;
        episode.watch(clients, REPORT_TIME, POLL);
        Ok(episode.finish(clients, verdict))
    }
}

struct Rules<'a> {
    applications: &'a [Application],
    fault: &'a Fault,
}

impl Rules<'_> {
    fn application(&self, one: &Observation) -> &Application {
        let has_target = |application: &&Application| application.vips.contains(&one.target.ip());
        self.applications.iter().find(has_target).expect("clients send only to the applications")
    }

    /// Checks that an Event says why, for each Service whose clients still fail.
    fn ensure_explained(&self, site: &Kubernetes, episode: &Episode) -> Result<()> {
        let recent = episode.losses().filter(|one| one.ended().elapsed() < LASTING);
        let failing: BTreeSet<&str> = recent.map(|one| self.application(one).name).collect();
        for name in failing {
            let filter = format!("type=Warning,involvedObject.kind=Service,involvedObject.name={name}");
            let events = site.kubectl(&format!("get events --field-selector={filter} -o jsonpath={{..message}}"))?;
            let says_why = events.contains(&self.fault.worker) || events.contains("no ready endpoint");
            ensure!(says_why, "the clients of {name} fail, and no Event says why: [{events}]");
        }
        Ok(())
    }
}

impl Exemptions for Rules<'_> {
    fn outages(&self, episode: &Episode, one: &Observation) -> Vec<Outage> {
        if let Some(exemption) = self.application(one).exemption(self.fault) {
            return vec![episode.until_repair(exemption)];
        }
        let Range { start, end } = episode.history.events[0].time;
        vec![Outage { time: start..end + DETECTION_TIME, exemption: Exemption::WORKER_AVOIDED_LATE }]
    }

    fn flow(&self, _: &Episode, one: &Observation, flow: &Flow) -> Option<Exemption> {
        self.application(one).connection_exemption(flow, self.fault)
    }
}
