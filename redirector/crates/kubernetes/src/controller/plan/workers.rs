//! Finds the *workers*, the Nodes that may be backends of Services, and chooses how the agents probe them.
//!
//! Each agent probes each worker every second:
//!
//! | for | the probe is |
//! |---|---|
//! | policy `Local`, in the family of the Nodes' primary addresses | HTTP at the Service's `healthCheckNodePort` |
//! | other Services | HTTP at kube-proxy's port 10256 |
//! | these, if most workers have that port closed, as with k3s | ARP or ND |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use kube::ResourceExt as _;

use super::endpoints::Endpoints;
use super::port_group::PortGroup;
use super::{Resources, list};
use crate::agent::Committed;
use crate::controller::service::{families, family_of, is_local, spec};
use crate::controller::survey::{Findings, KUBE_PROXY_PORT};
use crate::node::{self, EXCLUDE_LABEL};

/// How the agents check a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum WorkerProbe {
    /// At the health port of kube-proxy.
    #[default]
    KubeProxy,
    /// At the `healthCheckNodePort` of a Service.
    NodePort(i32),
    /// By ARP or ND, which only shows that the host is up.
    Neighbour,
}

impl WorkerProbe {
    pub(super) fn port(self) -> Option<i32> {
        match self {
            Self::KubeProxy => Some(KUBE_PROXY_PORT.into()),
            Self::NodePort(port) => Some(port),
            Self::Neighbour => None,
        }
    }
}

pub(super) struct Worker<'a> {
    pub(super) name: String,
    pub(super) node: &'a Node,
    /// Frames go to a MAC address, so one address serves both families.
    pub(super) address: IpAddr,
    /// Whether Kubernetes reports it as ready, and its network as available.
    pub(super) is_ready: bool,
    pub(super) is_cordoned: bool,
    pub(super) fails_health_port: bool,
    /// The IP families in which most Services fail there.
    pub(super) failing_families: Vec<&'static str>,
    /// Whether a ready pod of any Service shows that its CNI plugin has started.
    pub(super) has_pod_network: bool,
}

/// The Nodes that may get traffic, and the endpoints on them.
pub(super) struct Workers<'a> {
    /// By the Node's name.
    pub(super) usable: BTreeMap<String, Worker<'a>>,
    /// The Nodes that the agents cannot send to, each with the cause.
    pub(super) skipped: Vec<(Arc<Node>, String)>,
    /// The addresses of the ready Nodes that only their label excludes, by the Node's name.
    pub(super) excluded: BTreeMap<String, IpAddr>,
    pub(super) endpoints: Endpoints<'a>,
    probe: WorkerProbe,
}

impl<'a> Workers<'a> {
    pub(super) fn new(resources: &'a Resources, committed: &Committed, findings: &Findings) -> Self {
        let endpoints = Endpoints::new(&resources.slices);
        let hosts = resources.nodes.iter().flat_map(|node| node::internal_addresses(node));
        let with_pod_network = endpoints.nodes_with_pod_network(&hosts.map(|address| address.to_string()).collect());
        let local_pools = local_pool_names(&resources.services, &endpoints);
        let mut workers = Self {
            usable: BTreeMap::new(),
            skipped: Vec::new(),
            excluded: BTreeMap::new(),
            endpoints,
            probe: findings.health_ports.probe,
        };

        // A new host may have the address of a Node that was never deleted.
        let mut nodes = worker_nodes(&resources.nodes);
        nodes.sort_by_cached_key(|node| (Reverse(node.creation_timestamp()), node.name_any()));
        let mut taken = committed.addresses().collect();
        for node in nodes {
            let name = node.name_any();
            match claim_address(node, committed, &mut taken) {
                Ok(address) => {
                    let mut failing_families = vec!["IPv4", "IPv6"];
                    failing_families.retain(|family| findings.fails_most_services(&name, family, &local_pools));
                    let worker = Worker {
                        name: name.clone(),
                        node,
                        address,
                        is_ready: node::is_ready(node) && !node::lacks_network(node),
                        is_cordoned: node::is_cordoned(node),
                        fails_health_port: findings.health_ports.failing.contains(&name),
                        failing_families,
                        has_pod_network: with_pod_network.contains(&name),
                    };
                    workers.usable.insert(name, worker);
                }
                Err(cause) => workers.skipped.push((Arc::clone(node), cause)),
            }
        }

        for node in resources.nodes.iter().filter(|node| node.labels().contains_key(EXCLUDE_LABEL)) {
            if node::is_ready(node)
                && let Ok(address) = claim_address(node, committed, &mut taken)
            {
                workers.excluded.insert(node.name_any(), address);
            }
        }
        workers
    }

