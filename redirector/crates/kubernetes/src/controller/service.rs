//! Reads the fields and annotations of a Service.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt as _;

use crate::agent::{Port, shorten};

/// The condition that marks the addresses in a status as Redirector's. Its message lists them, also after their release.
pub(super) const ASSIGNED: &str = "redirector.lb/Assigned";

/// An annotation of Services. MetalLB's name for it works too, so that existing manifests need no change.
pub(super) struct Annotation {
    pub(super) name: &'static str,
    metallb: &'static str,
}

/// Asks for addresses. Unlike `loadBalancerIP`, it can have one of each family.
pub(super) const ADDRESSES: Annotation = Annotation { name: "redirector.lb/addresses", metallb: "loadBalancerIPs" };
pub(super) const POOL: Annotation = Annotation { name: "redirector.lb/pool", metallb: "address-pool" };
pub(super) const SHARING_KEY: Annotation = Annotation { name: "redirector.lb/sharing-key", metallb: "allow-shared-ip" };

impl Annotation {
    /// Returns its value, unless that is empty.
    pub(super) fn of<'a>(&self, service: &'a Service) -> Option<&'a str> {
        let Self { name, metallb } = *self;
        let names = [name, &format!("metallb.io/{metallb}"), &format!("metallb.universe.tf/{metallb}")];
        let mut values = names.into_iter().filter_map(|name| service.annotations().get(name));
        values.find(|value| !value.is_empty()).map(String::as_str)
    }
}

pub(super) fn spec(service: &Service) -> &ServiceSpec {
    static EMPTY: LazyLock<ServiceSpec> = LazyLock::new(ServiceSpec::default);
    service.spec.as_ref().unwrap_or(&EMPTY)
}

/// Returns `NAMESPACE/NAME`, which is also the name of its bundle.
pub(super) fn full_name(service: &Service) -> String {
    format!("{}/{}", service.namespace().unwrap_or_default(), service.name_any())
}

/// Returns the name of its pool in Redirector. Those of its services begin with it.
pub(super) fn object_name(service: &Service) -> String {
    shorten(&full_name(service).replace('/', "."))
}

pub(super) fn is_load_balancer(service: &Service) -> bool {
    spec(service).type_.as_deref() == Some("LoadBalancer")
}

/// Returns whether a worker passes a Service's traffic only to its own pods.
pub(super) fn is_local(service: &Service) -> bool {
    spec(service).external_traffic_policy.as_deref() == Some("Local")
}

/// Returns whether a worker with a ready pod of a Service passes no traffic on to other Nodes.
pub(super) fn prefers_own_pods(service: &Service) -> bool {
    is_local(service) || spec(service).traffic_distribution.as_deref() == Some("PreferSameNode")
}

pub(super) fn has_affinity(service: &Service) -> bool {
    spec(service).session_affinity.as_deref() == Some("ClientIP")
}

pub(super) fn ports(service: &Service) -> BTreeSet<Port> {
    spec(service).ports.iter().flatten().map(port_of).collect()
}

pub(super) fn node_ports(service: &Service, protocol: &str) -> Vec<u16> {
    let ports = spec(service).ports.iter().flatten().filter(|port| port_of(port).protocol == protocol);
    ports.filter_map(|port| port.node_port?.try_into().ok()).collect()
}

fn port_of(port: &ServicePort) -> Port {
    Port { protocol: port.protocol.as_deref().unwrap_or("TCP").to_lowercase(), number: port.port }
}

pub(super) fn families(service: &Service) -> &[String] {
    spec(service).ip_families.as_deref().unwrap_or_default()
}

/// Returns the family of an address, as Kubernetes writes it.
pub(super) fn family_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Returns the text by which a Service asks for addresses.
pub(super) fn address_request(service: &Service) -> Option<&str> {
    ADDRESSES.of(service).or(spec(service).load_balancer_ip.as_deref()).filter(|text| !text.is_empty())
}

/// Returns the addresses in the status of a Service.
pub(super) fn published_addresses(service: &Service) -> Vec<IpAddr> {
    let ingress = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    ingress.into_iter().flatten().filter_map(|ingress| ingress.ip.as_ref()?.parse().ok()).collect()
}

/// Returns the addresses that Redirector last gave to a Service.
pub(super) fn last_addresses(service: &Service) -> Vec<IpAddr> {
    let list = assignment(service).into_iter().flat_map(|condition| condition.message.split(','));
    list.filter_map(|address| address.parse().ok()).collect()
}

/// Returns whether the addresses in the status of a Service are Redirector's.
pub(super) fn is_assigned(service: &Service) -> bool {
    assignment(service).is_some_and(|condition| condition.status == "True")
        && last_addresses(service) == published_addresses(service)
}

fn assignment(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == ASSIGNED)
}
