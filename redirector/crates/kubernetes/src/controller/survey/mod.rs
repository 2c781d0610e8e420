//! The survey: background health checks of the workers (backend Nodes), and polling of `redirector status`. They may
//! take seconds, so the controller does not wait for them, and plans with the latest [`Findings`].
//! A [`Way`] is the path through a worker's node port to the pods of a Service.

mod edits;
mod health_ports;
mod new_addresses;
mod node_ports;
mod ways;

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use tokio::time::{sleep, timeout};

pub(super) use self::edits::Edits;
pub(super) use self::health_ports::{HealthPorts, KUBE_PROXY_PORT, SYNC_TIME};
use self::new_addresses::NewAddresses;
use self::ways::Ways;
pub(super) use self::ways::{NodePorts, Way, WayCheck};
use super::plan::Plan;
use super::wait_until;
use super::watch::Watches;
use crate::agent::{Agent, ClusterProblem, Committed, shorten};

/// Pause between two checks of the workers.
const CHECK_PAUSE: Duration = Duration::from_secs(2);

/// The pause grows by this for each Service, which limits the rate of checks in a large cluster.
const PAUSE_PER_SERVICE: Duration = Duration::from_millis(20);

/// Most Services that are checked at a time.
const SERVICES_AT_ONCE: usize = 64;

/// Pause between two requests for the status, and the same while a new address waits for it.
const STATUS_PAUSE: Duration = Duration::from_secs(5);
const STATUS_PAUSE_MIN: Duration = Duration::from_millis(500);

/// How long a worker is avoided after its clients have failed. Only clients can show that it works again.
const FAILURE_LIFETIME: Duration = Duration::from_secs(45);

/// How long the status may still report failed connections after their cause has ended.
const REPORT_LAG: Duration = Duration::from_secs(20);

/// What the survey has found so far.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) health_ports: HealthPorts,
    /// By the name of the Service's pool.
    pub(super) ways: BTreeMap<String, Ways>,
    /// The problems of `redirector status`.
    pub(super) problems: Vec<ClusterProblem>,
    /// When the clients of each `POOL/BACKEND` last failed.
    pub(super) failed_clients: BTreeMap<String, Instant>,
    /// When each pool's failed connections last had a known cause. Its worker is not blamed for [`REPORT_LAG`].
    explained_at: BTreeMap<String, Instant>,
    /// Since when each of [`Plan::first_pods`] has waited.
    pub(super) first_pods: BTreeMap<String, Instant>,
    pub(super) addresses: NewAddresses,
    pub(super) edits: Rc<Edits>,
}

impl Findings {
    /// Records the problems of a status that was requested at this time.
    pub(super) fn record_status(&mut self, problems: Vec<ClusterProblem>, asked_at: Instant) {
        self.addresses.evaluate(&problems, asked_at);
        self.problems = problems;
    }

    pub(super) fn record_first_pods(&mut self, plan: &Plan, now: Instant) {
        self.first_pods.retain(|backend, _| plan.first_pods.contains(backend));
        for backend in &plan.first_pods {
            self.first_pods.entry(backend.clone()).or_insert(now);
        }
    }

    /// Returns whether a worker fails at least half of the Services that were checked there in an IP family. One faulty
    /// pod among many does not cause that. `local_pools` are those with policy `Local`.
    pub(super) fn fails_most_services(&self, node: &str, family: &str, local_pools: &BTreeSet<String>) -> bool {
        let conclusive = self.ways.values().filter(|ways| !ways.have_all_failed && ways.families.contains(family));
        let ways: Vec<&Way> = conclusive.filter_map(|ways| ways.by_node.get(node)).collect();
        let broken = ways.iter().filter(|way| ***way == Way::Broken).count();

        // With policy `Cluster`, clients also fail through a healthy worker if kube-proxy picks a pod on a faulty one.
        let suffix = format!("/{}", shorten(node));
        let with_failed_clients = self.failed_clients.keys().filter_map(|backend| backend.strip_suffix(&suffix));
        let own_failures =
            with_failed_clients.filter(|pool| local_pools.contains(*pool) || self.way(pool, node) == Some(Way::Open));
        2 * broken.max(own_failures.count()) >= ways.len().max(1)
    }

    /// Returns whether at least half of the ways through a Node are broken. Unlike [`Self::fails_most_services`], it counts
    /// both IP families and the Services that fail everywhere, and ignores failed clients.
    pub(super) fn are_most_ways_broken(&self, node: &str) -> bool {
        let ways: Vec<&Way> = self.ways.values().filter_map(|ways| ways.by_node.get(node)).collect();
        2 * ways.iter().filter(|way| ***way == Way::Broken).count() >= ways.len().max(1)
    }

    /// Returns whether the agent of a Node reports a fault of its link.
    pub(super) fn has_faulty_link(&self, node: &str) -> bool {
        self.problems.iter().any(|problem| problem.kind == "link-faulty" && problem.subject == shorten(node))
    }

    pub(super) fn way(&self, pool: &str, node: &str) -> Option<Way> {
        self.ways.get(pool)?.by_node.get(node).copied()
    }

