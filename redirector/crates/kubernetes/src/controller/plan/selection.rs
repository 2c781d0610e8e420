//! Selects the *workers* of one Service: the Nodes that become its backends. Candidates are ranked by [`Health`], then
//! by [`Role`]. Those with the best rank get the new connections, and the others keep their open ones.
//!
//! No fault excludes a worker by itself. So if a check is wrong about all of them, the Service stays served.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use super::list;
use super::port_group::PortGroup;
use super::workers::{Worker, WorkerProbe, Workers};
use crate::agent::{CommittedBundle, shorten, stable_hash};
use crate::controller::service::{
    families, family_of, full_name, has_affinity, is_local, node_ports, prefers_own_pods,
};
use crate::controller::survey::{Findings, NodePorts, SYNC_TIME, Way, WayCheck};
use crate::events::Reason;
use crate::node;

/// Most workers without a pod in one pool. All workers for each Service would not fit into the maps of a large cluster.
const TRANSIT_MAX: usize = 4;

/// How well a worker serves a Service. The best comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Good,
    ReachesSomePods,
    /// It passes all checks, but the handshakes of its clients do not complete.
    FailsClients,
    /// This Service has no TCP node port, so only the others can show such faults.
    FailsOtherServices,
    /// Its rules may still work, and a firewall may hide only the port.
    FailsProbe,
    /// Its own agent reports a fault that the small packets of the checks pass, such as a lost default route.
    FaultyLink,
    /// It has no pod of the Service, and nothing shows yet that it reaches one.
    Unproven,
    /// Its node ports may work, but it has no rule for the address, or an outdated one.
    MissesChange,
    ReachesNoPod,
    NotReady,
}

impl Health {
    /// Returns whether the worker may stay in the pool as a draining backend, which keeps its UDP flows. A removed one keeps
    /// only its TCP connections.
    fn may_keep_udp_flows(self) -> bool {
        matches!(self, Self::Good | Self::ReachesSomePods | Self::FailsProbe | Self::Unproven)
    }
}

/// Why a worker is a candidate, best first. Own pods are preferred: each Node that a connection crosses can break it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    ReadyPod,
    CordonedPod,
    TerminatingPod,
    /// It has just got its first pod, and may have the rules of only one IP family.
    FirstPod,
    /// It passes the traffic on to other Nodes, which needs policy `Cluster`.
    Transit,
    CordonedTransit,
}

struct Candidate<'a> {
    worker: &'a Worker<'a>,
    health: Health,
    role: Role,
    weight: usize,
}

impl Candidate<'_> {
    fn rank(&self) -> (Health, Role) {
        (self.health, self.role)
    }
}

#[derive(Clone)]
pub(super) struct Backend {
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) weight: usize,
    pub(super) is_draining: bool,
}

pub(super) struct Selection<'a> {
    pub(super) pool: &'a str,
    pub(super) service: &'a Service,
    bundle: Option<&'a CommittedBundle>,
    findings: &'a Findings,
    /// The node ports at which the path to the pods (the [`Way`]) is checked. `None` without a ready pod.
    node_ports: Option<NodePorts>,
    pub(super) probe: WorkerProbe,
    /// By the Node's name.
    candidates: BTreeMap<&'a str, Candidate<'a>>,
    /// The present workers that stay despite the exclude label, since there is no candidate.
    pub(super) last_workers: Vec<Backend>,
}

impl<'a> Selection<'a> {
    pub(super) fn new(
        PortGroup { name: pool, service }: &'a PortGroup,
        workers: &'a Workers<'a>,
        bundle: Option<&'a CommittedBundle>,
        findings: &'a Findings,
    ) -> Self {
        let mut selection = Self {
            pool,
            service,
            bundle,
            findings,
            node_ports: ports_to_check(service).filter(|_| workers.endpoints.has_ready_pod(service)),
            probe: workers.probe_of(service),
            candidates: BTreeMap::new(),
            last_workers: Vec::new(),
        };
        if is_local(service) {
            selection.add_workers_with_pods(workers);
        } else if has_affinity(service) && !prefers_own_pods(service) {
            // kube-proxy keeps session affinity per Node. So prefer fixed workers, which stay when pods move.
            selection.add_transit_workers(workers);
            if !selection.has_candidate(Health::ReachesSomePods) {
                selection.add_workers_with_pods(workers);
            }
        } else {
            selection.add_workers_with_pods(workers);
            if !selection.has_candidate(Health::Good) {
                selection.add_transit_workers(workers);
            }
        }
        if selection.candidates.is_empty() && workers.endpoints.outage_of(service).is_none() {
            selection.keep_last_workers(workers);
        }
        selection
    }

    /// Keeps the present workers despite their exclude label, which must not cause an outage. Adds no new ones.
    fn keep_last_workers(&mut self, workers: &Workers<'_>) {
        for node in workers.endpoints.pods_by_node(self.service).into_keys() {
            let name = shorten(node);
            if let Some(&address) = workers.excluded.get(node)
                && self.bundle.is_some_and(|bundle| bundle.has_admitted(&name))
            {
                self.last_workers.push(Backend { name, address, weight: 1, is_draining: false });
            }
        }
    }

