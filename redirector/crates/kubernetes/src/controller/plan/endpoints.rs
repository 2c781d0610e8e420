//! The pods of each Service, as its EndpointSlices list them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use kube::ResourceExt as _;

use crate::controller::service::{families, full_name, spec};

#[derive(Default)]
pub(super) struct Endpoints<'a> {
    /// By the full name of their Service.
    slices: HashMap<String, Vec<&'a EndpointSlice>>,
}

impl<'a> Endpoints<'a> {
    pub(super) fn new(slices: &'a [Arc<EndpointSlice>]) -> Self {
        let mut endpoints = Self::default();
        for slice in slices {
            if let Some(service) = slice.labels().get("kubernetes.io/service-name") {
                let name = format!("{}/{service}", slice.namespace().unwrap_or_default());
                endpoints.slices.entry(name).or_default().push(slice);
            }
        }
        endpoints
    }

    /// Returns the Nodes with a ready pod of any Service, ignoring `hostNetwork` pods: their address is in `hosts`.
    pub(super) fn nodes_with_pod_network(&self, hosts: &HashSet<String>) -> HashSet<&'a String> {
        let all = self.slices.values().flatten().copied().flat_map(|slice| &slice.endpoints);
        let pods = all.filter(|pod| is_ready(pod) && !pod.addresses.iter().any(|address| hosts.contains(address)));
        pods.filter_map(|pod| pod.node_name.as_ref()).collect()
    }

    pub(super) fn has_ready_pod(&self, service: &Service) -> bool {
        self.serving_endpoints(service).any(is_ready)
    }

    /// Returns why the pods of a Service cannot serve it.
    pub(super) fn outage_of(&self, service: &Service) -> Option<String> {
        if self.serving_endpoints(service).next().is_none() {
            Some("it has no ready endpoint: check its selector and its pods".to_owned())
        } else if !self.has_ready_pod(service) {
            Some("it has no ready endpoint, only terminating pods".to_owned())
        } else {
            let port = self.port_without_endpoints(service)?;
            Some(format!(
                "no pod has the targetPort of its port {port} and is ready: check the pods, and their ports' names"
            ))
        }
    }

    fn port_without_endpoints(&self, service: &Service) -> Option<i32> {
        let mut ports = spec(service).ports.iter().flatten();
        ports.find(|port| self.pods_for(service, port).next().is_none()).map(|port| port.port)
    }

    /// Returns the Nodes that have a pod for every port, ignoring ports without any pod. `None` if no port has a pod.
    pub(super) fn nodes_with_all_ports(&self, service: &Service) -> Option<BTreeSet<&'a String>> {
        let by_port = spec(service).ports.iter().flatten().map(|port| self.nodes_for(service, port));
        by_port.filter(|nodes| !nodes.is_empty()).reduce(|common, nodes| &common & &nodes)
    }

    /// Returns the addresses of a Service's ready pods on each Node that has a ready or a terminating one.
    pub(super) fn pods_by_node(&self, service: &Service) -> BTreeMap<&'a String, BTreeSet<&'a String>> {
        let mut pods: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for endpoint in self.serving_endpoints(service) {
            if let Some(node) = &endpoint.node_name {
                pods.entry(node).or_default().extend(endpoint.addresses.first().filter(|_| is_ready(endpoint)));
            }
        }
        pods
    }

    fn nodes_for(&self, service: &Service, port: &ServicePort) -> BTreeSet<&'a String> {
        self.pods_for(service, port).filter_map(|pod| pod.node_name.as_ref()).collect()
    }

    fn pods_for(&self, service: &Service, port: &ServicePort) -> impl Iterator<Item = &'a Endpoint> {
        self.slices_of(service).filter(|slice| has_port(slice, port)).flat_map(serving)
    }

    fn serving_endpoints(&self, service: &Service) -> impl Iterator<Item = &'a Endpoint> {
        self.slices_of(service).flat_map(serving)
    }

    fn slices_of(&self, service: &Service) -> impl Iterator<Item = &'a EndpointSlice> {
        // A dual-stack pod is in one slice per family. Use only the first family, so that it counts once.
        let slices = self.slices.get(&full_name(service)).into_iter().flatten().copied();
        slices.filter(|slice| Some(&slice.address_type) == families(service).first())
    }
}

fn has_port(slice: &EndpointSlice, port: &ServicePort) -> bool {
    let name = port.name.as_deref().unwrap_or_default();
    slice.ports.iter().flatten().any(|resolved| resolved.name.as_deref().unwrap_or_default() == name)
}

fn serving(slice: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    slice.endpoints.iter().filter(|endpoint| is_ready(endpoint) || is_finishing(endpoint))
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false))
}

/// Returns whether a pod is terminating, and still serves.
fn is_finishing(endpoint: &Endpoint) -> bool {
    let Some(conditions) = &endpoint.conditions else { return false };
    conditions.terminating == Some(true) && conditions.serving != Some(false)
}