    /// Records the workers through which clients fail, for example for lack of a return route. The agents' passive
    /// check is not enough: it sees no failures of UDP, and never ejects the only backend of a pool.
    pub(super) fn record_failed_clients(&mut self, plan: &Plan, committed: &Committed, now: Instant) {
        self.failed_clients.retain(|_, at| now - *at < FAILURE_LIFETIME);
        self.explained_at.retain(|_, at| now - *at < REPORT_LAG);
        self.excuse_broken_ways(now);

        self.failed_clients.extend(committed.ejected.iter().map(|backend| (backend.clone(), now)));
        for problem in self.problems.iter().filter(|problem| problem.kind == "connections-fail") {
            let pool = &problem.subject;
            let Some(backend) = committed.only_backend_of(pool) else {
                // A worker that replaces the present ones must not inherit their report.
                self.explained_at.insert(pool.clone(), now);
                continue;
            };
            if !self.explained_at.contains_key(pool) {
                self.failed_clients.insert(backend, now);
            }
        }

        // Without a pod, clients fail through healthy workers too.
        for pool in &plan.without_pods {
            self.failed_clients.retain(|backend, _| backend.split('/').next() != Some(pool));
            self.explained_at.insert(pool.clone(), now);
        }
    }

    /// Clears the client failures of workers with a broken way. Its check detects recovery, so no hold-down is needed.
    fn excuse_broken_ways(&mut self, now: Instant) {
        for (pool, ways) in &self.ways {
            for (node, _) in ways.by_node.iter().filter(|(_, way)| **way == Way::Broken) {
                self.failed_clients.remove(&format!("{pool}/{}", shorten(node)));
                self.explained_at.insert(pool.clone(), now);
            }
        }
    }
}

pub(super) struct Survey {
    findings: RefCell<Findings>,
    /// The checks that the last plan has asked for, by the name of their pool.
    checks: RefCell<BTreeMap<String, WayCheck>>,
}

impl Survey {
    pub(super) async fn new(watches: &Watches, edits: Rc<Edits>) -> Self {
        let health_ports = HealthPorts::check(&watches.resources().nodes).await;
        let findings = Findings { health_ports, edits, ..Findings::default() };
        Self { findings: RefCell::new(findings), checks: RefCell::default() }
    }

    pub(super) fn findings(&self) -> Ref<'_, Findings> {
        self.findings.borrow()
    }

    /// Sets what to check from now on. `committed` is what the plan was made from.
    pub(super) fn follow(&self, plan: &Plan, committed: &Committed) {
        self.checks.replace(plan.checks.clone());
        let mut findings = self.findings.borrow_mut();
        findings.ways.retain(|service, _| plan.checks.contains_key(service));
        findings.record_failed_clients(plan, committed, Instant::now());
        findings.record_first_pods(plan, Instant::now());
        findings.addresses.track(&plan.new_addresses, committed, Instant::now());
    }

    pub(super) async fn run(&self, agent: &Agent, watches: &Watches) -> Infallible {
        tokio::select! {
            never = self.poll_health_ports(watches) => never,
            never = self.poll_ways(watches) => never,
            never = self.poll_status(agent) => never,
        }
    }

    async fn poll_health_ports(&self, watches: &Watches) -> Infallible {
        loop {
            sleep(CHECK_PAUSE).await;
            let health_ports = HealthPorts::check(&watches.resources().nodes).await;
            let known = &mut self.findings.borrow_mut().health_ports;
            if health_ports.probe != known.probe || health_ports.failing != known.failing {
                tracing::info!(probe = ?health_ports.probe, failing = ?health_ports.failing, "health ports have changed");
                watches.note_change();
            }
            *known = health_ports;
        }
    }

    /// Reads the status, and runs the two rounds of checks that confirm a broken way. Each has a short timeout.
    pub(super) async fn catch_up(&self, agent: &Agent, watches: &Watches) {
        let checks = async {
            for _ in 0..2 {
                let _ = timeout(CHECK_PAUSE, self.check_all_ways(watches)).await;
            }
        };
        let _ = tokio::join!(checks, timeout(CHECK_PAUSE, self.read_status(agent)));
    }

    async fn poll_ways(&self, watches: &Watches) -> Infallible {
        loop {
            let services = self.checks.borrow().len() as u32;
            sleep(CHECK_PAUSE + PAUSE_PER_SERVICE * services).await;
            self.check_all_ways(watches).await;
        }
    }

    async fn check_all_ways(&self, watches: &Watches) {
        let services: Vec<String> = self.checks.borrow().keys().cloned().collect();
        stream::iter(&services)
            .for_each_concurrent(SERVICES_AT_ONCE, |service| self.check_ways(service, watches))
            .await;
    }

    async fn check_ways(&self, service: &str, watches: &Watches) {
        let Some(check) = self.checks.borrow().get(service).cloned() else { return };
        let before = self.findings().ways.get(service).cloned().unwrap_or_default();
        let ways = check.run(&before).await;
        if ways.by_node != before.by_node {
            tracing::info!(service, ways = ?ways.by_node, "ways to the pods have changed");
            watches.note_change();
        }
        self.findings.borrow_mut().ways.insert(service.to_owned(), ways);
    }

    async fn poll_status(&self, agent: &Agent) -> Infallible {
        loop {
            let due = Instant::now() + STATUS_PAUSE;
            sleep(STATUS_PAUSE_MIN).await;
            wait_until(|| due <= Instant::now() || self.findings().addresses.needs_status(Instant::now())).await;
            self.read_status(agent).await;
        }
    }

    async fn read_status(&self, agent: &Agent) {
        let asked_at = Instant::now();
        // The controller itself reports an agent that does not respond.
        if let Ok(summary) = agent.summary().await {
            self.findings.borrow_mut().record_status(summary.problems, asked_at);
        }
    }
}