    /// Returns whether a candidate has this health, or a better one.
    fn has_candidate(&self, health: Health) -> bool {
        self.candidates.values().any(|candidate| candidate.health <= health)
    }

    fn add_workers_with_pods(&mut self, workers: &'a Workers<'a>) {
        // With affinity, a new weight would move clients to workers that do not know their pods.
        let is_weighted = prefers_own_pods(self.service) && !has_affinity(self.service);
        let mut pods = workers.endpoints.pods_by_node(self.service);
        if is_local(self.service)
            && let Some(complete) = workers.endpoints.nodes_with_all_ports(self.service)
        {
            pods.retain(|node, _| complete.contains(node));
        }
        for (node, ready_pods) in pods {
            let Some(worker) = workers.usable.get(node) else { continue };
            let health = self.health_of(worker);
            let role = match ready_pods.len() {
                0 => Role::TerminatingPod,
                _ if health == Health::Good && self.may_lack_a_family(worker) => Role::FirstPod,
                _ if worker.is_cordoned => Role::CordonedPod,
                _ => Role::ReadyPod,
            };
            let weight = if is_weighted { ready_pods.len().max(1) } else { 1 };
            self.candidates.insert(&worker.name, Candidate { worker, health, role, weight });
        }
    }

    /// With policy `Local`, a worker drops the clients of an IP family until kube-proxy has written its rules. It does that
    /// for each family on its own, and the probe passes after only one of them.
    fn may_lack_a_family(&self, worker: &Worker<'_>) -> bool {
        let is_new = match self.findings.first_pods.get(&self.backend_name(worker)) {
            Some(seen_at) => seen_at.elapsed() < SYNC_TIME,
            None => self.bundle.is_some_and(|bundle| !bundle.has_backend(&shorten(&worker.name))),
        };
        is_new && is_local(self.service) && families(self.service).len() > 1
    }

    /// Returns the workers that wait for kube-proxy after their first pod, as `POOL/BACKEND`.
    pub(super) fn with_first_pods(&self) -> impl Iterator<Item = String> {
        let waiting = self.candidates.values().filter(|candidate| candidate.role == Role::FirstPod);
        waiting.map(|candidate| self.backend_name(candidate.worker))
    }

    fn backend_name(&self, worker: &Worker<'_>) -> String {
        format!("{}/{}", self.pool, shorten(&worker.name))
    }

    /// Adds some further workers. They stay the same while they work, and differ between Services.
    fn add_transit_workers(&mut self, workers: &'a Workers<'a>) {
        let service = full_name(self.service);
        let mut others: Vec<_> = workers.usable.values().collect();
        others.retain(|worker| !self.candidates.contains_key(worker.name.as_str()));
        others.sort_by_cached_key(|worker| {
            let position = stable_hash(&format!("{}/{service}", worker.name));
            // A Node that has just joined must not displace one that works.
            let is_known = self.is_admitted(worker);
            (
                !worker.is_ready,
                worker.fails_health_port,
                worker.is_cordoned,
                !is_known,
                !worker.has_pod_network,
                position,
            )
        });

        for worker in others.into_iter().take(TRANSIT_MAX) {
            let is_proven =
                if self.has_tcp_check(worker) { self.way_of(worker).is_some() } else { worker.has_pod_network };
            let health = self.health_of(worker).max(if is_proven { Health::Good } else { Health::Unproven });
            let role = if worker.is_cordoned { Role::CordonedTransit } else { Role::Transit };
            self.candidates.insert(&worker.name, Candidate { worker, health, role, weight: 1 });
        }
    }

    fn health_of(&self, worker: &Worker<'_>) -> Health {
        let is_down = self.bundle.is_some_and(|bundle| bundle.down.contains(&shorten(&worker.name)));
        let fails_probe = is_down || (self.probe == WorkerProbe::KubeProxy && worker.fails_health_port);
        let fails_others =
            families(self.service).iter().any(|family| worker.failing_families.contains(&family.as_str()));
        match self.way_of(worker) {
            _ if !worker.is_ready => Health::NotReady,
            Some(Way::Broken) => Health::ReachesNoPod,
            _ if self.misses_change(worker) => Health::MissesChange,
            _ if self.findings.has_faulty_link(&worker.name) => Health::FaultyLink,
            _ if fails_others && !self.has_tcp_check(worker) => Health::FailsOtherServices,
            _ if fails_probe => Health::FailsProbe,
            Some(Way::Partial) => Health::ReachesSomePods,
            _ if self.findings.failed_clients.contains_key(&self.backend_name(worker)) => Health::FailsClients,
            Some(Way::Open) | None => Health::Good,
        }
    }

    fn misses_change(&self, worker: &Worker<'_>) -> bool {
        let edited_at = self.findings.edits.last_of(self.service);
        edited_at.is_some_and(|at| self.findings.health_ports.has_missed(&worker.name, at))
    }

    fn way_of(&self, worker: &Worker<'_>) -> Option<Way> {
        self.findings.way(self.pool, &worker.name)
    }