    pub(super) fn probe_of(&self, service: &Service) -> WorkerProbe {
        // kube-proxy opens the Service's health port only in the Service's families.
        let mut used = self.usable.values().map(|worker| family_of(worker.address));
        match spec(service).health_check_node_port.filter(|_| is_local(service)) {
            Some(port) if used.all(|used| families(service).iter().any(|family| family == used)) => {
                WorkerProbe::NodePort(port)
            }
            _ => self.probe,
        }
    }

    /// Returns why no packet of a Service can reach a pod.
    pub(super) fn outage_of(&self, service: &Service) -> Option<String> {
        let fix = format!("check that the Nodes exist without the label {EXCLUDE_LABEL}, and see their Events");
        let pods = self.endpoints.pods_by_node(service);
        if self.usable.is_empty() {
            Some(format!("no Node can get traffic: {fix}"))
        } else if let Some(cause) = self.endpoints.outage_of(service) {
            Some(cause)
        } else if is_local(service) && pods.is_empty() {
            Some("its policy is Local, but its endpoints have no nodeName: add it, or use policy Cluster".to_owned())
        } else if is_local(service) && !pods.keys().any(|node| self.usable.contains_key(*node)) {
            let nodes = list(pods.keys());
            Some(format!("its policy is Local, and the Nodes of its pods ({nodes}) cannot get traffic: {fix}"))
        } else {
            None
        }
    }
}

/// Returns the Nodes that are not excluded. kubeadm excludes the control plane, also in a cluster without other Nodes.
pub(crate) fn worker_nodes(nodes: &[Arc<Node>]) -> Vec<&Arc<Node>> {
    let included: Vec<_> = nodes.iter().filter(|node| !node.labels().contains_key(EXCLUDE_LABEL)).collect();
    let is_only_control_plane = nodes.iter().all(|node| node::is_control_plane(node));
    if included.is_empty() && is_only_control_plane { nodes.iter().collect() } else { included }
}

/// Returns the names of the pools of all Services with policy `Local`.
fn local_pool_names(services: &[Arc<Service>], endpoints: &Endpoints<'_>) -> BTreeSet<String> {
    let local = services.iter().filter(|service| is_local(service));
    local.flat_map(|service| PortGroup::all(service, endpoints)).map(|group| group.name).collect()
}

/// Claims a Node's backend address. It is validated here, since one bad address makes the agents reject the whole pool.
fn claim_address(node: &Node, committed: &Committed, taken: &mut BTreeSet<IpAddr>) -> Result<IpAddr, String> {
    let is_on_link = |address: &IpAddr| committed.subnets.iter().any(|subnet| subnet.contains(address));
    match node::internal_addresses(node).find(is_on_link) {
        Some(address) if taken.insert(address) => Ok(address),
        Some(address) => Err(format!("a Service or a newer Node has its address {address}: change one of them")),
        None => Err(format!(
            "it has no InternalIP in a subnet of the agents ({}), and packets for workers cannot cross routers. The label \
             {EXCLUDE_LABEL} ends this warning",
            list(&committed.subnets)
        )),
    }
}