    fn has_tcp_check(&self, worker: &Worker<'_>) -> bool {
        matches!(self.node_ports, Some(NodePorts::Tcp(_))) && !self.targets_on(worker).is_empty()
    }

    /// Returns the addresses at which a worker is checked. kube-proxy has separate rules for each family.
    fn targets_on(&self, worker: &Worker<'_>) -> Vec<IpAddr> {
        let families = families(self.service).iter();
        families
            .filter_map(|family| node::internal_addresses(worker.node).find(|address| family_of(*address) == family))
            .collect()
    }

    pub(super) fn backends(&self) -> Vec<Backend> {
        // Keep the present workers active until a better one has passed its first probe. Otherwise the agents would use
        // the new one at once, before kube-proxy has its rules.
        let admitted = self.candidates.values().filter(|candidate| self.is_admitted(candidate.worker));
        let best = self.candidates.values().map(Candidate::rank).min();
        let Some(best_admitted) = admitted.map(Candidate::rank).min().or(best) else {
            return self.last_workers.clone();
        };

        let mut backends = Vec::new();
        for candidate @ &Candidate { worker, health, weight, .. } in self.candidates.values() {
            let is_best = Some(candidate.rank()) == best;
            let is_best_admitted = candidate.rank() == best_admitted && self.is_admitted(worker);
            let is_draining = !is_best && !is_best_admitted;
            if !is_draining || health.may_keep_udp_flows() {
                backends.push(Backend { name: shorten(&worker.name), address: worker.address, weight, is_draining });
            }
        }
        backends
    }

    fn is_admitted(&self, worker: &Worker<'_>) -> bool {
        self.bundle.is_some_and(|bundle| bundle.has_admitted(&shorten(&worker.name)))
    }

    /// Returns the ways that the survey must check.
    pub(super) fn check(&self) -> Option<WayCheck> {
        let mut check =
            WayCheck { is_local: is_local(self.service), ports: self.node_ports.clone()?, targets: BTreeMap::new() };
        for Candidate { worker, role, .. } in self.candidates.values() {
            let targets = self.targets_on(worker);
            if worker.is_ready && *role != Role::TerminatingPod && !targets.is_empty() {
                check.targets.insert(worker.name.clone(), targets);
            }
        }
        (!check.targets.is_empty()).then_some(check)
    }

    /// Returns the faults of the candidates. The probe of one with only terminating pods fails on purpose.
    pub(super) fn problems(&self) -> Vec<(Reason, String)> {
        let mut by_health: BTreeMap<Health, Vec<&str>> = BTreeMap::new();
        for (name, candidate) in &self.candidates {
            if candidate.role != Role::TerminatingPod {
                by_health.entry(candidate.health).or_default().push(name);
            }
        }
        if by_health.keys().any(|health| *health < Health::NotReady) {
            // Kubernetes reports such a Node itself, and each new one is in this state for a while.
            by_health.remove(&Health::NotReady);
        }

        let is_served = by_health.keys().any(|health| *health < Health::MissesChange);
        let reason = if is_served { Reason::Degraded } else { Reason::Unavailable };
        by_health
            .into_iter()
            .filter_map(|(health, nodes)| Some((reason, self.describe(health, &list(nodes))?)))
            .collect()
    }

    /// Says what was observed. A Node that reboots looks the same as one with a faulty firewall or kube-proxy.
    fn describe(&self, health: Health, nodes: &str) -> Option<String> {
        Some(match health {
            Health::Good | Health::Unproven => return None,
            Health::ReachesSomePods => format!(
                "some connections through {nodes} reach no pod: check that the Nodes of all its pods are up, and the pod \
                 network between them. `trafficDistribution: PreferSameNode` avoids that network"
            ),
            Health::FailsClients => format!(
                "the connections of clients have failed through {nodes}: check IP forwarding there, and the route and the \
                 firewall towards the clients"
            ),
            Health::FailsOtherServices => format!("other Services fail through {nodes}: see their Events"),
            Health::FailsProbe => match self.probe.port() {
                Some(port) => format!(
                    "the health check at port {port} fails on {nodes}: check that the Node is up, and that its firewall \
                     admits the other Nodes to this port"
                ),
                None => format!("ARP or ND gets no response from {nodes}: check that the Node is up"),
            },
            Health::FaultyLink => {
                format!("the link of {nodes} is faulty: check its default route, its MTU and its cable")
            }
            Health::MissesChange => {
                format!(
                    "kube-proxy on {nodes} has not applied its last change: check the way from there to the API server"
                )
            }
            Health::ReachesNoPod => format!(
                "no connection to a node port of {nodes} reaches a pod: check that the Node is up and that all \
                 other Nodes reach it, its pod network and its rules for Services, and that the pods accept connections"
            ),
            Health::NotReady => {
                format!("its workers ({nodes}) are not ready, or have no network: see `kubectl get nodes`")
            }
        })
    }
}

fn ports_to_check(service: &Service) -> Option<NodePorts> {
    let tcp = node_ports(service, "tcp");
    if tcp.is_empty() { node_ports(service, "udp").pop().map(NodePorts::Udp) } else { Some(NodePorts::Tcp(tcp)) }
}
